//! Writes a new database from sorted key-value pairs.
//!
//! The pairs fill one leaf after another, and the first key of each page goes into the branch above it. Each page is
//! written only once, and only about one page per level is kept in memory.
//!
//! Every branch has at least two children, because bbolt panics when it removes a key below a branch with a single
//! child ("parent must have at least 2 children" in `rebalance` in `node.go`).
//!
//! The meta pages are at the start of the file, but describe its end. When writing to a file, the writer seeks back and
//! writes them last. When writing to a stream, it writes them first, using a layout that a [`LayoutPlanner`] has
//! computed from the lengths of the same keys and values.
//!
//! The result has no free pages and no freelist, which bbolt accepts because etcd sets `NoFreelistSync`. bbolt does not
//! require pages to be full.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, SeekFrom, Write};

use crate::page;
use crate::page::{BUCKET_HEADER_BYTES, HEADER_BYTES, LeafPair, MetaPage, NO_FREELIST};

const PAGE_SIZE: u32 = 4096;
const PAGE_BYTES: usize = PAGE_SIZE as usize;
/// The minimum number of children in a branch.
const MIN_CHILDREN: usize = 2;
/// The maximum number of pages that a leaf grows to in order to waste less of its last page. A single pair may need
/// more.
const MAX_LEAF_PAGES: usize = 4;
/// A leaf counts as full if the unused fraction of its bytes is at most 1 divided by this number.
const WASTE_RATIO: usize = 16;

/// The pairs of the leaf that is being filled.
#[derive(Debug, Default)]
struct Leaf {
    /// The keys and values, concatenated. While a layout is being planned, this holds only the keys.
    bytes: Vec<u8>,
    /// The lengths of each key and its value.
    lengths: Vec<(usize, usize)>,
    /// The number of bytes that the pairs need in a page, excluding the page header.
    used: usize,
}

impl Leaf {
    /// Checks whether another pair of `length` bytes should go into this leaf. If each leaf were limited to one page,
    /// values of 1 KiB would leave a fifth of the file unused, and values of 2 KiB would leave half of it unused.
    fn has_room(&self, length: usize) -> bool {
        let used = HEADER_BYTES + self.used;
        let allocated = used.next_multiple_of(PAGE_BYTES);
        let needed = used + HEADER_BYTES + length;
        let is_wasteful = allocated - used > allocated / WASTE_RATIO;
        self.lengths.is_empty() || needed <= allocated || (is_wasteful && needed <= MAX_LEAF_PAGES * PAGE_BYTES)
    }

    fn first_key(&self) -> Vec<u8> {
        self.lengths.first().map_or_default(|(key, _)| self.bytes[..*key].to_vec())
    }

    fn pairs(&self) -> Vec<LeafPair<'_>> {
        let mut rest = &self.bytes[..];
        let pair = |(key, value): &(usize, usize)| {
            let (both, after) = rest.split_at(key + value);
            rest = after;
            let (key, value) = both.split_at(*key);
            LeafPair { key, value, is_bucket: false }
        };
        self.lengths.iter().map(pair).collect()
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.lengths.clear();
        self.used = 0;
    }
}

/// A reference to a finished page, for use in its parent branch.
#[derive(Debug)]
struct Child {
    first_key: Vec<u8>,
    page: u64,
}

/// The pages on one level of the tree that have no parent branch yet.
#[derive(Debug, Default)]
struct Level {
    children: Vec<Child>,
    /// The number of bytes that the children need in a branch, excluding the page header.
    bytes: usize,
}

impl Level {
    fn push(&mut self, child: Child) {
        self.bytes += HEADER_BYTES + child.first_key.len();
        self.children.push(child);
    }

    /// Removes and returns the children for one full branch, but only if enough children remain for another branch.
    fn take_full_branch(&mut self) -> Option<Vec<Child>> {
        if HEADER_BYTES + self.bytes <= PAGE_BYTES {
            return None;
        }
        let mut used = HEADER_BYTES;
        let fits = |child: &&Child| {
            used += HEADER_BYTES + child.first_key.len();
            used <= PAGE_BYTES
        };
        let count = self.children.iter().take_while(fits).count().max(MIN_CHILDREN);
        if self.children.len() < count + MIN_CHILDREN {
            return None;
        }
        let full: Vec<Child> = self.children.drain(..count).collect();
        self.bytes -= full.iter().map(|child| HEADER_BYTES + child.first_key.len()).sum::<usize>();
        Some(full)
    }

    /// Groups the remaining children into the last branch of the level, or into two branches if they do not fit into
    /// one page.
    fn into_last_branches(mut self) -> Vec<Vec<Child>> {
        if HEADER_BYTES + self.bytes <= PAGE_BYTES || self.children.len() < 2 * MIN_CHILDREN {
            return vec![self.children];
        }
        let second = self.children.split_off(self.children.len() / 2);
        vec![self.children, second]
    }
}

/// The root page and the length of a finished database, which its meta pages record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseLayout {
    root: u64,
    pages: u64,
}

impl DatabaseLayout {
    /// Returns the size of the database in bytes.
    #[must_use]
    pub fn size(self) -> u64 {
        self.pages * u64::from(PAGE_SIZE)
    }

    fn meta_pages(self) -> Vec<u8> {
        let meta = |transaction| MetaPage {
            page_size: PAGE_SIZE,
            root: self.root,
            sequence: 0,
            freelist: NO_FREELIST,
            high_water_mark: self.pages,
            transaction,
        };
        [meta(2).page(0), meta(3).page(1)].concat()
    }
}

/// Computes the layout that a [`BulkWriter`] will produce, without needing the values.
#[derive(Debug)]
pub struct LayoutPlanner {
    writer: BulkWriter<io::Sink>,
    dummy_key: Vec<u8>,
}

impl Default for LayoutPlanner {
    fn default() -> Self {
        Self { writer: BulkWriter::after_meta_pages(io::sink(), Mode::Plan), dummy_key: Vec::new() }
    }
}

impl LayoutPlanner {
    /// Accounts for a call to [`BulkWriter::pair`] with a key and a value of these lengths.
    pub fn pair(&mut self, key_length: usize, value_length: usize) -> io::Result<()> {
        self.dummy_key.resize(key_length, 0);
        self.writer.begin_pair(&self.dummy_key, value_length)
    }

    /// Accounts for a call to [`BulkWriter::end_bucket`].
    pub fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        self.writer.end_bucket(name)
    }

    /// Returns the layout to pass to [`BulkWriter::streaming`].
    pub fn finish(mut self) -> io::Result<DatabaseLayout> {
        self.writer.write_root()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// The layout is being planned, so leaves are counted but not encoded.
    Plan,
    /// The meta pages are written last.
    File,
    /// The meta pages were written first, with this layout.
    Stream(DatabaseLayout),
}

/// Writes a new database to a file or a stream. Add the pairs of each bucket in key order, end the bucket, and finish
/// the writer after the last bucket.
#[derive(Debug)]
pub struct BulkWriter<W> {
    output: W,
    mode: Mode,
    next_page: u64,
    /// The name and the value of each finished bucket.
    buckets: Vec<(String, Vec<u8>)>,
    leaf: Leaf,
    /// The levels of the current bucket's tree, starting with the leaves.
    levels: Vec<Level>,
}

impl<'f> BulkWriter<BufWriter<&'f File>> {
    /// Starts writing a database into an empty file.
    pub fn new(file: &'f File) -> io::Result<Self> {
        let mut file = BufWriter::with_capacity(1 << 20, file);
        file.write_all(&[0; 2 * PAGE_BYTES])?;
        Ok(Self::after_meta_pages(file, Mode::File))
    }

    /// Writes the root page and the two meta pages, and returns the size of the database in bytes. Does not sync.
    pub fn finish(mut self) -> io::Result<u64> {
        let layout = self.write_root()?;
        self.output.seek(SeekFrom::Start(0))?;
        self.output.write_all(&layout.meta_pages())?;
        self.output.flush()?;
        Ok(layout.size())
    }
}

impl<W: Write> BulkWriter<W> {
    /// Starts writing a database to an output that cannot seek. The writer must be given the same pairs that `layout`
    /// was planned with.
    pub fn streaming(mut output: W, layout: DatabaseLayout) -> io::Result<Self> {
        output.write_all(&layout.meta_pages())?;
        Ok(Self::after_meta_pages(output, Mode::Stream(layout)))
    }

    /// Writes the root page, which completes the stream. Fails if the database differs from its planned layout.
    pub fn finish_stream(mut self) -> io::Result<()> {
        if Mode::Stream(self.write_root()?) != self.mode {
            return Err(io::Error::other("the database differs from its planned layout"));
        }
        self.output.flush()
    }

    fn after_meta_pages(output: W, mode: Mode) -> Self {
        Self { output, mode, next_page: 2, buckets: Vec::new(), leaf: Leaf::default(), levels: Vec::new() }
    }

    /// Adds a pair to the current bucket. Its key must be greater than the previous key.
    pub fn pair(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.begin_pair(key, value.len())?;
        self.leaf.bytes.extend_from_slice(value);
        Ok(())
    }

    /// Adds a pair's key and lengths to the current leaf, but not the bytes of its value.
    fn begin_pair(&mut self, key: &[u8], value_length: usize) -> io::Result<()> {
        if !self.leaf.has_room(key.len() + value_length) {
            self.end_leaf()?;
        }
        self.leaf.bytes.extend_from_slice(key);
        self.leaf.lengths.push((key.len(), value_length));
        self.leaf.used += HEADER_BYTES + key.len() + value_length;
        Ok(())
    }

    /// Ends the current bucket, and gives it its name. Buckets must be written in the order of their names.
    pub fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let mut value = vec![0; BUCKET_HEADER_BYTES];
        if self.leaf.lengths.is_empty() {
            // An empty bucket is stored as an empty inline page.
            value.extend(page::leaf(0, &[], PAGE_SIZE).unwrap_or_default());
        } else {
            self.end_leaf()?;
            let root = self.end_levels()?;
            value[..8].copy_from_slice(&root.to_le_bytes());
        }
        self.buckets.push((name.to_owned(), value));
        Ok(())
    }

    /// Writes the root page, which lists the buckets and is the last page of the file.
    fn write_root(&mut self) -> io::Result<DatabaseLayout> {
        let buckets = std::mem::take(&mut self.buckets);
        let pairs: Vec<LeafPair<'_>> =
            buckets.iter().map(|(name, value)| LeafPair { key: name.as_bytes(), value, is_bucket: true }).collect();
        let root = self.next_page;
        self.write_page(&page::leaf(root, &pairs, PAGE_SIZE).ok_or_else(pair_too_large_error)?)?;
        Ok(DatabaseLayout { root, pages: self.next_page })
    }

    /// Writes an encoded page, padded to a multiple of the page size.
    fn write_page(&mut self, page: &[u8]) -> io::Result<()> {
        static PADDING: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
        let pages = page.len().div_ceil(PAGE_BYTES);
        self.output.write_all(page)?;
        self.output.write_all(&PADDING[..pages * PAGE_BYTES - page.len()])?;
        self.next_page += pages as u64;
        Ok(())
    }

    /// Writes the current leaf, and adds it to the lowest level of the tree.
    fn end_leaf(&mut self) -> io::Result<()> {
        let child = Child { first_key: self.leaf.first_key(), page: self.next_page };
        if self.mode == Mode::Plan {
            self.next_page += (HEADER_BYTES + self.leaf.used).div_ceil(PAGE_BYTES) as u64;
        } else {
            let page = page::leaf(child.page, &self.leaf.pairs(), PAGE_SIZE).ok_or_else(pair_too_large_error)?;
            self.write_page(&page)?;
        }
        self.leaf.clear();
        self.add_child(0, child)
    }

    fn add_child(&mut self, level: usize, child: Child) -> io::Result<()> {
        if self.levels.len() == level {
            self.levels.push(Level::default());
        }
        self.levels[level].push(child);
        match self.levels[level].take_full_branch() {
            Some(children) => self.write_branch(level, &children),
            None => Ok(()),
        }
    }

    /// Writes a branch for `children` from this level, and adds it to the level above.
    fn write_branch(&mut self, level: usize, children: &[Child]) -> io::Result<()> {
        let id = self.next_page;
        let elements: Vec<(&[u8], u64)> = children.iter().map(|child| (&child.first_key[..], child.page)).collect();
        self.write_page(&page::branch(id, &elements, PAGE_SIZE).ok_or_else(pair_too_large_error)?)?;
        let first_key = children.first().map_or_default(|child| child.first_key.clone());
        self.add_child(level + 1, Child { first_key, page: id })
    }

    /// Writes the remaining branches of a bucket that has at least one leaf, and returns the ID of its root page.
    fn end_levels(&mut self) -> io::Result<u64> {
        let mut level = 0;
        loop {
            let remaining = std::mem::take(&mut self.levels[level]);
            // A level that has filled a branch always keeps two children, so this is the top level.
            if let [root] = remaining.children.as_slice() {
                self.levels.clear();
                return Ok(root.page);
            }
            for children in remaining.into_last_branches() {
                self.write_branch(level, &children)?;
            }
            level += 1;
        }
    }
}

fn pair_too_large_error() -> io::Error {
    io::Error::other("a key-value pair is too large for an etcd database")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::database::{BoltDatabase, LengthCheck};
    use crate::page::DatabaseCorruption;
    use crate::walk::{BucketVisitor, CONTINUE, WalkFlow};

    /// Keys, and the sizes of their values.
    type Pairs = Vec<(Vec<u8>, usize)>;

    #[derive(Default)]
    struct Read(Vec<(String, Pairs)>);

    impl BucketVisitor for Read {
        fn bucket(&mut self, name: &[u8], _: u64) -> Result<(), DatabaseCorruption> {
            self.0.push((String::from_utf8(name.to_vec()).unwrap(), Vec::new()));
            Ok(())
        }

        fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
            self.0.last_mut().unwrap().1.push((key.to_vec(), value.len()));
            Ok(CONTINUE)
        }
    }

    fn written(buckets: &[(&'static str, Pairs)]) -> (File, u64) {
        let file = tempfile::tempfile().unwrap();
        let mut writer = BulkWriter::new(&file).unwrap();
        for (name, pairs) in buckets {
            for (key, size) in pairs {
                writer.pair(key, &vec![7; *size]).unwrap();
            }
            writer.end_bucket(name).unwrap();
        }
        let size = writer.finish().unwrap();
        (file, size)
    }

    fn streamed(buckets: &[(&'static str, Pairs)]) -> Vec<u8> {
        let mut planner = LayoutPlanner::default();
        for (name, pairs) in buckets {
            for (key, size) in pairs {
                planner.pair(key.len(), *size).unwrap();
            }
            planner.end_bucket(name).unwrap();
        }
        let mut bytes = Vec::new();
        let mut writer = BulkWriter::streaming(&mut bytes, planner.finish().unwrap()).unwrap();
        for (name, pairs) in buckets {
            for (key, size) in pairs {
                writer.pair(key, &vec![7; *size]).unwrap();
            }
            writer.end_bucket(name).unwrap();
        }
        writer.finish_stream().unwrap();
        bytes
    }

    /// etcd panics on a branch with a single child. The risk arises if a level ends one page after a full branch.
    #[test]
    fn no_branch_has_a_single_child() {
        // Each value fills a leaf. Long keys produce many levels from few pages, and two of the longest keys do not fit
        // into one page.
        for (key_length, counts) in [(17, 120..=128), (17, 245..=250), (1000, 1..=70), (3000, 1..=20)] {
            for count in counts {
                let pairs: Pairs =
                    (0..count).map(|number: u8| (vec![number; key_length], 2 * PAGE_BYTES - 40 - key_length)).collect();
                let (file, size) = written(&[("key", pairs.clone())]);
                let mut read = Read::default();
                let walked = BoltDatabase::open(&file, size, LengthCheck::Exact).unwrap().walk(&mut read).unwrap();
                assert_eq!((walked.single_child_branches, walked.free_pages), (0, 0), "{count} keys of {key_length}");
                assert!(read.0[0].1 == pairs);
            }
        }
    }

    #[test]
    fn common_sizes_of_values_waste_little() {
        for size in [100, 1100, 2100, 3000, 6000] {
            let pairs: Pairs = (0..1000u64).map(|key| (key.to_be_bytes().to_vec(), size)).collect();
            let (needed, written) = (1000 * (HEADER_BYTES + 8 + size) as u64, written(&[("key", pairs)]).1);
            assert!(written < needed + needed / 5, "{written} bytes for {needed} in values of {size}");
        }
    }

    #[test]
    fn a_stream_that_differs_from_its_plan_fails() {
        let mut writer = BulkWriter::streaming(io::sink(), LayoutPlanner::default().finish().unwrap()).unwrap();
        writer.pair(b"key", b"value").unwrap();
        writer.end_bucket("key").unwrap();
        assert!(writer.finish_stream().is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        /// Every generated database passes a full walk, and contains the pairs that were written.
        #[test]
        fn what_is_written_is_a_good_database(
            count in 0u64..40_000, size in 0usize..300, large in proptest::collection::vec(0usize..200_000, 0..4),
        ) {
            let mut pairs: Pairs = (0..count).map(|key| (key.to_be_bytes().to_vec(), size)).collect();
            pairs.extend(large.iter().enumerate().map(|(key, size)| (vec![0xff, u8::try_from(key).unwrap()], *size)));
            let buckets = [("alarm", Vec::new()), ("key", pairs), ("meta", vec![(b"mark".to_vec(), 8)])];
            let (file, size) = written(&buckets);
            let database = BoltDatabase::open(&file, size, LengthCheck::Exact).unwrap();
            let mut read = Read::default();
            let walked = database.walk(&mut read).unwrap();
            prop_assert_eq!((walked.free_pages, walked.single_child_branches), (0, 0));
            let mut in_file = vec![0; usize::try_from(size).unwrap()];
            std::os::unix::fs::FileExt::read_exact_at(&file, &mut in_file, 0).unwrap();
            prop_assert!(streamed(&buckets) == in_file);
            let expected: Vec<_> = buckets.into_iter().map(|(name, pairs)| (name.to_owned(), pairs)).collect();
            prop_assert!(read.0 == expected);
        }
    }
}
