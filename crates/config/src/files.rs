//! Finds and reads the configuration file and its drop-in files, and passes their text to `merge`.
//!
//! The configuration file may be a pipe, as in `--config <(…)`. A pipe is read once, with a size limit and a timeout.
//! An empty pipe is an error, because it means that the writing command failed or that the pipe has already been read.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::stat::makedev;
use quorate_base::host;

use crate::encoding::decode;
use crate::merge::{FileValues, merge_file};
use crate::options;
use crate::problem::{ConfigProblem, OptionOrigin};
use crate::raw_options::RawOptions;

/// Proposed contents for a drop-in file, used to validate a change before it is written.
#[derive(Clone, Debug)]
pub struct DropInDraft {
    pub path: PathBuf,
    pub text: String,
}

/// Returns the path of the main configuration file, which is the default path unless `given` specifies another.
pub(super) fn main_file(given: &RawOptions) -> PathBuf {
    given.config.as_ref().map_or_else(|| PathBuf::from(options::DEFAULT_CONFIG), |(path, _)| path.clone())
}

/// Reads and merges the main configuration file, and then its drop-in files in byte order of their names.
///
/// If `draft` is given, its text is used in place of the file at its path, which does not need to exist.
pub fn read_files(given: &RawOptions, draft: Option<&DropInDraft>, problems: &mut Vec<ConfigProblem>) -> FileValues {
    let mut values = FileValues::default();

    let base = main_file(given);
    let is_main = |draft: &&DropInDraft| draft.path == base;
    match draft.filter(is_main).map_or_else(|| read_text(&base), |draft| Ok(draft.text.clone())) {
        Ok(text) => merge_file(&base, &text, &mut values, problems),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if let Some((_, origin)) = &given.config {
                let message = format!("{} does not exist", base.display());
                problems.push(ConfigProblem::new(origin.clone(), message));
            }
        }
        Err(error) => problems.push(unreadable_problem(&base, &error)),
    }

    let mut paths = drop_ins(&base, problems);
    paths.extend(draft.filter(|draft| !is_main(draft)).map(|draft| draft.path.clone()));
    paths.sort_by(|left, right| left.as_os_str().as_encoded_bytes().cmp(right.as_os_str().as_encoded_bytes()));
    paths.dedup();

    for path in paths {
        let text = match draft.filter(|draft| draft.path == path) {
            Some(draft) => Ok(draft.text.clone()),
            None => read_text(&path),
        };
        match text {
            Ok(text) => merge_file(&path, &text, &mut values, problems),
            Err(error) => problems.push(unreadable_problem(&path, &error)),
        }
    }

    values
}

/// Returns the problem to report for a file or directory that cannot be read.
pub(super) fn unreadable_problem(path: &Path, error: &io::Error) -> ConfigProblem {
    let hint = match error.kind() {
        io::ErrorKind::PermissionDenied if !nix::unistd::geteuid().is_root() => "; run this as root",
        _ => "",
    };
    let origin = OptionOrigin::File { path: path.to_path_buf(), line: 0 };
    ConfigProblem::new(origin, format!("cannot read it: {error}{hint}"))
}

/// Reads a file or pipe, and decodes it as text.
pub(super) fn read_text(path: &Path) -> io::Result<String> {
    decode(&read(path)?).map_err(io::Error::other)
}

/// Returns the drop-in directory of a configuration file, such as `config.yaml.d` for `config.yaml`.
pub(super) fn drop_in_dir(base: &Path) -> PathBuf {
    let mut name = base.as_os_str().to_owned();
    name.push(".d");
    name.into()
}

/// Lists the `.yaml` and `.yml` files in the drop-in directory. Hidden files are skipped, because editors create them
/// while a file is open.
fn drop_ins(base: &Path, problems: &mut Vec<ConfigProblem>) -> Vec<PathBuf> {
    let dir = drop_in_dir(base);
    let entries = match fs::read_dir(&dir) {
        Ok(entries) => entries,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Vec::new();
        }
        Err(error) => {
            problems.push(unreadable_problem(&dir, &error));
            return Vec::new();
        }
    };
    entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| {
            let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            let extension = path.extension().map(std::ffi::OsStr::to_ascii_lowercase);
            let is_yaml = extension.is_some_and(|extension| extension == "yaml" || extension == "yml");
            is_yaml && !is_hidden && !path.is_dir()
        })
        .collect()
}

/// How long to wait for the writer of a pipe to finish.
const PIPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the contents of a file or pipe.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let found = fs::metadata(path)?;
    if found.file_type().is_fifo() {
        return host::read_pipe(path, PIPE_TIMEOUT);
    }
    // /dev/null, which is device 1:3 on Linux, means "no configuration".
    if found.file_type().is_char_device() && found.rdev() == makedev(1, 3) {
        return Ok(Vec::new());
    }
    host::read_small(path)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use nix::sys::stat::Mode;

    use std::io::Write as _;

    use super::*;

    fn pipe(dir: &tempfile::TempDir) -> std::path::PathBuf {
        let path = dir.path().join("pipe");
        nix::unistd::mkfifo(&path, Mode::S_IRWXU).unwrap();
        path
    }

    #[test]
    fn a_pipe_is_read_to_its_end_and_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let path = pipe(&dir);
        let write = |bytes: Vec<u8>| {
            let path = path.clone();
            std::thread::spawn(move || {
                let mut file = File::options().write(true).open(path).unwrap();
                // Write in chunks, as a slow command would.
                bytes.chunks(70_000).try_for_each(|part| file.write_all(part)).is_ok()
            })
        };
        let writer = write(vec![b'#'; 200_000]);
        assert_eq!(read(&path).unwrap().len(), 200_000);
        assert!(writer.join().unwrap());
        let writer = write(vec![b'#'; 2 << 20]);
        assert!(read(&path).unwrap_err().to_string().contains("larger than 1 MiB"));
        assert!(!writer.join().unwrap(), "the reader has gone");
        let writer = write(Vec::new());
        assert!(read(&path).unwrap_err().to_string().contains("the pipe is empty"));
        writer.join().unwrap();
    }

    #[test]
    fn a_pipe_without_a_writer_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let error = host::read_pipe(&pipe(&dir), Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(read(Path::new("/dev/null")).unwrap(), b"");
        assert!(read(Path::new("/dev/zero")).is_err());
        assert!(read(dir.path()).is_err());
    }
}
