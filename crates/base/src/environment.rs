//! Keeps a copy of the environment variables and the command line that this process was started with.
//!
//! The variables are read once, before `cli::mask` overwrites secrets to hide them from `ps`. The standard library
//! reads the same memory, so a later call to `std::env::var` would return asterisks. For that reason, `clippy.toml`
//! bans those functions in all other modules. A command may add the service's variables with [`add_from_files`].

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// The AWS and PostgreSQL environment variables that contain secrets used by quorate.
pub const THIRD_PARTY_SECRET_VARS: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    // The AWS SDK also accepts this older name.
    "SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_CONTAINER_AUTHORIZATION_TOKEN",
    "PGPASSWORD",
];

static STARTUP_VARIABLES: OnceLock<BTreeMap<OsString, OsString>> = OnceLock::new();
static STARTUP_COMMAND: OnceLock<OriginalCommand> = OnceLock::new();
static EXTENDED: OnceLock<ExtendedEnvironment> = OnceLock::new();

/// The value of a variable in an environment file, and the line that sets it.
#[derive(Clone, Debug)]
pub struct FileVariable {
    pub value: String,
    pub path: PathBuf,
    pub line: usize,
}

struct ExtendedEnvironment {
    all: BTreeMap<OsString, OsString>,
    from_files: BTreeMap<String, FileVariable>,
}

/// The command that this process was started with.
pub struct OriginalCommand {
    pub executable: PathBuf,
    /// The arguments, without `argv[0]`. They may contain secrets.
    pub arguments: Vec<OsString>,
}

/// Records the command line of this process, including `argv[0]`. Only the first call has an effect.
pub fn remember_command(argv: &[OsString]) {
    // Resolve the path now, so that it refers to the new executable after a package upgrade has replaced the file.
    if let Ok(executable) = std::env::current_exe() {
        let _ = STARTUP_COMMAND.set(OriginalCommand { executable, arguments: argv.iter().skip(1).cloned().collect() });
    }
}

/// Returns the command that [`reexec`] runs, or `None` if [`remember_command`] has not recorded a command.
pub fn original_command() -> Option<&'static OriginalCommand> {
    STARTUP_COMMAND.get()
}

/// Replaces this process with the executable that is now installed at its path, keeping the arguments and the
/// environment. Returns only on failure.
pub fn reexec() -> io::Error {
    let Some(OriginalCommand { executable, arguments }) = STARTUP_COMMAND.get() else {
        return io::ErrorKind::NotFound.into();
    };
    Command::new(executable).args(arguments).env_clear().envs(original_vars()).exec()
}

/// Returns all environment variables. The first call reads them from the process.
pub fn vars() -> &'static BTreeMap<OsString, OsString> {
    EXTENDED.get().map_or_else(original_vars, |extended| &extended.all)
}

/// Returns the variables that this process was started with. Give these to another quorate, so that it reads the
/// environment files itself, and knows which values come from them.
#[allow(clippy::disallowed_methods, reason = "this is the one reader")]
pub fn original_vars() -> &'static BTreeMap<OsString, OsString> {
    STARTUP_VARIABLES.get_or_init(|| std::env::vars_os().collect())
}

/// Adds variables to the environment of this process. Call this before any thread is started. Only the first call has
/// an effect.
pub fn add_from_files(from_files: BTreeMap<String, FileVariable>) {
    EXTENDED.get_or_init(|| {
        let mut all = vars().clone();
        for (name, variable) in &from_files {
            all.insert(name.into(), variable.value.clone().into());

            // SAFETY: the process has no other thread yet that could read the environment.
            #[allow(unsafe_code, reason = "the AWS SDK and the database drivers read the environment themselves")]
            unsafe {
                std::env::set_var(name, &variable.value);
            }
        }
        ExtendedEnvironment { all, from_files }
    });
}

/// Returns the source of a variable that [`add_from_files`] has added.
#[must_use]
pub fn file_variable(name: &str) -> Option<&'static FileVariable> {
    EXTENDED.get()?.from_files.get(name)
}

/// Keeps `command` from inheriting the variables that [`add_from_files`] has added, such as the proxy for S3.
pub fn remove_file_variables(command: &mut Command) {
    for name in EXTENDED.get().iter().flat_map(|extended| extended.from_files.keys()) {
        command.env_remove(name);
    }
}

/// Returns the value of an environment variable, or `None` if it is not set.
#[must_use]
pub fn var_os(name: impl AsRef<OsStr>) -> Option<&'static OsStr> {
    vars().get(name.as_ref()).map(OsString::as_os_str)
}

/// Returns the value of an environment variable, or `None` if it is not set or is not valid UTF-8.
#[must_use]
pub fn var(name: &str) -> Option<&'static str> {
    var_os(name)?.to_str()
}
