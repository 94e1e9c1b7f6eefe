//! Every way to ask for the newest state makes the same choice, and refuses in the same cases.

use std::fs;
use std::process::{Command, Stdio};

use etcd_client::{Txn, TxnOp};
use quorate_base::error::{ErrorCode, ErrorReport};
use quorate_recovery::operation::RESERVED_FREE_BYTES;
use quorate_snapshot::fetch::FetchStep;
use quorate_snapshot::trailer::TRAILER_BYTES;

use super::new_machine::{bare_machine, restore_from_url};
use super::{json, restore, restored, value};
use crate::archive::{archive_dir, flush, put, segments, start_archiving};
use crate::kit::s3::{Fault, Store};
use crate::kit::{Etcd, FaultHold, MemberProcess, Mount, Node, Ran, TOKEN, delete_dir, eventually, files_under};

fn server(store: &Store) -> Node {
    let node = Node::new(&Etcd::usual()).config(&format!("{}token: {TOKEN}\netcd-s3-archive: false\n", store.config()));
    node.without_automatic_uploads("the bucket must lack the newest state")
}

/// Counts the records in the bucket that replace a timeline.
fn claims(store: &Store) -> usize {
    let records = files_under(&store.path("prod/.timelines")).into_iter();
    records.filter(|path| fs::read_to_string(path).is_ok_and(|text| text.contains("replaces"))).count()
}

#[test]
fn restore_and_undo_upload_their_record_or_report_that_it_is_missing() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    put(&node, "key", "good");
    node.quorate(&["backup"]).succeeds();
    let warns = |result: serde_json::Value| result["notes"].to_string().contains("no record");
    let record = |node: &Node| node.status_json()["snapshots"]["timeline_record"].clone();

    let denied = Fault::Answer(403, "AccessDenied", "no", Vec::new());
    store.inject(denied, 0, usize::MAX, |seen| seen.is("PUT", ".timelines"));
    assert!(warns(restored(&node, &["latest"], "online")));
    assert_eq!((claims(&store), record(&node)), (0, "failed".into()));
    store.heal();
    eventually("the retry", || (record(&node) == "uploaded").then_some(()));

    // The S3 client waits before it repeats these requests, so the upload ends after the restore.
    let before = claims(&store);
    store.inject(Fault::Answer(503, "SlowDown", "no", Vec::new()), 0, 2, |seen| seen.is("PUT", ".timelines"));
    assert!(!warns(restored(&node, &["--undo"], "online-undo")));
    assert!(claims(&store) > before);

    node.stop();
    assert!(warns(restored(&node, &["latest"], "offline")));
}

#[test]
fn discarded_data_only_returns_on_request() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    let good = put(&node, "key", "good");
    put(&node, "key", "bad");
    let saved = json(&node.quorate(&["backup", "-ojson"]));
    let name = saved["name"].as_str().unwrap();
    let to = format!("--to={good}");
    let older = json(&node.quorate(&["etcd", "snapshot-restore", &format!("--name=@{good}"), "--dry-run", "-ojson"]));
    assert_eq!(older["loss"]["revisions"], 1);
    assert_eq!(restored(&node, &[&to], "online")["loss"], older["loss"]);
    assert_eq!(claims(&store), 1);
    restore(&node, &["s3://backups/prod/", "--yes"]).fails(ErrorCode::NewerDataElsewhere, &["--accept-loss"]);
    let refuses_latest = |ran: Ran| ran.fails(ErrorCode::NewestStateMissing, &[name]);
    refuses_latest(node.quorate(&["etcd", "snapshot-restore", "--name=latest", "--yes"]));
    node.stop();
    delete_dir(&node.data_dir);

    let out = node.dir.path().join("out").display().to_string();
    refuses_latest(node.quorate(&["etcd-snapshot", "restore", "latest", "--data-dir-out", &out]));
    refuses_latest(restore(&node, &["s3://backups/prod/latest", "--yes"]));
    let latest = ["--cluster-reset", "--cluster-reset-restore-path=latest", "--dry-run", "--force"];
    refuses_latest(node.run_server_with(&latest[..2]));
    node.run_server_with(&latest).succeeds();
    restore(&node, &[name, "--dry-run"]).succeeds();
    node.quorate(&["etcd-snapshot", "export", "latest", &format!("{out}.db")]).succeeds();
    restore_from_url(&store, &bare_machine(), "s3://backups/prod/latest", TOKEN, &["--copy", "--dry-run"]).succeeds();

    assert_eq!(json(&node.quorate(&["backups", "-ojson"]))["histories"][0]["shortfall"]["kind"], "discarded");
    for flags in [
        &["--restore-if-new=true"][..],
        &["--restore-if-new=latest"],
        &["--cluster-reset", "--cluster-reset-restore-path=@latest"],
    ] {
        node.run_server_with(flags).fails(ErrorCode::NewestStateMissing, &["--accept-loss"]);
    }
    let refused = restore(&node, &["s3://backups/prod/", "--yes"]);
    refused.fails(ErrorCode::NewestStateMissing, &[]);
    node.type_hint(refused.err.lines().find(|line| line.contains("next:")).unwrap())[0].succeeds();
    node.start_ready();
    assert_eq!(value(&node, "key"), "bad");
}

#[test]
fn bucket_alone_is_refused_if_the_local_archive_is_newer() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    put(&node, "key", "in the bucket");
    node.quorate(&["backup"]).succeeds();
    let newest = put(&node, "key", "in the local archive");
    flush(&node);
    node.stop();
    delete_dir(node.etcd_dir());

    let facts = [&format!("@{newest}:"), "quorate restore", "--accept-loss"];
    restore(&node, &["s3://backups/prod/", "--yes"]).fails(ErrorCode::NewerDataElsewhere, &facts);
    node.run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=@latest", "--etcd-s3"])
        .fails(ErrorCode::NewerDataElsewhere, &facts);
    restore(&node, &["s3://backups/prod/", "--accept-loss", "--dry-run"]).succeeds();
    assert_eq!(restored(&node, &[], "offline")["source"]["revision"], newest);
}

#[test]
fn old_copy_of_a_single_server_is_told_of_segments_behind_a_gap() {
    let mut node = Node::new(&Etcd::usual());
    start_archiving(&mut node);
    node.stop();
    let copy = node.dir.path().join("copy");
    assert!(Command::new("cp").arg("-a").arg(node.etcd_dir()).arg(&copy).status().unwrap().success());
    let before = segments(&archive_dir(&node));
    node.start_ready();
    put(&node, "key", "in the gap");
    flush(&node);
    let gap = segments(&archive_dir(&node)).into_iter().filter(|path| !before.contains(path));
    let newest = put(&node, "key", "behind the gap");
    flush(&node);
    node.stop();
    gap.for_each(|path| fs::remove_file(path).unwrap());
    delete_dir(node.etcd_dir());
    fs::rename(copy, node.etcd_dir()).unwrap();

    restore(&node, &["--yes"])
        .fails(ErrorCode::NewestStateMissing, &[&format!("revision {newest}"), "systemctl start"]);
}

#[test]
fn snapshot_restore_refuses_the_end_of_an_archive_that_is_behind() {
    let mut node = Node::new(&Etcd::usual());
    start_archiving(&mut node);
    let latest = ["etcd", "snapshot-restore", "--name=@latest", "--dry-run"];
    put(&node, "key", "archived");
    node.quorate(&latest).succeeds();
    node.stop();

    let mut node = node.env("FAILPOINTS", "archive::segment=return(eio)");
    node.start_ready();
    put(&node, "key", "newer");
    node.quorate(&latest).fails(ErrorCode::NewerDataElsewhere, &["quorate restore"]);
}

#[test]
fn restore_if_new_needs_no_archive_but_waits_for_a_mistyped_bucket() {
    let store = Store::start();
    let mut node = server(&store).without_archive("only a snapshot may exist").arg("--restore-if-new=true");
    node.start_ready();
    put(&node, "key", "precious");
    node.quorate(&["backup"]).succeeds();
    node.stop();
    delete_dir(&node.data_dir);
    node.run_server_with(&["--cluster-reset", "--cluster-reset-restore-path=@latest", "--force", "--dry-run"])
        .succeeds();

    node.args.push("--etcd-s3-bucket=bakcups".into());
    node.start();
    node.wait_event("bucket-waiting", &["--new-cluster"]);
    let waiting: ErrorReport = serde_json::from_str(&node.status().err).unwrap();
    assert_eq!(waiting.actions[0].args, ["etcd-snapshot", "s3-check"]);
    node.stop();
    node.args.pop();
    node.start_ready();
    assert_eq!(value(&node, "key"), "precious");
}

#[test]
fn backup_is_fetched_once_and_not_into_tmpdir() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    put(&node, "key", &"x".repeat(1 << 20));
    node.quorate(&["backup"]).succeeds();
    node.stop();
    delete_dir(&node.data_dir);
    let Some(small) = Mount::tmpfs(&node.dir.path().join("tmp"), "size=256k") else { return };
    node.env.push(("TMPDIR".into(), small.path.display().to_string()));

    let downloads = || store.seen().iter().filter(|one| one.is("GET", "/prod/on-demand")).count();
    store.seen();
    restored(&node, &["--dry-run"], "offline");
    let once = downloads();
    restored(&node, &[], "offline");
    assert!(once > 0 && downloads() == once);
}

#[test]
fn download_needs_no_room_for_a_second_copy() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    for key in 0..6 {
        put(&node, &key.to_string(), &"x".repeat(1 << 20));
    }
    let saved = json(&node.quorate(&["etcd-snapshot", "save", "--snapshot-compress=none", "-ojson"]));
    node.stop();
    delete_dir(&node.data_dir);
    let size = RESERVED_FREE_BYTES + saved["size"].as_u64().unwrap() * 3 / 2;
    let url = format!("s3://backups/prod/{}", saved["name"].as_str().unwrap());
    let Some(disk) = Mount::tmpfs(&node.data_dir, &format!("size={size},mode=700")) else { return };

    // This command keeps its download for another attempt, so its dry run must count a copy.
    node.run_server_with(&["--cluster-reset", &format!("--cluster-reset-restore-path={url}"), "--dry-run"])
        .fails(ErrorCode::NoSpace, &[]);
    let result = restored(&node, &[&url], "offline");
    assert!(result["notes"].to_string().contains("MiB free"), "{result:#}");
    disk.remount("size=400m");
    node.start_serving();
    assert_eq!(value(&node, "5").len(), 1 << 20);
    node.stop();
}

#[test]
fn progress_is_shown_while_only_segments_are_downloading() {
    let store = Store::start();
    let mut node =
        Node::new(&Etcd::usual()).config(&format!("{}token: {TOKEN}\netcd-s3-archive: true\n", store.config()));
    start_archiving(&mut node);
    let first = put(&node, "key", "1");
    flush(&node);
    put(&node, "key", "2");
    node.stop();
    delete_dir(&node.data_dir);

    store.inject(Fault::Drip, 0, usize::MAX, |seen| seen.is("GET", ".zst") && !seen.is("GET", "base"));
    let log = node.dir.path().join("restore.log");
    let mut command = node.with_server_flags(&["restore", "--to", &first.to_string(), "--dry-run"]);
    let _restoring = MemberProcess::spawn(command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap()));
    eventually("a progress line", || {
        fs::read_to_string(&log).ok().filter(|log| log.contains(FetchStep::Download.label()))
    });
}

#[test]
fn snapshot_that_changes_after_the_plan_is_not_restored() {
    let store = Store::start();
    let mut node = server(&store);
    start_archiving(&mut node);
    put(&node, "key", "planned value");
    // With this many keys, the snapshot is compact enough to be restored without a rewrite.
    let puts = |batch| (0..120).map(|key| TxnOp::put(format!("{batch}/{key}"), [0; 2000], None)).collect::<Vec<_>>();
    for batch in 0..4 {
        node.access().ask(async |client| client.txn(Txn::new().and_then(puts(batch))).await.ok()).unwrap();
    }
    let saved = json(&node.quorate(&["etcd-snapshot", "save", "--snapshot-compress=none", "-ojson"]));
    node.stop();
    let file = node.dir.path().join("snapshot");
    fs::copy(store.path(&format!("prod/{}", saved["name"].as_str().unwrap())), &file).unwrap();
    let original = fs::read(&file).unwrap();

    for (source, is_download) in [(file.to_str().unwrap(), false), ("s3://backups/prod/", true)] {
        delete_dir(&node.data_dir);
        let (hold, mut command) = (FaultHold::new(), node.with_server_flags(&["restore", source, "--yes"]));
        command.env("FAILPOINTS", hold.at("restore::copy")).stdout(Stdio::piped()).stderr(Stdio::piped());
        let restoring = command.spawn().unwrap();
        hold.wait_reached();
        // A download is moved instead of being copied, so it is already in place.
        let built = files_under(&node.data_dir).into_iter().find(|path| path.ends_with("member/snap/db")).unwrap();
        let changed = if is_download { &built } else { &file };
        let mut bytes = fs::read(changed).unwrap();
        assert!(bytes.len() as u64 + TRAILER_BYTES >= original.len() as u64, "the snapshot has been rewritten");
        // Free pages may have further copies of the value.
        let places: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"planned value")).collect();
        for at in places {
            bytes[at] ^= 1;
        }
        fs::write(changed, bytes).unwrap();
        hold.release();
        Ran::of(&restoring.wait_with_output().unwrap()).fails(ErrorCode::DatabaseChanged, &[]);
    }
    // The failure is no evidence against the snapshot in the bucket.
    restored(&node, &[], "offline");
    node.start_ready();
    assert_eq!(value(&node, "key"), "planned value");
}
