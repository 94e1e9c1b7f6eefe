//! Defines [`OptionSpec`], which describes one option, and the `const` functions that build the option table.

use quorate_plan::client_access::ClientAccess;

/// The type of value that an option accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionKind {
    /// A boolean: `true` or `false`, `yes` or `no`, `on` or `off`, `1` or `0`.
    Switch,
    /// Any non-empty text.
    Text,
    /// An S3 endpoint.
    Endpoint,
    /// The URL of a server's control API.
    ServerUrl,
    /// The http or https URL of a monitor.
    HeartbeatUrl,
    /// A URL on which to listen for clients without a certificate.
    ClientUrl(ClientAccess),
    /// A snapshot to restore. An empty value is an error, because treating it as "not set" would turn a restore into a
    /// plain reset.
    Snapshot,
    /// A path. A relative path is resolved against the working directory.
    Path,
    /// A TCP port from 1 to 65535.
    Port,
    /// A whole number of milliseconds.
    Millis,
    /// A number of bytes, optionally with a unit such as GiB or GB.
    Bytes,
    /// An IP address.
    Address,
    /// A DNS label (RFC 1123).
    DnsLabel,
    /// The DNS name of one host.
    DnsName,
    /// A DNS name or an IP address.
    HostName,
    /// An etcd flag, written as `key=value`.
    KeyValue,
    /// A schedule, such as a cron expression.
    Cron,
    /// The base name of a snapshot.
    SnapshotName,
    /// A whole number that fits in a `u32`.
    Count,
    /// A whole number that fits in a `u64`.
    Number,
    /// A duration, such as `10m`.
    Duration,
    /// Retention rules, such as `daily=7,weekly=4`.
    Retention,
    /// A compression format, or a boolean.
    Compression,
    /// An encryption mode, or a boolean.
    Encryption,
    /// A datastore endpoint, such as `sqlite://` or `postgres://…`.
    Datastore,
    /// An entry of `client-certificates`.
    ClientCertificate,
    /// One of the given keywords.
    Choice(&'static [&'static str]),
}

/// How many values an option accepts, and how a string with several values is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arity {
    /// A single value.
    One,
    /// A list whose strings are split at commas.
    Commas,
    /// A list whose values may contain commas. Only an environment variable is split, at whitespace.
    Words,
    /// A list whose values may be mappings. A string is split at commas unless it is a mapping.
    Entries,
}

/// The commands that accept an option as a flag. In a file, every command accepts every option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionScope {
    /// Every command.
    Global,
    /// Only `quorate server`.
    Server,
    /// `quorate server` and all subcommands of `quorate etcd-snapshot`. The subcommands also accept the flag without
    /// its `etcd-` prefix.
    Snapshots,
    /// The commands that can be sent to a remote server.
    Client,
}

/// The definition of one configuration option.
#[derive(Clone, Copy, Debug)]
pub struct OptionSpec {
    /// The long flag name without dashes, which is also the key in a file.
    pub name: &'static str,
    /// The type of value that the option accepts.
    pub kind: OptionKind,
    pub arity: Arity,
    /// The commands that accept the option as a flag.
    pub scope: OptionScope,
    /// The default value. It is empty if there is no default, or if the default is determined at run time.
    pub default: &'static str,
    /// A description of a default that is determined at run time.
    pub default_note: &'static str,
    /// True if the value must be masked in all output.
    pub secret: bool,
    /// True if a reload applies a new value. Other options take effect at the next restart.
    pub live: bool,
    /// The text for `--help`.
    pub help: &'static str,
}

impl OptionSpec {
    /// Returns the name of the option's environment variable, such as `QUORATE_DATA_DIR`.
    #[must_use]
    pub fn variable(&self) -> String {
        format!("QUORATE_{}", self.name.replace('-', "_").to_uppercase())
    }

    /// Checks whether the option accepts several values.
    #[must_use]
    pub fn is_list(&self) -> bool {
        self.arity != Arity::One
    }
}

/// Two options are equal if they have the same name.
impl PartialEq for OptionSpec {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for OptionSpec {}

/// Defines a single-valued option of `quorate server`. The functions below each change one aspect of such a definition.
pub(super) const fn spec(
    name: &'static str,
    kind: OptionKind,
    default: &'static str,
    help: &'static str,
) -> OptionSpec {
    OptionSpec {
        name,
        kind,
        arity: Arity::One,
        scope: OptionScope::Server,
        default,
        default_note: "",
        secret: false,
        live: false,
        help,
    }
}

/// Makes an option available as a flag of every command.
pub(super) const fn global(spec: OptionSpec) -> OptionSpec {
    OptionSpec { scope: OptionScope::Global, ..spec }
}

/// Makes an option a flag of the commands that can be sent to a remote server.
pub(super) const fn client(spec: OptionSpec) -> OptionSpec {
    OptionSpec { scope: OptionScope::Client, ..spec }
}

/// Marks an S3 option, which is reloadable and is also a flag of `quorate etcd-snapshot`.
pub(super) const fn s3(spec: OptionSpec) -> OptionSpec {
    OptionSpec { scope: OptionScope::Snapshots, live: true, ..spec }
}

/// Makes an option accept several values.
pub(super) const fn list(arity: Arity, spec: OptionSpec) -> OptionSpec {
    OptionSpec { arity, ..spec }
}

/// Adds a description of a default that is determined at run time.
pub(super) const fn with_default_note(note: &'static str, spec: OptionSpec) -> OptionSpec {
    OptionSpec { default_note: note, ..spec }
}

/// Marks an option's value as a secret.
pub(super) const fn secret(spec: OptionSpec) -> OptionSpec {
    OptionSpec { secret: true, ..spec }
}

/// Marks an option as reloadable without a restart.
pub(super) const fn live(spec: OptionSpec) -> OptionSpec {
    OptionSpec { live: true, ..spec }
}
