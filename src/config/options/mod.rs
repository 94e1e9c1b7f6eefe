//! The table of options. An option is a flag, an environment variable and a key of `config.yaml`, with one name.
//!
//! Each is a constant, so that a misspelt one does not compile; they are by topic, and [`OPTIONS`] has the order.

mod spec;

pub use spec::{Arity, OptionKind, Scope, Spec};
use spec::{client, global, list, live, noted, s3, secret, spec};

/// The option that names the configuration file. Not a key: a file cannot name itself.
pub const CONFIG: &str = "config";
/// The environment variable for [`CONFIG`].
pub const CONFIG_VARIABLE: &str = "QUORATE_CONFIG";
/// The environment variable with the log filter. Not an option: it is for interactive use.
pub const LOG_VARIABLE: &str = "QUORATE_LOG";
/// The default configuration file.
pub const DEFAULT_CONFIG: &str = "/etc/quorate/config.yaml";

// Options of every command, of those that can ask another server, and of a reset or restore.

/// The default of `data-dir`.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/quorate";

pub const DEBUG: Spec =
    live(global(spec("debug", OptionKind::Switch, "false", "Enable debug logging for quorate and etcd.")));

pub const LOG_FORMAT: Spec = live(global(spec(
    "log-format",
    OptionKind::Choice(&["text", "json"]),
    "text",
    "Format of log lines: text, or json with one object per line.",
)));

pub const DATA_DIR: Spec = global(spec("data-dir", OptionKind::Path, DEFAULT_DATA_DIR, "Data directory."));

// Which server a command asks, if not the one on this node.

pub const ETCD_SERVER: Spec = client(spec(
    "etcd-server",
    OptionKind::ServerUrl,
    "",
    "URL of the server to ask (https://HOST:9345) instead of the one on this node. For status, member, defrag, and save, ls, delete and \
     prune of etcd-snapshot.",
));

pub const ETCD_TOKEN: Spec = client(secret(spec(
    "etcd-token",
    OptionKind::Text,
    "",
    "The token of that server's cluster, which is proved to the server, and never sent. Prefer etcd-token-file, or the variable.",
)));

pub const ETCD_TOKEN_FILE: Spec = client(spec(
    "etcd-token-file",
    OptionKind::Path,
    "",
    "File that contains that token. Without either, the file server/token in the data directory on this node is used.",
));

// What is given once: a new cluster, a reset, a restore.

pub const NEW_CLUSTER: Spec = spec(
    "new-cluster",
    OptionKind::Switch,
    "false",
    "Start an empty cluster although this data directory remembers one whose data is gone. Meant for the command line, once.",
);

pub const CLUSTER_RESET: Spec = spec(
    "cluster-reset",
    OptionKind::Switch,
    "false",
    "Forget all peers, become the only member of a new cluster with the same data, and exit. Meant for the command line, once.",
);

pub const CLUSTER_RESET_RESTORE_PATH: Spec = spec(
    "cluster-reset-restore-path",
    OptionKind::Snapshot,
    "",
    "With cluster-reset: the snapshot to restore: a name as etcd-snapshot ls shows it, a base name for its newest good one, latest, a path (anything with a /), or s3://BUCKET/KEY.",
);

pub const CLUSTER_RESET_BUMP_REVISION: Spec = spec(
    "cluster-reset-bump-revision",
    OptionKind::Number,
    "",
    "For a restore or an undo: bump the revision by N and compact everything before it, so that watchers list their keys again; 0: no bump. By default, the new revision is derived from the clock.",
);

pub const ETCD_OLD_RETENTION: Spec = spec(
    "etcd-old-retention",
    OptionKind::Count,
    "3",
    "Number of old data directories to keep after a reset or restore, once etcd is healthy on the new data.",
);

// This server: its name, addresses, certificates and cluster.

pub const NODE_NAME: Spec = noted(
    "the host name up to its first dot",
    spec(
        "node-name",
        OptionKind::DnsLabel,
        "",
        "Name of this server, a DNS label; upper case is put into lower case. The etcd member name begins with it.",
    ),
);

pub const NODE_IP: Spec = noted(
    "the address of the default route",
    list(
        Arity::Commas,
        spec(
            "node-ip",
            OptionKind::Address,
            "",
            "Addresses of this server. etcd listens on and advertises the first, and listens on loopback; all of them go into the certificates.",
        ),
    ),
);

pub const NODE_EXTERNAL_IP: Spec = live(list(
    Arity::Commas,
    spec(
        "node-external-ip",
        OptionKind::Address,
        "",
        "Addresses at which others reach this server; they go into the certificates.",
    ),
));

pub const BIND_ADDRESS: Spec = noted(
    "the first node-ip",
    spec(
        "bind-address",
        OptionKind::Address,
        "",
        "Address on which the control API listens for other servers and remote commands. Setting it turns the listener on.",
    ),
);

pub const SUPERVISOR_PORT: Spec = spec(
    "supervisor-port",
    OptionKind::Port,
    "9345",
    "Port of the control API for other servers and remote commands (TLS). A server listens there if this, bind-address, cluster-init, \
     server or dashboard is set, or once its cluster has several servers.",
);

pub const ON_EVENT: Spec = spec(
    "on-event",
    OptionKind::Text,
    "",
    "Shell command to run for each problem that begins or ends, such as a lost member, with a line of JSON on its standard input.",
);

pub const METRICS_PORT: Spec = spec(
    "metrics-port",
    OptionKind::Port,
    "9346",
    "Port of quorate's own metrics and health endpoints: plain HTTP, on 127.0.0.1 only, or on [::1] if the first node-ip is an IPv6 address.",
);

pub const DASHBOARD: Spec = spec(
    "dashboard",
    OptionKind::Switch,
    "false",
    "Serve the dashboard at https://ADDRESS:9345/ui/, with a sign-in by the token; turns the listener of supervisor-port on.",
);

pub const DASHBOARD_PASSWORD_FILE: Spec = spec(
    "dashboard-password-file",
    OptionKind::Path,
    "",
    "File that contains a password with which the dashboard can be read, without changing or downloading anything.",
);

pub const DASHBOARD_CERT_FILE: Spec = spec(
    "dashboard-cert-file",
    OptionKind::Path,
    "",
    "Certificate for the dashboard in PEM, with its chain, instead of that of the cluster. The pages have dashboard-port then.",
);

pub const DASHBOARD_KEY_FILE: Spec =
    spec("dashboard-key-file", OptionKind::Path, "", "The key of dashboard-cert-file, in PEM.");

pub const DASHBOARD_PORT: Spec = spec(
    "dashboard-port",
    OptionKind::Port,
    "9348",
    "Port of the dashboard if it has a certificate of its own: other servers accept only that of the cluster on supervisor-port.",
);

pub const TLS_SAN: Spec = live(list(
    Arity::Commas,
    spec(
        "tls-san",
        OptionKind::HostName,
        "",
        "Additional DNS names and addresses for etcd's server and peer certificates.",
    ),
));

pub const CLIENT_CERTIFICATES: Spec = live(list(
    Arity::Entries,
    spec(
        "client-certificates",
        OptionKind::ClientCertificate,
        "",
        "Programs that have a certificate of their own, which this server keeps fresh: names, or mappings with name, owner, directory, user, \
         mode, days and command, as in {name: patroni, owner: postgres}.",
    ),
));

pub const TOKEN: Spec = secret(spec(
    "token",
    OptionKind::Text,
    "",
    "The cluster's secret: the content of the file server/token, or any password. Created at the first start if not set. Prefer token-file.",
));

pub const TOKEN_FILE: Spec = spec(
    "token-file",
    OptionKind::Path,
    "",
    "File that contains the token. A server waits up to four minutes for it to appear.",
);

pub const SERVER: Spec = list(
    Arity::Commas,
    spec(
        "server",
        OptionKind::ServerUrl,
        "",
        "URL of a server whose cluster to join (https://HOST:9345), or a list. A list that names this server, too, is that of all servers \
         of a cluster that begins with them: the same on each of them. Without effect once this server has data.",
    ),
);

pub const CLUSTER_INIT: Spec = spec(
    "cluster-init",
    OptionKind::Switch,
    "false",
    "Begin a cluster that others will join: listen on supervisor-port, and give etcd the timing of a cluster from the start.",
);

// The etcd that is run, and its database.

pub const DATASTORE_ENDPOINT: Spec = noted(
    "an etcd",
    secret(spec(
        "datastore-endpoint",
        OptionKind::Datastore,
        "",
        "Where the data is kept: sqlite:// is one file for one server; postgres://… and mysql://… are databases that servers share. A new address or password takes effect after a restart. Existing data is only moved to another kind of datastore by quorate datastore migrate.",
    )),
);

pub const DATASTORE_CAFILE: Spec = noted(
    "those of the system",
    spec(
        "datastore-cafile",
        OptionKind::Path,
        "",
        "The only CA that is trusted for a PostgreSQL or MySQL server. The host name is checked too, unless the endpoint has sslmode=verify-ca or require.",
    ),
);

pub const DATASTORE_CERTFILE: Spec = spec(
    "datastore-certfile",
    OptionKind::Path,
    "",
    "The client certificate for a PostgreSQL or MySQL server. Requires datastore-keyfile.",
);

pub const DATASTORE_KEYFILE: Spec =
    spec("datastore-keyfile", OptionKind::Path, "", "The unencrypted private key of datastore-certfile.");

pub const DATASTORE_MAX_OPEN_CONNECTIONS: Spec = spec(
    "datastore-max-open-connections",
    OptionKind::Count,
    "4",
    "How many connections this server has to a PostgreSQL or MySQL server at the most. It uses up to 4 under load, and does with 1.",
);

pub const ETCD_BINARY: Spec = noted(
    "the copy inside quorate, then one next to it, then PATH",
    spec("etcd-binary", OptionKind::Path, "", "The etcd to run, version 3.4 to 3.7."),
);

pub const ETCD_USER: Spec = noted(
    "the user that quorate runs as",
    spec(
        "etcd-user",
        OptionKind::Text,
        "",
        "The user that etcd runs as and that owns its data, so that only quorate runs as root. Requires quorate to run as root.",
    ),
);

pub const ETCD_ARG: Spec = list(
    Arity::Words,
    spec(
        "etcd-arg",
        OptionKind::KeyValue,
        "",
        "An etcd setting as key=value, by the name of its flag; overrides what quorate sets. May be repeated.",
    ),
);

pub const ETCD_CLIENT_PORT: Spec = spec("etcd-client-port", OptionKind::Port, "2379", "Port for clients of etcd.");

pub const ETCD_PEER_PORT: Spec = spec("etcd-peer-port", OptionKind::Port, "2380", "Port for other etcd members.");

pub const ETCD_METRICS_PORT: Spec = spec(
    "etcd-metrics-port",
    OptionKind::Port,
    "2381",
    "Port of etcd's own metrics and health endpoints: plain HTTP, on loopback.",
);

pub const ETCD_EXPOSE_METRICS: Spec = spec(
    "etcd-expose-metrics",
    OptionKind::Switch,
    "false",
    "Also serve etcd's metrics on the node's address, readable by anyone who reaches it.",
);

pub const ETCD_HEARTBEAT_INTERVAL: Spec = noted(
    "100; 20 while this server is the only member",
    spec("etcd-heartbeat-interval", OptionKind::Millis, "", "Time between the leader's heartbeats, in milliseconds."),
);

pub const ETCD_ELECTION_TIMEOUT: Spec = noted(
    "1000; 100 while this server is the only member",
    spec(
        "etcd-election-timeout",
        OptionKind::Millis,
        "",
        "Time without a heartbeat before a member calls an election, in milliseconds; at least five heartbeats.",
    ),
);

pub const ETCD_QUOTA_BACKEND_BYTES: Spec = spec(
    "etcd-quota-backend-bytes",
    OptionKind::Bytes,
    "8GiB",
    "Maximum size of etcd's database, in bytes or with KiB, MiB, GiB; above it etcd refuses writes.",
);

pub const ETCD_AUTO_DEFRAG: Spec = live(spec(
    "etcd-auto-defrag",
    OptionKind::Switch,
    "true",
    "Defragment the database of a single-member cluster when it approaches its quota and at least half of it is free, and disarm NOSPACE afterwards.",
));

pub const ETCD_DEFRAG_THRESHOLD: Spec = live(noted(
    "only near the quota",
    spec(
        "etcd-defrag-threshold",
        OptionKind::Bytes,
        "",
        "Also defragment whenever this much can be reclaimed, such as 1GiB.",
    ),
));

// When snapshots are taken, how, and how many are kept.

pub const ETCD_DISABLE_SNAPSHOTS: Spec =
    live(spec("etcd-disable-snapshots", OptionKind::Switch, "false", "Take no scheduled snapshots."));

pub const ETCD_SNAPSHOT_SCHEDULE_CRON: Spec = live(spec(
    "etcd-snapshot-schedule-cron",
    OptionKind::Cron,
    "0 */12 * * *",
    "When to take snapshots, in the local time zone: five cron fields, @hourly and the like, or @every 5m.",
));

pub const ETCD_SNAPSHOT_NAME: Spec =
    live(spec("etcd-snapshot-name", OptionKind::SnapshotName, "etcd-snapshot", "Base name of scheduled snapshots."));

pub const ETCD_SNAPSHOT_DIR: Spec = live(noted(
    "server/db/snapshots under the data directory",
    spec("etcd-snapshot-dir", OptionKind::Path, "", "Directory of the snapshots."),
));

pub const ETCD_SNAPSHOT_COMPRESS: Spec = live(spec(
    "etcd-snapshot-compress",
    OptionKind::Compression,
    "false",
    "Compress snapshots: true means zstd; zip is for tools that expect RKE2's format.",
));

pub const ETCD_SNAPSHOT_RETENTION: Spec = live(spec(
    "etcd-snapshot-retention",
    OptionKind::Count,
    "5",
    "Number of snapshots of this node and base name to keep; 0 keeps all.",
));

pub const ETCD_SNAPSHOT_RETENTION_POLICY: Spec = live(spec(
    "etcd-snapshot-retention-policy",
    OptionKind::Retention,
    "",
    "Additional rules, such as daily=7,weekly=4,monthly=12,yearly=3,within=30d; a snapshot that any rule keeps is kept.",
));

pub const ETCD_SNAPSHOT_COPY: Spec = live(spec(
    "etcd-snapshot-copy",
    OptionKind::Switch,
    "true",
    "Copy large databases directly from disk instead of streaming them through the etcd API: several times faster, and deleted data is left out.",
));

pub const ETCD_SNAPSHOT_TIMEOUT: Spec = live(noted(
    "none; a stalled snapshot is aborted anyway",
    spec("etcd-snapshot-timeout", OptionKind::Duration, "", "Maximum duration of a snapshot, such as 10m."),
));

pub const ETCD_SNAPSHOT_ON_FAILURE: Spec = live(spec(
    "etcd-snapshot-on-failure",
    OptionKind::Text,
    "",
    "Shell command to run when a scheduled snapshot or drill fails; the error is in QUORATE_SNAPSHOT_ERROR.",
));

pub const ETCD_SNAPSHOT_DRILL_CRON: Spec = live(noted(
    "off",
    spec(
        "etcd-snapshot-drill-cron",
        OptionKind::Cron,
        "",
        "When to rehearse a restore of the newest good snapshot: an isolated etcd runs on it, what it serves is compared, and all of it is removed again.",
    ),
));

// Object storage.

pub const ETCD_S3: Spec = s3(spec(
    "etcd-s3",
    OptionKind::Switch,
    "false",
    "Also upload snapshots to S3. For subcommands of etcd-snapshot: work on the snapshots in S3.",
));

pub const ETCD_S3_ENDPOINT: Spec = s3(spec(
    "etcd-s3-endpoint",
    OptionKind::Endpoint,
    "s3.amazonaws.com",
    "Host, host:port or URL of the S3 endpoint.",
));

pub const ETCD_S3_ENDPOINT_CA: Spec = s3(spec(
    "etcd-s3-endpoint-ca",
    OptionKind::Text,
    "",
    "CA certificates to trust for the endpoint, in addition to the system's: paths, PEM, or PEM in base64.",
));

pub const ETCD_S3_SKIP_SSL_VERIFY: Spec = s3(spec(
    "etcd-s3-skip-ssl-verify",
    OptionKind::Switch,
    "false",
    "Do not verify the endpoint's TLS certificate. For testing only.",
));

pub const ETCD_S3_ACCESS_KEY: Spec = s3(noted(
    "the AWS credential chain: environment, profile, web identity, container, instance role",
    secret(spec("etcd-s3-access-key", OptionKind::Text, "", "Access key.")),
));

pub const ETCD_S3_SECRET_KEY: Spec =
    s3(secret(spec("etcd-s3-secret-key", OptionKind::Text, "", "Secret key. Prefer etcd-s3-config-file.")));

pub const ETCD_S3_SESSION_TOKEN: Spec =
    s3(secret(spec("etcd-s3-session-token", OptionKind::Text, "", "Session token of temporary credentials.")));

pub const ETCD_S3_BUCKET: Spec = s3(spec("etcd-s3-bucket", OptionKind::Text, "", "Name of the bucket."));

pub const ETCD_S3_BUCKET_LOOKUP_TYPE: Spec = s3(noted(
    "auto: dns at AWS, path elsewhere",
    spec(
        "etcd-s3-bucket-lookup-type",
        OptionKind::Choice(&["auto", "dns", "path"]),
        "",
        "How the bucket is addressed: auto, dns (in the host name) or path.",
    ),
));

pub const ETCD_S3_REGION: Spec = s3(noted(
    "taken from the endpoint's host name, or us-east-1",
    spec("etcd-s3-region", OptionKind::Text, "", "Region of the bucket."),
));

pub const ETCD_S3_FOLDER: Spec = s3(spec("etcd-s3-folder", OptionKind::Text, "", "Folder (key prefix) in the bucket."));

pub const ETCD_S3_INSECURE: Spec =
    s3(spec("etcd-s3-insecure", OptionKind::Switch, "false", "Use plain HTTP, without TLS."));

pub const ETCD_S3_PROXY: Spec = s3(noted(
    "HTTPS_PROXY, HTTP_PROXY, ALL_PROXY and NO_PROXY",
    secret(spec("etcd-s3-proxy", OptionKind::Text, "", "URL of a proxy, or none.")),
));

pub const ETCD_S3_TIMEOUT: Spec = s3(spec(
    "etcd-s3-timeout",
    OptionKind::Duration,
    "30s",
    "Inactivity timeout of a request or of a part of a transfer; it is retried after that.",
));

pub const ETCD_S3_RETENTION: Spec = s3(noted(
    "as etcd-snapshot-retention",
    spec(
        "etcd-s3-retention",
        OptionKind::Count,
        "",
        "Number of snapshots of this node and base name to keep in S3; 0 keeps all.",
    ),
));

pub const ETCD_S3_SSE: Spec = s3(spec(
    "etcd-s3-sse",
    OptionKind::Text,
    "",
    "Server-side encryption: AES256, aws:kms, aws:kms:KEY, or sse-c:FILE with a key of 32 bytes.",
));

pub const ETCD_S3_STORAGE_CLASS: Spec =
    s3(spec("etcd-s3-storage-class", OptionKind::Text, "", "Storage class, such as STANDARD_IA."));

pub const ETCD_S3_ONLY: Spec =
    s3(spec("etcd-s3-only", OptionKind::Switch, "false", "Keep no local copy once an upload is verified."));

pub const ETCD_S3_CONFIG_FILE: Spec = s3(spec(
    "etcd-s3-config-file",
    OptionKind::Path,
    "",
    "File of mode 0600 with these settings (YAML, or NAME=value), for secrets; read again at each use. Other sources take precedence.",
));

/// Every option, in the order in which help and `config.yaml.example` show them.
pub const OPTIONS: &[Spec] = &[
    DEBUG,
    LOG_FORMAT,
    DATA_DIR,
    NODE_NAME,
    NODE_IP,
    NODE_EXTERNAL_IP,
    BIND_ADDRESS,
    SUPERVISOR_PORT,
    METRICS_PORT,
    ON_EVENT,
    DASHBOARD,
    DASHBOARD_PASSWORD_FILE,
    DASHBOARD_CERT_FILE,
    DASHBOARD_KEY_FILE,
    DASHBOARD_PORT,
    TLS_SAN,
    CLIENT_CERTIFICATES,
    TOKEN,
    TOKEN_FILE,
    SERVER,
    CLUSTER_INIT,
    DATASTORE_ENDPOINT,
    DATASTORE_CAFILE,
    DATASTORE_CERTFILE,
    DATASTORE_KEYFILE,
    DATASTORE_MAX_OPEN_CONNECTIONS,
    ETCD_BINARY,
    ETCD_USER,
    ETCD_ARG,
    ETCD_CLIENT_PORT,
    ETCD_PEER_PORT,
    ETCD_METRICS_PORT,
    ETCD_EXPOSE_METRICS,
    ETCD_HEARTBEAT_INTERVAL,
    ETCD_ELECTION_TIMEOUT,
    ETCD_QUOTA_BACKEND_BYTES,
    ETCD_AUTO_DEFRAG,
    ETCD_DEFRAG_THRESHOLD,
    ETCD_DISABLE_SNAPSHOTS,
    ETCD_SNAPSHOT_SCHEDULE_CRON,
    ETCD_SNAPSHOT_NAME,
    ETCD_SNAPSHOT_DIR,
    ETCD_SNAPSHOT_COMPRESS,
    ETCD_SNAPSHOT_RETENTION,
    ETCD_SNAPSHOT_RETENTION_POLICY,
    ETCD_SNAPSHOT_COPY,
    ETCD_SNAPSHOT_TIMEOUT,
    ETCD_SNAPSHOT_ON_FAILURE,
    ETCD_SNAPSHOT_DRILL_CRON,
    ETCD_S3,
    ETCD_S3_ENDPOINT,
    ETCD_S3_ENDPOINT_CA,
    ETCD_S3_SKIP_SSL_VERIFY,
    ETCD_S3_ACCESS_KEY,
    ETCD_S3_SECRET_KEY,
    ETCD_S3_SESSION_TOKEN,
    ETCD_S3_BUCKET,
    ETCD_S3_BUCKET_LOOKUP_TYPE,
    ETCD_S3_REGION,
    ETCD_S3_FOLDER,
    ETCD_S3_INSECURE,
    ETCD_S3_PROXY,
    ETCD_S3_TIMEOUT,
    ETCD_S3_RETENTION,
    ETCD_S3_SSE,
    ETCD_S3_STORAGE_CLASS,
    ETCD_S3_ONLY,
    ETCD_S3_CONFIG_FILE,
    NEW_CLUSTER,
    CLUSTER_RESET,
    CLUSTER_RESET_RESTORE_PATH,
    CLUSTER_RESET_BUMP_REVISION,
    ETCD_OLD_RETENTION,
    ETCD_SERVER,
    ETCD_TOKEN,
    ETCD_TOKEN_FILE,
];

/// The option called `name`.
#[must_use]
pub fn find(name: &str) -> Option<&'static Spec> {
    OPTIONS.iter().find(|spec| spec.name == name)
}

/// True if an empty value may count as "not set". Not where the default would be the data of another server, or another server.
#[must_use]
pub fn may_be_empty(spec: &Spec) -> bool {
    spec.kind != OptionKind::Snapshot && spec.scope != Scope::Client && *spec != DATA_DIR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_well_formed() {
        for (index, spec) in OPTIONS.iter().enumerate() {
            assert!(OPTIONS[..index].iter().all(|other| other.name != spec.name), "{} twice", spec.name);
            assert!(spec.name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'));
            assert!(spec.help.ends_with('.') && !spec.help.is_empty());
        }
    }
}
