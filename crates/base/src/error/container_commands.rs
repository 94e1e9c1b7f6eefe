//! The commands that control quorate's service, under systemd and in each container runtime.

use crate::host::{ContainerRuntime, container_runtime};
use crate::shell::quote;

/// What an operator does with the service or its container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceVerb {
    Start,
    Stop,
    Restart,
    Reload,
    Status,
    Log,
}

impl ServiceVerb {
    const ALL: [Self; 6] = [Self::Start, Self::Stop, Self::Restart, Self::Reload, Self::Status, Self::Log];

    pub(super) const fn word(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::Reload => "reload",
            Self::Status => "status",
            Self::Log => "log",
        }
    }

    /// Returns the command line for `runtime`, or else for systemd. A pod has the name of its `node`.
    pub(super) fn command(self, runtime: Option<ContainerRuntime>, node: Option<&str>) -> String {
        use ContainerRuntime::{Kubernetes, Podman};
        let pod = quote(node.unwrap_or("POD"));
        let engine = if runtime == Some(Podman) { "podman" } else { "docker" };
        match (runtime, self) {
            (None, Self::Log) => "journalctl -u quorate-server -e".to_owned(),
            (None, _) => format!("systemctl {} quorate-server", self.word()),
            (Some(Kubernetes), Self::Log | Self::Status) => format!("kubectl logs {pod}"),
            (Some(Kubernetes), Self::Stop) => "kubectl scale statefulset NAME --replicas=0".to_owned(),
            (Some(Kubernetes), _) => format!("kubectl delete pod {pod}"),
            (_, Self::Log) => format!("{engine} logs CONTAINER"),
            (_, Self::Status) => format!("{engine} ps --all"),
            (_, Self::Stop) => format!("{engine} stop CONTAINER"),
            (_, _) => format!("{engine} restart CONTAINER"),
        }
    }
}

/// Replaces the systemd commands in a hint that has no actions, so that they work where this process runs.
#[must_use]
pub fn for_this_host(step: &str) -> String {
    container_runtime().map_or_else(|| step.to_owned(), |runtime| for_container(step, runtime))
}

fn for_container(step: &str, runtime: ContainerRuntime) -> String {
    let own = |verb: ServiceVerb| verb.command(Some(runtime), None);
    let replace = |step: String, verb: ServiceVerb| step.replace(&verb.command(None, None), &own(verb));
    let step = step
        .replace("systemctl enable --now quorate", "systemctl start quorate")
        .replace("systemctl disable quorate", "systemctl stop quorate");
    let step = ServiceVerb::ALL.into_iter().fold(step, replace);
    step.replace("journalctl -u quorate-server", &own(ServiceVerb::Log))
}

#[cfg(test)]
mod tests {
    use ContainerRuntime::{Docker, Kubernetes, Podman};

    use super::*;
    use crate::error::ErrorCode;

    #[test]
    fn each_runtime_has_its_own_commands() {
        for (runtime, verb, expected) in [
            (None, ServiceVerb::Start, "systemctl start quorate-server"),
            (Some(Kubernetes), ServiceVerb::Status, "kubectl logs q-1"),
            (Some(Kubernetes), ServiceVerb::Start, "kubectl delete pod q-1"),
            (Some(Podman), ServiceVerb::Status, "podman ps --all"),
            (Some(Docker), ServiceVerb::Stop, "docker stop CONTAINER"),
        ] {
            assert_eq!(verb.command(runtime, Some("q-1")), expected);
        }
    }

    #[test]
    fn systemd_commands_in_other_hints_are_replaced() {
        assert_eq!(for_container("see: journalctl -u quorate-server -e", Kubernetes), "see: kubectl logs POD");
        assert_eq!(for_container("stop k3s: systemctl stop k3s", Docker), "stop k3s: systemctl stop k3s");
    }

    #[test]
    fn hints_and_remedies_do_not_name_systemd_in_a_container() {
        let hints = [
            "This server will join node2 when you start it: systemctl start quorate-server",
            "stop it first (systemctl stop quorate-server), or use another --data-dir",
            "quorate server --cluster-reset && systemctl start quorate-server. Then start the other servers",
            "systemctl reload quorate-server",
            "systemctl enable --now quorate-server",
            "systemctl disable quorate-server",
        ];
        // No runtime has an equivalent of `systemctl show`, so that remedy says that it only applies to systemd.
        let codes = ErrorCode::ALL.iter().filter(|code| **code != ErrorCode::OsError);
        for hint in hints.into_iter().chain(codes.map(|code| code.remedy())) {
            for text in [Docker, Podman, Kubernetes].map(|runtime| for_container(hint, runtime)) {
                assert!(!text.contains("systemctl") && !text.contains("journalctl -u"), "{text}");
            }
        }
    }
}
