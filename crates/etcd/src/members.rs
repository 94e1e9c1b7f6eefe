//! Lists, adds, promotes and removes members, transfers leadership, and queries the status of other members.
//!
//! When etcd rejects a membership change, the message is the only stable part of the gRPC status. Some rejections have
//! the code `Unknown`, because etcd relays them from the leader or from its apply loop. This module therefore matches
//! the messages in etcd's `api/v3rpc/rpctypes/error.go` and `server/etcdserver/api/membership/errors.go`, which are
//! unchanged from 3.4 to 3.7.

use std::time::Duration;

use etcd_client::MemberAddOptions;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_base::datadir::DataDir;
use quorate_base::datastore_endpoint::EtcdUrl;
use quorate_base::error::diagnostic;
use quorate_plan::membership::{ListedMember, MemberReport};

use crate::client::{ClientError, EtcdClient, PROBE_KEY, to_listed_member, with_request_timeout};
use crate::external::ExternalEtcd;
use crate::member_report::{report_from_metrics, to_member_report};

/// The total timeout for getting one member's status, across all of its client URLs.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of client URLs to try for each member.
const MAX_URLS: usize = 8;

/// The reason why etcd rejected a membership change or a leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipRefusal {
    /// The cluster already has a learner. This clears when that learner is promoted or removed.
    #[error("etcd allows only one learner at a time, and the cluster already has one")]
    TooManyLearners,
    /// Not all voters have been connected to this member for 5 seconds. If they are healthy, this clears by itself.
    #[error("etcd considers the cluster unhealthy: a member is unreachable, or joined less than 5 s ago")]
    UnhealthyCluster,
    /// Too few voters are running, so the change would leave the cluster without a quorum.
    #[error("too few members are running for this change")]
    NotEnoughStarted,
    /// The learner has not caught up with the leader's log yet. This clears by itself.
    #[error("the learner has not caught up with the leader yet")]
    LearnerNotInSync,
    /// The member is already a voter.
    #[error("the member is not a learner")]
    NotALearner,
    /// The member never existed, or has been removed.
    #[error("the cluster has no such member")]
    MemberNotFound,
    #[error("another member has this peer URL")]
    PeerUrlExists,
    /// This also occurs if the same peer URL is added twice within a second, because the ID is a hash of the URL and
    /// the time.
    #[error("a member with this ID already exists")]
    MemberIdExists,
    #[error("etcd does not accept the peer URL")]
    BadPeerUrl,
    /// The request must be sent to the leader.
    #[error("this member is not the leader")]
    NotLeader,
    #[error("the cluster has no leader")]
    NoLeader,
    /// The target of a leadership transfer is not a voter.
    #[error("the cluster has no voting member with this ID that could become the leader")]
    BadTransferee,
    /// The target did not take over before the timeout, so the current leader remains the leader.
    #[error("the other member did not become the leader in time")]
    TransferTimeout,
    #[error("this member is a learner, so it cannot serve this request")]
    NotSupportedForLearner,
}

impl MembershipRefusal {
    /// Classifies an error message from etcd. Returns `None` if it is not a membership rejection.
    fn from_message(message: &str) -> Option<Self> {
        // Some messages are prefixes of others, so each must match in full.
        const TEXTS: [(&str, MembershipRefusal); 18] = [
            ("too many learner members in cluster", MembershipRefusal::TooManyLearners),
            ("unhealthy cluster", MembershipRefusal::UnhealthyCluster),
            ("re-configuration failed due to not enough started members", MembershipRefusal::NotEnoughStarted),
            ("can only promote a learner member which is in sync with leader", MembershipRefusal::LearnerNotInSync),
            ("can only promote a learner member", MembershipRefusal::NotALearner),
            ("member not found", MembershipRefusal::MemberNotFound),
            ("ID not found", MembershipRefusal::MemberNotFound),
            ("ID removed", MembershipRefusal::MemberNotFound),
            ("Peer URLs already exists", MembershipRefusal::PeerUrlExists),
            ("peerURL exists", MembershipRefusal::PeerUrlExists),
            ("member ID already exist", MembershipRefusal::MemberIdExists),
            ("ID exists", MembershipRefusal::MemberIdExists),
            ("given member URLs are invalid", MembershipRefusal::BadPeerUrl),
            ("not leader", MembershipRefusal::NotLeader),
            ("no leader", MembershipRefusal::NoLeader),
            ("bad leader transferee", MembershipRefusal::BadTransferee),
            ("request timed out, leader transfer took too long", MembershipRefusal::TransferTimeout),
            ("rpc not supported for learner", MembershipRefusal::NotSupportedForLearner),
        ];
        // The prefix names the etcd package that returned the error.
        let reason = ["etcdserver: ", "membership: "].iter().find_map(|prefix| message.strip_prefix(prefix))?;
        TEXTS.iter().find(|(text, _)| reason.trim_end() == *text).map(|(_, refusal)| *refusal)
    }

    /// Checks whether the same request may succeed later without any intervention.
    #[must_use]
    pub const fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::TooManyLearners
                | Self::UnhealthyCluster
                | Self::NotEnoughStarted
                | Self::LearnerNotInSync
                | Self::NoLeader
                | Self::TransferTimeout
        )
    }
}

/// The reason why a membership change or a leadership transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// etcd rejected the request, so nothing has changed.
    #[error("etcd refused to {act}")]
    Refused {
        /// The attempted action for the message, such as `add a learner`.
        act: &'static str,
        #[source]
        refusal: MembershipRefusal,
    },
    /// The request failed for another reason. **The change may have been applied**, so list the members before retrying
    /// it.
    #[error("cannot {act}")]
    Request { act: &'static str, source: ClientError },
}

impl MembershipError {
    fn from_client_error(act: &'static str, source: ClientError) -> Self {
        let refusal = match &source {
            ClientError::Etcd(etcd_client::Error::GRpcStatus(status)) => {
                MembershipRefusal::from_message(status.message())
            }
            _ => None,
        };
        match refusal {
            Some(refusal) => Self::Refused { act, refusal },
            None => Self::Request { act, source },
        }
    }

    /// Returns the reason if etcd rejected the request.
    #[must_use]
    pub const fn refusal(&self) -> Option<MembershipRefusal> {
        match self {
            Self::Refused { refusal, .. } => Some(*refusal),
            Self::Request { .. } => None,
        }
    }

    /// Checks whether a retry may succeed, because etcd either rejected the request temporarily or did not respond.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.refusal().is_none_or(MembershipRefusal::is_temporary)
    }
}

diagnostic! { MembershipError {
    Self::Refused { refusal: MembershipRefusal::MemberNotFound, .. } => MemberNotFound("list the members: quorate member list"),
    Self::Refused { refusal, .. } if refusal.is_temporary() => MembershipRefused(
        "retry when all members are reachable: quorate member list"
    ),
    Self::Refused { .. } => MembershipRefused("list the members: quorate member list"),
    Self::Request { .. } => EtcdRequestFailed("list the members: quorate member list"),
}}

impl EtcdClient {
    /// Returns this member's view of the member list. This works without a quorum, but the list may be stale.
    pub async fn member_list(&mut self) -> Result<Vec<ListedMember>, ClientError> {
        let list = with_request_timeout(self.client.member_list()).await?;
        Ok(list.members().iter().map(to_listed_member).collect())
    }

    /// Returns a member list that includes every change committed before the request. Requires a quorum.
    pub async fn linearizable_member_list(&mut self) -> Result<Vec<ListedMember>, ClientError> {
        // etcd 3.4 has no linearizable member list. Instead, this read waits until the member has applied all committed
        // entries, including membership changes.
        with_request_timeout(self.client.get(PROBE_KEY, None)).await?;
        self.member_list().await
    }

    /// Adds an unnamed learner at `peer_url`.
    ///
    /// Returns `(learner, all members)`. The member list includes the learner, and serves as its `initial-cluster`.
    pub async fn add_learner(&mut self, peer_url: &str) -> Result<(ListedMember, Vec<ListedMember>), MembershipError> {
        let act = "add a learner";
        let options = MemberAddOptions::new().with_is_learner();
        let added = with_request_timeout(self.client.member_add([peer_url.to_owned()], Some(options))).await;
        let added = added.map_err(|error| MembershipError::from_client_error(act, error))?;
        let members = added.member_list().iter().map(to_listed_member).collect();
        let learner = added.member().map_or_default(to_listed_member);
        Ok((learner, members))
    }

    /// Promotes a learner to a voter.
    pub async fn promote(&mut self, member: u64) -> Result<(), MembershipError> {
        let promoted = with_request_timeout(self.client.member_promote(member)).await;
        promoted.map(|_| ()).map_err(|error| MembershipError::from_client_error("promote the member", error))
    }

    /// Removes a member, which causes its etcd to exit.
    pub async fn remove_member(&mut self, member: u64) -> Result<(), MembershipError> {
        let removed = with_request_timeout(self.client.member_remove(member)).await;
        removed.map(|_| ()).map_err(|error| MembershipError::from_client_error("remove the member", error))
    }

    /// Transfers leadership to `target`, and returns once this member sees the new leader.
    ///
    /// This client must be connected to the current leader. The free function [`move_leader`] makes that connection
    /// first.
    pub async fn move_leader(&mut self, target: u64) -> Result<(), MembershipError> {
        let moved = with_request_timeout(self.client.move_leader(target)).await;
        moved.map(|_| ()).map_err(|error| MembershipError::from_client_error("transfer leadership", error))
    }

    /// Returns the status of this member. This also works on a learner, and without a leader.
    pub async fn report(&mut self) -> Result<MemberReport, ClientError> {
        Ok(to_member_report(&with_request_timeout(self.client.status()).await?))
    }
}

/// Connects to `member`, using the first of its client URLs that responds with the member's ID.
pub async fn connect_to(data: &DataDir, member: &ListedMember) -> Result<EtcdClient, ClientError> {
    let mut failure = ClientError::Timeout;
    for url in member.client_urls.iter().take(MAX_URLS) {
        let mut client = EtcdClient::connect(data, url).await?;
        match client.report().await {
            Ok(report) if report.member_id == member.number() => return Ok(client),
            Ok(_) => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Connects to `leader`, the current leader, and transfers leadership to `target`.
pub async fn move_leader(data: &DataDir, leader: &ListedMember, target: u64) -> Result<(), MembershipError> {
    let connected = connect_to(data, leader).await;
    let mut client = connected.map_err(|source| MembershipError::Request { act: "reach the leader", source })?;
    client.move_leader(target).await
}

/// Returns the status of the member at `url`. A member that has not been adopted may not accept the launcher's
/// certificate as a login, but still publishes its metrics.
async fn report_at(data: &DataDir, url: &str, timeout: Duration) -> Result<MemberReport, ClientError> {
    match EtcdClient::connect_for(data, url, timeout).await?.report().await {
        Err(refused) if refused.needs_login() => {
            let Ok(url) = EtcdUrl::parse(url, true) else { return Err(refused) };
            let page = ExternalEtcd::as_launcher(data, None).metrics_page(&url).await;
            page.as_deref().and_then(report_from_metrics).ok_or(refused)
        }
        report => report,
    }
}

/// Returns the status of `member`. All of its client URLs are tried concurrently, and the error describes the last
/// failure.
pub async fn report_of(data: &DataDir, member: &ListedMember, timeout: Duration) -> Result<MemberReport, String> {
    if member.client_urls.is_empty() {
        return Err("it has not started yet".into());
    }
    let urls = member.client_urls.iter().take(MAX_URLS);
    let mut asked: FuturesUnordered<_> = urls.map(|url| report_at(data, url, timeout)).collect();
    let answer = async {
        let mut failure = "no response".to_owned();
        while let Some(answered) = asked.next().await {
            match answered {
                Ok(report) if report.member_id == member.number() => return Ok(report),
                // The etcd at this address was reset, or has taken over the address of an earlier member.
                Ok(_) => "a different etcd member responded at its address".clone_into(&mut failure),
                Err(error) => failure = error.to_string(),
            }
        }
        Err(failure)
    };
    let late = format!("no response within {} ms", timeout.as_millis());
    tokio::time::timeout(timeout, answer).await.unwrap_or(Err(late))
}

#[cfg(test)]
mod tests {
    use quorate_base::error::{Diagnostic as _, ErrorCode};

    use super::*;

    #[test]
    fn what_etcd_says_is_recognised_completely_or_not_at_all() {
        use MembershipRefusal::{
            BadPeerUrl, BadTransferee, LearnerNotInSync, MemberIdExists, MemberNotFound, NoLeader, NotALearner,
            NotEnoughStarted, NotLeader, NotSupportedForLearner, PeerUrlExists, TooManyLearners, TransferTimeout,
            UnhealthyCluster,
        };
        let table = [
            ("etcdserver: too many learner members in cluster", Some(TooManyLearners)),
            ("membership: too many learner members in cluster", Some(TooManyLearners)),
            ("etcdserver: unhealthy cluster", Some(UnhealthyCluster)),
            ("etcdserver: re-configuration failed due to not enough started members", Some(NotEnoughStarted)),
            ("etcdserver: can only promote a learner member which is in sync with leader", Some(LearnerNotInSync)),
            ("etcdserver: can only promote a learner member", Some(NotALearner)),
            ("membership: can only promote a learner member", Some(NotALearner)),
            ("etcdserver: member not found", Some(MemberNotFound)),
            ("membership: ID removed", Some(MemberNotFound)),
            ("etcdserver: Peer URLs already exists", Some(PeerUrlExists)),
            ("membership: peerURL exists", Some(PeerUrlExists)),
            ("etcdserver: member ID already exist", Some(MemberIdExists)),
            ("etcdserver: given member URLs are invalid", Some(BadPeerUrl)),
            ("etcdserver: not leader", Some(NotLeader)),
            ("etcdserver: no leader", Some(NoLeader)),
            ("etcdserver: bad leader transferee", Some(BadTransferee)),
            ("etcdserver: request timed out, leader transfer took too long", Some(TransferTimeout)),
            ("etcdserver: rpc not supported for learner", Some(NotSupportedForLearner)),
            ("etcdserver: request timed out", None),
            ("etcdserver: user name not found", None),
            ("member not found", None),
            ("", None),
        ];
        for (message, refusal) in table {
            assert_eq!(MembershipRefusal::from_message(message), refusal, "{message}");
        }
    }

    #[test]
    fn a_request_without_an_answer_may_be_repeated_and_a_refusal_only_if_it_passes() {
        let refused = |refusal| MembershipError::Refused { act: "add a learner", refusal };
        assert!(MembershipError::from_client_error("add a learner", ClientError::Timeout).is_temporary());
        assert!(refused(MembershipRefusal::UnhealthyCluster).is_temporary());
        assert!(!refused(MembershipRefusal::PeerUrlExists).is_temporary());
        assert_eq!(refused(MembershipRefusal::MemberNotFound).code(), ErrorCode::MemberNotFound);
    }
}
