//! Reports a new or recovered cluster that is incomplete, because configured servers have not joined it.

use quorate_base::error::ErrorCode;

use crate::condition::{HealthCondition, HealthProblem, problem};

/// What a URL in the `server` option is known to lead to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerMatch {
    ThisServer,
    OtherMember,
    Unknown,
}

/// An entry of the `server` option.
#[derive(Clone, Debug)]
pub struct ConfiguredServer {
    pub url: String,
    /// False if the host is a DNS name.
    pub is_address: bool,
    pub matches: ServerMatch,
}

/// The configured servers that have not joined since the cluster was created or recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbsentServers {
    pub members: usize,
    pub configured: usize,
    /// The entries of `server` that match no member. They may include DNS names of members.
    pub unmatched_urls: Vec<String>,
    /// True if the cluster has never had all of its founders.
    pub is_new: bool,
}

impl AbsentServers {
    /// Compares the number of `members` with the `server` option. Returns `None` if no server is missing, or if the
    /// cluster is in its first `epoch`, and so has never been recovered.
    #[must_use]
    pub fn find(epoch: u64, members: usize, servers: &[ConfiguredServer]) -> Option<Self> {
        // A DNS name may be this server's, or a load balancer's, so it does not prove that the list omits this server.
        let others = servers.iter().filter(|server| server.is_address && server.matches != ServerMatch::ThisServer);
        let configured = servers.len().max(1 + others.count());
        if epoch < 2 || members >= configured {
            return None;
        }
        Some(Self { members, configured, unmatched_urls: unmatched_urls(servers), is_new: false })
    }

    /// Compares the number of `voters` of a new cluster with its `founders`. Returns `None` if the operator has
    /// shortened the `server` option to match.
    #[must_use]
    pub fn of_new_cluster(founders: usize, voters: usize, servers: &[ConfiguredServer]) -> Option<Self> {
        let configured = founders.min(servers.len());
        (voters < configured).then(|| Self {
            members: voters,
            configured,
            unmatched_urls: unmatched_urls(servers),
            is_new: true,
        })
    }

    pub(super) fn problem(&self) -> HealthProblem {
        let Self { members, configured, unmatched_urls, is_new } = self;
        let mut message = if *is_new {
            format!("the new cluster has only {members} of its {configured} founders")
        } else {
            format!("since its recovery, the cluster has only {members} of its {configured} configured servers")
        };
        if members + unmatched_urls.len() == *configured {
            message = format!("{message}, and is waiting for {}", unmatched_urls.join(", "));
        }
        let code = if *members < 3 { ErrorCode::NoFailureTolerated } else { ErrorCode::MemberUnreachable };
        let step = if *is_new {
            "check the status on the missing servers, which says why they have not joined"
        } else {
            "start the missing servers or their replacements, which then join by themselves"
        };
        let next = format!("{step}. To run with fewer servers, remove them from `server`, and restart this server");
        problem(HealthCondition::Degraded, code, message, next)
    }
}

fn unmatched_urls(servers: &[ConfiguredServer]) -> Vec<String> {
    let unmatched = servers.iter().filter(|server| server.matches == ServerMatch::Unknown);
    unmatched.map(|server| server.url.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one letter for each entry: `t` is this server, `m` is another member, and any other letter matches no
    /// member. Capital letters are DNS names.
    fn servers(text: &str) -> Vec<ConfiguredServer> {
        let server = |letter: char| ConfiguredServer {
            url: letter.to_string(),
            is_address: letter.is_lowercase(),
            matches: match letter.to_ascii_lowercase() {
                't' => ServerMatch::ThisServer,
                'm' => ServerMatch::OtherMember,
                _ => ServerMatch::Unknown,
            },
        };
        text.chars().map(server).collect()
    }

    #[test]
    fn new_cluster_waits_for_its_founders() {
        for (what, founders, voters, listed, expected) in [
            ("alone", 3, 1, "tab", Some(3)),
            ("a learner", 3, 2, "tmm", Some(3)),
            ("three of five", 5, 3, "tmmab", Some(5)),
            ("a shortened list", 5, 3, "tmm", None),
            ("a longer list", 3, 2, "tmabc", Some(3)),
            ("joined through a load balancer", 5, 3, "L", None),
        ] {
            let found = AbsentServers::of_new_cluster(founders, voters, &servers(listed));
            assert_eq!(found.map(|absent| absent.configured), expected, "{what}");
        }
    }

    #[test]
    fn recovered_cluster_waits_for_its_configured_servers() {
        for (what, epoch, members, listed, expected) in [
            ("never recovered", 1, 1, "tab", None),
            ("a single server", 2, 1, "", None),
            ("alone", 2, 1, "tab", Some((3, Some("a, b")))),
            ("one has rejoined", 3, 2, "tmb", Some((3, Some("b")))),
            ("all have rejoined", 2, 3, "tmm", None),
            ("replaced at new addresses", 2, 3, "tab", None),
            ("more members than listed", 2, 5, "tmm", None),
            ("the list omits this server", 2, 2, "mb", Some((3, Some("b")))),
            ("a load balancer", 2, 1, "L", None),
            ("names that may be this server's", 2, 1, "ABC", Some((3, None))),
            ("names of members", 2, 3, "ABC", None),
        ] {
            let found =
                AbsentServers::find(epoch, members, &servers(listed)).map(|one| (one.configured, one.problem()));
            let found = found.as_ref().map(|(configured, problem)| {
                (*configured, problem.message.split_once("waiting for ").map(|(_, urls)| urls))
            });
            assert_eq!(found, expected, "{what}");
        }
    }
}
