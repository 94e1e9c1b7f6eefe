//! The gate is the check that new data must pass before clients can use it.
//!
//! It starts an isolated etcd on the data. That etcd must become healthy as the intended member, serve exactly what was
//! built, and accept a write.

use std::time::Duration;

use quorate_base::error::diagnostic;
use quorate_base::faults;
use quorate_base::job::JobControl;
use quorate_etcd::client::{ClientError, ExpectedMember, HealthError, MemberHealth};
use quorate_etcd::settings::EtcdFlag;
use quorate_sql::flags::BUMP_REVISION_TO;

use crate::build::ExpectedCluster;
use crate::isolated_etcd::{IsolatedEtcd, IsolatedEtcdError, IsolatedEtcdHandle, IsolatedProgram, health_timeout};
use crate::journal::ExpectedData;

/// The reason why new data failed the gate.
#[derive(Debug, thiserror::Error)]
pub enum GateError {
    /// etcd did not start or did not become healthy.
    #[error("etcd failed to start on the new data")]
    IsolatedEtcd(#[from] IsolatedEtcdError),
    /// etcd reports something different from what was built.
    #[error("etcd is not serving the expected data: {what} is {found}, expected {expected}")]
    Mismatch { what: &'static str, found: String, expected: String },
    /// A request to the running etcd failed.
    #[error("etcd is running, but failed to {act}")]
    Client { act: &'static str, source: ClientError },
    #[error("cannot get random numbers from the operating system")]
    System(#[source] std::io::Error),
}

diagnostic! { GateError [IsolatedEtcd] {
    Self::Mismatch { .. } => RestoreCheckFailed,
    Self::Client { .. } => EtcdRequestFailed,
    Self::System(_) => OsError,
}}

/// The results that the gate expects from etcd.
#[derive(Clone, Debug)]
pub struct GateInput<'a> {
    /// The member name and peer URL that this server must have.
    pub own: ExpectedMember,
    /// The cluster that etcd must report.
    pub expected: &'a ExpectedCluster,
    /// The contents that etcd must serve, if they are known.
    pub data: Option<&'a ExpectedData>,
    /// The size of the database in bytes, which determines the timeouts.
    pub size: u64,
    /// The revision that the data must have reached. The server for an SQL datastore applies this bump itself when it
    /// starts.
    pub bumped_to: Option<i64>,
}

/// The results of a successful gate.
#[derive(Clone, Debug)]
pub struct GateReport {
    pub member: MemberHealth,
    /// How long etcd took to become healthy.
    pub took: Duration,
    /// The revision after the gate's test write.
    pub revision: i64,
}

/// Starts the isolated etcd, checks it against `input`, and stops it whether or not the checks pass.
pub async fn verify(
    isolated_etcd: &IsolatedEtcd<'_>,
    program: &IsolatedProgram,
    input: &GateInput<'_>,
    control: &JobControl,
) -> Result<GateReport, GateError> {
    let bump = if program.datastore().is_etcd() { None } else { input.bumped_to };
    let flags = bump.map(|revision| EtcdFlag { key: BUMP_REVISION_TO.into(), value: revision.to_string() });
    let mut running = isolated_etcd.start_with(program, flags).await?;
    let checked = run_checks(&mut running, input, control).await;
    // Always stop etcd, but report a failed check in preference to a failed stop.
    let stopped = running.stop().await;
    let answer = checked?;
    stopped?;
    Ok(answer)
}

/// Waits until etcd is healthy and runs the gate's checks. If the member's peer URL is outdated, it updates the URL
/// first.
async fn run_checks(
    running: &mut IsolatedEtcdHandle,
    input: &GateInput<'_>,
    control: &JobControl,
) -> Result<GateReport, GateError> {
    let begun = quorate_base::clock::monotonic();
    let expected = &input.own;
    let mut client = running.client(health_timeout(input.size)).await?;
    let member = running
        .until(health_timeout(input.size), control, async || {
            match client.check(expected).await {
                Ok(member) => Ok(member),
                // The data that an undo brings back may predate a change of this server's address.
                Err(HealthError::OtherAddress { member, wanted, .. }) => {
                    let moved = client.update_peer_url(member, &wanted).await;
                    Err(moved.map_or_else(|why| why.to_string(), |()| "its peer URL has just been updated".into()))
                }
                Err(why) => Err(why.to_string()),
            }
        })
        .await?;
    let took = begun.elapsed();

    faults::cancellable_point("restore::gate", || control.is_cancelled()).map_err(GateError::System)?;
    compare("the number of members", &member.members, &input.expected.members.len())?;
    if let Some(revision) = input.bumped_to {
        compare("the revision", &member.revision.min(revision), &revision)?;
    }

    let failed = |act| move |source| GateError::Client { act, source };
    if let Some(data) = input.data {
        // The revision may be higher than expected, because leases can expire here too and their keys are then deleted.
        compare("the revision", &member.revision.min(data.revision), &data.revision)?;
        let found = retry_on_timeout(running, input, control, async || client.contents_at(data.revision).await).await?;
        let (keys, hash) = found.map_err(failed("report its key count and hash"))?;
        compare("the number of keys", &keys, &data.keys)?;
        compare("HashKV", &hash, &data.hash_kv)?;
    }

    let mark = hex::encode(quorate_base::random::random_bytes::<8>().map_err(GateError::System)?);
    let key = format!("quorate/gate/{mark}");
    let written = retry_on_timeout(running, input, control, async || client.write_and_delete_probe(&key).await).await?;
    Ok(GateReport { member, took, revision: written.map_err(failed("accept a write"))? })
}

/// Retries a request while it times out. etcd gives up after a few seconds, but a busy disk can take longer.
async fn retry_on_timeout<T>(
    running: &mut IsolatedEtcdHandle,
    input: &GateInput<'_>,
    control: &JobControl,
    mut ask: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<Result<T, ClientError>, IsolatedEtcdError> {
    let asked = running.until(health_timeout(input.size), control, async || match ask().await {
        Err(why) if why.is_timeout() => Err(why.to_string()),
        answer => Ok(answer),
    });
    asked.await
}

fn compare<T: PartialEq + ToString>(what: &'static str, found: &T, expected: &T) -> Result<(), GateError> {
    if found == expected {
        return Ok(());
    }
    Err(GateError::Mismatch { what, found: found.to_string(), expected: expected.to_string() })
}
