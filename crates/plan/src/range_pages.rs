//! Divides a range of keys into requests, so that reading it takes linear time.
//!
//! etcd counts all keys of a range for every page, and blocks writes while it does (`Revisions` in
//! `server/storage/mvcc/index.go`). Paging up to the end of a large range therefore takes quadratic time. Here, each
//! request ends with the keys that share a prefix, whose length adapts to the counts that etcd reports.

/// A range with more keys is narrowed.
const MAX_COUNTED_KEYS: u64 = 20_000;
/// After a range with fewer keys, the next range is widened.
const MIN_COUNTED_KEYS: u64 = 2000;
/// As the end of a range, this means that it has no limit.
const NO_END: &[u8] = b"\0";

/// etcd's response to one request.
#[derive(Clone, Copy, Debug)]
pub struct RangePage<'a> {
    /// The first and the last key of the page, if the requested range has further keys.
    pub partial: Option<(&'a [u8], &'a [u8])>,
    /// The number of keys in the requested range.
    pub count: u64,
}

/// The part of a range that has not been read yet.
#[derive(Clone, Debug)]
pub struct RangePager {
    from: Vec<u8>,
    end: Vec<u8>,
    /// The next request is for the keys that share this many bytes with `from`.
    depth: usize,
}

impl RangePager {
    /// Starts with the keys from `first` up to `end`, which is excluded. As in etcd, the end `\0` means no limit.
    #[must_use]
    pub fn new(first: &[u8], end: &[u8]) -> Self {
        Self { from: first.max(NO_END).to_vec(), end: end.to_vec(), depth: 0 }
    }

    /// Returns the first key of the next request.
    #[must_use]
    pub fn start(&self) -> &[u8] {
        &self.from
    }

    /// Returns the end of the next request.
    #[must_use]
    pub fn end(&self) -> Vec<u8> {
        let prefix = &self.from[..self.depth.min(self.from.len())];
        let Some(last) = prefix.iter().rposition(|byte| *byte < 0xff) else { return self.end.clone() };

        let bound = [&prefix[..last], &[prefix[last] + 1]].concat();
        if self.end == NO_END { bound } else { bound.min(self.end.clone()) }
    }

    /// Moves past `page`. Returns false once the whole range has been read.
    pub fn advance(&mut self, page: RangePage<'_>) -> bool {
        if let Some((first, last)) = page.partial {
            if page.count > MAX_COUNTED_KEYS {
                let shared = first.iter().zip(last).take_while(|(one, other)| one == other).count();
                self.depth = self.depth.max(shared);
            }
            self.from = [last, b"\0"].concat();
            return true;
        }

        self.from = self.end();
        self.depth = self.depth.min(self.from.len());
        if page.count < MIN_COUNTED_KEYS {
            self.depth = self.depth.saturating_sub(1);
        }
        self.from != self.end
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What reading a range of sorted keys has returned and cost.
    #[derive(Default)]
    struct Reading {
        keys: Vec<Vec<u8>>,
        counted: usize,
        requests: usize,
    }

    /// Each key is counted `weight` times, so that a few keys behave like a large range.
    fn read(keys: &[Vec<u8>], first: &[u8], end: &[u8], limit: usize, weight: u64) -> Reading {
        let mut pager = RangePager::new(first, end);
        let mut reading = Reading::default();
        loop {
            let position = |bound: &[u8]| keys.partition_point(|key| key.as_slice() < bound);
            let end = pager.end();
            let range = &keys[position(pager.start())..if end == NO_END { keys.len() } else { position(&end) }];
            let page = &range[..range.len().min(limit)];

            reading.keys.extend_from_slice(page);
            reading.counted += range.len();
            reading.requests += 1;

            let partial = (page.len() < range.len()).then(|| (&page[0][..], &page[page.len() - 1][..]));
            if !pager.advance(RangePage { partial, count: range.len() as u64 * weight }) {
                return reading;
            }
        }
    }

    #[test]
    fn work_grows_with_the_number_of_keys() {
        const KEYS: u64 = 1_000_000;
        const LIMIT: usize = 4000;
        let names: [fn(u64) -> String; 3] = [
            |number| format!("/k/{number:07}"),
            |number| format!("/k/{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            |number| format!("/k/pods/team-{}/web-{number}", number % 50),
        ];
        for name in names {
            let mut keys: Vec<_> = (0..KEYS).map(|number| name(number).into_bytes()).collect();
            keys.sort_unstable();

            // Paging up to the end of the range would count each key 125 times.
            let Reading { keys: found, counted, requests } = read(&keys, b"/k/", b"/k0", LIMIT, 1);
            assert!(found == keys);
            assert!(
                counted <= 30 * keys.len() && requests <= 5 * keys.len() / LIMIT,
                "{} {counted} {requests}",
                name(0)
            );
        }
    }

    proptest! {
        #[test]
        fn every_key_is_read_once(
            keys in prop::collection::btree_set(prop::collection::vec(prop::sample::select(vec![0u8, 1, 7, 254, 255]), 1..6), 0..80),
            limit in 1usize..6,
            weight in prop::sample::select(vec![1u64, 900, 9000]),
            is_bounded: bool,
        ) {
            let keys = Vec::from_iter(keys);
            let (first, end): (&[u8], &[u8]) = if is_bounded { (&[1], &[254, 7]) } else { (&[], NO_END) };
            let wanted = keys.iter().filter(|key| !is_bounded || (first..end).contains(&key.as_slice()));
            prop_assert_eq!(read(&keys, first, end, limit, weight).keys, wanted.cloned().collect::<Vec<_>>());
        }
    }
}
