//! A client that writes continuously, and a ledger for checking that no acknowledged write was lost.
//!
//! Each write has a unique key, and a value that is derived from the seed and the write's number. A write whose
//! response was lost can therefore be repeated, and a late write changes nothing. The ledger is then just a count.
//! Whatever faults a test injects, etcd must contain every write numbered below `acknowledged`, with the right value.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{Access, eventually, network};

/// The pause between writes and between attempts while a test waits for writes. A cluster needs most of a CPU to keep
/// up with this rate.
const SHORT_PAUSE: Duration = Duration::from_millis(2);
/// The pause at all other times, which leaves the CPUs to the tests that run concurrently.
const LONG_PAUSE: Duration = Duration::from_millis(40);
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A user's name and password.
type Login = (&'static str, &'static str);

/// A background thread that writes to etcd until it is stopped.
pub struct Writer {
    seed: u64,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    acknowledged: AtomicU64,
    is_over: AtomicBool,
    is_paused: AtomicBool,
    /// Set once the writer has paused and has no write in flight.
    is_idle: AtomicBool,
    /// The writer pauses only briefly until this many writes are acknowledged.
    hurry_until: AtomicU64,
    gaps: Mutex<Gaps>,
}

struct Gaps {
    /// The time of the last acknowledgement, or the start time if there has been none.
    last: Instant,
    longest: Duration,
}

/// A record of the writes that etcd has acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Ledger {
    pub seed: u64,
    /// The number of acknowledged writes. Writes are numbered from 0.
    pub acknowledged: u64,
    /// The longest time between two acknowledgements, which is the longest outage that a client saw.
    pub longest_gap: Duration,
}

impl Writer {
    /// Starts writing to the first endpoint in `accesses`, and moves on to the next endpoint whenever a write fails.
    pub fn start(accesses: Vec<Access>, seed: u64) -> Self {
        Self::with_timeout(accesses, seed, WRITE_TIMEOUT)
    }

    /// Starts writing, and treats a write that takes longer than `timeout` as failed.
    pub fn with_timeout(accesses: Vec<Access>, seed: u64, timeout: Duration) -> Self {
        Self::spawn(accesses, seed, timeout, None)
    }

    /// Starts writing as a user with this name and password, and logs in again on each new connection.
    pub fn with_login(accesses: Vec<Access>, seed: u64, login: Login) -> Self {
        Self::spawn(accesses, seed, WRITE_TIMEOUT, Some(login))
    }

    fn spawn(accesses: Vec<Access>, seed: u64, timeout: Duration, login: Option<Login>) -> Self {
        let gaps = Mutex::new(Gaps { last: Instant::now(), longest: Duration::ZERO });
        let no = || AtomicBool::new(false);
        let (acknowledged, hurry_until) = (AtomicU64::new(0), AtomicU64::new(0));
        let shared = Shared { acknowledged, is_over: no(), is_paused: no(), is_idle: no(), hurry_until, gaps };
        let shared = Arc::new(shared);
        let for_thread = Arc::clone(&shared);
        let write = move || {
            for (attempt, access) in accesses.iter().cycle().enumerate() {
                if for_thread.is_over.load(Ordering::Relaxed) {
                    return;
                }
                while for_thread.rests() {
                    std::thread::sleep(LONG_PAUSE);
                }
                if attempt > 0 {
                    std::thread::sleep(for_thread.retry_pause());
                }
                let write = || write_through(access, login, seed, &for_thread, timeout);
                network::inside(access.namespace.as_deref(), write);
            }
        };
        let thread = Some(std::thread::spawn(write));
        Self { seed, shared, thread }
    }

    /// Keeps writing at the highest rate, so that [`Ledger::longest_gap`] is precise enough for a benchmark.
    pub fn at_full_rate(self) -> Self {
        self.shared.hurry_until.store(u64::MAX, Ordering::Relaxed);
        self
    }

    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits for `count` more acknowledgements.
    #[track_caller]
    pub fn wait_for_more(&self, count: u64) {
        let enough = self.acknowledged() + count;
        self.shared.hurry_until.fetch_max(enough, Ordering::Relaxed);
        eventually(&format!("{count} more writes"), || (self.acknowledged() >= enough).then_some(()));
    }

    /// Runs `act` while the writer is paused, so that no write is acknowledged in the meantime.
    #[track_caller]
    pub fn paused<T>(&self, act: impl FnOnce() -> T) -> T {
        self.shared.is_idle.store(false, Ordering::SeqCst);
        self.shared.is_paused.store(true, Ordering::SeqCst);
        eventually("the write under way to end", || self.shared.is_idle.load(Ordering::SeqCst).then_some(()));
        let done = act();
        self.shared.gaps.lock().unwrap().last = Instant::now();
        self.shared.is_paused.store(false, Ordering::SeqCst);
        done
    }

    /// Stops after the current attempt, and returns the ledger.
    pub fn stop(mut self) -> Ledger {
        self.end();
        Ledger {
            seed: self.seed,
            acknowledged: self.acknowledged(),
            longest_gap: self.shared.gaps.lock().unwrap().longest,
        }
    }

    fn end(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the writer panicked");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.end();
    }
}

impl Shared {
    /// Returns the pause after an acknowledged write.
    fn write_pause(&self) -> Duration {
        let is_awaited = self.acknowledged.load(Ordering::Relaxed) < self.hurry_until.load(Ordering::Relaxed);
        if is_awaited { SHORT_PAUSE } else { LONG_PAUSE }
    }

    /// Returns the pause after a failed attempt. Only a benchmark retries quickly, because each attempt costs a TLS
    /// handshake.
    fn retry_pause(&self) -> Duration {
        if self.hurry_until.load(Ordering::Relaxed) == u64::MAX { SHORT_PAUSE } else { LONG_PAUSE }
    }

    fn rests(&self) -> bool {
        let rests = self.is_paused.load(Ordering::SeqCst) && !self.is_over.load(Ordering::Relaxed);
        if rests {
            self.is_idle.store(true, Ordering::SeqCst);
        }
        rests
    }

    fn acknowledge(&self) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        let mut gaps = self.gaps.lock().unwrap();
        gaps.longest = gaps.longest.max(gaps.last.elapsed());
        gaps.last = Instant::now();
    }
}

/// Writes over one connection until a write fails or the writer is paused or stopped.
fn write_through(access: &Access, login: Option<Login>, seed: u64, shared: &Shared, timeout: Duration) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let connect = async {
            let Some((name, password)) = login else { return access.connect().await };
            access.connect_with(etcd_client::ConnectOptions::new().with_user(name, password)).await
        };
        let Ok(Ok(mut client)) = tokio::time::timeout(timeout, connect).await else { return };
        while !shared.is_over.load(Ordering::Relaxed) && !shared.is_paused.load(Ordering::SeqCst) {
            let number = shared.acknowledged.load(Ordering::Relaxed);
            let (key, value) = write(seed, number);
            let Ok(Ok(_)) = tokio::time::timeout(timeout, client.put(key, value, None)).await else { return };
            shared.acknowledge();
            tokio::time::sleep(shared.write_pause()).await;
        }
    });
}

/// Returns the key and value of the write `number`.
fn write(seed: u64, number: u64) -> (String, Vec<u8>) {
    let key = format!("{}{number:08}", prefix(seed));
    let random = mix(seed ^ mix(number));
    let length = usize::try_from(16 + random % 1000).unwrap();
    (key, random.to_le_bytes().into_iter().cycle().take(length).collect())
}

fn prefix(seed: u64) -> String {
    format!("ledger/{seed:016x}/")
}

/// The `SplitMix64` hash function.
fn mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

impl Ledger {
    /// Asserts that etcd has every acknowledged write with its value, and nothing that was never written. The write
    /// that was in flight at the end may or may not be present.
    #[track_caller]
    pub fn verify(&self, access: &Access) {
        let found = eventually("an etcd that lists the ledger", || self.read(access));
        let expected = (0..self.acknowledged).map(|number| write(self.seed, number));
        let lost: Vec<String> =
            expected.filter(|(key, value)| found.get(key) != Some(value)).map(|(key, _)| key).collect();
        let Self { seed, acknowledged, .. } = self;
        assert!(
            lost.is_empty(),
            "seed {seed}: of {acknowledged} acknowledged writes {} are lost: {lost:?}",
            lost.len()
        );
        let (next, value) = write(*seed, *acknowledged);
        let surplus: Vec<_> = found.range(next.clone()..).filter(|entry| *entry != (&next, &value)).collect();
        assert!(surplus.is_empty(), "seed {seed}: never written after {acknowledged}: {surplus:?}");
    }

    fn read(&self, access: &Access) -> Option<std::collections::BTreeMap<String, Vec<u8>>> {
        let prefix = prefix(self.seed);
        access.ask(async |client| {
            let mut all = std::collections::BTreeMap::new();
            let mut from = prefix.clone();
            // Read in pages, to stay within gRPC's message size limit.
            loop {
                let end = format!("{}0", prefix.trim_end_matches('/'));
                let options = etcd_client::GetOptions::new().with_range(end).with_limit(500);
                let page = client.get(from.clone(), Some(options)).await.ok()?;
                for kv in page.kvs() {
                    all.insert(kv.key_str().ok()?.to_owned(), kv.value().to_vec());
                }
                let Some(last) = page.kvs().last().filter(|_| page.more()) else { return Some(all) };
                from = format!("{}\0", last.key_str().ok()?);
            }
        })
    }
}
