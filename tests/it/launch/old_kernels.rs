//! Servers on older kernels, which are imitated by a seccomp filter that makes system calls fail.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use libc::{BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_RET, BPF_W, sock_filter};
use nix::sys::signal::Signal;
use quorate_etcd::child::process::ProcessHandle;

use crate::kit::{Etcd, Node, eventually, fake_etcd, is_running, skip};

/// Offsets in the kernel's `seccomp_data`.
const CALL_NUMBER: u32 = 0;
const FIRST_ARGUMENT: u32 = 16;
const SECOND_ARGUMENT: u32 = 24;

/// Calls are numbered in the order in which they were added, and this is the first call that Linux 4.18 lacks.
const AFTER_LINUX_4_18: i64 = libc::SYS_pidfd_send_signal;

/// Compares a field of `seccomp_data` with a value.
type Condition = (u32, u32, i64);

/// Runs `test` on a thread on which the calls that meet all `conditions` fail, as they do in its child processes.
fn with_failing_calls(conditions: &[Condition], errno: i32, test: impl FnOnce() + Send) {
    let instruction = |code: u32, k, jf| sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let mut filter = Vec::new();
    for (index, &(field, comparison, value)) in conditions.iter().enumerate() {
        let to_allow = u8::try_from(2 * (conditions.len() - index) - 1).unwrap();
        filter.push(instruction(BPF_LD | BPF_W | BPF_ABS, field, 0));
        filter.push(instruction(BPF_JMP | comparison, value.try_into().unwrap(), to_allow));
    }
    filter.push(instruction(BPF_RET, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned(), 0));
    filter.push(instruction(BPF_RET, libc::SECCOMP_RET_ALLOW, 0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            nix::sys::prctl::set_no_new_privs().unwrap();
            let program = libc::sock_fprog { len: filter.len().try_into().unwrap(), filter: filter.as_mut_ptr() };
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            // SAFETY: the kernel copies the program, which outlives the call.
            #[allow(unsafe_code, reason = "nix cannot install a seccomp filter")]
            let installed = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) };
            assert_eq!(installed, 0);
            test();
        });
    });
}

fn on_linux_4_18(test: impl FnOnce() + Send) {
    with_failing_calls(&[(CALL_NUMBER, BPF_JGE, AFTER_LINUX_4_18)], libc::ENOSYS, test);
}

#[test]
fn server_restarts_etcd_backs_up_and_restores_on_linux_4_18() {
    on_linux_4_18(|| {
        let mut node = Node::new(&Etcd::usual());
        node.start_ready();
        node.etcdctl(&["put", "key", "good"]);
        node.quorate(&["backup", "--name", "good"]).succeeds();
        node.etcdctl(&["put", "key", "wrong"]);
        node.quorate(&["restore", "good", "--yes"]).succeeds();

        let killed = node.signal_child(Signal::SIGKILL);
        let child = eventually("another etcd", || node.child_pid().filter(|pid| *pid != killed));
        node.wait_ready();
        assert_eq!(node.etcdctl(&["get", "key", "--print-value-only"]), "good\n");
        node.stop();
        assert!(!is_running(child));
    });
}

#[test]
fn orphan_is_killed_whichever_pidfd_calls_fail() {
    let replace_orphan = || {
        let mut node = Node::with_binary(None).env("QUORATE_TEST_GRACE_MS", "500");
        let script = "trap '' TERM HUP\necho started >&2\nwhile :; do sleep 0.05; done";
        node.etcd = Some(fake_etcd(node.dir.path(), "3.5.30", script));
        node.start();
        let orphan = eventually("the child", || node.child_pid());
        node.wait_log("started\n");
        node.kill_launcher();
        node.start();
        let child = eventually("another child", || node.child_pid().filter(|pid| *pid != orphan));
        assert!(!is_running(orphan));
        node.wait_event("orphan-killed", &[&format!("pid={orphan}")]);
        node.stop();
        assert!(!is_running(child));
    };
    on_linux_4_18(replace_orphan);
    let pidfd_open = (CALL_NUMBER, BPF_JEQ, libc::SYS_pidfd_open);
    // A container runtime may forbid this call alone.
    with_failing_calls(&[pidfd_open], libc::EPERM, replace_orphan);
    // Linux 5.3 to 5.9 reject all flags.
    with_failing_calls(&[pidfd_open, (SECOND_ARGUMENT, BPF_JGE, 1)], libc::EINVAL, replace_orphan);
}

#[test]
fn process_that_reuses_a_pid_is_not_signaled_on_linux_4_18() {
    // To choose a PID, the test runs itself again in its own PID namespace.
    if std::process::id() != 1 {
        if !nix::unistd::geteuid().is_root() {
            return skip("a PID namespace needs root");
        }
        let mut again = Command::new("unshare");
        again.args(["--pid", "--fork", "--mount-proc"]).arg(std::env::current_exe().unwrap());
        let output = again.arg("process_that_reuses_a_pid_is_not_signaled_on_linux_4_18").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    on_linux_4_18(|| {
        let start = || {
            std::fs::write("/proc/sys/kernel/ns_last_pid", "999").unwrap();
            Command::new("sleep").arg("300").spawn().unwrap()
        };
        let mut first = start();
        let handle = ProcessHandle::open(first.id().cast_signed()).unwrap();
        handle.terminate().unwrap();
        assert_eq!(first.wait().unwrap().signal(), Some(libc::SIGTERM));

        let mut bystander = start();
        assert_eq!(bystander.id(), first.id());
        assert!(handle.terminate().is_err());
        bystander.kill().unwrap();
        assert_eq!(bystander.wait().unwrap().signal(), Some(libc::SIGKILL));
    });
}

/// The Helm chart listens on `::`.
#[test]
fn unspecified_ipv6_address_serves_ipv4_on_a_kernel_without_ipv6() {
    let ipv6_socket = [(CALL_NUMBER, BPF_JEQ, libc::SYS_socket), (FIRST_ARGUMENT, BPF_JEQ, libc::AF_INET6.into())];
    with_failing_calls(&ipv6_socket, libc::EAFNOSUPPORT, || {
        let mut node = Node::new(&Etcd::usual()).arg("--metrics-bind-address=::");
        node.start_ready();
        node.stop();
    });
}
