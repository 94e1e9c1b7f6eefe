//! Errors from rolling operations.

use std::path::PathBuf;

use quorate_api::rolling::RollingOperation;
use quorate_base::error::{ErrorCode, diagnostic};

/// Why a rolling operation could not be started.
#[derive(Debug, thiserror::Error)]
pub enum RollingError {
    #[error("{node} is still busy with a rolling operation that was started on {} at {}", operation.ordered_on, operation.started)]
    Busy { node: String, operation: Box<RollingOperation> },
    #[error("nothing was started: {0}")]
    Unfit(String),
    #[error("nothing was started, because every server of the shared database needs the new certificates, and these \
     servers are not running: {}", .0.join(", "))]
    Stopped(Vec<String>),
    #[error("nothing was started, because {node} did not accept the operation: {why}")]
    NotAccepted { node: String, why: String, code: ErrorCode },
    #[error(
        "the trusted CAs were not changed, because {0} runs quorate 0.6.0 or earlier, which trusts every issuer in the \
     chain of an imported CA"
    )]
    TrustsWholeChain(String),
}

diagnostic! { RollingError {
    Self::Busy { .. } => Busy("wait for it to finish. To check its progress: quorate status"),
    Self::Unfit(_) => MembersUnfit(
        "check the cluster: quorate status. Run the command again when all members are serving"
    ),
    Self::Stopped(nodes) => MembersUnfit(
        "start quorate on those servers, and run the command again. If a server is permanently lost, remove it: \
         quorate member remove {}",
        nodes.first().map_or("NAME", String::as_str)
    ),
    Self::TrustsWholeChain(_) => RestartRequired(
        "install this version of quorate on every server, and restart them: quorate rolling-restart. Then run the \
         command again"
    ),
    Self::NotAccepted { code: ErrorCode::CaForeign, .. } => CaForeign(
        "distribute the new CAs again, on the server where the rotation began: quorate certificate rotate-ca"
    ),
    Self::NotAccepted { code: ErrorCode::CaRotationUnfinished, .. } => CaRotationUnfinished(
        "run this on that server, and then drop the old CAs: quorate certificate rotate-ca --sign"
    ),
    Self::NotAccepted { code, .. } => {*code}(
        "check the cluster: quorate status. Run the command again when all members are serving"
    ),
}}

/// Why this server could not complete its step of a rolling operation.
#[derive(Debug, thiserror::Error)]
pub enum RollingStepError {
    #[error("{0} does not have the same new CA")]
    OtherCa(String),
    #[error("{0} already signs with the CAs of an unfinished rotation. Finish that rotation on {0} first")]
    SignsWithOtherCa(String),
    /// The installed executable, which may differ from the running one, failed its check before a restart.
    #[error("{} would not start: {why}", path.display())]
    Successor { path: PathBuf, why: String, code: ErrorCode, next: String },
    #[error("`data-dir` has changed to {}, but a restart does not move the data", .0.display())]
    OtherDirectory(PathBuf),
    #[error("the server that started the operation is not a participant")]
    Unordered,
    #[error("etcd did not resume serving after its restart")]
    NotBack,
    #[error("the server is stopping")]
    Stopping,
}

diagnostic! { RollingStepError {
    Self::OtherCa(_) => CaForeign("run the rotation again to distribute the new CA: quorate certificate rotate-ca"),
    Self::SignsWithOtherCa(_) => CaRotationUnfinished("on that server: quorate certificate rotate-ca --sign"),
    Self::Successor { code, next, .. } => {*code}("{next}"),
    Self::OtherDirectory(_) => InvalidConfiguration(
        "set `data-dir` back to its previous value. To move the data instead, stop that server, move the directory, \
         and start the server again"
    ),
    Self::Unordered => RequestRefused,
    Self::NotBack => EtcdNotServing("on that server, check the log: journalctl -u quorate-server -e"),
    Self::Stopping => Stopping,
}}
