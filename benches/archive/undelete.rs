//! Measures how the time and the memory of `quorate undelete` grow with the number of keys. `QUORATE_BENCH_KEYS` sets
//! the larger number.

use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::kit::{Etcd, Node, eventually, number};
use crate::measure::{fill_with, mib, status_field_of};

const VALUE_BYTES: usize = 256;

/// Deletes `keys` keys in one revision, and returns the time and the peak memory for bringing them back.
fn measure(etcd: &Etcd, keys: usize) -> (Duration, u64) {
    let mut node = Node::new(etcd).config(super::QUIET);
    node.start_serving();
    super::switch_archive(&node, true);
    fill_with(&node, keys, VALUE_BYTES);
    eventually("the deletion", || {
        let options = etcd_client::DeleteOptions::new().with_prefix();
        node.access().ask(async |client| client.delete("/registry/", Some(options)).await.ok())
    });
    super::switch_archive(&node, true);
    let (begun, mut peak) = (Instant::now(), 0);
    let mut command = node.quorate_command(&["undelete", "/registry/", "--yes"]);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    while child.try_wait().unwrap().is_none() {
        peak = peak.max(status_field_of(child.id().cast_signed(), "VmHWM:").unwrap_or(0));
        std::thread::sleep(Duration::from_millis(20));
    }
    let (took, output) = (begun.elapsed(), child.wait_with_output().unwrap());
    assert!(String::from_utf8_lossy(&output.stdout).contains(&format!(" {keys} keys")), "{output:?}");
    node.stop();
    println!("{:<48} {:>9.1} s    {:.0} MiB", format!("undelete {keys} keys"), took.as_secs_f64(), mib(peak));
    (took, peak)
}

pub fn run(etcd: &Etcd) {
    let keys = usize::try_from(number("QUORATE_BENCH_KEYS", 1_000_000)).unwrap();
    let ((few, _), (many, peak)) = (measure(etcd, keys / 10), measure(etcd, keys));
    println!(
        "ten times the keys: {:.1} times the time (aim 12), and {:.0} MiB (aim 400 for a million keys)\n",
        many.div_duration_f64(few),
        mib(peak)
    );
}
