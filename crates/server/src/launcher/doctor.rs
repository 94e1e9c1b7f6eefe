//! The checks that `quorate doctor` runs on the local server. They change nothing, apart from writing and removing a
//! probe file.
//!
//! The checks work whether or not the server is running, but a running server's status provides more detail. The caller
//! is responsible for checking object storage and the configuration.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use chrono::{DateTime, Local};
use quorate_api::external::ExternalStatus;
use quorate_api::health_summary::HealthSummary;
use quorate_api::status::ServerStatus;
use quorate_base::datadir::startup_status::StartupStatus;
use quorate_base::datadir::{DataDir, startup_status};
use quorate_base::error::{AppError, Diagnostic, ErrorCode, ErrorReport, in_one_line, with_given_flags};
use quorate_base::host::FileSystemKind;
use quorate_base::host::disk::disk_usage;
use quorate_base::service_unit;
use quorate_base::text::commands::suggests_subcommand;
use quorate_base::text::{format_ago, format_bytes};
use quorate_base::{clock, host, shell};
use quorate_config::Config;
use quorate_config::server_url::ServerUrl;
use quorate_etcd::binary::{self, BinaryError, InstalledEtcd};
use quorate_etcd::data_state::has_data;
use quorate_plan::check_row::{CheckResult, CheckRow};
use quorate_plan::client_access::ClientAccess;
use quorate_plan::command::CliInvocation;
use quorate_plan::command::service;
use quorate_plan::condition::HealthCondition;
use quorate_plan::health::{ServerFacts, StorageFacts, WatchedDisk};
use quorate_plan::incident::IncidentCause;
use quorate_plan::{check_row, command, health};
use quorate_services::disk_sample::DiskBreakdown;
use quorate_services::snapshots::service::last_good_in;
use quorate_services::{auth_bypass, ca_warnings, disk_sample};
use quorate_snapshot::archive::store::LocalArchive;
use quorate_snapshot::{data_checks, share};

use crate::launcher::doctor_encryption::check_encryption;
use crate::launcher::doctor_external::check_external;
use crate::launcher::doctor_fsync::check_fsync;
use crate::launcher::start::ports::RemotePortNeed;
use crate::launcher::start::preflight::StartNotice;
use crate::launcher::start::{dry_run, host_checks, ports, preflight};

const MAX_INCIDENT_ROWS: usize = 10;

/// Runs all checks, and returns their results. `running` is the server's status if it is running.
pub async fn run_checks(config: &Config, data: &DataDir, running: Option<&ServerStatus>) -> Vec<CheckRow> {
    let rows = collect_rows(config, data, running).await.into_iter();
    rows.map(|row| CheckRow { next: row.next.as_deref().map(quorate_base::error::for_this_host), ..row }).collect()
}

async fn collect_rows(config: &Config, data: &DataDir, running: Option<&ServerStatus>) -> Vec<CheckRow> {
    let starting = if running.is_none() { startup_status::read(data.root()) } else { None };
    let mut found = match running {
        Some(status) => health_rows(status),
        None => vec![check_stopped_server(config, data, starting.as_ref()), check_stored_snapshots(config, data)],
    };

    let of_files = running.iter().flat_map(|status| &status.warnings);
    let of_files = of_files.filter(|warning| warning.code == ErrorCode::HostFilesNotKept);
    found.extend(of_files.map(|warning| CheckRow::note("host files", &warning.message, &warning.next)));

    let monitored = running.and_then(|status| status.external.clone()).map(ExternalStatus::into_config);
    if let Some(external) = monitored.or_else(|| config.external.clone()) {
        found.extend(check_external(external, running.is_none() && config.snapshot.host_files.is_none()).await);
        found.extend(check_file_modes(data));
        found.push(check_clock(data));
        if config.snapshot.drill.is_some() {
            found.push(check_etcd_binary(data, &find_etcd(config, data).await));
        }
        found.extend(check_encryption(config, data, running));
        return found;
    }

    if !data.server().is_dir() {
        let next = "check that its disk is mounted. On a new server, the first start creates the directory";
        found.push(CheckRow::note(
            "data",
            format!("the data directory {} does not exist", data.root().display()),
            next,
        ));
    }
    found.push(check_etcd_data(config, data, running).await);

    let access = data.check_owners().and_then(|()| data.check_etcd_user());
    found.extend(access.err().map(|error| diagnostic_row("owner", &error)));
    found.extend(check_file_modes(data));

    let fsync = check_fsync(data).await;
    found.extend(check_disks(
        config,
        data,
        fsync.as_ref().is_err_and(|failure| failure.to_report().code == ErrorCode::ReadOnlyFileSystem),
    ));
    found.extend(host_checks::quota_warning(config, data).map(|(what, next)| CheckRow::note("quota", what, next)));
    found.push(check_file_system(data));
    if running.is_none() {
        let hardened = service_unit::hardening_advice(data.root());
        found.extend(
            hardened.map(|next| CheckRow::note("unit", "the service may be unable to write to data-dir", next)),
        );
    }
    found.push(fsync.unwrap_or_else(|failure| failure_row("fsync", &failure)));
    found.push(check_clock(data));

    if running.is_none() && starting.is_none() {
        let need = if config.is_remote_configured { RemotePortNeed::Needed } else { RemotePortNeed::No };
        found.push(match ports::claim(config, need, None).await {
            Ok(_) => CheckRow::ok("ports", "all are free"),
            Err(error) => diagnostic_row("ports", &error),
        });
    }
    found.extend(changed_address_row(config, data));
    found.extend(exposed_client_url_rows(config));

    let etcd = find_etcd(config, data).await;
    found.push(check_etcd_binary(data, &etcd));
    found.extend(dry_run::check_limits(config, data).err().map(|failure| failure_row("configuration", &failure)));
    // The running version matters, because a fixed version may be installed but not started yet.
    let versions = running.map_or_else(|| etcd.iter().map(|etcd| etcd.version).collect(), auth_bypass::versions_in);
    found.extend(auth_bypass::check_own(data, &config.invocation, versions).await.map(CheckRow::from));

    found.push(check_certificates(config, data));
    let of_cas = ca_warnings::check(data, &config.invocation).into_iter();
    found.extend(of_cas.map(|warning| CheckRow::note("certificates", warning.message, warning.next)));
    let warnings = running.iter().flat_map(|status| &status.warnings);
    found.extend(warnings.filter_map(|warning| match warning.code {
        ErrorCode::ExportedCertificateExpiring => Some(CheckRow::note("certificates", &warning.message, &warning.next)),
        ErrorCode::InvalidConfiguration => Some(CheckRow::note("reload", &warning.message, &warning.next)),
        ErrorCode::SnapshotAmbiguous | ErrorCode::NewestStateMissing | ErrorCode::ArchiveNotPruned => {
            Some(CheckRow::note("backups", &warning.message, &warning.next))
        }
        _ => None,
    }));

    let uncompared = running.iter().flat_map(|status| &status.uncompared);
    let compare = format!(
        "compare the hashes yourself from time to time: {} endpoint hashkv --cluster",
        config.invocation.command("etcdctl")
    );
    found.extend(uncompared.map(|member| CheckRow::note("hashes", member.description(), &compare)));

    let token = quorate_services::token::setting::check(config, data);
    found.extend(token.map(|warning| CheckRow::note("token", warning.message, warning.next)));

    // A running server may have been given `cluster-init` as a flag.
    let first = match running {
        Some(status) => status.warnings.iter().find(|one| one.code == ErrorCode::ClusterInitUnsafe).cloned(),
        None => quorate_services::first_server::check(config, data, config.snapshot.s3.is_on),
    };
    found.extend(first.map(|warning| CheckRow::note("cluster-init", warning.message, warning.next)));
    found.extend(check_encryption(config, data, running));
    found
}

fn diagnostic_row(check: &'static str, error: &impl Diagnostic) -> CheckRow {
    report_row(check, ErrorReport::of(error))
}

fn report_row(check: &'static str, report: ErrorReport) -> CheckRow {
    CheckRow::bad(check, report.message_with_causes(), report.next)
}

fn check_stopped_server(config: &Config, data: &DataDir, starting: Option<&StartupStatus>) -> CheckRow {
    if let Some(StartupStatus { pid, status, next, .. }) = starting {
        return CheckRow { next: next.clone(), ..CheckRow::note("server", format!("pid {pid}: {status}"), "") };
    }
    if let Some(refusal) = quorate_etcd::cluster::last_refusal::read(data) {
        let text = format!("stopped with {}: {}", refusal.code.name(), refusal.message);
        return CheckRow::bad("server", text, refusal.next);
    }

    let is_set_up = config.external.is_some() || data.external().exists() || has_data(data);
    let advice = if is_set_up { None } else { host::distribution_advice() };
    let is_about_service = advice.is_none() && config.invocation == CliInvocation::default();
    if let Some(cause) = is_about_service.then(service_unit::service_failure).flatten() {
        // This is only a note, because the unit stays failed after the cause has been fixed.
        return CheckRow::note("server", cause, service_unit::FAILED_SERVICE_ADVICE);
    }

    let what = format!("no server is running on {}", data.root().display());
    CheckRow::note("server", what, advice.unwrap_or_else(|| service("start")))
}

/// Presents the health of a running server. These rows only fail if `quorate status` reports a problem.
#[must_use]
pub fn health_rows(status: &ServerStatus) -> Vec<CheckRow> {
    let health = HealthSummary::of(status);
    let writes = health.writes.map_or_default(|clause| format!("; {clause}"));
    let what =
        format!("{}, pid {}, etcd {}{writes}", health.condition.word(), status.launcher.pid, status.etcd.version);
    let result = if health.condition == HealthCondition::Healthy { CheckResult::Ok } else { CheckResult::Bad };
    let mut rows = vec![CheckRow { result, ..CheckRow::ok("server", what) }];

    rows.extend(health.causes.iter().map(|problem| {
        // Do not suggest `quorate doctor` in its own output. The details are in the other rows or in the log.
        let leads_here = |next: &String| suggests_subcommand(next, "doctor");
        let next = problem.next.clone().map(|next| if leads_here(&next) { command::SHOW_LOG.to_owned() } else { next });
        CheckRow::bad("health", problem.message.clone(), next)
    }));

    let now = clock::unix_seconds(clock::now());
    let ago = |at: &str| format_ago(clock::parse_rfc3339(at).map_or(now, clock::unix_seconds), now);
    rows.push(match health.snapshot.as_ref().or(health.upload.as_ref()) {
        Some(last) => CheckRow::ok("snapshots", format!("the newest good snapshot was taken {}", ago(&last.created))),
        None if health.has_backup() => CheckRow::ok("snapshots", "the archive of changes has its own snapshot"),
        None => CheckRow::note("snapshots", "no backup has been found yet", with_given_flags("quorate backup")),
    });
    if status.snapshots.is_scheduled == Some(false) {
        let next = "remove etcd-disable-snapshots, or schedule snapshots elsewhere";
        rows.push(CheckRow::note("schedule", "scheduled snapshots are disabled", next));
    }

    let drill = status.snapshots.drill.as_ref().and_then(|drills| drills.last.as_ref()).filter(|last| last.passed);
    rows.extend(drill.map(|last| CheckRow::ok("drill", format!("passed {}: {}", ago(&last.at), last.snapshot))));
    rows.extend(incident_rows(status));
    rows
}

/// Lists the last incidents. They are over, so they do not fail a check.
fn incident_rows(status: &ServerStatus) -> impl Iterator<Item = CheckRow> {
    status.incidents.iter().take(MAX_INCIDENT_ROWS).map(|incident| {
        let result = if incident.cause == IncidentCause::Planned { CheckResult::Ok } else { CheckResult::Note };
        CheckRow { result, ..CheckRow::ok("incident", format!("{}: {}", incident.time, incident.description())) }
    })
}

async fn check_etcd_data(config: &Config, data: &DataDir, running: Option<&ServerStatus>) -> CheckRow {
    if let Some(member) = running.and_then(|status| status.member.as_ref()) {
        let name = &member.name;
        let size = format_bytes(member.db_size.unsigned_abs());
        let what = format!("member {name}, cluster size {}, revision {}, {size}", member.members, member.revision);
        return CheckRow::ok("data", what);
    }
    match preflight::check_data(config, data).await {
        Ok(None) => CheckRow::ok("data", format!("etcd data is in {}", data.etcd().display())),
        Ok(Some(StartNotice { what })) => CheckRow::note("data", what, service("start")),
        Err(failure) => report_row("data", failure.to_report()),
    }
}

/// Suggests `advertise-host` if this member of a cluster has had another address.
fn changed_address_row(config: &Config, data: &DataDir) -> Option<CheckRow> {
    let record = quorate_etcd::cluster::record_file::load(data).ok()??;
    let is_at_risk = config.advertise_host.is_none() && record.member_count() > 1 && config.shared.is_none();
    let has_other_address = |url: &ServerUrl| url.address().is_some_and(|address| !config.node_ips.contains(&address));
    let former = record.own_entry()?.former_urls.iter().filter_map(|url| url.parse().ok()).find(has_other_address)?;
    let what = format!(
        "this server's address has changed from {}; the cluster stays down if all addresses change at once",
        former.host
    );
    is_at_risk.then(|| CheckRow::note("address", what, "give each server a DNS name, and set advertise-host to it"))
}

/// Warns about open or unencrypted client URLs that other machines can reach.
fn exposed_client_url_rows(config: &Config) -> impl Iterator<Item = CheckRow> {
    config.client_urls.iter().filter_map(|url| {
        let next = match (url.access, url.is_tls) {
            (ClientAccess::Password, _) => "change this URL to https, or listen on 127.0.0.1",
            (ClientAccess::Open, true) => "move this URL to client-urls-password, or listen on 127.0.0.1",
            (ClientAccess::Open, false) => {
                "move this URL to client-urls-password and change it to https, or listen on 127.0.0.1"
            }
        };
        Some(CheckRow::note("clients", format!("{url}: {}", url.warning()?), next))
    })
}

/// Reports secret files that other users can access.
fn check_file_modes(data: &DataDir) -> Vec<CheckRow> {
    let names = ["server-ca", "peer-ca", "server-client", "peer-server-client", "client", "launcher"];
    let mut secrets: Vec<PathBuf> = vec![data.token(), data.token_state(), data.backup_keys(), data.cluster()];
    secrets.extend(names.iter().map(|name| data.certificate(name).key));
    let is_open = |path: &PathBuf| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o007 != 0);
    let open: Vec<PathBuf> = secrets.into_iter().chain([data.server()]).filter(is_open).collect();
    if open.is_empty() {
        return vec![CheckRow::ok("modes", "other users cannot access the keys, token or directories")];
    }
    open.into_iter()
        .map(|path| {
            let next = format!("chmod o-rwx {}", shell::quote_path(&path));
            CheckRow::bad("modes", format!("other users can access {}", path.display()), Some(next))
        })
        .collect()
}

/// Checks the free space on the data and snapshot disks. `is_read_only` is true if the kernel has already rejected a
/// write.
fn check_disks(config: &Config, data: &DataDir, is_read_only: bool) -> Vec<CheckRow> {
    let look = |path: PathBuf| WatchedDisk { usage: disk_usage(&path).ok(), path };
    let snapshots = config.snapshot.place(data);
    let mut data_disk = look(data.storage());
    if let Some(usage) = &mut data_disk.usage {
        usage.is_read_only |= is_read_only;
    }

    let DiskBreakdown { data: data_contents, snapshots: snapshot_contents } =
        disk_sample::measure_breakdown(data, &snapshots);
    let storage = StorageFacts {
        data_disk: Some(data_disk),
        snapshot_disk: (share::check(&snapshots).is_ok() && snapshots.is_dir()).then(|| look(snapshots)),
        ..StorageFacts::default()
    };

    let free = storage.data_disk.as_ref().and_then(|disk| disk.usage).map(|usage| usage.free);
    let assessed = health::assess(&ServerFacts {
        storage,
        data_contents: Some(data_contents),
        snapshot_contents: Some(snapshot_contents),
        data_dir: data.root().to_path_buf(),
        invocation: config.invocation.clone(),
        ..ServerFacts::default()
    });

    if assessed.problems.is_empty() {
        let free = free.map_or_else(|| "does not exist yet".to_owned(), |free| format!("{} free", format_bytes(free)));
        return vec![CheckRow::ok("disk", free)];
    }
    assessed.problems.into_iter().map(|problem| CheckRow::bad("disk", problem.message, problem.next)).collect()
}

fn check_file_system(data: &DataDir) -> CheckRow {
    let dir = data.storage();
    let shown = dir.display();
    match host::file_system(&dir) {
        FileSystemKind::Local => CheckRow::ok("file system", "local"),
        FileSystemKind::Network => CheckRow::bad(
            "file system",
            format!("{shown} is on a network file system, where locks and fsync are not reliable"),
            Some("move the data to a local disk".into()),
        ),
        FileSystemKind::Memory => CheckRow::note(
            "file system",
            format!("{shown} is in memory (tmpfs)"),
            "move the data to a disk, or it will be lost on reboot",
        ),
    }
}

fn check_clock(data: &DataDir) -> CheckRow {
    let now = clock::now();
    let next = Some("check the clock: timedatectl. To synchronize it: timedatectl set-ntp true".to_owned());
    match host_checks::check_clock(data) {
        Err(error) => diagnostic_row("clock", &error),
        Ok(Some(behind)) => CheckRow::bad(
            "clock",
            format!("the clock is {} s behind the newest file in the data directory", behind.as_secs()),
            next,
        ),
        Ok(None) => CheckRow::ok("clock", clock::rfc3339(now)),
    }
}

/// Finds the etcd that the next start would run. It does not switch to `etcd-user`, which would require root.
async fn find_etcd(config: &Config, data: &DataDir) -> Result<InstalledEtcd, BinaryError> {
    let mut config = config.clone();
    config.etcd.user = None;
    binary::find_installed(&config, data).await
}

fn check_etcd_binary(data: &DataDir, found: &Result<InstalledEtcd, BinaryError>) -> CheckRow {
    let (version, program) = match found {
        Ok(etcd) => (etcd.version, &etcd.program),
        Err(error) => return diagnostic_row("etcd", error),
    };
    let cluster = quorate_etcd::cluster::record_file::load(data).ok().flatten();
    match cluster.map(|cluster| data_checks::check(data, &cluster, version)) {
        Some(Err(refusal)) => diagnostic_row("etcd", &refusal),
        _ => CheckRow::ok("etcd", format!("{version}, {}", program.source.word())),
    }
}

fn check_certificates(config: &Config, data: &DataDir) -> CheckRow {
    if !data.certificate("server-ca").certificate.exists() {
        return if has_data(data) {
            let what = format!("this server's CAs are missing from {}", data.tls().display());
            let next = "start the server, which recovers the CAs from its data, its snapshots or another server";
            CheckRow::bad("certificates", what, Some(next.into()))
        } else {
            CheckRow::ok("certificates", "none yet; they are created on the first start")
        };
    }

    match quorate_pki::expiries(data) {
        Err(error) => diagnostic_row("certificates", &error),
        Ok(expiries) => {
            if let Some((expiry, from)) = expiries.iter().find_map(|expiry| Some((expiry, expiry.valid_from()?))) {
                let what = format!(
                    "{} is not valid until {}. Either this clock is behind, or the certificate was issued while a \
                     clock was ahead",
                    expiry.name,
                    clock::rfc3339(from)
                );
                let next = "check the clock: timedatectl. If it is correct, start or restart the server and follow \
                     the advice in its log";
                return CheckRow::bad("certificates", what, Some(next.into()));
            }

            let first = expiries.into_iter().min_by_key(|expiry| expiry.not_after);
            first.map_or_else(
                || CheckRow::ok("certificates", "none"),
                |expiry| check_row::certificate(expiry.name, expiry.days_left(), &config.invocation),
            )
        }
    }
}

/// Checks the age of a stopped server's newest snapshot, which may be a base of the archive.
fn check_stored_snapshots(config: &Config, data: &DataDir) -> CheckRow {
    let dir = config.snapshot.place(data);
    if let Err(error) = share::check(&dir) {
        return diagnostic_row("snapshots", &error);
    }
    let good = [LocalArchive(dir.clone()).bases_dir(), dir]
        .into_iter()
        .filter_map(|dir| last_good_in(&dir, data, &config.node_name));
    let newest = good.filter_map(|manifest| clock::parse_rfc3339(&manifest.created)).max();
    let mut save = config.invocation.command("etcd-snapshot save");
    if config.external.is_none() {
        if newest.is_none() && data.datastore().is_none() {
            return CheckRow::ok("snapshots", "none yet, and no data to back up");
        }
        save = format!("start the server, then run: {save}");
    }
    let now = clock::now();
    let interval =
        config.snapshot.schedule.as_ref().and_then(|schedule| schedule.interval(&DateTime::<Local>::from(now)));
    check_row::snapshot_age(newest.map(|at| now.duration_since(at).unwrap_or_default().as_secs()), interval, &save)
}

/// Converts an error into a failed row for the check named `check`.
#[must_use]
pub fn failure_row(check: &'static str, failure: &AppError) -> CheckRow {
    let report = failure.to_report();
    CheckRow::bad(check, in_one_line(&report.to_string()).replace('\n', " "), report.next)
}
