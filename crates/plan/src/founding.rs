//! Decides which founder bootstraps a new cluster. Founders are servers whose `server` option lists all servers,
//! including themselves.
//!
//! One founder proposes itself, and bootstraps the cluster once it has a grant from every founder. A founder durably
//! gives its grant to one proposer at a time. It only moves the grant if the earlier proposer can no longer bootstrap,
//! because that proposer has given its own grant away. At most one proposer can therefore collect all grants.
//!
//! A founder only gives its grant if it can connect to the proposer, because it could not join the cluster otherwise.
//!
//! A majority is not enough. A replaced founder and a wiped founder could form a majority with no data, while the third
//! founder is down and has all the data. Starting a proposer with `--new-cluster` lowers the requirement to a majority,
//! and overrides grants to a proposer that does not respond.

use serde::{Deserialize, Serialize};

use crate::membership::quorum;

/// The kind of server that responded at a URL in the `server` option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UrlResponder {
    /// This process itself.
    Here,
    /// Another server that has no cluster yet.
    Forming,
    /// Another server that is already in a cluster.
    HasCluster,
}

/// A URL from the `server` option, and the results of probing it.
#[derive(Clone, Debug)]
pub struct ProbedUrl<Name> {
    /// The URL.
    pub name: Name,
    /// The responder of each successful connection.
    pub answers: Vec<UrlResponder>,
    /// True if the URL's host is one of this server's names or addresses. This is only used if nothing responds,
    /// because a host may be unable to reach its own public address.
    pub seems_own: bool,
}

impl<Name> ProbedUrl<Name> {
    /// Returns true if every connection to the URL reached this server. If nothing responded, `seems_own` decides.
    fn leads_here(&self) -> bool {
        if self.answers.is_empty() { self.seems_own } else { self.answers.iter().all(|one| *one == UrlResponder::Here) }
    }

    /// Returns true if the URL reaches both this server and other servers, as a load balancer or a DNS name with
    /// several addresses does.
    fn is_shared(&self) -> bool {
        self.answers.contains(&UrlResponder::Here) && !self.leads_here()
    }
}

/// The role of a server, as determined by probing the URLs in its `server` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FoundingRole<Name> {
    /// The server is a founder, and appears in the list under this name.
    Founder(Name),
    /// A cluster already exists, and the server joins it.
    Joiner,
    /// No single URL identifies this server, and no other server has a cluster yet.
    Unknown,
}

/// Determines whether this server is a founder or a joiner.
///
/// Two servers must never claim the same name, because both could then collect the other founders' grants and bootstrap
/// a cluster. A server is therefore not a founder if any URL in the list reaches both it and another server.
pub fn standing<Name: Clone>(list: &[ProbedUrl<Name>]) -> FoundingRole<Name> {
    let own: Vec<&ProbedUrl<Name>> = list.iter().filter(|one| one.leads_here()).collect();
    match own[..] {
        [one] if !list.iter().any(ProbedUrl::is_shared) => FoundingRole::Founder(one.name.clone()),
        _ if list.iter().any(|one| one.answers.contains(&UrlResponder::HasCluster)) => FoundingRole::Joiner,
        _ => FoundingRole::Unknown,
    }
}

/// A founder's durable promise to let one proposer bootstrap the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FounderGrant<Name> {
    /// The names of all founders, sorted.
    pub list: Vec<Name>,
    pub proposer: Name,
    /// A random ID that the proposer chose for this attempt.
    pub attempt: String,
    /// True if the proposer was started with `--new-cluster`.
    #[serde(default)]
    pub is_override: bool,
    /// True if this founder is the proposer and has bootstrapped the cluster.
    #[serde(default)]
    pub has_begun: bool,
}

impl<Name> FounderGrant<Name> {
    /// Returns the number of grants that the proposer needs, including its own.
    #[must_use]
    pub fn needed_grants(&self) -> usize {
        if self.is_override { quorum(self.list.len()) } else { self.list.len() }
    }
}

/// How the other founders will connect to a proposer once it has created the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposerPorts<Name> {
    /// The URLs of the proposer's control API and of its peer port. Until etcd starts, the control API is served on
    /// both.
    pub urls: Vec<Name>,
    /// The random ID with which the proposer responds there.
    pub instance: String,
}

/// A proposer's request for another founder's grant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantRequest<Name> {
    /// The names of all founders, sorted.
    pub list: Vec<Name>,
    pub proposer: Name,
    /// A random ID that the proposer chose for this attempt.
    pub attempt: String,
    /// True if the proposer was started with `--new-cluster`.
    #[serde(default)]
    pub is_override: bool,
    /// True if the proposer will restore a backup instead of creating an empty cluster.
    #[serde(default)]
    pub restores: bool,
    /// The founders that have already given their grant to this attempt.
    pub granted_by: Vec<Name>,
    /// The founder only gives its grant if it can reach these. Versions up to 0.7.0 neither send nor check them.
    #[serde(default = "Option::default", skip_serializing_if = "Option::is_none")]
    pub ports: Option<ProposerPorts<Name>>,
}

/// A founder's response to a [`GrantRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GrantAnswer<Name> {
    /// The founder gives its grant. It must store the grant before it sends this response.
    Granted,
    /// The founder is, or once was, in a cluster.
    HasCluster,
    /// The founder is configured with this different list of founders.
    OtherList(Vec<Name>),
    /// The founder has given its grant to this other proposer, which may still bootstrap the cluster.
    GrantedTo(Name),
}

/// The state of one founder in the bootstrap protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FounderState<Name> {
    /// This founder's name in the list.
    pub own: Name,
    /// The names of all founders, sorted.
    pub list: Vec<Name>,
    /// True if this founder has ever been in a cluster.
    pub has_cluster: bool,
    /// The grant that this founder has given, if any.
    pub grant: Option<FounderGrant<Name>>,
}

impl<Name: Clone + Ord> FounderState<Name> {
    /// Returns the response to a grant request. The caller must store the result of [`Self::granted`] before it sends
    /// [`GrantAnswer::Granted`].
    #[must_use]
    pub fn answer(&self, request: &GrantRequest<Name>) -> GrantAnswer<Name> {
        if self.has_cluster || self.grant.as_ref().is_some_and(|grant| grant.has_begun) {
            return GrantAnswer::HasCluster;
        }
        if request.list != self.list || !self.list.contains(&request.proposer) {
            return GrantAnswer::OtherList(self.list.clone());
        }
        match &self.grant {
            Some(grant) if !self.may_move_grant(grant, request) => GrantAnswer::GrantedTo(grant.proposer.clone()),
            _ => GrantAnswer::Granted,
        }
    }

    /// Returns true if this founder may move its existing `grant` to the proposer of `request`.
    fn may_move_grant(&self, grant: &FounderGrant<Name>, request: &GrantRequest<Name>) -> bool {
        // A proposer may always ask again. If it was wiped, any cluster that it bootstrapped is gone with its data. A
        // changed list does not release the grant, because the proposer may have bootstrapped with the earlier list.
        grant.proposer == request.proposer
            // The earlier proposer has given its own grant away, so it can no longer bootstrap.
            || request.granted_by.contains(&grant.proposer)
            // If two founders propose themselves, the founder with the lower name wins.
            || (grant.proposer == self.own && request.proposer < self.own)
            || (request.is_override && !grant.is_override)
    }

    /// Returns the grant to store when this founder accepts `request`.
    #[must_use]
    pub fn granted(&self, request: &GrantRequest<Name>) -> FounderGrant<Name> {
        FounderGrant {
            list: request.list.clone(),
            proposer: request.proposer.clone(),
            attempt: request.attempt.clone(),
            is_override: request.is_override,
            has_begun: false,
        }
    }

    /// Returns true if this founder may bootstrap the cluster with the grants in `granted_by`, which must include its
    /// own.
    #[must_use]
    pub fn may_begin(&self, granted_by: &[Name]) -> bool {
        let Some(grant) = self.grant.as_ref().filter(|grant| !self.has_cluster && grant.list == self.list) else {
            return false;
        };
        let count = self.list.iter().filter(|name| granted_by.contains(name)).count();
        grant.proposer == self.own && granted_by.contains(&self.own) && count >= grant.needed_grants()
    }

    /// Returns true if this founder should propose itself, because it has the lowest name of all reachable founders or
    /// was started with `--new-cluster`.
    #[must_use]
    pub fn proposes(&self, reachable: &[Name], is_override: bool) -> bool {
        is_override || self.list.iter().find(|name| **name == self.own || reachable.contains(name)) == Some(&self.own)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Each letter is one response: `h` from this process, `f` from a server without a cluster, and `c` from a server
    /// with a cluster. `?` means no response, and `!` marks a URL whose host name is this server's.
    #[test]
    fn the_server_that_a_url_means_is_found_out_by_asking() {
        use FoundingRole::{Founder, Joiner, Unknown};
        for (answers, expected) in [
            (&["h", "f", "f"][..], Founder(0)),
            (&["?", "h", "?"], Founder(1)),
            // On Debian, the server's own name resolves to 127.0.1.1, where it does not listen.
            (&["f", "!", "?"], Founder(1)),
            // One of this server's names resolves to another server.
            (&["h", "f!", "f"], Founder(0)),
            // Other servers already have a cluster, which this server joins either as a founder or as a joiner.
            (&["h", "c", "?"], Founder(0)),
            (&["c", "?"], Joiner),
            (&["f", "c"], Joiner),
            (&["f", "f"], Unknown),
            (&["?", "?"], Unknown),
            // Two names, or two load balancers, lead to this server.
            (&["hh", "hh", "f"], Unknown),
            (&["!", "!"], Unknown),
            (&["hh", "!"], Unknown),
            // The list contains a load balancer for all servers, as well as the first server.
            (&["hfh", "f"], Unknown),
            (&["hfh", "h"], Unknown),
            (&["hch", "f"], Joiner),
            (&["fh", "h", "c"], Joiner),
        ] {
            let listed = |(name, text): (usize, &&str)| ProbedUrl {
                name,
                answers: text
                    .chars()
                    .filter_map(|letter| match letter {
                        'h' => Some(UrlResponder::Here),
                        'f' => Some(UrlResponder::Forming),
                        'c' => Some(UrlResponder::HasCluster),
                        _ => None,
                    })
                    .collect(),
                seems_own: text.contains('!'),
            };
            let list: Vec<ProbedUrl<usize>> = answers.iter().enumerate().map(listed).collect();
            assert_eq!(standing(&list), expected, "{answers:?}");
        }
    }

    fn founder(own: u8, list: &[u8]) -> FounderState<u8> {
        FounderState { own, list: list.to_vec(), has_cluster: false, grant: None }
    }

    fn request(proposer: u8, list: &[u8], granted_by: &[u8]) -> GrantRequest<u8> {
        GrantRequest {
            list: list.to_vec(),
            proposer,
            attempt: format!("a{proposer}"),
            is_override: false,
            restores: false,
            granted_by: granted_by.to_vec(),
            ports: None,
        }
    }

    #[test]
    fn a_grant_is_given_to_one_and_changed_only_where_that_one_cannot_begin() {
        let list = [1, 2, 3];
        let mut two = founder(2, &list);
        assert_eq!(two.answer(&request(3, &list, &[])), GrantAnswer::Granted);
        two.grant = Some(two.granted(&request(3, &list, &[])));
        assert_eq!(two.answer(&request(3, &list, &[])), GrantAnswer::Granted, "again");
        assert_eq!(two.answer(&request(1, &list, &[])), GrantAnswer::GrantedTo(3));
        assert_eq!(two.answer(&request(1, &list, &[3])), GrantAnswer::Granted, "3 has given it up");
        assert_eq!(two.answer(&request(1, &[1, 2], &[])), GrantAnswer::OtherList(vec![1, 2, 3]));
        assert_eq!(two.answer(&request(4, &list, &[])), GrantAnswer::OtherList(vec![1, 2, 3]));
        two.grant = Some(two.granted(&request(2, &list, &[])));
        assert_eq!(two.answer(&request(1, &list, &[])), GrantAnswer::Granted, "the lower one goes first");
        assert_eq!(two.answer(&request(3, &list, &[])), GrantAnswer::GrantedTo(2));
        two.has_cluster = true;
        assert_eq!(two.answer(&request(1, &list, &[])), GrantAnswer::HasCluster);
    }

    #[test]
    fn a_cluster_begins_with_all_or_with_a_majority_on_request() {
        let list = [1, 2, 3];
        let mut one = founder(1, &list);
        assert!(!one.may_begin(&[1, 2, 3]), "it has not granted itself");
        one.grant = Some(one.granted(&request(1, &list, &[])));
        for (granted, all, majority) in [
            (&[1, 2, 3][..], true, true),
            (&[1, 2], false, true),
            (&[1], false, false),
            (&[2, 3], false, false),
            (&[1, 1, 1], false, false),
            (&[1, 4], false, false),
        ] {
            assert_eq!(one.may_begin(granted), all, "{granted:?}");
            let mut other = one.clone();
            other.grant.as_mut().unwrap().is_override = true;
            assert_eq!(other.may_begin(granted), majority, "{granted:?}");
        }
        assert!(one.proposes(&[2, 3], false) && !founder(2, &list).proposes(&[1], false));
        assert!(founder(2, &list).proposes(&[3], false), "1 does not answer");
        assert!(founder(3, &list).proposes(&[1, 2], true));
    }

    /// One event in the simulation. The numbers are server indices.
    #[derive(Clone, Debug)]
    enum Step {
        /// A founder proposes itself, and gives itself its grant if it may.
        Propose(usize),
        /// A proposer requests another founder's grant. The response is lost if the flag is true.
        Ask(usize, usize, bool),
        /// A proposer bootstraps the cluster, if it may.
        Begin(usize),
        /// A founder crashes and loses all state that is not durable.
        Crash(usize),
        /// A founder that has a cluster lets another founder join.
        Join(usize, usize),
        /// A founder's list is edited. The flag selects the shorter list.
        Edit(usize, bool),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let server = 0usize..3;
        let step = prop_oneof![
            4 => server.clone().prop_map(Step::Propose),
            12 => (server.clone(), server.clone(), any::<bool>()).prop_map(|(one, other, is_lost)| Step::Ask(one, other, is_lost)),
            6 => server.clone().prop_map(Step::Begin),
            2 => server.clone().prop_map(Step::Crash),
            1 => (server.clone(), server.clone()).prop_map(|(one, other)| Step::Join(one, other)),
            1 => (server, any::<bool>()).prop_map(|(one, is_shorter)| Step::Edit(one, is_shorter)),
        ];
        prop::collection::vec(step, 0..120)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn no_two_clusters_ever_begin(steps in steps(), overrides in any::<[bool; 3]>()) {
            let full = [1u8, 2, 3];
            let mut servers: Vec<FounderState<u8>> = full.iter().map(|own| founder(*own, &full)).collect();
            // The grants that each proposer has received. A crash loses them.
            let mut heard: Vec<Vec<u8>> = vec![Vec::new(); 3];
            let mut begun = Vec::new();
            // Set if an operator overrode a grant to another proposer, which may then still bootstrap a second cluster.
            let mut is_overridden = false;
            let overrides_grant = |server: &FounderState<u8>, request: &GrantRequest<u8>| {
                let plain = GrantRequest { is_override: false, ..request.clone() };
                matches!(server.answer(&plain), GrantAnswer::GrantedTo(_))
            };
            for step in steps {
                match step {
                    Step::Propose(one) => {
                        let mut request = request(servers[one].own, &servers[one].list, &[]);
                        request.is_override = overrides[one];
                        if servers[one].answer(&request) == GrantAnswer::Granted {
                            is_overridden |= overrides_grant(&servers[one], &request);
                            servers[one].grant = Some(servers[one].granted(&request));
                            heard[one].clear();
                            let own = servers[one].own;
                            heard[one].push(own);
                        }
                    }
                    // A proposer gives itself its grant first, and discards the grants it has received if it gives its
                    // own grant away.
                    Step::Ask(one, other, is_lost)
                        if one != other && servers[one].grant.as_ref().is_some_and(|grant| grant.proposer == servers[one].own) =>
                    {
                        let mut request = request(servers[one].own, &servers[one].list, &heard[one]);
                        request.is_override = overrides[one];
                        if servers[other].answer(&request) == GrantAnswer::Granted {
                            is_overridden |= overrides_grant(&servers[other], &request);
                            servers[other].grant = Some(servers[other].granted(&request));
                            heard[other].clear();
                            if !is_lost {
                                let name = servers[other].own;
                                heard[one].push(name);
                            }
                        }
                    }
                    Step::Begin(one) if servers[one].may_begin(&heard[one]) => {
                        servers[one].has_cluster = true;
                        begun.push(servers[one].own);
                    }
                    Step::Crash(one) => heard[one].clear(),
                    Step::Join(one, other) => {
                        servers[other].has_cluster |= servers[one].has_cluster;
                    }
                    Step::Edit(one, is_shorter) => {
                        // The shorter list omits the last founder.
                        let list = if is_shorter && servers[one].own != 3 { vec![1, 2] } else { full.to_vec() };
                        if list != servers[one].list {
                            servers[one].list = list;
                            heard[one].clear();
                        }
                    }
                    Step::Ask(..) | Step::Begin(_) => {}
                }
            }
            prop_assert!(begun.len() <= 1 || is_overridden, "{begun:?}");
        }
    }
}
