//! Disasters on three servers with a bucket, while a client keeps writing and an operator follows quorate's advice.
//!
//! A scenario is one line, `SETTINGS | STEP, STEP, …`. Each `recover` step must end with one healthy cluster that has
//! every write which an intact disk or the bucket held, and none that a restore has discarded. Before it
//! heals anything, it restores a copy of the bucket, which must have what the status had promised. No step may lead a
//! server to accuse a healthy member of having wrong data.

mod attack;
mod bucket_damage;
mod careless;
mod copies;
mod ledger;
mod mistakes;
mod operator;
mod oracle;
mod promise;
mod spare;
mod steps;
mod world;
mod wrong_data;
mod wrong_leader;

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Instant;

use self::world::World;
use crate::kit::number;

fn run(scenario: &str) {
    println!("QUORATE_TEST_SCENARIO='{scenario}'");
    let (settings, steps) = scenario.split_once('|').unwrap_or(("", scenario));
    let points = steps.split(',').filter_map(|step| Some(step.split_whitespace().next()?.split_once('@')?.1));
    let (begun, Some(mut world)) = (Instant::now(), World::start(settings, points)) else { return };
    world.check();
    for step in steps.split(',').map(str::trim) {
        println!("{:.0} s: {step}", begun.elapsed().as_secs_f32());
        world.step(step);
        world.check_accusations();
    }
    println!("passed with {} writes and these refusals: {:?}", world.ledger.acknowledged().len(), world.refusals);
}

macro_rules! scenarios {
    ($(#[$attribute:meta])* $name:ident: $scenario:expr; $($rest:tt)*) => {
        #[test]
        $(#[$attribute])*
        fn $name() {
            crate::disaster::run($scenario);
        }
        scenarios!($($rest)*);
    };
    () => {};
}

scenarios! {
    restore_on_the_wrong_server_leads_to_the_survivor:
        "init snapshots | backup, wipe 1, serving, recover 1, refused cluster-has-quorum, mistakes, damage 13, recover 1, refused newer-data-elsewhere, repair 3";
    missing_segment_is_named:
        "backup, drop-segment, wipe 123, recover 1 s3://backups/prod/, refused newest-state-missing";
    total_loss_does_not_silently_revert_a_rollback:
        "snapshots | backup, rollback, wipe 123, recover";
    majority_dies_during_a_restore:
        "rollback@vote::promise, wipe 1, away 2, recover, refused operation-undecided, back 2, recover";
    returning_server_reports_the_writes_that_the_backup_lacked:
        "snapshots | backup, away 2, wipe 13, recover, back 2, recover, reported 2";
    new_cluster_keeps_its_bucket_up_to_date:
        "frequent-checks | protected, empty-bucket, kill-uploader, protected, wipe 123, recover";
    damaged_archive_is_replaced:
        "frequent-checks | protected, damage-bucket segment, protected, damage-bucket base, protected, wipe 123, recover";
    clean_stop_after_an_outage_loses_nothing:
        "s3-down, restart, s3-up, stop-all, wipe 123, recover";
    passing_faults_lose_nothing:
        "network | crash-etcd 1, recover, freeze 2, cut 3, clone 1, crash-launcher 2, recover";
    older_images_lose_nothing_that_the_bucket_has:
        "image 123, boot-image 2, recover, boot-image 123, recover, protected, wipe 123, recover";
    careless_operator_never_gets_two_clusters:
        "careless restore everywhere, recover, careless reset wrong-order, recover, protected, wipe 123, recover";
    hung_disk_tolerates_no_failure:
        "network | hang-disk 2, heal, spare 1, recover";

    #[ignore = "runs the scenario in QUORATE_TEST_SCENARIO"]
    custom: &std::env::var("QUORATE_TEST_SCENARIO").unwrap();
}

/// Each operation, with the steps that lead up to it, and the fault points of its early, middle and late phase.
const OPERATIONS: [(&str, [&str; 3]); 6] = [
    ("rollback", ["vote::prepared", "vote::promise", "vote::before_commit"]),
    ("rollback, undo", ["vote::stopped", "vote::accept", "vote::decided"]),
    ("reset", ["restore::replay", "restore::swapped", "restore::remember"]),
    ("rotate-token", ["token::begun", "token::sealed", "token::written"]),
    ("rotate-ca", ["rotation::trust", "rolling::before_record", "rotation::sign"]),
    ("restart", ["rolling::begun", "server::locked", "server::before_spawn"]),
];
const LOSSES: [&str; 3] = ["kill", "wipe", "damage"];

/// Returns a number below `limit` that only depends on the seed and on `key`.
fn draw(key: impl std::hash::Hash, limit: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    (number("QUORATE_TEST_SEED", 17), key).hash(&mut hasher);
    usize::try_from(hasher.finish() % limit as u64).unwrap()
}

/// Returns the scenario in which `count` servers suffer a loss during an operation. The phases form a Latin square, so
/// the scenarios cover every pair of an operation, a phase and a loss.
fn interrupted(operation: usize, loss: usize, count: usize) -> String {
    let (steps, phases) = OPERATIONS[operation];
    let pick = |what: &str, limit| draw((what, operation, loss, count), limit);
    let phase = phases[(operation + loss + count + draw("phase", 3)) % 3];
    let servers = &"12312"[pick("servers", 3)..][..count];
    let settings = ["snapshots", "", "init snapshots", "encrypt"][pick("settings", 4)];
    let is_wrong_server = LOSSES[loss] != "kill" && count == 2 && pick("mistake", 2) == 0;
    let first = if is_wrong_server { &servers[..1] } else { "" };
    format!("{settings} frequent-comparisons | backup, {steps}@{phase}, {} {servers}, recover {first}", LOSSES[loss])
}

/// Returns a sequence of four disasters. `A` and `B` stand for two different servers.
fn random(number: usize) -> String {
    const ANYWHERE: [&str; 10] = [
        "kill 123",
        "stop A",
        "crash-etcd A",
        "delete-data A",
        "freeze A",
        "defrag",
        "rollback",
        "rollback, undo",
        "reset",
        "wipe AB",
    ];
    const WITH_BUCKET: [&str; 10] = [
        "s3-down, freeze A, s3-up, kill 123",
        "wipe 123",
        "damage 123",
        "damage AB, start A, recover B",
        "wipe AB, start AB",
        "backup, rotate-token",
        "s3-down, wipe A, recover, s3-up",
        "lose-writes, replaced",
        "change-value, replaced",
        "change-value, backup-damaged, replaced",
    ];
    const IN_NETWORK: [&str; 3] = ["cut A", "split A", "clone A"];
    let settings = ["snapshots", "", "encrypt", "network"][number % 4];
    let all = [&ANYWHERE[..], if settings == "network" { &IN_NETWORK } else { &WITH_BUCKET }].concat();
    let step = |index: usize| {
        let pair = &"1231"[draw(("servers", number, index), 3)..];
        format!(
            ", {}, recover",
            all[draw((number, index), all.len())].replace('A', &pair[..1]).replace('B', &pair[1..2])
        )
    };
    let steps: String = (0..4).map(step).collect();
    let hashes = if steps.contains("change-value") { " frequent-hashes" } else { "" };
    format!("{settings} frequent-comparisons{hashes} | backup{steps}")
}

/// The scenarios of `make soak-faults`.
mod soak {
    macro_rules! slow {
        ($($name:ident: $scenario:expr;)*) => { scenarios!($(#[ignore = "make soak"] $name: $scenario;)*); };
    }

    macro_rules! with_every_loss {
        ($($name:ident: $operation:literal),*) => {$(
            mod $name {
                use crate::disaster::interrupted;
                slow! {
                    one_killed: &interrupted($operation, 0, 1);
                    two_killed: &interrupted($operation, 0, 2);
                    all_killed: &interrupted($operation, 0, 3);
                    one_wiped: &interrupted($operation, 1, 1);
                    two_wiped: &interrupted($operation, 1, 2);
                    all_wiped: &interrupted($operation, 1, 3);
                    one_damaged: &interrupted($operation, 2, 1);
                    two_damaged: &interrupted($operation, 2, 2);
                    all_damaged: &interrupted($operation, 2, 3);
                }
            }
        )*};
    }

    with_every_loss!(rollback: 0, undo: 1, reset: 2, token_rotation: 3, ca_rotation: 4, rolling_restart: 5);

    slow! {
        random_with_snapshots: &super::random(0);
        random_with_streaming: &super::random(1);
        random_with_encryption: &super::random(2);
        random_with_partitions: &super::random(3);
        blocked_link_tolerates_no_failure: "network | block-link, heal, spare 1, recover, block-link, heal, spare 2, recover";
        each_disk_hangs: "network | hang-disk 1, heal, spare 2, recover, hang-disk 2, heal, spare 3, recover, hang-disk 3, heal, spare 1, recover";
        careless_resets: "init | careless reset everywhere, recover, careless reset twice, recover, careless reset wrong-order, recover, protected, wipe 123, recover";
        careless_restores: "init encrypt | careless restore wrong-order, recover, careless restore twice, recover, careless restore everywhere, recover, protected, wipe 123, recover";
        careless_founders: "snapshots | careless reset everywhere, recover, careless restore twice, recover, careless restore wrong-order, recover, backup, wipe 123, recover";
        both_sides_report_a_split: "network | split 1, recover";
        crashing_servers_lead_to_the_survivor: "damage 13, start 13, recover 3";
        total_loss_after_an_undo: "backup, rollback, undo, wipe 123, recover";
        postgres_is_newer_than_the_bucket: "postgres snapshots | backup, wipe 1, recover 1 @latest, refused newer-data-elsewhere";
        emptied_bucket_is_refilled: "encrypt frequent-checks | protected, empty-bucket, protected, wipe 123, recover";
        damaged_snapshots_are_replaced: "snapshots frequent-checks | backup, damage-bucket snapshot, backup, wipe 123, recover";
        damaged_encrypted_backups_are_replaced: "encrypt frequent-checks | backup, damage-bucket snapshot, protected, \
            damage-bucket base, protected, damage-bucket segment, protected, wipe 123, recover";
        uploader_dies_before_a_clean_stop: "protected, kill-uploader, recover, stop-all, wipe 123, recover";
        mistakes_are_repaired_on_a_new_disk: "mistakes, protected, wipe 3, recover, repair 3";
        mistakes_are_repaired_after_a_total_loss: "encrypt | mistakes, protected, wipe 123, recover, repair 2";
        mistakes_are_repaired_after_a_crash_and_a_reset: "snapshots | mistakes, kill 123, recover, reset, recover, repair 2";
        mistakes_are_repaired_after_an_undo: "postgres | mistakes, rollback, undo, repair 3";
        wrong_members_never_spoil_the_backups: "frequent-hashes | backup, \
            lose-writes leader, replaced, recover, \
            lose-writes uploader, backup-damaged, replaced, recover, \
            change-value uploader, backup-damaged, replaced restart, recover, \
            change-value leader, backup-damaged, replaced compaction, wipe 123, recover";
        damage_in_overwritten_history_is_found: "frequent-hashes | backup, change-value leader, backup-damaged, \
            replaced overwrite, wipe 123, recover";
        damage_is_repaired_while_one_of_five_is_down: "five frequent-hashes | backup, change-value 3, stop 5, \
            backup-damaged, replaced overwrite, recover";
        returning_server_copies_a_wrong_leader: "frequent-hashes | backup, copy-wrong-leader down, remove-wrong-side, \
            recover, protected, wipe 123, recover";
        replacement_copies_a_wrong_leader: "snapshots frequent-hashes | backup, copy-wrong-leader replaced, \
            remove-wrong-side, recover, backup, wipe 123, recover";
        clone_writes_to_the_bucket: "sqlite | image 1, clone-image, wipe 1, recover";
        moves_of_a_cluster_ask_nothing: "new-hardware 123, copy-into-place 123, copy-into-place 1, \
            copy-into-place 2, copy-into-place 3, new-hardware 12, protected, wipe 123, recover, unasked";
        moves_of_a_server_ask_nothing:
            "sqlite | new-hardware 1, abandon-move, copy-into-place 1, abandon-move, protected, wipe 1, recover, unasked";
        sqlite_returns_from_an_image: "sqlite | image 1, boot-image 1, protected, wipe 1, recover";
        backup_job_has_another_token: "encrypt | backup, other-token, backup, wipe 123, recover";
        sqlite_is_lost: "sqlite | backup, wipe 1, recover, backup, damage 1, recover";
        sqlite_during_a_restore: "sqlite snapshots | backup, rollback@vote::accept, kill 1, recover, rollback, undo, wipe 1, recover";
        postgres_servers_are_lost: "postgres snapshots | backup, wipe 12, recover 1, damage 3, recover, wipe 123, recover";
        postgres_during_a_restore: "postgres | rollback, undo, recover, rollback@vote::before_commit, kill 123, recover";
    }
}
