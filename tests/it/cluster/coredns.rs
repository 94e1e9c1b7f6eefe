//! `CoreDNS` answers from a cluster of quorate, with the configuration of docs/start/clients.md: also while a server is
//! lost, and after a restore.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::join::wait_for_voters;
use crate::kit::{Cluster, Etcd, Ports, eventually, skip};
use crate::pages::blocks_of_section;

struct CoreDns {
    process: Child,
    ports: Ports,
}

impl Drop for CoreDns {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl CoreDns {
    /// The last address in the answer to a question for the A records of a name (RFC 1035, section 4.1).
    fn ask(&self, name: &str) -> Option<[u8; 4]> {
        let socket = UdpSocket::bind("127.0.0.1:0").ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(2))).ok()?;
        let mut question = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in name.split('.') {
            question.push(u8::try_from(label.len()).unwrap());
            question.extend(label.as_bytes());
        }
        question.extend([0, 0, 1, 0, 1]);
        socket.send_to(&question, ("127.0.0.1", self.ports.client())).ok()?;
        let mut answer = [0; 512];
        let length = socket.recv(&mut answer).ok()?;
        let has_answers = answer[6..8] != [0, 0];
        has_answers.then(|| answer[length - 4..length].try_into().ok())?
    }
}

#[test]
#[ignore = "CoreDNS is built first: make soak"]
fn it_answers_while_a_server_is_lost_and_after_a_restore() {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tools/coredns/coredns");
    if !program.exists() {
        return skip("there is no CoreDNS (scripts/fetch-coredns.sh target/tools/coredns)");
    }
    let mut cluster = Cluster::joining(&Etcd::usual(), 3);
    cluster.start_in_order();
    cluster.nodes().iter().for_each(|node| wait_for_voters(node, 3));
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::claim());
    let out = dir.path().join("tls").display().to_string();
    cluster[0].quorate(&["certificate", "client", "coredns", "--out", &out]).succeeds();
    let put = |key: &str, host: &str| cluster[0].etcdctl(&["put", key, &format!("{{\"host\":\"{host}\"}}")]);
    put("/skydns/org/example/kept", "192.0.2.7");

    let mut config = blocks_of_section("docs/start/clients.md", "CoreDNS", "").concat();
    for (number, node) in cluster.nodes().iter().enumerate() {
        let address = format!("{}:{}", node.host.address, node.ports.client());
        config = config.replace(&format!("10.0.0.{}:2379", number + 1), &address);
    }
    let file = dir.path().join("Corefile");
    fs::write(&file, config.replace("/var/lib/quorate-clients/coredns", &out)).unwrap();
    let log = fs::File::create(dir.path().join("log")).unwrap();
    let mut command = Command::new(program);
    command.arg("-conf").arg(&file).arg(format!("-dns.port={}", ports.client())).stdin(Stdio::null());
    let process = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
    let dns = CoreDns { process, ports };
    let answers = |name: &str, host: [u8; 4]| eventually(name, || (dns.ask(name) == Some(host)).then_some(()));
    answers("kept.example.org", [192, 0, 2, 7]);

    cluster[0].quorate(&["etcd", "snapshot-save", "--name", "before"]).succeeds();
    put("/skydns/org/example/later", "192.0.2.8");
    answers("later.example.org", [192, 0, 2, 8]);
    cluster[0].quorate(&["etcd", "snapshot-restore", "--name", "before", "--yes"]).succeeds();
    eventually("the record is gone", || dns.ask("later.example.org").is_none().then_some(()));
    answers("kept.example.org", [192, 0, 2, 7]);
    cluster[2].stop();
    answers("kept.example.org", [192, 0, 2, 7]);
    drop(dns);
    cluster.stop();
}
