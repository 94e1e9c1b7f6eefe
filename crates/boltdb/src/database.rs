//! Opens a bbolt database for reading, and answers queries about its buckets and pages.
//!
//! The database can be any [`ReadAt`]. This module never writes to it, and never allocates memory based on a size from
//! the file without checking that size first.

use std::collections::BTreeMap;

use crate::page;
use crate::page::{
    BUCKET_HEADER_BYTES, DatabaseCorruption, HEADER_BYTES, META_BYTES, MetaPage, PAGE_SIZES, PageKind, ReadAt,
    ReadError,
};
use crate::walk::{
    BucketLeaves, BucketVisitor, CONTINUE, KeyBounds, LeafLocation, MAX_BRANCH_BYTES, PageBitmap, RightEdge,
    TreeWalker, WalkFlow, WalkStats, read,
};

/// How the length of a file must relate to the length that its meta page specifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LengthCheck {
    /// The lengths must be equal, as in a snapshot.
    Exact,
    /// The file may be longer, because etcd preallocates space in its live database.
    AtLeast,
}

/// A read-only view of a bbolt database, as of its newest meta page.
#[derive(Debug)]
pub struct BoltDatabase<'a, I: ReadAt + ?Sized> {
    image: &'a I,
    meta: MetaPage,
}

impl<'a, I: ReadAt + ?Sized> BoltDatabase<'a, I> {
    /// Opens a database of `length` bytes. Both meta pages must be valid, although etcd silently accepts a file with
    /// only one valid meta page.
    ///
    /// # Errors
    /// Fails if a meta page is damaged, or if `length` does not satisfy the `wanted` check.
    pub fn open(image: &'a I, length: u64, wanted: LengthCheck) -> Result<Self, ReadError> {
        let first = read_meta(image, 0)?;
        let second = read_meta(image, u64::from(first.page_size))?;
        let meta = if second.transaction > first.transaction { second } else { first };
        if first.page_size != second.page_size {
            return Err(DatabaseCorruption::new(0, "the two meta pages differ in page size").into());
        }
        let needed = meta.length();
        let is_right = needed.is_some_and(|needed| match wanted {
            LengthCheck::Exact => length == needed,
            LengthCheck::AtLeast => length >= needed && length.is_multiple_of(u64::from(meta.page_size)),
        });
        if !is_right {
            return Err(DatabaseCorruption::new(
                length.min(needed.unwrap_or(length)),
                meta.length_mismatch_message(length),
            )
            .into());
        }
        Ok(Self { image, meta })
    }

    /// Opens a database at its newest valid meta page. Unlike with [`Self::open`], one valid meta page is enough, and
    /// the file may be longer than that page specifies.
    ///
    /// # Errors
    /// Fails if neither meta page is valid, or if the file is too short.
    pub fn open_newest(image: &'a I) -> Result<Self, ReadError> {
        let meta = newest_meta_page(image)?;
        let length = image.length().map_err(|source| ReadError::Io { offset: 0, source })?;
        // Check the length first, so that nothing is allocated for pages that the file does not have.
        if meta.length().is_none_or(|needed| needed > length) {
            return Err(DatabaseCorruption::new(length, meta.length_mismatch_message(length)).into());
        }
        Ok(Self { image, meta })
    }

    #[must_use]
    pub fn meta(&self) -> MetaPage {
        self.meta
    }

    /// Passes every bucket and pair to `visitor` in key order, and verifies the structure of the whole database.
    pub fn walk(&self, visitor: &mut impl BucketVisitor) -> Result<WalkStats, ReadError> {
        let mut walk = TreeWalker::new(self.image, self.meta)?;
        if walk.walk_buckets(self.meta.root, None, visitor)?.is_continue() {
            walk.check_freelist()?;
        }
        let used_pages = walk.visited.count();
        let free_pages = self.meta.high_water_mark - used_pages;
        Ok(WalkStats { used_pages, free_pages, single_child_branches: walk.single_child_branches })
    }

    /// Lists the leaves of a bucket. The list is empty if the bucket has no branch page. `bucket` is a value from
    /// [`Self::top_level`].
    pub fn leaves(&self, bucket: &[u8]) -> Result<BucketLeaves, ReadError> {
        let mut found = BucketLeaves::default();
        if let Some(root) = page::u64_at(bucket, 0).filter(|root| *root != 0) {
            TreeWalker::new(self.image, self.meta)?.collect_leaves(root, 0, &mut found)?;
        }
        Ok(found)
    }

    /// Returns the set of pages that are in use. This is fast because it skips the contents of leaves, so it does not
    /// verify the database.
    pub fn reachable_pages(&self) -> Result<PageBitmap, ReadError> {
        let mut walk = TreeWalker::new(self.image, self.meta)?;

        let _ = walk.walk_subtree(self.meta.root, &KeyBounds::default(), 0, &mut |walk, pair, offset| {
            let root = if pair.is_bucket { page::u64_at(pair.value, 0) } else { None };
            match root {
                Some(0) => Ok(CONTINUE),
                Some(root) => walk.mark_reachable_pages(root, 0).map(|()| CONTINUE),
                None => Err(DatabaseCorruption::new(offset, "the buckets do not match etcd's schema").into()),
            }
        })?;

        walk.check_freelist()?;
        Ok(walk.visited)
    }

    /// Passes the pairs of one top-level bucket to `visitor`, without the checks that [`Self::walk`] makes across
    /// buckets. Does nothing if the bucket does not exist.
    pub fn walk_bucket(&self, name: &[u8], visitor: &mut impl BucketVisitor) -> Result<(), ReadError> {
        let _ = TreeWalker::new(self.image, self.meta)?.walk_buckets(self.meta.root, Some(&[name]), visitor)?;
        Ok(())
    }

    /// Like [`Self::walk_bucket`], but skips the pages before the key `from`. `visitor` may get a few smaller keys.
    pub fn walk_bucket_from(
        &self,
        name: &[u8],
        from: &[u8],
        visitor: &mut impl BucketVisitor,
    ) -> Result<(), ReadError> {
        let Some(bucket) = self.top_level()?.remove(name) else { return Ok(()) };
        let mut walk = TreeWalker::new(self.image, self.meta)?;
        walk.first_key = from;
        walk.walk_bucket_pairs(&bucket, 0, visitor).map(drop)
    }

    /// Returns the last key in a top-level bucket. Only the few pages on the right edge of its tree are read.
    pub fn last_key(&self, name: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        let Some(bucket) = self.top_level()?.remove(name) else { return Ok(None) };
        self.right_edge(&bucket)?.leaf.last_key(self.image)
    }

    /// Returns the top-level buckets by name. Each value holds the bucket's root page, its sequence and any inline
    /// page.
    pub fn top_level(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ReadError> {
        const MAX_BUCKETS: usize = 1000;
        /// The size limit for a bucket's value. bbolt only stores a bucket inline if it fits into a quarter of a page
        /// (`maxInlineBucketSize` in `bucket.go`).
        const MAX_INLINE_BUCKET_BYTES: usize = 1 << 16;
        let mut buckets = BTreeMap::new();
        let mut walk = TreeWalker::new(self.image, self.meta)?;
        let _ = walk.walk_subtree(self.meta.root, &KeyBounds::default(), 0, &mut |_, pair, offset| {
            if !pair.is_bucket || buckets.len() == MAX_BUCKETS || pair.value.len() > MAX_INLINE_BUCKET_BYTES {
                return Err(DatabaseCorruption::new(offset, "the buckets do not match etcd's schema").into());
            }
            buckets.insert(pair.key.to_vec(), pair.value.to_vec());
            Ok(CONTINUE)
        })?;
        Ok(buckets)
    }

    /// Returns the path from the root of a bucket's tree to its last leaf. `bucket` is a value from
    /// [`Self::top_level`].
    pub fn right_edge(&self, bucket: &[u8]) -> Result<RightEdge, ReadError> {
        let mut walk = TreeWalker::new(self.image, self.meta)?;
        let mut next = page::u64_at(bucket, 0).unwrap_or_default();
        if next == 0 {
            let inline = bucket.get(BUCKET_HEADER_BYTES..).unwrap_or_default().to_vec();
            return Ok(RightEdge { branches: Vec::new(), leaf: LeafLocation::Inline(inline) });
        }
        let mut branches = Vec::new();
        loop {
            let mut buffer = Vec::new();
            let page = walk.open_page(next, branches.len(), &mut buffer)?;
            match page.header.kind {
                Some(PageKind::Leaf) => return Ok(RightEdge { branches, leaf: LeafLocation::Page(next, page) }),
                Some(PageKind::Branch) => {
                    walk.read_rest(&page, &mut buffer, MAX_BRANCH_BYTES)?;
                    let children = page::children(&buffer, page.header).map_err(|what| page.corruption(what))?;
                    next = children.last().map_or(0, |(_, child)| *child);
                    branches.push((buffer, page.header));
                }
                _ => return Err(page.corruption("a page is neither a branch nor a leaf page")),
            }
        }
    }

    /// Checks whether any of these top-level buckets contains a pair. Stops at the first pair.
    pub fn any_bucket_holds(&self, names: &[&[u8]]) -> Result<bool, ReadError> {
        let mut any = FirstPair;
        let mut walk = TreeWalker::new(self.image, self.meta)?;
        Ok(walk.walk_buckets(self.meta.root, Some(names), &mut any)?.is_break())
    }
}

/// Returns the newest valid meta page, without checking that the file is as long as that page specifies.
pub fn newest_meta_page<I: ReadAt + ?Sized>(image: &I) -> Result<MetaPage, ReadError> {
    let heads = [0].into_iter().chain(PAGE_SIZES.map(u64::from));
    // The offset of the second meta page is the page size. The first meta page may be damaged, so try every possible
    // size.
    let good = heads.filter_map(|offset| {
        let meta = read_meta(image, offset).ok()?;
        (offset == 0 || offset == u64::from(meta.page_size)).then_some(meta)
    });
    let meta = good.max_by_key(|meta| meta.transaction);
    Ok(meta.ok_or_else(|| DatabaseCorruption::new(0, "not a database: neither meta page can be read"))?)
}

fn read_meta<I: ReadAt + ?Sized>(image: &I, offset: u64) -> Result<MetaPage, ReadError> {
    let mut bytes = [0; HEADER_BYTES + META_BYTES];
    read(image, &mut bytes, offset)?;
    Ok(MetaPage::read(&bytes, offset)?)
}

/// A visitor that ends the walk at the first pair.
struct FirstPair;

impl BucketVisitor for FirstPair {
    fn pair(&mut self, _: &[u8], _: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
        Ok(WalkFlow::Break(()))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::page::LeafPair;
    use crate::page::tests::meta;
    use crate::walk::{BucketVisitor, MAX_WHOLE_LEAF_BYTES};

    const PAGE: usize = 4096;

    pub(crate) struct Ignore;

    impl BucketVisitor for Ignore {
        fn pair(&mut self, _: &[u8], _: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
            Ok(CONTINUE)
        }
    }

    fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
        file[at..at + bytes.len()].copy_from_slice(bytes);
    }

    /// Encodes a leaf or branch page. Each element is a key, a value or child page ID, and flags.
    fn page(id: u64, flags: u16, elements: &[(Vec<u8>, Vec<u8>, u32)], is_branch: bool) -> Vec<u8> {
        let mut page = vec![0; PAGE];
        put(&mut page, 0, &id.to_le_bytes());
        put(&mut page, 8, &flags.to_le_bytes());
        put(&mut page, 10, &u16::try_from(elements.len()).unwrap().to_le_bytes());
        let mut data = HEADER_BYTES + elements.len() * HEADER_BYTES;
        for (index, (key, value, flag)) in elements.iter().enumerate() {
            let at = HEADER_BYTES + index * HEADER_BYTES;
            let position = u32::try_from(data - at).unwrap();
            let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_le_bytes();
            if is_branch {
                put(&mut page, at, &position.to_le_bytes());
                put(&mut page, at + 4, &length(key));
                put(&mut page, at + 8, value);
            } else {
                put(&mut page, at, &flag.to_le_bytes());
                put(&mut page, at + 4, &position.to_le_bytes());
                put(&mut page, at + 8, &length(key));
                put(&mut page, at + 12, &length(value));
            }
            put(&mut page, data, key);
            data += key.len();
            if !is_branch {
                put(&mut page, data, value);
                data += value.len();
            }
        }
        page
    }

    /// Builds a database with the bucket `key`, which has a branch with two leaves, the inline bucket `meta`, and two
    /// free pages.
    pub fn database() -> Vec<u8> {
        let pairs =
            |names: &[&str]| names.iter().map(|name| ((*name).into(), b"value".to_vec(), 0)).collect::<Vec<_>>();
        let child = |id: u64| id.to_le_bytes().to_vec();
        let bucket = |root: u64| [root.to_le_bytes(), [0; 8]].concat();
        let inline = page(0, 2, &pairs(&["mark"]), false)[..HEADER_BYTES + HEADER_BYTES + 9].to_vec();
        let root = [("key".into(), bucket(4), 1), ("meta".into(), [bucket(0), inline].concat(), 1)];
        [
            meta(0, 6, 8, 3),
            meta(1, 7, 8, 3),
            vec![0xee; PAGE],
            page(3, 2, &root, false),
            page(4, 1, &[("a".into(), child(5), 0), ("c".into(), child(6), 0)], true),
            page(5, 2, &pairs(&["a", "b"]), false),
            page(6, 2, &pairs(&["c", "d"]), false),
            vec![0; PAGE],
        ]
        .concat()
    }

    /// Builds a database whose bucket `key` has three leaves under two branches. The second branch has a single child.
    pub(crate) fn with_single_child_branch() -> Vec<u8> {
        let leaf = |id, key: &str| page(id, 2, &[(key.into(), b"value".to_vec(), 0)], false);
        let child = |key: &str, id: u64| (key.into(), id.to_le_bytes().to_vec(), 0);
        [
            meta(0, 6, 9, 2),
            meta(1, 7, 9, 2),
            page(2, 2, &[("key".into(), [3u64.to_le_bytes(), [0; 8]].concat(), 1)], false),
            page(3, 1, &[child("a", 4), child("c", 5)], true),
            page(4, 1, &[child("a", 6), child("b", 7)], true),
            page(5, 1, &[child("c", 8)], true),
            leaf(6, "a"),
            leaf(7, "b"),
            leaf(8, "c"),
        ]
        .concat()
    }

    #[derive(Default)]
    struct Seen(Vec<String>);

    impl BucketVisitor for Seen {
        fn bucket(&mut self, name: &[u8], _: u64) -> Result<(), DatabaseCorruption> {
            self.0.push(String::from_utf8_lossy(name).into_owned());
            Ok(())
        }
        fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
            assert_eq!(value, b"value");
            self.0.push(format!("/{}", String::from_utf8_lossy(key)));
            Ok(CONTINUE)
        }
    }

    fn walk(bytes: &[u8]) -> Result<(Vec<String>, WalkStats), ReadError> {
        let mut seen = Seen::default();
        let database = BoltDatabase::open(bytes, bytes.len() as u64, LengthCheck::Exact)?;
        let walked = database.walk(&mut seen)?;
        Ok((seen.0, walked))
    }

    #[test]
    fn everything_is_seen_in_order_and_pages_are_counted() {
        let (seen, walked) = walk(&database()).unwrap();
        assert_eq!(seen, ["key", "/a", "/b", "/c", "/d", "meta", "/mark"]);
        assert_eq!(walked, WalkStats { used_pages: 6, free_pages: 2, single_child_branches: 0 });
        let bytes = database();
        let opened = BoltDatabase::open_newest(&bytes[..]).unwrap();
        assert!(opened.any_bucket_holds(&[b"meta"]).unwrap());
        assert!(!opened.any_bucket_holds(&[b"lease"]).unwrap());
        assert_eq!(opened.last_key(b"key").unwrap(), Some(b"d".to_vec()));
        assert_eq!(opened.last_key(b"meta").unwrap(), Some(b"mark".to_vec()));
        assert_eq!(opened.last_key(b"lease").unwrap(), None);
        let mut seen = Seen::default();
        opened.walk_bucket(b"meta", &mut seen).unwrap();
        assert_eq!(seen.0, ["meta", "/mark"]);
    }

    #[test]
    fn each_kind_of_damage_is_found_where_it_is() {
        let page_at = |id: usize| id * PAGE;
        let element_at = |id: usize, index: usize| page_at(id) + HEADER_BYTES + index * HEADER_BYTES;
        for (what, at, bytes, offset) in [
            ("checksum is wrong", 60, &[9][..], 0),
            ("checksum is wrong", page_at(1) + 60, &[9], page_at(1)),
            ("has the ID 9 in its header", page_at(5), &[9], page_at(5)),
            ("neither a branch nor a leaf", page_at(5) + 8, &[4], page_at(5)),
            ("does not start where the previous element ends", page_at(5) + 10, &[0xff, 0xff], page_at(5)),
            ("does not start where the previous element ends", element_at(6, 1) + 4, &[0xff, 0xff], page_at(6)),
            ("element table is truncated", element_at(6, 1), &[2], page_at(6)),
            ("extends past the end of the page", element_at(6, 1) + 12, &[0xff, 0xff], page_at(6)),
            // bbolt would panic with "zero-length inode key".
            ("has a key of 0 bytes", element_at(6, 1) + 8, &[0], page_at(6)),
            ("has a key of 65535 bytes", element_at(6, 1) + 8, &[0xff, 0xff], page_at(6)),
            ("has a key of 0 bytes", element_at(4, 1) + 4, &[0], page_at(4)),
            ("page 260 is referenced, but the last page is 7", page_at(5) + 12, &[0xff], page_at(5)),
            ("page 4294967300 is referenced", page_at(5) + 12, &[0xff; 4], page_at(5)),
            ("a page is 8192 bytes long, but uses only 60", page_at(6) + 12, &[1], page_at(6)),
            ("page 5 is referenced twice", element_at(4, 1) + 8, &[5], page_at(5)),
            ("keys are not in order", element_at(5, 1) + 32 - 16 + 6, b"0", page_at(5)),
            ("has no children", page_at(4) + 10, &[0], page_at(4)),
            ("not in any bucket", element_at(3, 0), &[0], page_at(3)),
        ] {
            let mut broken = database();
            put(&mut broken, at, bytes);
            match walk(&broken) {
                Err(ReadError::Damaged(finding)) => {
                    assert!(finding.what.contains(what), "{what}: {finding}");
                    assert_eq!(finding.offset, offset as u64, "{what}");
                }
                other => panic!("{what}: {other:?}"),
            }
        }
        let mut outside = database();
        put(&mut outside, element_at(4, 1) + 16 + 1, b"e");
        assert!(walk(&outside).is_err(), "the branch says e, the leaf has c");
        let short = database();
        assert!(walk(&short[..7 * PAGE]).is_err());
        assert!(walk(&[short.as_slice(), &[0; PAGE]].concat()).is_err(), "longer than it says");
    }

    /// Builds a database whose bucket `key` is a single leaf with two values of `bytes` bytes each.
    pub(crate) fn with_large_leaf(bytes: usize) -> Vec<u8> {
        let value = vec![7; bytes];
        let pairs = [b"a", b"b"].map(|key| LeafPair { key, value: &value, is_bucket: false });
        let mut leaf = page::leaf(3, &pairs, 4096).unwrap();
        leaf.resize(leaf.len().next_multiple_of(PAGE), 0);
        let root = [("key".into(), [3u64.to_le_bytes(), [0; 8]].concat(), 1)];
        let pages = 3 + (leaf.len() / PAGE) as u64;
        [meta(0, 6, pages, 2), meta(1, 7, pages, 2), page(2, 2, &root, false), leaf].concat()
    }

    #[test]
    fn large_leaves_are_read_one_element_at_a_time() {
        struct Sizes(Vec<usize>);
        impl BucketVisitor for Sizes {
            fn pair(&mut self, key: &[u8], value: &[u8], _: u64) -> Result<WalkFlow, DatabaseCorruption> {
                assert!(key.len() == 1 && value.iter().all(|byte| *byte == 7));
                self.0.push(value.len());
                Ok(CONTINUE)
            }
        }
        let mut sizes = Sizes(Vec::new());
        let bytes = with_large_leaf(MAX_WHOLE_LEAF_BYTES);
        let database = BoltDatabase::open(&bytes[..], bytes.len() as u64, LengthCheck::Exact).unwrap();
        database.walk(&mut sizes).unwrap();
        assert_eq!(sizes.0, [MAX_WHOLE_LEAF_BYTES; 2]);
        assert_eq!(database.last_key(b"key").unwrap(), Some(b"b".to_vec()));
        // An element that is larger than anything etcd writes is rejected based on the element table, without being
        // read.
        let mut bytes = bytes;
        put(&mut bytes, 3 * PAGE + HEADER_BYTES + 12, &u32::MAX.to_le_bytes());
        let database = BoltDatabase::open(&bytes[..], bytes.len() as u64, LengthCheck::Exact).unwrap();
        let found = database.walk(&mut Ignore).unwrap_err().to_string();
        assert!(found.contains("an element is 4294967296 bytes"), "{found}");
    }

    /// `ls` and a restore open a file before it is verified, so a size that the file claims must not cause an
    /// allocation.
    #[test]
    fn a_head_that_promises_more_than_the_file_has_is_refused_at_once() {
        let mut bytes = database();
        for id in 0..2 {
            put(&mut bytes, usize::try_from(id).unwrap() * PAGE, &meta(id, 6 + id, 1 << 33, 3));
        }
        assert!(
            BoltDatabase::open_newest(&bytes[..])
                .unwrap_err()
                .to_string()
                .contains("its meta page specifies 8589934592 pages")
        );
        assert_eq!(newest_meta_page(&bytes[..]).unwrap().high_water_mark, 1 << 33);
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic_or_walk_for_ever(at in 0usize..8 * PAGE, bytes: [u8; 4], cut in 0usize..8 * PAGE) {
            let mut broken = database();
            let end = (at + 4).min(broken.len());
            broken[at..end].copy_from_slice(&bytes[..end - at]);
            for bytes in [&broken[..], &broken[..cut]] {
                if let Ok(database) = BoltDatabase::open_newest(bytes) {
                    let _ = database.walk(&mut Ignore);
                    let _ = database.any_bucket_holds(&[b"key"]);
                    let _ = database.last_key(b"key");
                }
            }
        }
    }
}
