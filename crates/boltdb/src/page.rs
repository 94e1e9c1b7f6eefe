//! Parses and encodes individual bbolt pages.
//!
//! The format is defined in `internal/common` of go.etcd.io/bbolt, and is the same for etcd 3.4 to 3.7. All numbers are
//! little-endian.
//!
//! - Every page starts with a 16-byte header: ID (u64), flags (u16), element count (u16) and overflow (u32). The page
//!   extends over `overflow` additional pages.
//! - Pages 0 and 1 are meta pages. The header is followed by the magic number, version, page size and flags (u32 each).
//!   Then come the root page, sequence, freelist page, high-water mark and transaction ID (u64 each), and the FNV-1a-64
//!   hash of all these fields.
//! - In branch and leaf pages, the header is followed by a table of 16-byte elements.
//! - A branch element holds the position of its key relative to the element, the key length and the child page (u64).
//! - A leaf element holds its flags, the position of its key, the key length and the value length.
//! - A leaf element with flag 1 is a bucket. Its value is a root page and a sequence. If the root is 0, the bucket's
//!   only page follows inline in the value.

use std::{fmt, io};

pub use crate::read_at::ReadAt;

/// The size of a page header. Each entry in the element table has the same size.
pub const HEADER_BYTES: usize = 16;
/// The size of the fields that follow the header of a meta page.
pub const META_BYTES: usize = 64;
/// The size of the header of a bucket's value, which holds the root page and the sequence.
pub const BUCKET_HEADER_BYTES: usize = 16;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const BRANCH_PAGE_FLAG: u16 = 0x01;
const LEAF_PAGE_FLAG: u16 = 0x02;
const META_PAGE_FLAG: u16 = 0x04;
const FREELIST_PAGE_FLAG: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

/// The freelist page ID that marks a database without a stored freelist, such as any etcd database.
pub const NO_FREELIST: u64 = u64::MAX;
/// The possible page sizes in bytes. bbolt uses the page size of the operating system that created the file.
pub const PAGE_SIZES: [u32; 7] = [1024, 2048, 4096, 8192, 16384, 32768, 65536];

/// Damage that was found in a database, and its location.
#[derive(Debug, PartialEq, Eq)]
pub struct DatabaseCorruption {
    /// The byte offset in the file.
    pub offset: u64,
    /// A description of the damage.
    pub what: String,
}

impl DatabaseCorruption {
    pub fn new(offset: u64, what: impl Into<String>) -> Self {
        Self { offset, what: what.into() }
    }
}

impl fmt::Display for DatabaseCorruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at byte {}: {}", self.offset, self.what)
    }
}

impl std::error::Error for DatabaseCorruption {}

/// The reason why a database could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Damaged(#[from] DatabaseCorruption),
    /// The operating system reported an I/O error.
    #[error("cannot read at byte {offset}")]
    Io { offset: u64, source: io::Error },
    #[error("cancelled")]
    Cancelled,
}

/// The content of a meta page, which describes the database as of one transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetaPage {
    pub page_size: u32,
    /// The root page of the tree that lists the top-level buckets.
    pub root: u64,
    /// The sequence number of the root bucket, which etcd does not use.
    pub sequence: u64,
    /// The ID of the freelist page, or [`NO_FREELIST`].
    pub freelist: u64,
    /// The first page ID that has never been used, which is also the length of the database in pages.
    pub high_water_mark: u64,
    /// The transaction ID. The meta page with the higher ID is the current meta page.
    pub transaction: u64,
}

impl MetaPage {
    /// Parses and validates a meta page. `offset` is its position in the file, for error messages.
    pub fn read(page: &[u8], offset: u64) -> Result<Self, DatabaseCorruption> {
        let wrong = |what: &str| DatabaseCorruption::new(offset, format!("the meta page is damaged: {what}"));
        let meta = page.get(HEADER_BYTES..HEADER_BYTES + META_BYTES).ok_or_else(|| wrong("it is truncated"))?;
        let word = |at| u32_at(meta, at).unwrap_or_default();
        let long = |at| u64_at(meta, at).unwrap_or_default();

        if word(0) != MAGIC {
            return Err(wrong("its magic number is wrong"));
        }
        if word(4) != VERSION {
            return Err(wrong("its version is unknown"));
        }
        if long(56) != fnv_1a(&meta[..56]) {
            return Err(wrong("its checksum is wrong"));
        }

        let page_size = word(8);
        if !PAGE_SIZES.contains(&page_size) {
            return Err(wrong("its page size is invalid"));
        }

        Ok(Self {
            page_size,
            root: long(16),
            sequence: long(24),
            freelist: long(32),
            high_water_mark: long(40),
            transaction: long(48),
        })
    }

    /// Returns the length of the database in bytes, or `None` if the calculation overflows.
    #[must_use]
    pub fn length(&self) -> Option<u64> {
        self.high_water_mark.checked_mul(u64::from(self.page_size))
    }

    /// Returns the error message for a file of `length` bytes that does not match this meta page.
    pub(super) fn length_mismatch_message(&self, length: u64) -> String {
        let pages = self.high_water_mark;
        let size = self.page_size;
        format!("the database is {length} bytes long, but its meta page specifies {pages} pages of {size} bytes")
    }

    /// Encodes this meta page as the page `id`, which must be 0 or 1.
    #[must_use]
    pub fn page(&self, id: u64) -> Vec<u8> {
        let mut page = encode_header(id, META_PAGE_FLAG, 0, 0).to_vec();
        page.extend([MAGIC, VERSION, self.page_size, 0].into_iter().flat_map(u32::to_le_bytes));
        let longs = [self.root, self.sequence, self.freelist, self.high_water_mark, self.transaction];
        page.extend(longs.into_iter().flat_map(u64::to_le_bytes));
        let sum = fnv_1a(&page[HEADER_BYTES..]);
        page.extend(sum.to_le_bytes());
        page.resize(self.page_size as usize, 0);
        page
    }
}

fn encode_header(id: u64, kind: u16, count: u16, overflow: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&id.to_le_bytes());
    header[8..10].copy_from_slice(&kind.to_le_bytes());
    header[10..12].copy_from_slice(&count.to_le_bytes());
    header[12..].copy_from_slice(&overflow.to_le_bytes());
    header
}

/// Encodes the leaf page `id` with these pairs, without padding. Returns `None` if the pairs exceed the limits of the
/// format.
#[must_use]
pub fn leaf(id: u64, pairs: &[LeafPair<'_>], page_size: u32) -> Option<Vec<u8>> {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).ok();
    let bodies: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    let whole = HEADER_BYTES + pairs.len() * HEADER_BYTES + bodies;
    let overflow = u32::try_from(whole.div_ceil(page_size as usize).saturating_sub(1)).ok()?;
    let mut page = encode_header(id, LEAF_PAGE_FLAG, u16::try_from(pairs.len()).ok()?, overflow).to_vec();
    page.reserve(whole - HEADER_BYTES);
    let mut body = HEADER_BYTES + pairs.len() * HEADER_BYTES;
    for pair in pairs {
        let position = u32::try_from(body - page.len()).ok()?;
        let flags = if pair.is_bucket { IS_BUCKET } else { 0 };
        let fields = [flags, position, length(pair.key)?, length(pair.value)?];
        page.extend(fields.into_iter().flat_map(u32::to_le_bytes));
        body += pair.key.len() + pair.value.len();
    }
    for pair in pairs {
        page.extend_from_slice(pair.key);
        page.extend_from_slice(pair.value);
    }
    Some(page)
}

/// Encodes the branch page `id`, without padding. Each child is a key and a page ID. Returns `None` if the children
/// exceed the limits of the format.
#[must_use]
pub fn branch(id: u64, children: &[(&[u8], u64)], page_size: u32) -> Option<Vec<u8>> {
    let whole = HEADER_BYTES + children.len() * HEADER_BYTES + children.iter().map(|(key, _)| key.len()).sum::<usize>();
    let overflow = u32::try_from(whole.div_ceil(page_size as usize).saturating_sub(1)).ok()?;
    let mut page = encode_header(id, BRANCH_PAGE_FLAG, u16::try_from(children.len()).ok()?, overflow).to_vec();
    let mut body = HEADER_BYTES + children.len() * HEADER_BYTES;
    for (key, child) in children {
        page.extend(u32::try_from(body - page.len()).ok()?.to_le_bytes());
        page.extend(u32::try_from(key.len()).ok()?.to_le_bytes());
        page.extend(child.to_le_bytes());
        body += key.len();
    }
    for (key, _) in children {
        page.extend_from_slice(key);
    }
    Some(page)
}

/// Computes the 64-bit FNV-1a hash (<http://www.isthe.com/chongo/tech/comp/fnv/>).
fn fnv_1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The type of a page other than a meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageKind {
    Branch,
    Leaf,
    Freelist,
}

/// The header in the first 16 bytes of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageHeader {
    pub id: u64,
    /// The type of the page, or `None` if the flags indicate a meta page or are invalid.
    pub kind: Option<PageKind>,
    /// The number of elements in the page.
    pub count: u16,
    /// The number of additional pages that this page extends over.
    pub overflow: u32,
}

impl PageHeader {
    /// Parses the header at the start of `page`. Returns `None` if `page` is too short.
    #[must_use]
    pub fn read(page: &[u8]) -> Option<Self> {
        let kind = match u16_at(page, 8)? {
            BRANCH_PAGE_FLAG => Some(PageKind::Branch),
            LEAF_PAGE_FLAG => Some(PageKind::Leaf),
            FREELIST_PAGE_FLAG => Some(PageKind::Freelist),
            _ => None,
        };
        Some(Self { id: u64_at(page, 0)?, kind, count: u16_at(page, 10)?, overflow: u32_at(page, 12)? })
    }
}

/// A key and its value in a leaf page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafPair<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Whether the value describes a bucket.
    pub is_bucket: bool,
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..at + 2)?.try_into().ok().map(u16::from_le_bytes)
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..at + 4)?.try_into().ok().map(u32::from_le_bytes)
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes)
}

/// The maximum length of a key (`MaxKeySize` in bbolt).
const MAX_KEY_BYTES: u32 = 32768;

/// An entry in a page's element table, which locates one key and its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageElement {
    /// The offset of the key from the start of the page. The value follows the key.
    pub start: u64,
    /// The length of the key in bytes.
    pub key: u32,
    /// The length of the value in bytes. It is 0 in a branch page.
    pub value: u32,
    /// Whether the value describes a bucket. It is false in a branch page.
    pub is_bucket: bool,
    /// The ID of the child page. It is 0 in a leaf page.
    pub child: u64,
}

impl PageElement {
    /// Returns the offset in the page just after the value.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.start + u64::from(self.key) + u64::from(self.value)
    }
}

/// Iterates over the element table of a page, and checks that each entry is laid out as bbolt would write it.
///
/// bbolt stores the keys and values after the table, in order and without gaps (`WriteInodeToPage` in
/// `internal/common/inode.go`, or `write` in `node.go` before 1.4). It panics when it stores an empty key, or reads one
/// in `ReadInodeFromPage`.
#[derive(Clone, Copy, Debug)]
pub struct ElementTable<'p> {
    bytes: &'p [u8],
    kind: PageKind,
    count: usize,
    index: usize,
    next: u64,
}

impl<'p> ElementTable<'p> {
    /// Starts reading the `count` elements of a page. `bytes` must extend from the start of the page to at least the
    /// end of the table.
    #[must_use]
    pub fn new(bytes: &'p [u8], kind: PageKind, count: u16) -> Self {
        let count = usize::from(count);
        Self { bytes, kind, count, index: 0, next: Self::length(count) as u64 }
    }

    /// Returns the combined size in bytes of the page header and a table with `count` entries.
    #[must_use]
    pub const fn length(count: usize) -> usize {
        HEADER_BYTES + count * HEADER_BYTES
    }

    /// Returns the next entry, or `None` after the last entry.
    pub fn entry(&mut self) -> Result<Option<PageElement>, String> {
        if self.index == self.count {
            return Ok(None);
        }
        let index = self.index;
        let entry = self
            .parse_element(index)
            .ok_or_else(|| format!("a page's element table is truncated at element {index}"))?;
        if entry.start != self.next {
            return Err(format!("element {index} of a page does not start where the previous element ends"));
        }
        if entry.key == 0 || entry.key > MAX_KEY_BYTES {
            return Err(format!("element {index} of a page has a key of {} bytes", entry.key));
        }
        self.next = entry.end();
        self.index += 1;
        Ok(Some(entry))
    }

    /// Returns the number of bytes from the start of the page to the end of the last returned element.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.next
    }

    fn parse_element(&self, index: usize) -> Option<PageElement> {
        let at = HEADER_BYTES + index * HEADER_BYTES;
        let word = |skip: usize| u32_at(self.bytes, at + skip);
        let start = |position: u32| at as u64 + u64::from(position);
        if self.kind == PageKind::Branch {
            let child = u64_at(self.bytes, at + 8)?;
            return Some(PageElement { start: start(word(0)?), key: word(4)?, value: 0, is_bucket: false, child });
        }
        let flags = word(0).filter(|flags| flags & !IS_BUCKET == 0)?;
        Some(PageElement { start: start(word(4)?), key: word(8)?, value: word(12)?, is_bucket: flags != 0, child: 0 })
    }
}

/// Iterates over the key-value pairs of a leaf page that is in memory.
#[derive(Clone, Copy, Debug)]
pub struct LeafPairReader<'p> {
    table: ElementTable<'p>,
}

impl<'p> LeafPairReader<'p> {
    /// Starts reading the leaf `page`, whose parsed header is `header`.
    #[must_use]
    pub fn new(page: &'p [u8], header: PageHeader) -> Self {
        Self { table: ElementTable::new(page, PageKind::Leaf, header.count) }
    }

    /// Returns the next pair, or `None` after the last pair.
    pub fn pair(&mut self) -> Result<Option<LeafPair<'p>>, String> {
        let index = self.table.index;
        let Some(entry) = self.table.entry()? else { return Ok(None) };
        let body = slice(self.table.bytes, entry.start, entry.end());
        let (key, value) = body
            .and_then(|body| body.split_at_checked(entry.key as usize))
            .ok_or_else(|| format!("element {index} of a leaf page extends past the end of the page"))?;
        Ok(Some(LeafPair { key, value, is_bucket: entry.is_bucket }))
    }

    /// Returns the number of bytes from the start of the page to the end of the last returned pair.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.table.used()
    }
}

/// Parses a branch page that is in memory, and returns the key and the page ID of each child.
pub fn children(page: &[u8], header: PageHeader) -> Result<Vec<(&[u8], u64)>, String> {
    let mut table = ElementTable::new(page, PageKind::Branch, header.count);
    let mut children = Vec::with_capacity(usize::from(header.count));
    while let Some(entry) = table.entry()? {
        let key = slice(page, entry.start, entry.end());
        children.push((key.ok_or("an element of a branch page extends past the end of the page")?, entry.child));
    }
    match is_length_of(header, table.used(), page.len()) {
        _ if children.is_empty() => Err("a branch page has no children".into()),
        false => Err("a page is longer than its content".into()),
        true => Ok(children),
    }
}

/// Checks that a page of `length` bytes has no more overflow pages than bbolt would allocate for `used` bytes.
///
/// Up to version 1.3.5, bbolt allocates an extra page if the last page would be exactly full (`spill` in `node.go`), so
/// that case is accepted.
#[must_use]
pub fn is_length_of(header: PageHeader, used: u64, length: usize) -> bool {
    let page_size = length as u64 / (u64::from(header.overflow) + 1);
    u64::from(header.overflow) * page_size <= used
}

fn slice(bytes: &[u8], start: u64, end: u64) -> Option<&[u8]> {
    bytes.get(usize::try_from(start).ok()?..usize::try_from(end).ok()?)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn meta(id: u64, transaction: u64, high_water_mark: u64, root: u64) -> Vec<u8> {
        let meta = MetaPage { page_size: 4096, root, sequence: 0, freelist: NO_FREELIST, high_water_mark, transaction };
        meta.page(id)
    }

    #[test]
    fn a_head_is_read_and_its_faults_are_named() {
        let good = meta(1, 7, 8, 3);
        let expected = MetaPage {
            page_size: 4096,
            root: 3,
            sequence: 0,
            freelist: NO_FREELIST,
            high_water_mark: 8,
            transaction: 7,
        };
        assert_eq!(MetaPage::read(&good, 0), Ok(expected));
        for (at, what) in [(16, "magic number"), (20, "version"), (24, "checksum"), (75, "checksum")] {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(MetaPage::read(&bad, 4096).unwrap_err().to_string().contains(what), "{at}");
        }
        assert!(MetaPage::read(&good[..50], 0).is_err());
    }
}
