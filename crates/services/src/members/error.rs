//! Errors from listing or changing the members.

use quorate_base::error::{ErrorReport, diagnostic, verbatim};
use quorate_etcd::client::ClientError;
use quorate_etcd::members::MembershipError;
use quorate_plan::membership::{ClusterSize, RemovalEffect};

/// Why the members could not be listed, or a membership or leadership change failed.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    #[error("cannot list the members because etcd did not respond")]
    List(#[source] ClientError),
    #[error("the cluster has no member `{name}`; its members are {found}")]
    NotFound { name: String, found: String },
    #[error("none of the named servers is a member, so nothing was changed; the members are {0}")]
    NoneKept(String),
    #[error("{name} is not a member, and {removed} would be removed although it is serving; nothing was changed")]
    UnknownKept { name: String, removed: String },
    #[error("`{name}` matches several members: {ids}")]
    Ambiguous { name: String, ids: String },
    #[error(
        "cannot change the membership because quorum is lost: {} of {} voting members are serving, and {} are \
         needed",
        .0.reachable, .0.voters, .0.quorum()
    )]
    QuorumLost(ClusterSize),
    #[error(
        "without {node}, the cluster would lose quorum: {} of the {} remaining voting members can be relied on to \
         commit writes, and {} are needed",
        effect.after.dependable, effect.after.voters, effect.after.quorum()
    )]
    QuorumWouldBeLost { node: String, effect: RemovalEffect },
    #[error("{node} is the cluster's last voting member")]
    LastVoter { node: String },
    /// The member list changed while the removal was being prepared.
    #[error("the membership changed while the removal was being prepared")]
    Changed,
    #[error("another membership change is in progress on this server")]
    Busy,
    #[error("the snapshot before the removal failed; nothing was removed")]
    Snapshot(#[source] ErrorReport),
    #[error("cannot record the removal in etcd; nothing was removed")]
    Announce(#[source] ClientError),
    #[error(transparent)]
    Membership(#[from] MembershipError),
    #[error("{node} is not a learner; it is already a voting member")]
    NotALearner { node: String },
    #[error("no other voting member is able to take over leadership")]
    NoSuccessor,
    #[error("{node} cannot become the leader: {why}")]
    CannotLead { node: String, why: &'static str },
    #[error(
        "this operation does not apply to a shared database, where every running server is a member and there is \
         no Raft leader"
    )]
    SharesDatabase,
    #[error("the server is stopping, so the change may not have been made")]
    Stopping,
    #[error("a step was interrupted")]
    Step(#[source] std::io::Error),
}

diagnostic! { MembersError [Membership] {
    Self::List(_) => EtcdUnreachable("see quorate status"),
    Self::NotFound { .. } | Self::NoneKept(_) => MemberNotFound("list the members: quorate member list"),
    Self::UnknownKept { name, removed } => MemberNotFound(
        "check the names: quorate member list. To remove {removed} anyway, run this command without {name} first"
    ),
    Self::Ambiguous { .. } => MemberAmbiguous("specify the member by its ID"),
    Self::QuorumLost(_) => QuorumLost(
        verbatim("start the missing servers. If they are permanently lost, reset the cluster on a remaining server: \
             quorate restore")
    ),
    Self::QuorumWouldBeLost { .. } => QuorumWouldBeLost(
        "start or repair the faulty servers, or remove them first. To see which they are: quorate status"
    ),
    Self::LastVoter { .. } => LastVoter("stop the server instead: systemctl stop quorate-server"),
    Self::Changed | Self::Busy => Busy("try again"),
    Self::Snapshot(report) => (report)("fix the cause, or skip the snapshot with --no-snapshot"),
    Self::Announce(_) => EtcdRequestFailed("see quorate status, and try again"),
    Self::NotALearner { .. } | Self::CannotLead { .. } => MembershipRefused("list the members: quorate member list"),
    Self::NoSuccessor => NoSuccessor("list the members: quorate member list"),
    Self::SharesDatabase => DatastoreUnfit(
        verbatim("stop the server that you want to remove: systemctl stop quorate-server. On another server, wait \
             until it is listed as not running: quorate member list. Then remove it from there: quorate member \
             remove NAME")
    ),
    Self::Stopping => Stopping(verbatim("on a running server, check the members: quorate member list")),
    Self::Step(_) => OsError("see quorate status, and try again"),
}}
