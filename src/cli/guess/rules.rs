//! The table of commands that users of etcdctl, k3s, RKE1, restic and systemctl are likely to type, with the quorate
//! commands to suggest instead.
//!
//! Unless the user asked for a restore, a command that deletes or replaces data is suggested only with `--dry-run` or
//! `--help`, because the user may run a suggestion without reading what it does.

/// A command to suggest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hint {
    /// The text that introduces the command.
    pub(super) advice: &'static str,
    /// The command. `{DEFAULT}` stands for the name that the user typed, or for `DEFAULT` if there is none. A word that
    /// ends in `{}` is omitted unless the user typed a plain name.
    pub(super) command: &'static str,
    /// True if the command is printed unchanged, because it runs another program or is meant for another server.
    pub(super) is_verbatim: bool,
}

const fn hint(advice: &'static str, command: &'static str) -> Hint {
    Hint { advice, command, is_verbatim: false }
}

const fn verbatim(advice: &'static str, command: &'static str) -> Hint {
    Hint { advice, command, is_verbatim: true }
}

/// The hints for command lines that start with one of the given phrases.
#[derive(Debug)]
pub(super) struct GuessRule {
    /// The phrases, without `quorate`. A synonym of a top-level command has already been replaced with the real name.
    pub(super) phrases: &'static [&'static str],
    pub(super) hints: &'static [Hint],
}

const RESTORE_NAMED: Hint = hint("to restore a backup", "quorate restore {@latest}");
const RESTORE_RUNNING: Hint = hint("to restore a running cluster", "quorate etcd snapshot-restore --name={latest}");
const RESTORE_STOPPED: Hint =
    hint("to restore a stopped server", "quorate server --cluster-reset --cluster-reset-restore-path={latest}");
const BACKUP: Hint = hint("to take a snapshot", "quorate backup --name={}");
const LIST_BACKUPS: Hint = hint("to show what can be restored", "quorate backups");
const SAVE: Hint = hint("to save a snapshot on this server", "quorate etcd-snapshot save --name={}");
const SAVE_ALL: Hint = hint("to save a snapshot on every server", "quorate etcd snapshot-save --name={}");
const LIST_SNAPSHOTS: Hint = hint("to list the snapshots", "quorate etcd-snapshot ls");
const VERIFY_ALL: Hint = hint("to verify all snapshots", "quorate etcd-snapshot verify --all");
const LIST_MEMBERS: Hint = hint("to list the members of the cluster", "quorate member list");
const STATUS: Hint = hint("to show the health of this server and its cluster", "quorate status");
const DOCTOR: Hint = hint("to check this server for problems", "quorate doctor");
const CHECK_CONFIG: Hint = hint("to check the configuration", "quorate server --dry-run");
const ROLLING_RESTART: Hint = hint("to restart all servers, one at a time", "quorate rolling-restart");
const RELOAD: Hint = verbatim("to apply changes to the configuration", "systemctl reload quorate-server");
const SHOW_TOKEN: Hint = hint("to print the token that servers use to join", "quorate token show");
const CHECK_UPGRADE: Hint = hint("to check that etcd can be upgraded", "quorate upgrade-check --to={}");

pub(super) const RESTORE: &[Hint] = &[RESTORE_NAMED];
/// For `quorate server --cluster-reset NAME`.
pub(super) const RESET_WITH_SNAPSHOT: &[Hint] = &[RESTORE_STOPPED];
/// For `quorate etcd-snapshot restore` without `--data-dir-out`.
pub(super) const RESTORE_WITHOUT_DIRECTORY: &[Hint] = &[
    RESTORE_NAMED,
    hint(
        "to build a data directory for an etcd that quorate does not manage",
        "quorate etcd-snapshot restore {latest} --data-dir-out=NEW-DIR",
    ),
];
const UNDO: &[Hint] = &[
    hint("to preview bringing back deleted keys", "quorate undelete {PREFIX} --dry-run"),
    hint("to preview undoing a bad write", "quorate revert {PREFIX} --dry-run"),
    hint("to preview undoing the last restore or reset", "quorate restore --undo --dry-run"),
];

pub(super) const RULES: &[GuessRule] = &[
    // Running the service.
    GuessRule {
        phrases: &["start", "run", "serve", "server start", "server run"],
        hints: &[
            verbatim("to start the service", "systemctl start quorate-server"),
            hint("to run the server in the foreground", "quorate server"),
        ],
    },
    GuessRule {
        phrases: &["stop", "down", "server stop"],
        hints: &[verbatim("to stop the service", "systemctl stop quorate-server")],
    },
    GuessRule {
        phrases: &["restart", "server restart"],
        hints: &[verbatim("to restart this server", "systemctl restart quorate-server"), ROLLING_RESTART],
    },
    GuessRule { phrases: &["reload", "server reload"], hints: &[RELOAD] },
    GuessRule {
        phrases: &["enable"],
        hints: &[verbatim("to start the service now and at every boot", "systemctl enable --now quorate-server")],
    },
    GuessRule {
        phrases: &["disable"],
        hints: &[verbatim("to keep the service from starting at boot", "systemctl disable quorate-server")],
    },
    GuessRule {
        phrases: &["log", "logs", "journal", "server log", "server logs"],
        hints: &[verbatim("to read the server's log", "journalctl -u quorate-server -e")],
    },
    GuessRule {
        phrases: &["up"],
        hints: &[RELOAD, hint("to start a server with RKE1's configuration", "quorate server --config=cluster.yml")],
    },
    // Health and configuration.
    GuessRule {
        phrases: &["health", "info", "is-active", "cluster", "server status", "etcd status", "maintenance status"],
        hints: &[STATUS],
    },
    GuessRule { phrases: &["check"], hints: &[DOCTOR, VERIFY_ALL] },
    GuessRule { phrases: &["diagnose"], hints: &[DOCTOR] },
    GuessRule { phrases: &["check-config", "validate"], hints: &[CHECK_CONFIG, DOCTOR] },
    GuessRule {
        phrases: &["config"],
        hints: &[hint("to print the effective configuration", "quorate server --print-config"), CHECK_CONFIG],
    },
    GuessRule { phrases: &["ls", "list"], hints: &[LIST_SNAPSHOTS, LIST_MEMBERS] },
    // Snapshots.
    GuessRule { phrases: &["backup ls", "backup list"], hints: &[LIST_BACKUPS] },
    GuessRule { phrases: &["etcd-snapshot"], hints: &[LIST_SNAPSHOTS, SAVE] },
    GuessRule { phrases: &["backup", "backup create", "backup save", "backup now", "save"], hints: &[BACKUP] },
    GuessRule {
        phrases: &["etcd-snapshot save", "etcd-snapshot create", "etcd-snapshot take", "etcd-snapshot backup"],
        hints: &[SAVE],
    },
    GuessRule {
        phrases: &[
            "etcd snapshot-save",
            "etcd snapshot save",
            "etcd save",
            "etcd backup",
            "snapshot-save",
            "etcd-snapshot snapshot-save",
        ],
        hints: &[SAVE_ALL],
    },
    GuessRule { phrases: &["etcd snapshot ls", "etcd snapshot list", "etcd snapshot-list"], hints: &[LIST_SNAPSHOTS] },
    GuessRule {
        phrases: &["verify", "etcd-snapshot check"],
        hints: &[hint("to verify one snapshot", "quorate etcd-snapshot verify {latest}"), VERIFY_ALL],
    },
    GuessRule {
        phrases: &["etcd-snapshot show", "etcd-snapshot info", "etcd-snapshot inspect"],
        hints: &[hint("to show the details of a snapshot", "quorate etcd-snapshot status {latest}")],
    },
    GuessRule {
        phrases: &["prune", "forget", "etcd-snapshot forget"],
        hints: &[hint("to preview which snapshots would be pruned", "quorate etcd-snapshot prune --dry-run")],
    },
    GuessRule {
        phrases: &["etcd-snapshot rm", "etcd-snapshot remove", "backup rm", "backup remove", "backup delete"],
        hints: &[hint("to see how to delete snapshots", "quorate etcd-snapshot delete --help")],
    },
    // Recovery.
    GuessRule { phrases: &["backup restore", "server restore"], hints: RESTORE },
    GuessRule { phrases: &["recover"], hints: &[hint("to preview a recovery", "quorate restore --dry-run")] },
    GuessRule {
        phrases: &[
            "etcd snapshot-restore",
            "etcd snapshot restore",
            "etcd restore",
            "snapshot-restore",
            "etcd-snapshot snapshot-restore",
        ],
        hints: &[RESTORE_RUNNING],
    },
    GuessRule { phrases: &["undo", "undo-reset", "rollback"], hints: UNDO },
    GuessRule {
        phrases: &["reset", "cluster-reset", "cluster reset", "server reset"],
        hints: &[hint(
            "to preview making this server the only member of a new cluster",
            "quorate server --cluster-reset --dry-run",
        )],
    },
    // Members.
    GuessRule { phrases: &["member", "member status"], hints: &[LIST_MEMBERS] },
    GuessRule {
        phrases: &["init", "bootstrap", "cluster-init", "cluster init"],
        hints: &[hint("to bootstrap a cluster for other servers to join", "quorate server --cluster-init")],
    },
    GuessRule {
        phrases: &["member add", "member join", "join", "cluster join", "agent"],
        hints: &[
            verbatim(
                "servers join by themselves, so start the new server with the cluster's address and token",
                "quorate server --server=https://HOST:9345 --token-file=FILE",
            ),
            verbatim("to print the token, run this on an existing server", "quorate token show"),
        ],
    },
    GuessRule {
        phrases: &["member rm", "member delete"],
        hints: &[hint("to preview removing a member", "quorate member remove {NODE} --dry-run")],
    },
    GuessRule {
        phrases: &["leave"],
        hints: &[hint("to preview removing this server from the cluster", "quorate member leave --dry-run")],
    },
    GuessRule {
        phrases: &["leader", "move-leader"],
        hints: &[LIST_MEMBERS, hint("to make another member the leader", "quorate member move-leader {NODE}")],
    },
    // Tokens and certificates.
    GuessRule {
        phrases: &["token", "token create", "token generate", "token list", "token get", "token print"],
        hints: &[SHOW_TOKEN],
    },
    GuessRule {
        phrases: &["certificate", "certificate ls", "certificate list", "certificate status"],
        hints: &[hint("to show when the certificates expire", "quorate certificate check")],
    },
    GuessRule {
        phrases: &["certificate renew"],
        hints: &[
            hint("certificates are renewed automatically; to show when they expire", "quorate certificate check"),
            hint("to see how to replace them now", "quorate certificate rotate --help"),
        ],
    },
    GuessRule {
        phrases: &["certificate create", "certificate issue"],
        hints: &[hint("to issue a client certificate", "quorate certificate client {NAME}")],
    },
    // Maintenance.
    GuessRule {
        phrases: &["maintenance on", "maintenance enable", "maintenance start"],
        hints: &[hint("to turn on maintenance mode", "quorate maintenance on --for={2h}")],
    },
    GuessRule {
        phrases: &["maintenance disable", "maintenance stop"],
        hints: &[hint("to turn off maintenance mode", "quorate maintenance off")],
    },
    GuessRule { phrases: &["upgrade-check"], hints: &[CHECK_UPGRADE] },
    GuessRule { phrases: &["upgrade", "update"], hints: &[CHECK_UPGRADE, ROLLING_RESTART] },
    GuessRule {
        phrases: &["migrate", "datastore migrate"],
        hints: &[hint("to preview a move to another datastore", "quorate datastore migrate --to={etcd} --dry-run")],
    },
    GuessRule {
        phrases: &["compact", "compaction"],
        hints: &[hint("to see how much space `--free` would reclaim", "quorate space")],
    },
    // etcdctl. These hints never repeat a value or a password, and never name a key that would be changed.
    GuessRule { phrases: &["get"], hints: &[hint("to read a key", "quorate etcdctl get {KEY}")] },
    GuessRule { phrases: &["watch"], hints: &[hint("to watch a key", "quorate etcdctl watch {KEY}")] },
    GuessRule { phrases: &["put", "set"], hints: &[hint("to write a key", "quorate etcdctl put KEY VALUE")] },
    GuessRule { phrases: &["alarm"], hints: &[hint("to list etcd's alarms", "quorate etcdctl alarm list"), STATUS] },
    GuessRule {
        phrases: &["endpoint"],
        hints: &[STATUS, hint("to show etcd's own report", "quorate etcdctl endpoint status --write-out=table")],
    },
    GuessRule {
        phrases: &["del", "txn", "lease", "lock", "elect", "user", "role", "auth", "make-mirror"],
        hints: &[hint("to run an etcdctl command", "quorate etcdctl COMMAND")],
    },
];
