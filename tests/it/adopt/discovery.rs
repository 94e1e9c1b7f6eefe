//! A client that replaces its configured endpoints with the member list, as Patroni does.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kit::plain::PlainCluster;
use crate::kit::{Ran, eventually_or};

/// Writes through the endpoints that it has last discovered, from the clients' host.
pub struct DiscoveringClient {
    /// The URLs that the members advertised before quorate.
    advertised: BTreeSet<String>,
    endpoints: BTreeSet<String>,
    writes: usize,
}

fn run(plain: &PlainCluster, endpoint: &str, args: &[&str]) -> Option<String> {
    let mut command = plain.etcdctl_at(endpoint, &["--dial-timeout=1s", "--command-timeout=3s"]);
    let ran = Ran::of(&command.args(args).output().unwrap());
    (ran.code == Some(0)).then_some(ran.out)
}

impl DiscoveringClient {
    pub fn start(plain: &PlainCluster) -> Self {
        let advertised: BTreeSet<String> =
            plain.flags.iter().map(|flags| flags["advertise-client-urls"].clone()).collect();
        let mut client = Self { endpoints: advertised.clone(), advertised, writes: 0 };
        client.verify(plain);
        client
    }

    fn discover(&self, plain: &PlainCluster) -> Option<BTreeSet<String>> {
        let list = self.endpoints.iter().find_map(|url| run(plain, url, &["member", "list", "-w", "json"]))?;
        let list: Value = serde_json::from_str(&list).unwrap();
        let urls = list["members"].as_array()?.iter().filter_map(|member| member["clientURLs"].as_array()).flatten();
        Some(urls.map(|url| url.as_str().unwrap().to_owned()).collect())
    }

    /// Discovers the endpoints again, and writes a key through one of them.
    #[track_caller]
    pub fn write(&mut self, plain: &PlainCluster) {
        self.endpoints = eventually_or(|| format!("a member list from {:?}", self.endpoints), || self.discover(plain));

        let key = format!("discovered/{}", self.writes);
        eventually_or(
            || format!("a write through {:?}", self.endpoints),
            || self.endpoints.iter().find_map(|url| run(plain, url, &["put", &key, "value"])),
        );
        self.writes += 1;
    }

    /// Asserts that the client discovers the original URLs, and that each of them serves all of its writes.
    #[track_caller]
    pub fn verify(&mut self, plain: &PlainCluster) {
        eventually_or(
            || format!("{:?} instead of {:?}", self.advertised, self.discover(plain)),
            || self.discover(plain).filter(|found| *found == self.advertised),
        );
        self.write(plain);

        for url in &self.advertised {
            let read = || run(plain, url, &["get", "discovered/", "--prefix", "--keys-only"]);
            let keys = eventually_or(|| format!("a read from {url}"), read);
            assert_eq!(keys.split_whitespace().count(), self.writes, "{url}");
        }
    }
}
