//! Modifies a database that no other process has open. Like a bbolt transaction, it appends new pages and then rewrites
//! the meta pages.
//!
//! etcd opens bbolt with `NoFreelistSync`, so the file has no freelist, and unreferenced pages become free without any
//! bookkeeping. After an edit, both meta pages point to the new tree, and one of them keeps the previous transaction
//! ID.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use quorate_base::durable;
use quorate_base::durable::WriteError;

use crate::database::BoltDatabase;
use crate::page::{
    BUCKET_HEADER_BYTES, DatabaseCorruption, HEADER_BYTES, LeafPair, MetaPage, NO_FREELIST, PageHeader, ReadError,
};
use crate::patch::DatabasePatch;
use crate::walk::{BucketVisitor, CONTINUE, LeafLocation, RightEdge, WalkFlow};
use crate::{page, walk};

/// The keys and values of one bucket.
pub type BucketPairs = BTreeMap<Vec<u8>, Vec<u8>>;

/// A key and its value.
type OwnedPair = (Vec<u8>, Vec<u8>);
/// The first key of a page, and its page ID.
type Child = (Vec<u8>, u64);

/// The maximum size of a bucket that is loaded into memory for editing.
const MAX_LOADED_BUCKET_BYTES: usize = 16 << 20;

/// The reason why a database could not be edited.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    /// The database is damaged or cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl From<DatabaseCorruption> for EditError {
    fn from(finding: DatabaseCorruption) -> Self {
        Self::Read(finding.into())
    }
}

/// Collects changes to a database file. The file is unchanged until [`Self::write`] or [`Self::commit`] is called.
#[derive(Debug)]
pub struct BoltEditor<'f> {
    file: &'f File,
    database: BoltDatabase<'f, File>,
    /// The value of each top-level bucket, by name.
    buckets: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The complete new contents of the buckets that will be rewritten.
    changed: BTreeMap<Vec<u8>, BucketPairs>,
    /// The new pages that will be appended to the file.
    appended: Vec<u8>,
}

impl<'f> BoltEditor<'f> {
    /// Starts editing a database at its newest valid meta page.
    pub fn open(file: &'f File) -> Result<Self, EditError> {
        let database = BoltDatabase::open_newest(file)?;
        let buckets = database.top_level()?;
        Ok(Self { file, database, buckets, changed: BTreeMap::new(), appended: Vec::new() })
    }

    /// Returns the meta page as it was before the edit.
    #[must_use]
    pub fn meta(&self) -> MetaPage {
        self.database.meta()
    }

    /// Loads a small bucket into memory, and returns its pairs for modification. The bucket is created if it does not
    /// exist. Fails if it is larger than `MAX_LOADED_BUCKET_BYTES`.
    pub fn bucket(&mut self, name: &[u8]) -> Result<&mut BucketPairs, EditError> {
        if !self.changed.contains_key(name) {
            let mut all = PairCollector::default();
            self.database.walk_bucket(name, &mut all)?;
            self.changed.insert(name.to_vec(), all.pairs);
        }
        Ok(self.changed.entry(name.to_vec()).or_default())
    }

    /// Removes all pairs from a bucket of any size.
    pub fn clear(&mut self, name: &[u8]) {
        self.changed.insert(name.to_vec(), BucketPairs::new());
    }

    /// Appends key-value pairs to a bucket of any size, and creates the bucket if it does not exist. The keys must be
    /// in ascending order and greater than all existing keys.
    ///
    /// Call this at most once per bucket. Do not also call [`Self::bucket`] or [`Self::clear`] for that bucket, because
    /// the appended pairs would be lost.
    pub fn append(&mut self, name: &[u8], pairs: impl IntoIterator<Item = OwnedPair>) -> Result<(), EditError> {
        let mut pairs = pairs.into_iter().peekable();
        if pairs.peek().is_none() {
            return Ok(());
        }

        let bucket = self.buckets.get(name).cloned().unwrap_or_else(|| empty_bucket(&[]));
        let RightEdge { branches, leaf } = self.database.right_edge(&bucket)?;
        let before = leaf.last_key(self.file)?;

        // `filled` holds the pairs of the current leaf, and `pages` holds the finished leaves.
        let mut filled: Vec<OwnedPair> = Vec::new();
        let mut pages: Vec<Child> = Vec::new();
        match leaf.read_bytes(self.file)? {
            Some(bytes) => {
                if let Some(header) = PageHeader::read(&bytes) {
                    let owned = |pair: LeafPair<'_>| (pair.key.to_vec(), pair.value.to_vec());
                    filled = walk::parse_leaf_pairs(&bytes, header)?.into_iter().map(owned).collect();
                }
            }
            // The last leaf is too large to copy, so it stays in place and gets a sibling.
            None => pages.push((leaf.first_key(self.file)?.unwrap_or_default(), leaf_page_id(&leaf))),
        }

        let page_size = self.database.meta().page_size as usize;
        let length = |(key, value): &OwnedPair| HEADER_BYTES + key.len() + value.len();
        let mut used = HEADER_BYTES + filled.iter().map(length).sum::<usize>();
        for pair in pairs {
            if filled.last().map(|(last, _)| last).or(before.as_ref()).is_some_and(|last| *last >= pair.0) {
                return Err(DatabaseCorruption::new(0, "the key to append does not sort last in its bucket").into());
            }
            if !filled.is_empty() && used + length(&pair) > page_size {
                pages.push(self.put_pairs(&filled)?);
                filled.clear();
                used = HEADER_BYTES;
            }
            used += length(&pair);
            filled.push(pair);
        }
        pages.push(self.put_pairs(&filled)?);

        for (bytes, header) in branches.iter().rev() {
            let children = page::children(bytes, *header).map_err(|what| DatabaseCorruption::new(0, what))?;
            let mut level: Vec<Child> = children.into_iter().map(|(key, page)| (key.to_vec(), page)).collect();
            // The first new page replaces the last child, and takes over its key.
            if let (Some((key, _)), Some(first)) = (level.pop(), pages.first_mut()) {
                first.0 = key;
            }
            level.append(&mut pages);
            pages = self.put_branches(&level)?;
        }

        let root = self.put_tree(pages)?;
        self.buckets.insert(name.to_vec(), encode_bucket(root, &bucket, &[]));
        Ok(())
    }

    /// Rebuilds the branches of each bucket that has a branch with a single child, and writes the result. The leaves
    /// stay in place.
    ///
    /// [`Self::append`] preserves such branches and only reads pages that are already in the file, so use a separate
    /// editor for the repair.
    pub fn repair_branches(mut self, path: &Path) -> Result<MetaPage, EditError> {
        for (name, bucket) in self.database.top_level()? {
            let leaves = self.database.leaves(&bucket)?;
            if leaves.has_single_child_branch {
                let root = self.put_tree(leaves.pages)?;
                self.buckets.insert(name, encode_bucket(root, &bucket, &[]));
            }
        }
        self.write(path)
    }

    /// Writes the changes, and sets the file's length to match the new meta page, which it returns. Does not sync, so
    /// the write is not crash-safe. `path` names the open file in error messages.
    pub fn write(self, path: &Path) -> Result<MetaPage, EditError> {
        self.write_steps(path, || Ok(()))
    }

    /// Writes the changes and syncs after each step, so that a crash leaves either all of them or none. Use this
    /// instead of [`Self::write`] for the only copy of a database.
    pub fn commit(self, path: &Path) -> Result<MetaPage, EditError> {
        let file = self.file;
        self.write_steps(path, || durable::sync(file, path))
    }

    fn write_steps(self, path: &Path, sync: impl Fn() -> Result<(), WriteError>) -> Result<MetaPage, EditError> {
        let file = self.file;
        Ok(self.into_patch()?.write_steps(file, path, sync)?)
    }

    /// Returns the changes without writing them.
    pub fn into_patch(mut self) -> Result<DatabasePatch, DatabaseCorruption> {
        for (name, pairs) in std::mem::take(&mut self.changed) {
            let pairs: Vec<LeafPair<'_>> =
                pairs.iter().map(|(key, value)| LeafPair { key, value, is_bucket: false }).collect();
            let before = self.buckets.remove(&name).unwrap_or_default();
            let after = match self.encode_inline_page(&pairs) {
                Some(page) => encode_bucket(0, &before, &page),
                None => encode_bucket(self.put_leaf(&pairs)?, &before, &[]),
            };
            self.buckets.insert(name, after);
        }

        let buckets = std::mem::take(&mut self.buckets);
        let pairs: Vec<LeafPair<'_>> =
            buckets.iter().map(|(key, value)| LeafPair { key, value, is_bucket: true }).collect();
        let root = self.put_leaf(&pairs)?;

        let before = self.database.meta();
        let meta = MetaPage {
            root,
            freelist: NO_FREELIST,
            high_water_mark: self.next_page(),
            transaction: before.transaction + 1,
            ..before
        };

        Ok(DatabasePatch { before, meta, appended: self.appended })
    }

    fn next_page(&self) -> u64 {
        let meta = self.database.meta();
        meta.high_water_mark + self.appended.len() as u64 / u64::from(meta.page_size)
    }

    fn put_leaf(&mut self, pairs: &[LeafPair<'_>]) -> Result<u64, DatabaseCorruption> {
        let id = self.next_page();
        let page_size = self.database.meta().page_size;
        let page = page::leaf(id, pairs, page_size)
            .ok_or_else(|| DatabaseCorruption::new(0, "the content does not fit into one page"))?;
        self.appended.extend_from_slice(&page);
        self.appended.resize(self.appended.len().next_multiple_of(page_size as usize), 0);
        Ok(id)
    }

    /// Appends a leaf with these pairs, and returns its first key and its page ID.
    fn put_pairs(&mut self, pairs: &[OwnedPair]) -> Result<Child, DatabaseCorruption> {
        let first = pairs.first().map_or_default(|(key, _)| key.clone());
        let pairs: Vec<LeafPair<'_>> =
            pairs.iter().map(|(key, value)| LeafPair { key, value, is_bucket: false }).collect();
        Ok((first, self.put_leaf(&pairs)?))
    }

    /// Appends as many levels of branches as these pages need, and returns the ID of the root page.
    fn put_tree(&mut self, mut pages: Vec<Child>) -> Result<u64, DatabaseCorruption> {
        while pages.len() > 1 {
            pages = self.put_branches(&pages)?;
        }
        Ok(pages.first().map_or(0, |(_, page)| *page))
    }

    /// Appends one level of branches above `children`, and returns the new branches.
    ///
    /// If there are at least two children, no branch gets a single child. bbolt panics when it removes a key below such
    /// a branch ("parent must have at least 2 children" in `rebalance` in `node.go`).
    fn put_branches(&mut self, children: &[Child]) -> Result<Vec<Child>, DatabaseCorruption> {
        let room = self.database.meta().page_size as usize - HEADER_BYTES;
        let used: usize = children.iter().map(|(key, _)| HEADER_BYTES + key.len()).sum();
        let count = used.div_ceil(room).min(children.len() / 2).max(1);
        let each = children.len() / count;
        let larger = children.len() % count;
        let mut rest = children;
        let mut branches = Vec::with_capacity(count);
        for index in 0..count {
            let (these, others) = rest.split_at(each + usize::from(index < larger));
            rest = others;
            let first = these.first().map_or_default(|(key, _)| key.clone());
            let these: Vec<(&[u8], u64)> = these.iter().map(|(key, page)| (key.as_slice(), *page)).collect();
            branches.push((first, self.put_branch(&these)?));
        }
        Ok(branches)
    }

    fn put_branch(&mut self, children: &[(&[u8], u64)]) -> Result<u64, DatabaseCorruption> {
        let id = self.next_page();
        let page_size = self.database.meta().page_size;
        let page = page::branch(id, children, page_size);
        let page = page.ok_or_else(|| DatabaseCorruption::new(0, "the content does not fit into one page"))?;
        self.appended.extend_from_slice(&page);
        self.appended.resize(self.appended.len().next_multiple_of(page_size as usize), 0);
        Ok(id)
    }

    /// Encodes a bucket as an inline page, if it is small enough for bbolt to store it inline (`inlineable` in
    /// `bucket.go`).
    fn encode_inline_page(&self, pairs: &[LeafPair<'_>]) -> Option<Vec<u8>> {
        let page_size = self.database.meta().page_size;
        page::leaf(0, pairs, page_size).filter(|page| page.len() <= page_size as usize / 4)
    }
}

/// Encodes a bucket's value with a new root page, or with root 0 and an inline page. The sequence is copied from the
/// old value `before`.
fn encode_bucket(root: u64, before: &[u8], inline: &[u8]) -> Vec<u8> {
    let sequence = page::u64_at(before, 8).unwrap_or_default();
    [&root.to_le_bytes()[..], &sequence.to_le_bytes(), inline].concat()
}

/// Returns the page ID of a leaf, or 0 for an inline leaf.
fn leaf_page_id(leaf: &LeafLocation) -> u64 {
    match leaf {
        LeafLocation::Page(id, _) => *id,
        LeafLocation::Inline(_) => 0,
    }
}

/// Encodes the value of an empty inline bucket. The sequence is copied from the old value `before`.
fn empty_bucket(before: &[u8]) -> Vec<u8> {
    debug_assert!(before.len() <= BUCKET_HEADER_BYTES);
    encode_bucket(0, before, &page::leaf(0, &[], 4096).unwrap_or_default())
}

/// A visitor that loads all pairs of a bucket into memory, up to a size limit.
#[derive(Default)]
struct PairCollector {
    pairs: BucketPairs,
    bytes: usize,
}

impl BucketVisitor for PairCollector {
    fn pair(&mut self, key: &[u8], value: &[u8], offset: u64) -> Result<WalkFlow, DatabaseCorruption> {
        self.bytes += key.len() + value.len();
        if self.bytes > MAX_LOADED_BUCKET_BYTES {
            return Err(DatabaseCorruption::new(offset, "a bucket that should be small is too large"));
        }
        self.pairs.insert(key.to_vec(), value.to_vec());
        Ok(CONTINUE)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use proptest::prelude::*;

    use super::super::database::LengthCheck;
    use super::super::database::tests::{Ignore, database, with_large_leaf, with_single_child_branch};
    use super::super::walk::{MAX_WHOLE_LEAF_BYTES, WalkStats};
    use super::*;

    fn file(bytes: &[u8]) -> File {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn pairs(file: &File, bucket: &[u8]) -> BucketPairs {
        let length = file.metadata().unwrap().len();
        let database = BoltDatabase::open(file, length, LengthCheck::Exact).unwrap();
        let mut all = PairCollector::default();
        database.walk(&mut Ignore).unwrap();
        database.walk_bucket(bucket, &mut all).unwrap();
        all.pairs
    }

    /// Returns the databases in the fuzzing corpus, which were written by etcd 3.4 to 3.7.
    fn seeds() -> Vec<Vec<u8>> {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/bolt");
        std::fs::read_dir(dir).unwrap().map(|entry| std::fs::read(entry.unwrap().path()).unwrap()).collect()
    }

    #[test]
    fn buckets_are_changed_and_made_and_all_others_stay() {
        let mut bases = seeds();
        bases.push(database());
        for base in bases {
            let file = file(&base);
            let before = pairs(&file, b"key");
            let mut editor = BoltEditor::open(&file).unwrap();
            let members = editor.bucket(b"members").unwrap();
            members.clear();
            members.insert(b"1".to_vec(), b"one".to_vec());
            // This bucket is larger than a page, so it cannot be stored inline.
            editor.bucket(b"new").unwrap().extend((0..200u8).map(|n| (vec![n; 9], vec![n; 90])));
            editor.append(b"key", [(vec![0xff; 17], b"last".to_vec())]).unwrap();
            let meta = editor.write(Path::new("x")).unwrap();
            assert_eq!(file.metadata().unwrap().len(), meta.high_water_mark * u64::from(meta.page_size));
            assert_eq!(pairs(&file, b"members"), BucketPairs::from([(b"1".to_vec(), b"one".to_vec())]));
            assert_eq!(pairs(&file, b"new").len(), 200);
            let mut expected = before;
            expected.insert(vec![0xff; 17], b"last".to_vec());
            assert_eq!(pairs(&file, b"key"), expected);
            let database = BoltDatabase::open_newest(&file).unwrap();
            assert_eq!(database.last_key(b"key").unwrap(), Some(vec![0xff; 17]));
            let WalkStats { used_pages, free_pages, .. } = database.walk(&mut Ignore).unwrap();
            assert_eq!(used_pages + free_pages, meta.high_water_mark);
        }
    }

    #[test]
    fn a_bucket_that_is_not_there_is_made_by_the_first_pair() {
        let file = file(&database());
        let mut editor = BoltEditor::open(&file).unwrap();
        editor.append(b"young", [(b"k".to_vec(), b"v".to_vec())]).unwrap();
        editor.write(Path::new("x")).unwrap();
        assert_eq!(pairs(&file, b"young"), BucketPairs::from([(b"k".to_vec(), b"v".to_vec())]));
    }

    /// A leaf that is too large to copy gets a sibling.
    #[test]
    fn a_pair_is_put_behind_a_large_leaf() {
        let file = file(&with_large_leaf(MAX_WHOLE_LEAF_BYTES));
        for key in [b"c", b"d"] {
            let mut editor = BoltEditor::open(&file).unwrap();
            editor.append(b"key", [(key.to_vec(), b"v".to_vec())]).unwrap();
            editor.write(Path::new("x")).unwrap();
        }
        let database = BoltDatabase::open(&file, file.metadata().unwrap().len(), LengthCheck::Exact).unwrap();
        database.walk(&mut Ignore).unwrap();
        assert_eq!(database.last_key(b"key").unwrap(), Some(b"d".to_vec()));
    }

    /// Appends enough pairs to need several levels of branches, and checks that no branch has a single child.
    #[test]
    fn many_pairs_are_appended_to_any_tree() {
        let new = |count: u32| (0..count).map(|n| ([&b"x"[..], &n.to_be_bytes()].concat(), vec![7; 40]));
        for base in seeds().into_iter().chain([database(), with_large_leaf(MAX_WHOLE_LEAF_BYTES)]) {
            // The counts range from one leaf to two levels of branches.
            for count in [1, 60, 3000, 20_000] {
                let file = file(&base);
                let before = BoltDatabase::open_newest(&file).unwrap().last_key(b"key").unwrap().unwrap();
                let behind = |(key, value): (Vec<u8>, Vec<u8>)| ([&before, key.as_slice()].concat(), value);
                let mut editor = BoltEditor::open(&file).unwrap();
                editor.append(b"key", new(count).map(behind)).unwrap();
                editor.clear(b"lease");
                let meta = editor.write(Path::new("x")).unwrap();
                let database = BoltDatabase::open(&file, file.metadata().unwrap().len(), LengthCheck::Exact).unwrap();
                let WalkStats { used_pages, free_pages, single_child_branches } = database.walk(&mut Ignore).unwrap();
                assert_eq!((used_pages + free_pages, single_child_branches), (meta.high_water_mark, 0));
                assert_eq!(database.last_key(b"key").unwrap(), new(count).map(behind).next_back().map(|(key, _)| key));
                assert!(!database.any_bucket_holds(&[b"lease"]).unwrap());
                let edge = database.right_edge(&database.top_level().unwrap()[&b"key"[..]]).unwrap();
                assert!(edge.branches.iter().all(|(_, header)| header.count >= 2));
                // A second edit can append after the first edit.
                let mut editor = BoltEditor::open(&file).unwrap();
                editor.append(b"key", [(vec![0xff; 17], b"last".to_vec())]).unwrap();
                editor.write(Path::new("x")).unwrap();
                BoltDatabase::open_newest(&file).unwrap().walk(&mut Ignore).unwrap();
            }
        }
    }

    #[test]
    fn a_branch_with_a_single_child_is_repaired() {
        let single_child_branches =
            |file: &File| BoltDatabase::open_newest(file).unwrap().walk(&mut Ignore).unwrap().single_child_branches;
        for appended in [None, Some((b"d".to_vec(), b"value".to_vec()))] {
            let file = file(&with_single_child_branch());
            let mut editor = BoltEditor::open(&file).unwrap();
            editor.append(b"key", appended).unwrap();
            editor.write(Path::new("x")).unwrap();
            let before = pairs(&file, b"key");
            assert_eq!(single_child_branches(&file), 1);
            BoltEditor::open(&file).unwrap().repair_branches(Path::new("x")).unwrap();
            assert_eq!((single_child_branches(&file), pairs(&file, b"key")), (0, before));
        }
    }

    #[test]
    fn what_does_not_belong_at_the_end_is_refused() {
        let file = file(&database());
        let pair = |key: &[u8]| (key.to_vec(), b"v".to_vec());
        assert!(BoltEditor::open(&file).unwrap().append(b"key", [pair(b"d")]).is_err());
        assert!(BoltEditor::open(&file).unwrap().append(b"key", [pair(b"f"), pair(b"e")]).is_err());
        assert!(BoltEditor::open(&file).unwrap().append(b"key", [pair(b"e"), pair(b"f")]).is_ok());
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(at in 0usize..8 * 4096, bytes: [u8; 4]) {
            let mut broken = database();
            broken[at..(at + 4).min(8 * 4096)].copy_from_slice(&bytes[..4.min(8 * 4096 - at)]);
            let file = file(&broken);
            if let Ok(mut editor) = BoltEditor::open(&file) {
                let _ = editor.bucket(b"members").map(|members| members.insert(b"k".to_vec(), vec![0; 2000]));
                let _ = editor.append(b"key", [(vec![0xff; 17], Vec::new())]);
                let _ = editor.write(Path::new("x"));
            }
            let _ = BoltEditor::open(&file).and_then(|editor| editor.repair_branches(Path::new("x")));
        }
    }
}
