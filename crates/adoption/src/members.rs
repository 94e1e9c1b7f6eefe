//! Checks that a cluster can spare one member for a restart, and that its members will work with an adopted member.

use quorate_base::shell::quote;
use quorate_base::version::EtcdVersion;
use serde::{Deserialize, Serialize};

use crate::record::EtcdService;
use crate::{AdoptionRefusal, AdoptionWarning, WarningKind};
use quorate_plan::command::listed;
use quorate_plan::membership::{ListedMember, quorum};

/// The value under `/quorate/unmanaged/<member id>`, which marks a member that quorate does not run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnmanagedMark {
    /// True if `quorate adopt` has found on the member's host that its etcd has a certificate from the peer CA.
    pub has_peer_certificate: bool,
    /// True if the operator has been told to stop the member's etcd, and to start quorate.
    pub is_prepared: bool,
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
    /// The node name of the quorate server that runs the member, if there is one.
    pub node: Option<String>,
    pub mark: Option<UnmanagedMark>,
}

impl ObservedMember {
    #[must_use]
    pub const fn is_adopted(&self) -> bool {
        self.node.is_some()
    }

    #[must_use]
    pub fn name(&self) -> &str {
        if self.listed.name.is_empty() { &self.listed.id } else { &self.listed.name }
    }
}

/// Checks the members, and returns their minor version. `own_id` is the member on this host.
pub fn check(members: &[ObservedMember], own_id: &str) -> Result<EtcdVersion, AdoptionRefusal> {
    const AGAIN: &str = "run this command again";

    let mut minor = None;
    for member in members {
        let name = member.name();
        if member.listed.is_learner {
            let next = format!("promote or remove it with etcdctl, and {AGAIN}");
            return Err(AdoptionRefusal::new(format!("{name} is a learner"), next));
        }

        let version = member.serving.as_ref().map_err(|why| {
            let next = if member.listed.id == own_id {
                format!("leave etcd running. Check that this host can reach the member's client URLs, and {AGAIN}")
            } else {
                format!(
                    "check that the member is running, and that this host can reach its client URLs. Then {AGAIN}. \
                     Only if its host is permanently lost, remove it: etcdctl member remove {}",
                    member.listed.id
                )
            };
            AdoptionRefusal::new(format!("{name} is not serving, or is lagging behind: {why}"), next)
        })?;

        if let Some(alarm) = member.alarms.first() {
            let next = format!("fix its cause, and {AGAIN} after: etcdctl alarm disarm");
            return Err(AdoptionRefusal::new(format!("the cluster has the alarm {alarm}"), next));
        }
        if let Some(why) = &member.peer_failure
            && members.len() > 1
        {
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

/// Refuses if a member other than `own_id` is about to be stopped. The cluster would lose its quorum if both members
/// stopped, and members whose peers use plain HTTP could then never register their new peer URLs.
pub fn check_turn(members: &[ObservedMember], own_id: &str) -> Result<(), AdoptionRefusal> {
    let is_pending = |member: &&ObservedMember| {
        member.listed.id != own_id && !member.is_adopted() && member.mark.is_some_and(|mark| mark.is_prepared)
    };
    let Some(member) = members.iter().find(is_pending) else { return Ok(()) };
    Err(AdoptionRefusal::new(
        format!("{} is already being adopted, and only one member may stop at a time", member.name()),
        format!(
            "leave etcd running here. On that host, stop etcd and start quorate, or cancel with `quorate adopt \
             --undo`. If quorate's data directory there is gone, run: etcdctl put /quorate/unmanaged/{} '{{}}'",
            member.listed.id
        ),
    ))
}

/// Refuses if the server of a member other than `own_id` already has the node name `node`.
pub fn check_node_name(members: &[ObservedMember], own_id: &str, node: &str) -> Result<(), AdoptionRefusal> {
    let is_taken = |member: &&ObservedMember| member.listed.id != own_id && member.node.as_deref() == Some(node);
    let Some(member) = members.iter().find(is_taken) else { return Ok(()) };
    let why = format!("the server of member {} is also called {node}", member.name());
    Err(AdoptionRefusal::new(why, "set a unique node-name in quorate's configuration, and run this command again"))
}

/// A member's hash of all keys and values at one revision.
#[derive(Clone, Debug)]
pub struct MemberHash {
    pub name: String,
    /// `None` if the member has applied the same log as the others, but has a lower revision.
    pub hash: Option<u32>,
    /// Only hashes with the same compact revision can be compared.
    pub compact_revision: i64,
}

/// Refuses if the members have different data. It blames no member, because a majority may have copied the wrong data.
pub fn check_hashes(hashes: &[MemberHash]) -> Result<(), AdoptionRefusal> {
    let count = |one: &MemberHash, is_same: bool| {
        let comparable =
            hashes.iter().filter(|other| other.hash.is_some() && other.compact_revision == one.compact_revision);
        comparable.filter(|other| (other.hash == one.hash) == is_same).count()
    };
    let outvoted = hashes.iter().filter(|one| one.hash.is_none() || count(one, false) >= count(one, true));
    let names: Vec<&str> = outvoted.map(|one| one.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(AdoptionRefusal::new(
        format!("the members have different data, and no majority has the same data as {}", names.join(" or ")),
        "save a snapshot of each member, and compare them with `quorate etcd-snapshot diff ./FILE1 ./FILE2`. A \
         majority can be wrong too, because a member copies the leader's data when it joins. Remove all members with \
         wrong data, add them again without their data, and run this command again. If only overwritten values \
         differ, a compaction is enough",
    ))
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

/// Checks whether a serving member can be stopped in order to give it back. `down` names the other members that are not
/// serving. Returns a warning if the cluster is too small to spare any member.
pub fn check_stop(members: usize, down: &[&str]) -> Result<Option<&'static str>, AdoptionRefusal> {
    if members < 3 {
        return Ok(Some("the cluster has no quorum without this member, so all clients wait until etcd has started"));
    }
    if members.saturating_sub(down.len() + 1) >= quorum(members) {
        return Ok(None);
    }
    let why = format!("the cluster would have no quorum without this member and {}", listed(down));
    Err(AdoptionRefusal::new(why, "leave this server running. Start the members that are down, and try again"))
}

/// Warns about the systemd `units` that stop together with the previous service, whose unit is `etcd_unit`.
#[must_use]
pub fn dependents_warning(etcd_unit: &str, units: &[String]) -> Option<AdoptionWarning> {
    let first = units.first()?;
    let names = listed(&units.iter().map(String::as_str).collect::<Vec<_>>());

    // A drop-in file cannot remove a dependency (systemd.unit(5), "Overriding vendor settings").
    let message = format!(
        "stopping or restarting {etcd_unit} does the same to {names}, which cannot start without it. First remove \
         {etcd_unit}.service from Requires=, Requisite=, BindsTo= and PartOf= in each unit and its drop-in files, and \
         add After=quorate-server.service. That needs no restart. To find those files: systemctl cat {}. Afterwards, \
         run: systemctl daemon-reload",
        quote(first)
    );
    Some(AdoptionWarning::new(WarningKind::ServicesStop, message))
}

/// Describes what clients notice while one of `members` members restarts.
#[must_use]
pub fn restart_warning(members: usize, service: &EtcdService) -> AdoptionWarning {
    if members < 3 {
        let message = "the cluster has no quorum without this member, so all clients wait until quorate has started";
        AdoptionWarning::new(WarningKind::QuorumLost, message)
    } else {
        let example = if *service == EtcdService::StaticPod { ", such as kubeadm's API server," } else { "" };
        let message = format!("a client that only has this member's address{example} waits until quorate has started");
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
            node: None,
            mark: None,
        };
        ["1", "2", "3"].map(member).into()
    }

    #[test]
    fn every_member_must_be_a_serving_voter() {
        assert_eq!(check(&members(), ""), Ok(EtcdVersion::new(3, 5, 0)));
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
            let refusal = check(&members, "").unwrap_err();
            assert!(format!("{refusal:?}").contains(fact), "{refusal:?}");
        }
    }

    #[test]
    fn only_one_member_is_prepared_at_a_time() {
        let mut members = members();
        members[1].mark = Some(UnmanagedMark { has_peer_certificate: true, is_prepared: true });
        assert!(check_turn(&members, "1").unwrap_err().why.contains("node2"));
        assert_eq!(check_turn(&members, "2"), Ok(()));
        members[1].node = Some("host".into());
        assert_eq!(check_turn(&members, "1"), Ok(()));
        assert!(check_node_name(&members, "1", "host").is_err() && check_node_name(&members, "2", "host").is_ok());
    }

    #[test]
    fn member_is_only_stopped_if_the_other_members_keep_a_quorum() {
        for (members, down, warns) in [
            (1, &[][..], Some(true)),
            (2, &[], Some(true)),
            (3, &[], Some(false)),
            (3, &["b"], None),
            (4, &["b"], None),
            (5, &["b"], Some(false)),
            (5, &["b", "c"], None),
        ] {
            assert_eq!(check_stop(members, down).ok().map(|warning| warning.is_some()), warns, "{members} {down:?}");
        }
    }

    #[test]
    fn members_with_different_data_are_named() {
        for (hashes, named) in [
            (&[(7, 1), (7, 1), (7, 1)][..], None),
            (&[(7, 1), (7, 1), (8, 2)], None),
            (&[(7, 1), (7, 1), (8, 1)], Some("as c")),
            (&[(7, 1), (7, 1), (0, 0)], Some("as c")),
            (&[(7, 1), (8, 1)], Some("as a or b")),
        ] {
            let hash = |(name, &(hash, compact_revision))| MemberHash {
                name,
                hash: (hash != 0).then_some(hash),
                compact_revision,
            };
            let found: Vec<_> = ["a", "b", "c"].map(String::from).into_iter().zip(hashes).map(hash).collect();
            let why = check_hashes(&found).err().map(|refusal| refusal.why);
            assert_eq!(why.is_some(), named.is_some(), "{hashes:?}");
            assert!(why.zip(named).is_none_or(|(why, named)| why.ends_with(named)), "{hashes:?}");
        }
    }

    #[test]
    fn plain_peers_need_a_certificate_before_any_member_is_adopted() {
        let mut members = members();
        members[1].mark = Some(UnmanagedMark::default());
        assert!(check_peer_certificates(&members, "1").unwrap_err().why.contains("node2 and node3"));
        members[1].mark = Some(UnmanagedMark { has_peer_certificate: true, is_prepared: false });
        assert!(!check_peer_certificates(&members, "1").unwrap_err().why.contains("node2"));
        members[2].listed.peer_urls = vec!["https://10.0.0.3:2380".into()];
        assert_eq!(check_peer_certificates(&members, "1"), Ok(()));
    }

    #[test]
    fn only_the_member_of_another_host_may_be_removed() {
        let mut members = members();
        members[0].serving = Err("connection refused".into());

        let advises_removal =
            |own: usize| check(&members, &members[own].listed.id).unwrap_err().next.contains("remove");
        assert_eq!([advises_removal(0), advises_removal(1)], [false, true]);
    }
}
