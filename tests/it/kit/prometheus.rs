//! Runs a Prometheus that scrapes a test's servers every second and evaluates `packaging/monitoring/alerts.yaml`. The
//! `for` durations are removed, so alerts fire immediately.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::Value;
use tempfile::TempDir;

use super::{Node, Ports, eventually, skip, target};

const RULES: &str = include_str!("../../../packaging/monitoring/alerts.yaml");

pub struct Prometheus {
    process: Child,
    ports: Ports,
    dir: TempDir,
}

/// Returns the path of `prometheus` or `promtool`. Skips the test and returns `None` if it is missing.
pub fn program(name: &str) -> Option<PathBuf> {
    let path = target().join("tools/prometheus").join(name);
    if path.exists() {
        return Some(path);
    }
    skip("there is no prometheus here");
    None
}

impl Prometheus {
    /// Starts scraping `nodes` with the label `cluster: test`. If `of_etcd` is set, etcd's own metrics are scraped too.
    pub fn start(nodes: &[&Node], of_etcd: bool) -> Option<Self> {
        let program = program("prometheus")?;
        let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::claim());
        let rules: String = RULES
            .lines()
            .map(|line| match line.split_once("for: ") {
                Some((indent, _)) if indent.trim().is_empty() => format!("{indent}for: 0s\n"),
                _ => format!("{line}\n"),
            })
            .collect();
        fs::write(dir.path().join("alerts.yaml"), rules).unwrap();
        let mut config = "global: {scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}\n\
            rule_files: [alerts.yaml]\nscrape_configs:\n"
            .to_owned();
        for (job, is_etcd) in [("quorate", false), ("etcd", true)] {
            if is_etcd && !of_etcd {
                continue;
            }
            write!(config, "  - job_name: {job}\n    static_configs:\n").unwrap();
            for node in nodes {
                let port = if is_etcd { node.ports.etcd_metrics() } else { node.ports.metrics() };
                let (address, name) = (node.host.loopback, &node.name);
                let labels = format!("{{cluster: test, instance: {name}}}");
                writeln!(config, "      - {{targets: ['{address}:{port}'], labels: {labels}}}").unwrap();
            }
        }
        fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        let log = File::create(dir.path().join("log")).unwrap();
        let process = Command::new(program)
            .arg(format!("--config.file={}", dir.path().join("prometheus.yml").display()))
            .arg(format!("--storage.tsdb.path={}", dir.path().join("data").display()))
            .arg(format!("--web.listen-address=127.0.0.1:{}", ports.client()))
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Some(Self { process, ports, dir })
    }

    /// Returns each firing alert as `name severity`, together with the server that it is about.
    pub fn firing(&self) -> Vec<(String, String)> {
        let address = ([127, 0, 0, 1], self.ports.client()).into();
        let answer = super::try_http_get(address, "/api/v1/alerts").map_or_default(|(_, body)| body);
        let answer = answer.get(answer.find('{').unwrap_or(0)..=answer.rfind('}').unwrap_or(0)).unwrap_or_default();
        let answer: Value = serde_json::from_str(answer).unwrap_or_default();
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let alerts = answer["data"]["alerts"].as_array().into_iter().flatten();
        let firing = alerts.filter(|alert| alert["state"] == "firing").map(|alert| &alert["labels"]);
        let server =
            |labels: &Value| text(if labels["node"].is_null() { &labels["instance"] } else { &labels["node"] });
        firing
            .map(|labels| (format!("{} {}", text(&labels["alertname"]), text(&labels["severity"])), server(labels)))
            .collect()
    }

    /// Waits until an alert such as `QuorateClusterDown critical` fires, and returns the server that it is about.
    #[track_caller]
    pub fn wait_for(&self, alert: &str) -> String {
        eventually(alert, || self.firing().into_iter().find(|(name, _)| name == alert).map(|(_, server)| server))
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("firing: {:?}", self.firing());
            println!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
