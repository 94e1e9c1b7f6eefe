//! Replaces the systemd commands in a next step with their counterparts in a container.

use crate::host::{ContainerRuntime, container_runtime};

const STOP: &str = "systemctl stop quorate-server && ";
const START: &str = " && systemctl start quorate-server";

/// Returns `step` with commands that work where this process runs.
#[must_use]
pub fn for_this_host(step: &str) -> String {
    container_runtime().map_or_else(|| step.to_owned(), |runtime| for_container(step, runtime))
}

fn for_container(step: &str, runtime: ContainerRuntime) -> String {
    let [log, status, restart, stop] = match runtime {
        ContainerRuntime::Kubernetes => [
            "kubectl logs POD",
            "kubectl logs POD",
            "kubectl delete pod POD",
            "kubectl scale statefulset NAME --replicas=0",
        ],
        ContainerRuntime::Podman => {
            ["podman logs CONTAINER", "podman ps --all", "podman restart CONTAINER", "podman stop CONTAINER"]
        }
        ContainerRuntime::Docker => {
            ["docker logs CONTAINER", "docker ps --all", "docker restart CONTAINER", "docker stop CONTAINER"]
        }
    };
    let replacements = [
        ("journalctl -u quorate-server -e", log),
        ("journalctl -u quorate-server", log),
        ("systemctl status quorate-server", status),
        ("systemctl start quorate-server", restart),
        ("systemctl restart quorate-server", restart),
        ("systemctl reload quorate-server", restart),
        ("systemctl stop quorate-server", stop),
    ];
    let replaced =
        replacements.iter().fold(hand_to_running_server(step), |step, (systemd, own)| step.replace(systemd, own));
    with_pod_names(&replaced)
}

/// Fills in the pod in a command that follows "on NODE: ", because a pod's host name is its node name.
fn with_pod_names(step: &str) -> String {
    let fill_in = |part: &str| {
        let (before, command) = part.strip_suffix(" POD")?.rsplit_once(": ")?;
        let (words, node) = before.rsplit_once(' ')?;
        let is_node = words.rsplit([' ', '(']).next() == Some("on") && command.starts_with("kubectl ");
        is_node.then(|| format!("{before}: {command} {node}"))
    };
    let (mut filled, mut rest) = (String::new(), step);
    while let Some(at) = rest.find(" POD") {
        let (part, after) = rest.split_at(at + " POD".len());
        filled.push_str(&fill_in(part).unwrap_or_else(|| part.to_owned()));
        rest = after;
    }
    filled + rest
}

/// Turns "stop the service, run `quorate server`, start the service" into a request to the running server, because a
/// stopped container cannot run commands.
fn hand_to_running_server(step: &str) -> String {
    let (mut rewritten, mut rest) = (String::new(), step);
    while let Some((before, after)) = rest.split_once(STOP) {
        rewritten.push_str(before);
        let chain = after.split_once(START).filter(|(command, _)| command.starts_with("quorate server "));
        rewritten.extend(chain.map_or([STOP, ""], |(command, _)| [command, " --yes"]));
        rest = chain.map_or(after, |(_, after)| after);
    }
    rewritten + rest
}

#[cfg(test)]
mod tests {
    use ContainerRuntime::{Docker, Kubernetes, Podman};

    use super::*;

    #[test]
    fn systemd_commands_are_replaced() {
        for (runtime, step, expected) in [
            (Kubernetes, "check the log: journalctl -u quorate-server -e", "check the log: kubectl logs POD"),
            (Kubernetes, "wait (on q-1: systemctl status quorate-server).", "wait (on q-1: kubectl logs q-1)."),
            (Podman, "on n2: systemctl status quorate-server. Or wait", "on n2: podman ps --all. Or wait"),
            (Docker, &format!("{STOP}quorate server --rejoin{START}. Wait"), "quorate server --rejoin --yes. Wait"),
            (Docker, &format!("{STOP}mv a b{START}"), "docker stop CONTAINER && mv a b && docker restart CONTAINER"),
            (Docker, "stop k3s: systemctl stop k3s", "stop k3s: systemctl stop k3s"),
        ] {
            assert_eq!(for_container(step, runtime), expected);
        }
    }
}
