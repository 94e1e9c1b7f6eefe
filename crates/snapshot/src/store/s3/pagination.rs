//! Lists the objects in a bucket page by page, and guarantees that the listing ends however the store responds.
//!
//! A store that repeats continuation tokens, or sends empty or endless pages, could otherwise keep a command running
//! forever while its memory grows. This has been reproduced with crafted stores.

use std::collections::HashSet;
use std::hash::BuildHasher as _;

use crate::store::s3::error::{S3Error, S3ErrorKind};
use crate::store::s3::{Bucket, ListedObject, unquote_etag};

/// The maximum number of pages in a listing. Each page has up to 1,000 objects (Amazon S3 API reference,
/// `ListObjectsV2`), so this exceeds any plausible number of snapshots.
const MAX_PAGES: usize = 1_000;
/// The maximum total size of the keys, ETags and continuation tokens in a listing.
const MAX_LISTING_BYTES: usize = 64 << 20;
/// The maximum number of consecutive empty pages. S3 allows empty pages, but no real store sends many.
const MAX_EMPTY_PAGES: usize = 10;

/// The limits for a listing whose pages are not kept. They allow for ten years of segments, and for the long runs of
/// delete markers that pruning leaves in a versioned bucket.
const MAX_STREAMED_PAGES: usize = 50_000;
const MAX_EMPTY_STREAMED_PAGES: usize = 5_000;

/// Tracks the pages of one listing, and detects a listing that would never end.
#[derive(Debug, Default)]
struct PaginationGuard {
    /// True if the caller drops each page before it asks for the next page.
    is_streamed: bool,
    /// The hashes of the continuation tokens so far.
    tokens: HashSet<u64>,
    bytes: usize,
    empty: usize,
}

impl PaginationGuard {
    /// Records a page of `entries` entries and `bytes` bytes whose continuation token is `next`. Fails if the listing
    /// exceeds a limit or repeats a token.
    fn record_page(&mut self, entries: usize, bytes: usize, next: &str) -> Result<(), &'static str> {
        self.empty = if entries == 0 { self.empty + 1 } else { 0 };
        self.bytes += if self.is_streamed { 0 } else { bytes + next.len() };
        let (max_pages, max_empty) = if self.is_streamed {
            (MAX_STREAMED_PAGES, MAX_EMPTY_STREAMED_PAGES)
        } else {
            (MAX_PAGES, MAX_EMPTY_PAGES)
        };
        if self.bytes > MAX_LISTING_BYTES || self.tokens.len() >= max_pages {
            return Err("the listing has too many objects; check that etcd-s3-folder is correct");
        }
        if self.empty > max_empty {
            return Err("the object store keeps returning empty pages");
        }
        if !self.tokens.insert(self.tokens.hasher().hash_one(next)) {
            return Err("the object store keeps returning the same page");
        }
        Ok(())
    }
}

/// One page of a listing.
#[derive(Debug, Default)]
pub struct ObjectPage {
    pub objects: Vec<ListedObject>,
    /// The keys of the subfolders, each with its final slash.
    pub folders: Vec<String>,
}

/// A listing that is read one page at a time.
#[derive(Debug)]
pub struct ObjectPages {
    bucket: Bucket,
    prefix: String,
    /// True if objects in subfolders are omitted.
    within: bool,
    /// Only the keys that sort after this key are listed.
    after: Option<String>,
    /// The number of objects that the next request asks for, if it needs less than a full page.
    pub(crate) next_page_size: Option<i32>,
    token: Option<String>,
    is_done: bool,
    guard: PaginationGuard,
}

impl ObjectPages {
    /// Returns the next page, or `None` after the last page.
    ///
    /// # Errors
    /// If the request fails, or the listing does not end.
    pub async fn next(&mut self) -> Result<Option<ObjectPage>, S3Error> {
        if self.is_done {
            return Ok(None);
        }

        let bucket = &self.bucket;
        let prefix = self.prefix.as_str();
        let request = bucket.client.list_objects_v2().bucket(&bucket.target.bucket).prefix(prefix);
        let start_after = if self.token.is_some() { None } else { self.after.clone() };
        let request = request.set_start_after(start_after).set_max_keys(self.next_page_size.take());
        let request = request.set_delimiter(self.within.then(|| "/".to_owned()));
        let page = Box::pin(request.set_continuation_token(self.token.clone()).send()).await;
        let page = page.map_err(|error| bucket.request_error("list", prefix, &error))?;

        let folders = page.common_prefixes().iter().filter_map(|folder| folder.prefix().map(str::to_owned));
        let mut found = ObjectPage { objects: Vec::new(), folders: folders.collect() };
        let mut bytes = found.folders.iter().map(String::len).sum();
        for object in page.contents() {
            let Some(key) = object.key() else { continue };
            let Some(size) = object.size() else { continue };
            // Some stores also return keys that do not match the prefix exactly, or ignore `start-after`.
            if !key.starts_with(prefix) || Some(key) <= self.after.as_deref() {
                continue;
            }

            let etag = unquote_etag(object.e_tag());
            bytes += key.len() + etag.len() + size_of::<ListedObject>();
            found.objects.push(ListedObject {
                key: key.to_owned(),
                size: u64::try_from(size).unwrap_or(0),
                etag,
                is_cold: object.storage_class().is_some_and(|class| super::is_cold_class(class.as_str())),
                modified: object.last_modified().map_or(0, |at| u64::try_from(at.secs()).unwrap_or(0)),
            });
        }

        let next = if page.is_truncated() == Some(true) { page.next_continuation_token() } else { None };
        if let Some(next) = next {
            self.guard
                .record_page(page.contents().len() + page.common_prefixes().len(), bytes, next)
                .map_err(|why| S3Error::new("list", bucket.url(prefix), S3ErrorKind::InvalidResponse, why))?;
        }

        self.is_done = next.is_none();
        self.token = next.map(str::to_owned);
        Ok(Some(found))
    }

    async fn collect(mut self) -> Result<ObjectPage, S3Error> {
        let mut all = ObjectPage::default();
        while let Some(page) = self.next().await? {
            all.objects.extend(page.objects);
            all.folders.extend(page.folders);
        }
        Ok(all)
    }
}

impl Bucket {
    fn pages(&self, prefix: &str, within: bool) -> ObjectPages {
        let bucket = self.clone();
        let prefix = prefix.to_owned();
        let guard = PaginationGuard::default();
        ObjectPages { bucket, prefix, within, after: None, next_page_size: None, token: None, is_done: false, guard }
    }

    /// Returns all objects whose keys start with `prefix`. If `within` is true, objects in subfolders are omitted.
    ///
    /// # Errors
    /// If a request fails, or the listing does not end.
    pub async fn list(&self, prefix: &str, within: bool) -> Result<Vec<ListedObject>, S3Error> {
        Ok(self.pages(prefix, within).collect().await?.objects)
    }

    /// Returns the keys of the folders directly below `prefix`, each with its final slash.
    pub async fn list_folders(&self, prefix: &str) -> Result<Vec<String>, S3Error> {
        Ok(self.pages(prefix, true).collect().await?.folders)
    }

    /// Lists the keys that start with `prefix` and sort after `after`. There may be millions of them, so the caller
    /// must not keep all pages.
    #[must_use]
    pub fn stream_after(&self, prefix: &str, after: String) -> ObjectPages {
        let guard = PaginationGuard { is_streamed: true, ..PaginationGuard::default() };
        ObjectPages { after: Some(after), guard, ..self.pages(prefix, false) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_comes_to_an_end() {
        let mut listing = PaginationGuard::default();
        for page in 0..MAX_PAGES {
            assert!(
                listing.record_page(1000, 100_000, &page.to_string()).is_ok() == (page < MAX_LISTING_BYTES / 100_003),
                "{page}"
            );
        }
        let mut listing = PaginationGuard::default();
        assert!(listing.record_page(1, 1, "a").is_ok() && listing.record_page(1, 1, "b").is_ok());
        assert!(listing.record_page(1, 1, "a").is_err(), "in a circle");
        let mut listing = PaginationGuard::default();
        let fine = (0..=MAX_EMPTY_PAGES).filter(|page| listing.record_page(0, 0, &page.to_string()).is_ok()).count();
        assert_eq!(fine, MAX_EMPTY_PAGES);
    }

    #[test]
    fn a_streamed_listing_allows_for_years_of_segments() {
        let mut listing = PaginationGuard { is_streamed: true, ..PaginationGuard::default() };
        let fine =
            (0..=MAX_STREAMED_PAGES).filter(|page| listing.record_page(1000, 300_000, &page.to_string()).is_ok());
        assert_eq!(fine.count(), MAX_STREAMED_PAGES);
    }
}
