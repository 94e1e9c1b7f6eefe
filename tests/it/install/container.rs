//! The container image: nothing but quorate in it, and it serves.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::Signal;

use crate::kit::{Network, Ports, Ran, embedded_executable, eventually, network, skip, try_http_get};

/// The arguments of buildah that run a program in a container, which needs no control groups so.
fn inside<'a>(container: &'a str, program: &[&'a str]) -> Vec<&'a str> {
    ["run", "--isolation", "chroot", container, "--"].into_iter().chain(program.iter().copied()).collect()
}

#[test]
fn the_image_serves_and_has_no_shell() {
    let Some(program) = embedded_executable() else { return };
    if !nix::unistd::geteuid().is_root() || Command::new("buildah").arg("--version").output().is_err() {
        return skip("an image needs root and buildah");
    }
    // Images and containers of its own, which end with the directory.
    let dir = tempfile::tempdir().unwrap();
    let storage = dir.path().join("storage.conf");
    let (graph, run) = (dir.path().join("graph"), dir.path().join("run"));
    let text =
        format!("[storage]\ndriver = \"vfs\"\ngraphroot = \"{}\"\nrunroot = \"{}\"\n", graph.display(), run.display());
    fs::write(&storage, text).unwrap();
    let command = |program: &str, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).env("CONTAINERS_STORAGE_CONF", &storage).current_dir(env!("CARGO_MANIFEST_DIR"));
        command.stdin(Stdio::null());
        command
    };
    let ran = |program: &str, args: &[&str]| Ran::of(&command(program, args).output().unwrap());
    ran("packaging/container/image.sh", &[program.to_str().unwrap(), "quorate-test"]).succeeds();
    let container = ran("buildah", &["from", "quorate-test"]).succeeds().trim().to_owned();
    assert!(ran("buildah", &inside(&container, &["/usr/bin/quorate", "version"])).succeeds().contains("inside"));
    assert_ne!(ran("buildah", &inside(&container, &["/bin/sh", "-c", "true"])).code, Some(0));

    let ports = Ports::claim();
    let name = format!("container-{}", ports.metrics());
    let port = |option: &str, port: u16| format!("--{option}={port}");
    let options = [
        port("etcd-client-port", ports.client()),
        port("etcd-peer-port", ports.peer()),
        port("etcd-metrics-port", ports.etcd_metrics()),
        port("metrics-port", ports.metrics()),
        format!("--node-name={name}"),
        "--node-ip=127.0.0.1".to_owned(),
    ];
    let options: Vec<&str> =
        ["/usr/bin/quorate", "server"].into_iter().chain(options.iter().map(String::as_str)).collect();
    // A container engine gives a new volume the mode from the image, but buildah's own volumes lose the sticky bit.
    let data = dir.path().join("volume");
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o1777)).unwrap();
    let volume = format!("--volume={}:/var/lib/quorate", data.display());
    let mut args = inside(&container, &options);
    args.insert(1, &volume);
    let mut server = command("buildah", &args).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    eventually("the server in the container", || {
        assert!(server.try_wait().unwrap().is_none(), "it has ended");
        let address = ([127, 0, 0, 1], ports.metrics()).into();
        try_http_get(address, "/readyz").filter(|(status, _)| *status == 200)
    });
    // Its process, wherever buildah has put it.
    let pids =
        fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_ours = |pid: &i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.starts_with("/usr/bin/quorate\0server") && line.contains(&name)
    };
    for pid in pids.filter(is_ours) {
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM).unwrap();
    }
    assert!(eventually("the end", || server.try_wait().unwrap()).success());
    ran("buildah", &["rm", "--all"]).succeeds();
}

struct Servers(Vec<Child>);

impl Drop for Servers {
    fn drop(&mut self) {
        for server in &self.0 {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(server.id().cast_signed()), Signal::SIGTERM);
        }
        for server in &mut self.0 {
            let _ = server.wait();
        }
    }
}

/// Runs each service without a container engine, with the host name and the environment from the file, in a network
/// namespace of its own. `tests/containers/compose.rs` has the slower tests, which use podman.
#[test]
fn the_compose_file_is_a_cluster_of_three() {
    let (Some(program), Some(network)) = (embedded_executable(), Network::new(3)) else { return };
    let text = fs::read_to_string("packaging/container/compose.yaml").unwrap();
    let mut file: serde_yaml::Value = serde_yaml::from_str(&text).unwrap();
    file.apply_merge().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    let services = file["services"].as_mapping().unwrap();
    let names: Vec<&str> = services.keys().map(|name| name.as_str().unwrap()).collect();
    let lines = names.iter().enumerate().map(|(node, name)| format!("{} {name}\n", network.address(node)));
    fs::write(&hosts, "127.0.0.1 localhost\n".to_owned() + &lines.collect::<String>()).unwrap();
    let mut servers = Servers(Vec::new());
    for (node, service) in services.values().enumerate() {
        assert_eq!(service["image"], "${IMAGE:-quorate}");
        assert_eq!(service["environment"]["QUORATE_ADVERTISE_HOST"], names[node]);
        network.add_default_route(node);
        let mut command = network::command_in(&network.namespace(node), Path::new("unshare"));
        command.args(["--mount", "--uts", "sh", "-ec"]);
        command.arg("mount --bind \"$1\" /etc/hosts; hostname \"$2\"; exec \"$3\" server").arg("sh");
        command.arg(&hosts).arg(service["hostname"].as_str().unwrap()).arg(&program);
        for (name, value) in service["environment"].as_mapping().unwrap() {
            // The file takes some values from `.env`, where only the token is required.
            let value = value.as_str().unwrap();
            if !value.starts_with("${") {
                command.env(name.as_str().unwrap(), value);
            }
        }
        assert!(service["environment"]["QUORATE_TOKEN"].as_str().unwrap().starts_with("${QUORATE_TOKEN:?"));
        command.env("QUORATE_TOKEN", "5f0c7e1b9a3d48c6b2e47d10a98c63f5");
        let log = fs::File::create(dir.path().join(format!("log{node}"))).unwrap();
        command.env("QUORATE_DATA_DIR", dir.path().join(names[node])).env("AWS_EC2_METADATA_DISABLED", "true");
        servers.0.push(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap());
    }
    eventually("a healthy cluster of three", || {
        let mut command = Command::new(&program);
        let status =
            command.args(["status", "-o", "json", "--data-dir"]).arg(dir.path().join(names[2])).output().unwrap();
        let status: serde_json::Value = serde_json::from_slice(&status.stdout).ok()?;
        (status["healthy"] == true && status["size"]["voters"] == 3).then_some(())
    });
}
