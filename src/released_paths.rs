//! Keeps the library paths of released versions compiling, by mapping them to the crates and names of today.
//!
//! Code in this repository never uses these paths. If you rename or move a public item and
//! `tests/it/released_paths.rs` stops compiling, add an alias here.

pub use quorate_base::{checksum, clock, job, log_failure};
pub use quorate_server::logging;

pub mod boltdb {
    pub use quorate_boltdb::*;

    pub mod database {
        pub use quorate_boltdb::database::{BoltDatabase as Database, LengthCheck as Length, *};
    }

    pub mod edit {
        pub use quorate_boltdb::edit::{BoltEditor as Editor, BucketPairs as Pairs, *};
    }

    pub mod entry_writes {
        pub use quorate_boltdb::client_writes::{ClientWriteCounter as EntryWrites, *};
    }

    pub mod keyspace {
        pub use quorate_boltdb::keyspace::{KeyChange as Change, KeyRecord as Record, *};
    }

    pub mod leases {
        pub use quorate_boltdb::leases::{LeaseTable as Leases, *};
    }

    pub mod membership {
        pub use quorate_boltdb::membership::{InitialMember as Member, InitialMembership as Membership, *};
    }

    pub mod page {
        pub use quorate_boltdb::page::{
            BUCKET_HEADER_BYTES as BUCKET, DatabaseCorruption as Corruption, ElementTable as Table,
            HEADER_BYTES as HEADER, LeafPair as Pair, LeafPairReader as TablePairs, META_BYTES as META,
            MetaPage as Meta, PageElement as TableEntry, PageHeader as Header, PageKind as Kind, *,
        };
    }

    pub mod protobuf {
        pub use quorate_boltdb::protobuf::{
            FieldReader as Fields, MalformedMessage as Malformed, MessageBuilder as Message, *,
        };
    }

    pub mod raft_snapshot {
        pub use quorate_boltdb::raft_snapshot::{INITIAL_TERM as TERM, *};
    }

    pub mod schema {
        pub use quorate_boltdb::schema::{ETCD_BUCKETS as BUCKETS, *};
    }

    pub mod wal {
        pub use quorate_boltdb::wal::{FIRST_SEGMENT_NAME as FIRST_SEGMENT, WalEntry as LoggedEntry, *};
    }

    pub mod walk {
        pub use quorate_boltdb::walk::{
            BucketVisitor as Visitor, LeafLocation as Leaf, PageBitmap as Pages, RightEdge as Edge, WalkFlow as Flow,
            WalkStats as Walked, *,
        };
    }
}

pub mod child {
    pub use quorate_etcd::child::{child_process as running, *};

    pub mod handle {
        pub use quorate_etcd::child::handle::{
            ChildState as State, CommandReply as Reply, LaunchSpec as Launch, RaftRole as Role,
            SupervisorHandle as Handle, *,
        };
    }

    pub mod output {
        pub use quorate_etcd::child::output::{ChildLogFormat as LogFormat, OutputTail as Tail, *};
    }

    pub mod pinned {
        pub use quorate_etcd::child::pinned::{ExecutablePath as Executable, *};
    }

    pub mod process {
        pub use quorate_etcd::child::process::{ChildRegistration as Registered, ProcessSpawner as Spawner, *};
    }

    pub mod supervisor {
        pub use quorate_etcd::child::supervisor::{
            CrashLoopError as KeepsExiting, SpawnChild as Spawn, SupervisedProcess as Process,
            UnkillableError as Unkillable, *,
        };
    }
}

pub mod config {
    pub use quorate_config::{
        DashboardCertificate as OwnCertificate, LoadedConfig as Loaded, ResolvedOptions as Resolved, *,
    };

    pub mod dashboard_file {
        pub use quorate_config::dashboard_file::{DashboardValues as Values, EDITABLE_OPTIONS as SETTINGS, *};
    }

    pub mod datastore {
        pub use quorate_base::datastore_endpoint::{
            DatabaseEndpoint as Endpoint, DatabaseHost as Place, DatabaseKind as Kind,
            ParseDatastoreError as NotADatastore, SharedDatabaseConfig as SharedConfig, TlsMode as Encryption, *,
        };
    }

    pub mod files {
        pub use quorate_config::files::{DropInDraft as Draft, *};
    }

    pub mod layers {
        pub use quorate_config::layers::{ResolvedOptions as Resolved, *};
    }

    pub mod options {
        pub use quorate_config::options::{OptionScope as Scope, OptionSpec as Spec, *};
    }

    pub mod s3 {
        pub use quorate_config::s3::{
            BucketLookup as Lookup, ENABLE_OPTION as ENABLED, ProxyMode as Proxy, S3Encryption as Encryption,
            S3Target as Target, *,
        };
    }

    pub mod server_url {
        pub use quorate_config::server_url::{
            DEFAULT_SUPERVISOR_PORT as DEFAULT_PORT, ParseServerUrlError as NotAServerUrl, *,
        };
    }

    pub mod yaml {
        pub use quorate_config::yaml::{YamlNode as Node, *};
    }
}

pub mod datadir {
    pub use quorate_base::datadir::{
        SQLITE_APPLICATION_ID as SQLITE_APPLICATION, SQLITE_LOCK_FILE as SQLITE_LOCK,
        SQLITE_SCHEMA_VERSION as SQLITE_FORMAT, SQLITE_SHM_FILE as SQLITE_SHARED_MEMORY, SQLITE_WAL_FILE as SQLITE_LOG,
        *,
    };

    pub mod lock {
        pub use quorate_base::datadir::lock::{DataDirLock as Lock, *};
    }

    pub mod starting {
        pub use quorate_base::datadir::startup_status::{
            StartupStatus as StartState, StartupStatusListener as Announcement, *,
        };
    }
}

pub mod error {
    pub use quorate_base::error::{
        AppExitCode as Exit, COMMAND_GROUPS as GROUPS, ErrorCode as Code, ReportDeduplicator as LastReport,
        STANDALONE_COMMANDS as VERBS, *,
    };
}

pub mod etcd {
    pub use quorate_etcd::*;

    pub mod binary {
        pub use quorate_base::datadir::SQL_SERVER_ARGS as OWN;
        pub use quorate_etcd::binary::{EtcdProgram as Program, UnpackMode as Unpacking, *};
    }

    pub mod client {
        pub use quorate_etcd::client::{
            DbSize as Size, ExpectedMember as Expected, HealthError as NotHealthy, KvHash as LiveHash,
            MemberHealth as MemberFacts, SourceMemberStatus as MemberSource, *,
        };
    }

    pub mod embedded {
        pub use quorate_etcd::embedded::{UnpackedProgram as Unpacked, *};
    }

    pub mod keys {
        pub use quorate_etcd::keys::{OwnKeyList as OwnKeys, QUORATE_KEY_PREFIX as OWN_PREFIX, *};
    }

    pub mod log_line {
        pub use quorate_etcd::log_line::{ETCD_LOG_FORMAT as FORMAT, *};
    }

    pub mod peer {
        pub use quorate_etcd::peer::{PeerProbe as Look, *};

        pub const NOT_IN_CERTIFICATE: &str = "is not in its certificate, so etcd would reject it";
    }

    pub mod rehearsal {
        pub use quorate_etcd::rehearsal::{RehearsalError as Unrehearsed, *};
    }

    pub mod settings {
        pub use quorate_etcd::settings::{
            EtcdFlag as Setting, ListenAddresses as Addresses, MemberStartOptions as Identity,
            VERSIONED_FLAGS as VERSIONED, VersionedFlag as Versioned, *,
        };
    }
}

pub mod pki {
    pub use quorate_pki::{
        CaKeyPair as ReceivedCa, CertificateExpiry as Expiry, LAUNCHER_ORGANIZATION as LAUNCHER,
        SubjectAltNames as Names, *,
    };

    pub mod authority {
        pub use quorate_pki::authority::{CaKeyPair as ReceivedCa, SharedClientCert as ReceivedLeaf, *};
    }

    pub mod bootstrap {
        pub use quorate_pki::bootstrap::{BOOTSTRAP_KEY_PREFIX as PREFIX, *};
    }

    pub mod certificates {
        pub use quorate_pki::certificates::{CertificateExpiry as Expiry, *};
    }

    pub mod leaf {
        pub use quorate_pki::leaf::{
            LAUNCHER_ORGANIZATION as LAUNCHER, LEAF_PROFILES as PROFILES, LeafProfile as Profile,
            SubjectAltNames as Names, *,
        };
    }

    pub mod program {
        pub use quorate_pki::client_cert::{
            CertInspection as Examined, ClientCertSpec as ProgramCertificate, DEFAULT_KEY_MODE as DEFAULT_MODE,
            DEFAULT_VALIDITY_DAYS as DEFAULT_DAYS, ProvisionedCert as Provided, RenewalMode as Renewal,
            VALIDITY_DAYS_RANGE as DAYS, *,
        };
    }

    pub mod proof {
        pub use quorate_pki::proof::{ProofTranscript as Transcript, ProverRole as Prover, *};
    }

    pub mod seal {
        pub use quorate_pki::seal::{SealedCaBundle as Seal, *};
    }

    pub mod strength {
        pub use quorate_pki::strength::{MIN_PASSWORD_BITS as WEAK_BELOW_BITS, PasswordStrength as Strength, *};
    }

    pub mod tls {
        pub use quorate_pki::ca_file::etcd_roots as authorities;
        pub use quorate_pki::tls::{AcceptAnyServerCert as AnyCertificate, *};
    }
}

pub mod plan {
    pub use quorate_plan::{reset_check as reset_elsewhere, *};

    pub mod bootstrap {
        pub use quorate_plan::bootstrap::{
            BootstrapRecordState as RecordContent, ObservedBootstrapKey as FoundRecord, *,
        };
    }

    pub mod child {
        pub use quorate_plan::child::{
            BACKOFF_RESET_THRESHOLD as BACKOFF_RESET_AFTER, ChildProcessFacts as ChildUse, ChildUptime as Run,
            RestartDecision as Next, *,
        };
    }

    pub mod clone {
        pub use quorate_plan::clone::{ForeignMemberData as OfOtherMember, OriginalServer as Original, *};
    }

    pub mod cluster_health {
        pub use quorate_plan::cluster_health::{
            LauncherReachability as LauncherSeen, MAX_CLOCK_SKEW as CLOCK_OFFSET, ObservedServer as ServerSeen,
            QuorumStatus as QuorumSeen, STUCK_LEARNER_THRESHOLD as LEARNER_TIME, *,
        };
    }

    pub mod command {
        pub use quorate_plan::command::{CliInvocation as Invocation, SHOW_LOG as LOG, *};
    }

    pub mod condition {
        pub use quorate_plan::condition::{HealthCondition as Condition, HealthProblem as Problem, *};
    }

    pub mod disk_space {
        pub use quorate_plan::disk_space::{
            MIN_NEW_CLUSTER_BYTES as NEW_CLUSTER_BYTES, MIN_RESUME_BYTES as RESUME_BYTES, *,
        };
    }

    pub mod etcd_version {
        pub use quorate_plan::etcd_version::{DataVersionFacts as DataFacts, RollingUpgradeFacts as RunningFacts, *};
    }

    pub mod finding {
        pub use quorate_plan::check_row::{EXPIRY_WARNING_DAYS as FEW_DAYS, *};
    }

    pub mod founding {
        pub use quorate_plan::founding::{
            FounderGrant as Grant, FounderState as Founder, FoundingRole as Standing, ProbedUrl as Listed,
            UrlResponder as Answerer, *,
        };
    }

    pub mod health {
        pub use quorate_plan::health::{
            CRASH_LOOP_EXITS as RESTARTING_EXITS, CRASH_LOOP_WINDOW as EXIT_WINDOW,
            FailingClientCert as FailingProgram, FilePresence as Presence, HealthAssessment as Assessment,
            QUOTA_WARNING_PERCENT as QUOTA_PERCENT, RescueSnapshot as Rescued,
            SNAPSHOT_FAILURE_THRESHOLD as FAILING_SNAPSHOTS, UPLOAD_FAILURE_THRESHOLD as FAILING_UPLOADS, *,
        };
    }

    pub mod join {
        pub use quorate_plan::join::{JoinObstacle as Obstacle, *};
    }

    pub mod membership {
        pub use quorate_plan::membership::{DuplicateNodeName as SameNodeName, MemberLookupError as SelectError, *};
    }

    pub mod owner {
        pub use quorate_plan::snapshot_owner::{
            SnapshotOrigin as Origin, SnapshotOwner as Owner, SnapshotOwnership as Ownership, *,
        };
    }

    pub mod rejoin {
        pub use quorate_plan::rejoin::{
            DivergedCluster as OtherLife, LocalMemberState as OwnMember, RejoinDecision as Rejoin,
            ReplaceReason as Outdated, *,
        };
    }

    pub mod restore {
        pub use quorate_plan::restore::{
            InterruptedSwap as Interrupted, InterruptionAction as Interruption, SwapRecovery as Recovery, *,
        };
    }

    pub mod retention {
        pub use quorate_plan::retention::{
            ParsePolicyError as NotAPolicy, RetentionPolicy as Policy, ScheduleSlot as TimePoint, *,
        };
    }

    pub mod rolling {
        pub use quorate_plan::rolling::{RespondingServer as AskedServer, RollingSortKey as Rank, *};
    }

    pub mod schedule {
        pub use quorate_plan::schedule::{ParseScheduleError as NotASchedule, SnapshotDue as Due, *};
    }

    pub mod select {
        pub use quorate_plan::snapshot_select::{ClusterSnapshotSummary as SeenCluster, SelectionStep as Attempt, *};
    }

    pub mod start {
        pub use quorate_plan::start::{StartFacts as Observed, *};
    }

    pub mod turns {
        pub use quorate_plan::stagger::{VoterRanking as Voters, *};
    }

    pub mod upgrade {
        pub use quorate_plan::upgrade::{UpgradeCandidate as UpgradedServer, UpgradeRefusal as Refusal, *};
    }

    pub mod uploads {
        pub use quorate_plan::uploads::{
            MIN_RETRY_DELAY as MIN_PAUSE, MultipartLayout as Parts, UploadPriority as QueueEntry, *,
        };
    }

    pub mod vote {
        pub use quorate_plan::restore_vote::{
            AcceptorState as Voter, BallotOutcome as Attempt, PreparedDataAction as Interrupted,
            RestoreDecision as Decision, RestoredEtcdStatus as RestoredEtcd, *,
        };
    }
}

pub mod snapshot {
    pub use quorate_snapshot::{data_checks as data_facts, *};

    pub mod browse {
        pub use quorate_snapshot::browse::{
            KeyDifference as Difference, SnapshotValue as Value, ValueContent as Content, ValueDetail as Wanted, *,
        };
    }

    pub mod file {
        pub use quorate_snapshot::file::{TRAILER_BYTES as SHA256, *};
    }

    pub mod inspect {
        pub use quorate_snapshot::inspect::*;

        pub mod marks {
            pub use quorate_snapshot::inspect::summary::{DatabaseSummary as Inspection, *};
        }
    }

    pub mod list {
        pub use quorate_snapshot::list::{ListedSnapshot as Listed, *};
    }

    pub mod live {
        pub use quorate_snapshot::pinned_database::{MAX_STREAMED_BYTES as SMALL, *};
    }

    pub mod manage {

        pub mod delete {
            pub use quorate_snapshot::manage::delete::{
                DeleteOutcome as Deleted, HoldOutcome as Held, SelectedSnapshots as DeleteTarget,
                SnapshotOperation as DeleteAction, StoreMatches as In, *,
            };
        }

        pub mod prune {
            pub use quorate_snapshot::manage::prune::{
                PruneCommand as PruneOrder, PruneOutcome as Pruned, RetentionScope as Scope, *,
            };
        }

        pub mod stores {
            pub use quorate_snapshot::manage::stores::{StoreListing as Found, *};
        }
    }

    pub mod manifest {
        pub use quorate_snapshot::manifest::{
            MANIFEST_VERSION as VERSION, METADATA_DIR as DIR, VerificationResult as Verification, *,
        };
    }

    pub mod manifest_file {
        pub use quorate_snapshot::verification_record::{ManifestUpdate as Written, *};
    }

    pub mod save {
        pub use quorate_snapshot::save::*;

        pub mod sink {
            pub use quorate_snapshot::save::sink::{SnapshotSink as Sink, *};
        }
    }

    pub mod store {
        pub use quorate_snapshot::store::{RemoveOutcome as Removed, SnapshotStore as Store, *};

        pub mod local {
            pub use quorate_snapshot::store::local::{LocalStore as Directory, *};
        }

        pub mod locate {
            pub use quorate_snapshot::store::locate::{SearchScope as Whose, *};
        }

        pub mod s3 {
            pub use quorate_snapshot::store::s3::{
                ListedObject as Object, METADATA_PREFIX as METADATA, SHA256_METADATA_KEY as SHA256,
                UploadedObject as Uploaded, *,
            };

            pub mod download {
                pub use quorate_snapshot::store::s3::download::{DownloadStream as Stream, *};
            }

            pub mod listing {
                pub use quorate_snapshot::store::s3::listing::{BucketSnapshot as InBucket, *};
            }

            pub mod store {
                pub use quorate_snapshot::store::s3::store::{S3Store as Remote, *};
            }
        }

        pub mod select {
            pub use quorate_snapshot::store::select::{LocatedSnapshot as Located, SearchNotice as Notice, *};
        }
    }

    pub mod stream {
        pub use quorate_snapshot::verify_stream::{StreamSummary as Streamed, *};
    }

    pub mod usage {
        pub use quorate_snapshot::usage::{KeyUsage as PrefixShare, KeyspaceUsage as Usage, *};
    }

    pub mod verify {
        pub use quorate_snapshot::verify::{VerifiedSnapshot as Verified, *};
    }
}

pub mod version {
    pub use quorate_base::version::{EtcdVersion as Version, ParseVersionError as NotAVersion, *};
}

pub mod recovery {
    pub use quorate_recovery::*;

    pub mod report {
        use quorate_recovery::options::RecoveryOptions;
        pub use quorate_recovery::report::*;

        /// The options of an offline operation in 0.2.0. `RecoveryOptions` has replaced them.
        #[derive(Clone, Debug, Default)]
        #[allow(clippy::struct_excessive_bools, reason = "the flags are independent")]
        pub struct ResetOptions {
            pub undo: bool,
            pub undo_to: Option<String>,
            pub migrate_to: Option<quorate_config::Datastore>,
            pub rejoin: bool,
            pub dry_run: bool,
            pub skip_hash: bool,
            pub allow_empty: bool,
            pub keep_leases: bool,
            pub no_pre_restore_snapshot: bool,
            pub new_identity: bool,
            pub force: bool,
            pub keeps_identity: bool,
        }

        impl ResetOptions {
            #[must_use]
            pub fn flags(&self) -> String {
                let Self { skip_hash, allow_empty, keep_leases, no_pre_restore_snapshot, new_identity, .. } = *self;
                let options = RecoveryOptions::default();
                RecoveryOptions {
                    skip_hash,
                    allow_empty,
                    keep_leases,
                    no_pre_restore_snapshot,
                    new_identity,
                    ..options
                }
                .flags()
            }
        }
    }
}
