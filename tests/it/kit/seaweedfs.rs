//! Runs `SeaweedFS`, an S3 server that is independent of the one in `s3`, and fast enough for benchmarks.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::s3::{ACCESS_KEY, BUCKET, SECRET_KEY};
use super::{MemberProcess, Ports, eventually, skip_without_conda, target};

pub struct SeaweedFs {
    pub address: SocketAddr,
    _process: MemberProcess,
    _ports: [Ports; 2],
    _dir: TempDir,
}

impl SeaweedFs {
    /// Starts a server with the bucket [`BUCKET`], or skips the test.
    pub fn start() -> Option<Self> {
        let weed = target().join("tools/seaweedfs/bin/weed");
        if !weed.exists() {
            skip_without_conda("SeaweedFS is not in target/tools (make conda installs it with micromamba)");
            return None;
        }
        let (http, grpc, dir) = (Ports::claim(), Ports::claim(), tempfile::tempdir().unwrap());
        let credentials = serde_json::json!([{ "accessKey": ACCESS_KEY, "secretKey": SECRET_KEY }]);
        let user = serde_json::json!({ "name": "test", "credentials": credentials, "actions": ["Admin"] });
        fs::write(dir.path().join("s3.json"), serde_json::json!({ "identities": [user] }).to_string()).unwrap();
        let mut command = Command::new(&weed);
        command.args(["server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.config=s3.json", "-dir=."]);
        command.args(["-master.volumeSizeLimitMB=2048", "-volume.max=30", "-volume.minFreeSpace=0"]);
        for (offset, part) in (0..).zip(["master", "volume", "filer", "s3"]) {
            command.arg(format!("-{part}.port={}", http.base + offset));
            command.arg(format!("-{part}.port.grpc={}", grpc.base + offset));
        }
        command.arg("-s3.port.iceberg=0").current_dir(dir.path()).env_clear();
        let process = MemberProcess::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
        eventually("the bucket", || {
            let url = format!("http://127.0.0.1:{}/buckets/{BUCKET}/", http.base + 2);
            let made = Command::new("curl").args(["-fsS", "--noproxy", "*", "-m", "10", "-X", "POST", &url]).output();
            made.unwrap().status.success().then_some(())
        });
        let address = (Ipv4Addr::LOCALHOST, http.base + 3).into();
        Some(Self { address, _process: process, _ports: [http, grpc], _dir: dir })
    }
}
