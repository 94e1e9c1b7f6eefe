//! Measures how much more memory this process and its children can use.

use std::path::Path;

use procfs::process::Process;
use procfs::{Current as _, Meminfo};

/// The names of the memory controller's files and counters in one version of cgroups.
struct MemoryController {
    root: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// The lines of `memory.stat` that add up to the page cache, which the kernel can reclaim.
    page_cache: [&'static str; 2],
}

const CGROUP_V2: MemoryController = MemoryController {
    root: "/sys/fs/cgroup",
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    page_cache: ["active_file", "inactive_file"],
};

const CGROUP_V1: MemoryController = MemoryController {
    root: "/sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    page_cache: ["total_active_file", "total_inactive_file"],
};

/// Returns the bytes that are left on this host, or below the tightest limit of this process's cgroups. The page cache
/// counts as available, and swap space does not.
#[must_use]
pub fn available_memory() -> Option<u64> {
    let groups = Process::myself().and_then(|process| process.cgroups()).map_or_default(|groups| groups.0);
    let of_groups = groups.iter().filter_map(|group| {
        let controller = match group.controllers.as_slice() {
            [] => CGROUP_V2,
            names if names.iter().any(|name| name == "memory") => CGROUP_V1,
            _ => return None,
        };
        controller.available(Path::new(controller.root), &group.pathname)
    });
    of_groups.chain(Meminfo::current().ok().and_then(|memory| memory.mem_available)).min()
}

/// Returns the bytes that the process `pid` uses, without the page cache.
#[must_use]
pub fn memory_of(pid: i32) -> Option<u64> {
    Some(Process::new(pid).ok()?.status().ok()?.rssanon? * 1024)
}

impl MemoryController {
    /// Checks `group` and its ancestors. A container may only see its own cgroup, as the root.
    fn available(&self, root: &Path, group: &str) -> Option<u64> {
        Path::new(group.trim_start_matches('/')).ancestors().filter_map(|dir| self.available_in(&root.join(dir))).min()
    }

    fn available_in(&self, dir: &Path) -> Option<u64> {
        let read = |name: &str| std::fs::read_to_string(dir.join(name)).ok();
        let number = |name: &str| read(name)?.trim().parse::<u64>().ok();
        let limit = self.limits.iter().filter_map(|name| number(name)).min()?;
        let statistics = read("memory.stat")?;
        let counters = statistics.lines().filter_map(|line| line.split_once(' '));
        let cache = counters.filter(|(name, _)| self.page_cache.contains(name));
        let cache: u64 = cache.filter_map(|(_, bytes)| bytes.parse::<u64>().ok()).sum();
        Some(limit.saturating_sub(number(self.usage)?.saturating_sub(cache)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::durable;

    #[test]
    fn tightest_limit_applies_without_the_page_cache() {
        let root = tempfile::tempdir().unwrap();
        for (group, limit) in [("", "max"), ("pod", "1000"), ("pod/etcd", "5000")] {
            let dir = root.path().join(group);
            durable::create_dir_all(&dir, 0o700).unwrap();
            let statistics = "anon 250\nfile 700\ninactive_file 400\nactive_file 200";
            for (name, text) in [("memory.max", limit), ("memory.current", "950"), ("memory.stat", statistics)] {
                durable::write_file(&dir.join(name), format!("{text}\n").as_bytes(), 0o600).unwrap();
            }
        }
        assert_eq!(CGROUP_V2.available(root.path(), "/pod/etcd"), Some(650));
        assert_eq!(CGROUP_V2.available(&root.path().join("pod"), "/hidden/from/the/container"), Some(650));
        assert_eq!(CGROUP_V2.available(root.path(), "/"), None);
        assert!(available_memory() > Some(0));
    }
}
