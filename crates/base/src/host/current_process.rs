//! Inspects and adjusts quorate's own process: its standard error, its CPU priority and its allocator.

/// Checks whether standard error is connected to the systemd journal, which reads the level of each line from a prefix
/// such as `<4>`. See `JOURNAL_STREAM` in systemd.exec(5), and sd-daemon(3).
#[must_use]
pub fn stderr_is_journal() -> bool {
    use std::os::unix::fs::MetadataExt as _;
    let Ok(found) = std::fs::metadata("/proc/self/fd/2") else { return false };
    let ours = format!("{}:{}", found.dev(), found.ino());
    crate::environment::var("JOURNAL_STREAM").is_some_and(|stream| stream == ours)
}

/// Gives the lowest CPU priority to the calling thread, and to any threads and processes that it starts later. Failures
/// are ignored.
pub fn lower_priority() {
    const LOWEST_PRIORITY: i32 = 19;
    let _ = rustix::process::setpriority_process(None, LOWEST_PRIORITY);
}

/// Configures the allocator to return large buffers to the operating system when they are freed.
///
/// By default, glibc raises its threshold after the first such buffer (`M_MMAP_THRESHOLD` in mallopt(3)). Each thread
/// would then keep large buffers, such as the memory of an argon2id derivation.
pub fn return_large_buffers() {
    #[cfg(target_env = "gnu")]
    {
        const THRESHOLD: libc::c_int = 16 << 20;
        // SAFETY: `mallopt` only changes a setting of the allocator, which is allowed at any time.
        #[allow(unsafe_code, reason = "no dependency wraps this call, which takes two numbers")]
        let _ = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, THRESHOLD) };
    }
}

/// Returns the allocator's free pages to the operating system.
///
/// glibc only does that by itself at the end of a heap, so it would keep the memory of a listing with many small names.
pub fn return_free_memory() {
    #[cfg(target_env = "gnu")]
    {
        // The result only says whether any memory was released.
        // SAFETY: `malloc_trim` takes the allocator's locks, and only releases pages that are not in use.
        #[allow(unsafe_code, reason = "no dependency wraps this call, which takes a number")]
        let _ = unsafe { libc::malloc_trim(0) };
    }
}
