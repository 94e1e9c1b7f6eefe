//! Checks that a cluster can spare one member for a restart, and that its members will work with an adopted member.

use quorate_base::version::EtcdVersion;
use serde::{Deserialize, Serialize};

use crate::adoption::{AdoptionRefusal, AdoptionWarning, WarningKind};
use crate::command::listed;
use crate::membership::ListedMember;

/// The value under `/quorate/unmanaged/<member id>`, which marks a member that quorate does not run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnmanagedMark {
    /// True if `quorate adopt` has found on the member's host that its etcd has a certificate from the peer CA.
    pub has_peer_certificate: bool,
}

/// A member of the cluster, as `quorate adopt` finds it.
#[derive(Clone, Debug)]
pub struct ObservedMember {
    pub listed: ListedMember,
    /// The member's version if it has served a linearizable read, which a lagging member cannot. Otherwise, the reason.
    pub serving: Result<EtcdVersion, String>,
    pub alarms: Vec<String>,
    /// Why the member's peer port has rejected quorate's certificate, if it has.
    pub peer_failure: Option<String>,
    /// True if a quorate server runs the member.
    pub is_adopted: bool,
    pub mark: Option<UnmanagedMark>,
}

impl ObservedMember {
    #[must_use]
    pub fn name(&self) -> &str {
        if self.listed.name.is_empty() { &self.listed.id } else { &self.listed.name }
    }
}

/// Checks the members, and returns their minor version.
pub fn check(members: &[ObservedMember]) -> Result<EtcdVersion, AdoptionRefusal> {
    const AGAIN: &str = "run this command again";
    let mut minor = None;
    for member in members {
        let name = member.name();
        if member.listed.is_learner {
            let next = format!("promote or remove it with etcdctl, and {AGAIN}");
            return Err(AdoptionRefusal::new(format!("{name} is a learner"), next));
        }
        let version = member.serving.as_ref().map_err(|why| {
            let next = format!(
                "start or repair that member, and {AGAIN}. If it is permanently lost, remove it: etcdctl member \
                 remove {}",
                member.listed.id
            );
            AdoptionRefusal::new(format!("{name} is not serving, or is lagging behind: {why}"), next)
        })?;
        if let Some(alarm) = member.alarms.first() {
            let next = format!("fix its cause, and {AGAIN} after: etcdctl alarm disarm");
            return Err(AdoptionRefusal::new(format!("the cluster has the alarm {alarm}"), next));
        }
        if let Some(why) = &member.peer_failure {
            let next =
                format!("check that every member has the same peer-trusted-ca-file and is reachable, and {AGAIN}");
            return Err(AdoptionRefusal::new(format!("{name} does not accept quorate as a peer: {why}"), next));
        }
        let first = *minor.get_or_insert(version.first_of_minor());
        if first != version.first_of_minor() {
            let why = format!("the members run both etcd {} and {}", first.minor_text(), version.minor_text());
            return Err(AdoptionRefusal::new(why, format!("finish the upgrade, and {AGAIN}")));
        }
    }
    minor.ok_or_else(|| AdoptionRefusal::new("etcd lists no members", AGAIN))
}

/// Refuses if a member other than `own_id` may be unable to connect to a peer URL with TLS. Replication would continue,
/// but that member could not forward lease renewals to an adopted leader, so its clients would lose their locks.
pub fn check_peer_certificates(members: &[ObservedMember], own_id: &str) -> Result<(), AdoptionRefusal> {
    let lacks_certificate = |member: &&ObservedMember| {
        member.listed.id != own_id
            && member.listed.peer_urls.iter().any(|url| url.starts_with("http://"))
            && !member.mark.is_some_and(|mark| mark.has_peer_certificate)
    };
    let names: Vec<&str> = members.iter().filter(lacks_certificate).map(ObservedMember::name).collect();
    if names.is_empty() {
        return Ok(());
    }
    let names = listed(&names);
    Err(AdoptionRefusal::new(
        format!("this member is ready, but every member needs a peer certificate first, and {names} may not have one"),
        format!("leave etcd running here. On {names}, one host at a time, follow the steps of: quorate adopt"),
    ))
}

/// Describes what clients notice while one of `members` members restarts.
#[must_use]
pub fn restart_warning(members: usize) -> AdoptionWarning {
    if members < 3 {
        let message = "the cluster has no quorum without this member, so all clients wait until quorate has started";
        AdoptionWarning::new(WarningKind::QuorumLost, message)
    } else {
        let message = "a client that only has this member's address, such as kubeadm's API server, waits until quorate \
                       has started";
        AdoptionWarning::new(WarningKind::ClientsWait, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Change = fn(&mut ObservedMember);

    fn members() -> Vec<ObservedMember> {
        let member = |id: &str| ObservedMember {
            listed: ListedMember {
                id: id.into(),
                name: format!("node{id}"),
                peer_urls: vec![format!("http://10.0.0.{id}:2380")],
                ..ListedMember::default()
            },
            serving: Ok(EtcdVersion::new(3, 5, id.parse().unwrap())),
            alarms: Vec::new(),
            peer_failure: None,
            is_adopted: false,
            mark: None,
        };
        ["1", "2", "3"].map(member).into()
    }

    #[test]
    fn every_member_must_be_a_serving_voter() {
        assert_eq!(check(&members()), Ok(EtcdVersion::new(3, 5, 0)));
        let cases: [(Change, &str); 5] = [
            (|member| member.listed.is_learner = true, "node3"),
            (|member| member.serving = Err("timed out".into()), "etcdctl member remove 3"),
            (|member| member.alarms = vec!["NOSPACE".into()], "NOSPACE"),
            (|member| member.peer_failure = Some("unknown CA".into()), "peer-trusted-ca-file"),
            (|member| member.serving = Ok(EtcdVersion::new(3, 6, 1)), "3.6"),
        ];
        for (change, fact) in cases {
            let mut members = members();
            change(&mut members[2]);
            let refusal = check(&members).unwrap_err();
            assert!(format!("{refusal:?}").contains(fact), "{refusal:?}");
        }
    }

    #[test]
    fn plain_peers_need_a_certificate_before_any_member_is_adopted() {
        let mut members = members();
        members[1].mark = Some(UnmanagedMark::default());
        assert!(check_peer_certificates(&members, "1").unwrap_err().why.contains("node2 and node3"));
        members[1].mark = Some(UnmanagedMark { has_peer_certificate: true });
        assert!(!check_peer_certificates(&members, "1").unwrap_err().why.contains("node2"));
        members[2].listed.peer_urls = vec!["https://10.0.0.3:2380".into()];
        assert_eq!(check_peer_certificates(&members, "1"), Ok(()));
    }
}
