//! The chart, installed on a [`Node`] as the release `etcd`. Its pods are named by their ordinals.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use super::{Client, DnsCache, Node, Ran, eventually, repository, require};

/// Selects the node's image, and keeps the AWS SDK from looking for an instance role.
const TEST_VALUES: &str = "--set image.tag=test,image.pullPolicy=Never \
     --set-string env[0].name=AWS_EC2_METADATA_DISABLED,env[0].value=true";

pub struct Release<'a> {
    pub node: &'a Node,
}

impl<'a> Release<'a> {
    /// Installs the chart with `values`, in the format of `helm --set`. It does not wait for the pods.
    pub fn install(node: &'a Node, values: &str) -> Self {
        let delay = if matches!(node.cache, DnsCache::Short) { "readinessDelaySeconds=2," } else { "" };
        Self::install_chart(node, &repository("packaging/helm"), &format!("{delay}{values}"))
    }

    /// Installs the chart in the directory `chart`. Upgrades use the repository's chart.
    pub fn install_chart(node: &'a Node, chart: &Path, values: &str) -> Self {
        let release = Self { node };
        release.helm(&format!("install {TEST_VALUES}"), chart, values).succeeds();
        release
    }

    /// Changes some values and keeps the rest. It waits for the chart's hook, but not for the pods.
    pub fn upgrade(&self, values: &str) {
        self.try_upgrade("", values).succeeds();
    }

    /// Attempts an upgrade with further `flags` for Helm.
    pub fn try_upgrade(&self, flags: &str, values: &str) -> Ran {
        self.helm(&format!("upgrade --reuse-values {flags}"), &repository("packaging/helm"), values)
    }

    fn helm(&self, action: &str, chart: &Path, values: &str) -> Ran {
        let mut command = self.node.command(&format!("helm {action} etcd"));
        Ran::of(command.arg(chart).arg(format!("--set={values}")))
    }

    /// Runs a `quorate` command in a pod.
    pub fn quorate(&self, pod: usize, command: &str) -> Ran {
        self.node.run(&format!("kubectl exec etcd-{pod} -- quorate {command}"))
    }

    /// Returns a server's status, whether or not the server is healthy.
    pub fn status(&self, pod: usize) -> Result<Value, String> {
        let ran = self.quorate(pod, "status -o json");
        serde_json::from_str(&ran.out).map_err(|_| ran.err)
    }

    /// Waits until there are exactly `replicas` pods, and each is a healthy voter of the same cluster of that size.
    #[track_caller]
    pub fn wait_healthy(&self, replicas: usize) {
        self.node.wait_rolled_out("etcd", replicas);
        eventually("a healthy cluster", || {
            let statuses = (0..replicas).map(|pod| self.status(pod)).collect::<Result<Vec<_>, _>>()?;
            statuses.iter().try_for_each(|status| {
                let size = &status["size"];
                let is_complete = ["members", "voters", "reachable"].iter().all(|count| size[count] == replicas);
                let is_same = status["cluster_id"] == statuses[0]["cluster_id"];
                let state = format!("{} in {}: {size} {}", status["node"], status["cluster_id"], status["problems"]);
                require(is_complete && is_same && status["healthy"] == true, state)
            })
        });
    }

    /// Waits until a server's status contains `fact`, such as the code of a problem or the name of a backup.
    #[track_caller]
    pub fn wait_status(&self, pod: usize, fact: &str) {
        eventually(fact, || {
            // While etcd has not been started, the status is an error on standard error.
            let ran = self.quorate(pod, "status -o json");
            let status = ran.out + &ran.err;
            require(status.contains(fact), status)
        });
    }

    /// Waits until the log of a pod's current container contains `fact`, such as an event or an error code.
    #[track_caller]
    pub fn wait_log(&self, pod: usize, fact: &str) {
        eventually(fact, || {
            let log = self.node.run(&format!("kubectl logs etcd-{pod}")).result()?;
            require(log.contains(fact), log.lines().last().unwrap_or_default())
        });
    }

    /// Returns the servers' pods by name.
    pub fn pods(&self) -> BTreeMap<String, Value> {
        let list = self.node.get("pods -l app.kubernetes.io/component=server");
        let pods = list["items"].as_array().unwrap().iter();
        pods.map(|pod| (pod["metadata"]["name"].as_str().unwrap().to_owned(), pod.clone())).collect()
    }

    /// Asserts that the kubelet has not had to restart the container of any current pod.
    #[track_caller]
    pub fn assert_no_restarts(&self) {
        for (name, pod) in self.pods() {
            let container = &pod["status"]["containerStatuses"][0];
            assert_eq!(container["restartCount"], 0, "{name}: {}", container["lastState"]);
        }
    }

    /// Deletes pods at the same time, and waits until they are gone. Their replacements get new addresses.
    pub fn replace_pods(&self, pods: &[usize]) {
        self.node.run(&format!("kubectl delete pod {}", names("etcd", pods))).succeeds();
    }

    /// Deletes the pods together with their claims, so that their replacements get empty volumes.
    pub fn lose_volumes(&self, pods: &[usize]) {
        self.node.run(&format!("kubectl delete pvc --wait=false {}", names("data-etcd", pods))).succeeds();
        self.replace_pods(pods);
    }

    /// Runs the commands in the release's notes that contain `text`, in order, and returns their output.
    pub fn follow_notes(&self, text: &str) -> String {
        let notes = self.node.run("helm get notes etcd").succeeds();
        let commands = notes.split("\n\n").find(|block| block.starts_with("    ") && block.contains(text));
        self.node.shell(commands.unwrap_or_else(|| panic!("no command contains {text:?}: {notes}"))).succeeds()
    }

    /// Issues a client certificate as the notes describe, and returns a client that presents it to the Service.
    pub fn certificate_client(&self) -> Client {
        self.follow_notes("certificate client");
        let files = "--cacert=app/server-ca.crt --cert=app/client.crt --key=app/client.key";
        Client::new(self.node, &format!("--endpoints=https://etcd.default.svc:2379 {files}"))
    }

    /// Returns a client that connects to the Service without TLS or credentials.
    pub fn open_client(&self) -> Client {
        Client::new(self.node, "--endpoints=http://etcd.default.svc:2379")
    }
}

fn names(prefix: &str, pods: &[usize]) -> String {
    pods.iter().map(|pod| format!("{prefix}-{pod} ")).collect()
}
