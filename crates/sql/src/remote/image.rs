//! Uploads, downloads and trims images. An image is the whole state as of one journal entry, stored in the database so
//! that older entries can be deleted.
//!
//! Each image is uploaded by a single owner, and is used only once it is complete. Its manifest has a checksum, which
//! every download verifies. All work is done in statements of bounded size, however large the data is.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use quorate_base::error::diagnostic;
use quorate_base::job::blocking;
use serde::{Deserialize, Serialize};

use super::entry::EntryBuilder;
use super::error::DatabaseError;
use super::journal::new_mark;
use super::lineage::{Lineage, REPLACEMENT_GAP};
use super::tables::{DatabaseResult, DatabaseTables, JournalEntry, JournalPosition, JournalSpan, StoredImage, part};

const MAX_PART_BYTES: usize = 1 << 20;
/// The limit on bytes that one statement deletes. MySQL's Group Replication rejects transactions above 150 MB.
const MAX_DELETE_BYTES: u64 = 32 << 20;
/// The number of image parts that one statement deletes.
const MAX_DELETE_PARTS: i64 = 16;
/// The limit on journal rows that one statement measures or deletes.
const MAX_SPAN_ROWS: i64 = 4096;
/// How many times each part is attempted, so that a transfer of thousands of parts survives a dropped connection.
const MAX_TRIES: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A failure to upload or download an image.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("cannot use the temporary file for a checkpoint of the database")]
    File(#[from] io::Error),
}

diagnostic! { ImageError [Database] {
    Self::File(_) => WriteFailed("check the free space in the data directory"),
}}

/// The metadata that is stored with an image. Images from earlier versions have no manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageManifest {
    /// The last journal entry that the image includes.
    pub position: JournalPosition,
    pub lineage: Lineage,
    /// For an image stored by a reset, the last entry of the local copy whose data the reset kept.
    pub same_data_as: Option<JournalPosition>,
    /// The number of changes that did not increase the revision. Together with the revision, this gives the Raft index.
    pub silent_changes: i64,
    /// The space that the data used in the uploader's copy.
    pub data_bytes: u64,
    /// The total size of the compressed parts.
    pub packed_bytes: u64,
    /// The SHA-256 of the compressed parts, in hexadecimal.
    pub sha256: String,
}

/// An image that is in the database, but not yet marked as complete.
#[derive(Clone, Debug)]
pub struct UploadedImage {
    pub manifest: ImageManifest,
    parts: i64,
}

/// Retries an idempotent operation after transient errors.
macro_rules! retried {
    ($operation:expr) => {{
        let mut tries = 1;
        loop {
            match $operation.await {
                Err(error) if error.is_transient() && tries < MAX_TRIES => tries += 1,
                done => break done,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }};
}

/// Reads the manifest of the image `seq`. Returns `None` if it is missing or cannot be parsed.
pub async fn manifest(tables: &mut dyn DatabaseTables, seq: i64) -> DatabaseResult<Option<ImageManifest>> {
    Ok(tables.image_part(seq, part::MANIFEST).await?.and_then(|text| serde_json::from_slice(&text).ok()))
}

/// Uploads the data parts of an image, and fills in their size and checksum in the manifest.
///
/// # Errors
/// [`DatabaseError::Conflict`] if another upload owns this sequence number.
pub async fn upload(
    tables: &mut dyn DatabaseTables,
    state: File,
    mut manifest: ImageManifest,
) -> Result<UploadedImage, ImageError> {
    let seq = manifest.position.seq;
    let owner = new_mark(tables)?.to_be_bytes();
    retried!(tables.add_image_part(seq, part::OWNER, &owner))?;
    if retried!(tables.image_part(seq, part::OWNER))?.is_none_or(|found| found != owner) {
        return Err(DatabaseError::Conflict(tables.place()).into());
    }

    let part_bytes = tables.connect().await?.min(MAX_PART_BYTES);
    let mut packed = zstd::stream::read::Encoder::new(state, 1)?;
    // Earlier versions do not read the manifest, but zstd checks this for them.
    packed.include_checksum(true)?;

    let mut hash = Context::new(&SHA256);
    let mut parts = 0;
    loop {
        let read_part = move || {
            let mut data = Vec::with_capacity(part_bytes);
            (&mut packed).take(part_bytes as u64).read_to_end(&mut data).map(|_| (data, packed))
        };
        let (data, rest) = blocking(read_part).await.map_err(io::Error::other)??;
        if data.is_empty() {
            manifest.sha256 = hex::encode(hash.finish());
            return Ok(UploadedImage { manifest, parts });
        }

        packed = rest;
        hash.update(&data);
        manifest.packed_bytes += data.len() as u64;

        // If the part exists, it was stored either by an earlier attempt of this upload, or by a server of an earlier
        // version.
        if !retried!(tables.add_image_part(seq, parts, &data))?
            && retried!(tables.image_part(seq, parts))?.is_none_or(|found| found != data)
        {
            return Err(DatabaseError::Conflict(tables.place()).into());
        }
        parts += 1;
    }
}

impl UploadedImage {
    /// Stores the manifest and marks the image as complete.
    pub(crate) async fn complete(&self, tables: &mut dyn DatabaseTables, cluster: u64) -> DatabaseResult<()> {
        let position = self.manifest.position;
        let text = serde_json::to_vec(&self.manifest).unwrap_or_default();
        tables.add_image_part(position.seq, part::MANIFEST, &text).await?;
        let is_complete = tables.complete_image(position, self.parts, cluster).await?;
        if is_complete { Ok(()) } else { Err(DatabaseError::Conflict(tables.place())) }
    }

    /// Makes this image the whole content of the database, and commits. The journal must be locked. The other
    /// servers then find their last entry gone, and fetch a new copy.
    pub async fn replace_everything(&self, tables: &mut dyn DatabaseTables, cluster: u64) -> DatabaseResult<()> {
        let position = self.manifest.position;
        let empty = EntryBuilder::default().finish(0);
        // Galera's locks do not reach other nodes. Taking the next sequence number makes an append on another node
        // conflict with this transaction.
        let newest = tables.newest().await?;
        if newest.seq >= position.seq || (newest.seq > 0 && !tables.append(newest, position.mark, &empty).await?) {
            return Err(DatabaseError::Conflict(tables.place()));
        }
        tables.restart_journal(&JournalEntry { position, data: empty }).await?;
        self.complete(tables, cluster).await?;
        trim_journal(tables, position.seq - 1, position.seq).await?;
        tables.commit().await
    }

    /// Replaces the database's content like [`Self::replace_everything`], but touches no row of the previous history,
    /// so concurrent appends cannot make it fail. The other servers keep appending until they detect the new entry, and
    /// then report those writes as missing from the cluster. The caller must trim the journal afterwards.
    pub async fn replace_without_lock(&self, tables: &mut dyn DatabaseTables, cluster: u64) -> DatabaseResult<()> {
        let position = self.manifest.position;
        if tables.newest().await?.seq >= position.seq {
            return Err(DatabaseError::Conflict(tables.place()));
        }
        tables.restart_journal(&JournalEntry { position, data: EntryBuilder::default().finish(0) }).await?;
        self.complete(tables, cluster).await?;
        tables.commit().await
    }
}

/// Chooses the journal position for data that replaces the database's content. It is far beyond any position that other
/// servers can reach in the meantime.
pub async fn replacement_position(
    tables: &mut dyn DatabaseTables,
    own: JournalPosition,
) -> DatabaseResult<JournalPosition> {
    let last_image = tables.image_extents().await?.last().map_or(0, |image| image.seq);
    let seq = tables.newest().await?.seq.max(last_image).max(own.seq) + REPLACEMENT_GAP;
    Ok(JournalPosition { seq, mark: new_mark(tables)? })
}

/// Unpacks an image into `target`, verifies it, and returns its manifest.
///
/// # Errors
/// [`DatabaseError::DamagedImage`] after asking the leader for a new image, or [`DatabaseError::Conflict`] if the
/// image was replaced during the download.
pub(crate) async fn download(
    tables: &mut dyn DatabaseTables,
    image: StoredImage,
    target: &File,
) -> Result<ImageManifest, ImageError> {
    if image.is_damaged {
        return Err(DatabaseError::DamagedImage(tables.place()).into());
    }
    match unpack(tables, image, target).await? {
        Some(manifest) => Ok(manifest),
        None => Err(report_damage(tables, image).await.into()),
    }
}

/// Asks the leader to replace an image that cannot be used, and returns the error to report.
pub(crate) async fn report_damage(tables: &mut dyn DatabaseTables, image: StoredImage) -> DatabaseError {
    let reported = async {
        if tables.newest_image().await?.is_none_or(|newest| newest.seq != image.seq) {
            return Ok(DatabaseError::Conflict(tables.place()));
        }
        tables.add_image_part(image.seq, part::DAMAGED, b"").await?;
        Ok(DatabaseError::DamagedImage(tables.place()))
    };
    reported.await.unwrap_or_else(|error| error)
}

/// Downloads and decompresses an image. Returns `None` if a part is missing or corrupt.
async fn unpack(
    tables: &mut dyn DatabaseTables,
    image: StoredImage,
    target: &File,
) -> Result<Option<ImageManifest>, ImageError> {
    let Some(mark) = tables.mark_of(image.seq).await? else { return Ok(None) };
    let position = JournalPosition { seq: image.seq, mark };
    let manifest = manifest(tables, image.seq).await?;

    let mut unpacked = zstd::stream::write::Decoder::new(target)?;
    let mut hash = Context::new(&SHA256);
    for part in 0..image.parts {
        let Some(data) = retried!(tables.image_part(image.seq, part))? else { return Ok(None) };
        hash.update(&data);
        match unpacked.write_all(&data).and_then(|()| unpacked.flush()) {
            // Any other error comes from zstd, not from the disk.
            Err(error) if error.raw_os_error().is_some() => return Err(error.into()),
            Err(_) => return Ok(None),
            Ok(()) => {}
        }
    }

    Ok(match manifest {
        Some(manifest) => {
            (manifest.position == position && manifest.sha256 == hex::encode(hash.finish())).then_some(manifest)
        }
        None => Some(ImageManifest { position, lineage: Lineage::starting_at(position), ..ImageManifest::default() }),
    })
}

/// Walks over a range of the journal in spans that one statement can handle.
struct JournalWalk {
    after: i64,
    until: i64,
    rows: i64,
}

impl JournalWalk {
    fn new(after: i64, until: i64) -> Self {
        Self { after, until, rows: 16 }
    }

    async fn next(&mut self, tables: &mut dyn DatabaseTables) -> DatabaseResult<Option<JournalSpan>> {
        loop {
            let Some(span) = tables.span(self.after, self.until, self.rows).await? else { return Ok(None) };
            if span.bytes > MAX_DELETE_BYTES && self.rows > 1 {
                self.rows = (self.rows / 4).max(1);
                continue;
            }
            if span.bytes < MAX_DELETE_BYTES / 4 {
                self.rows = (self.rows * 4).min(MAX_SPAN_ROWS);
            }
            self.after = span.last;
            return Ok(Some(span));
        }
    }
}

/// Adds up the sizes of the entries in `after + 1..=until`, but stops once they reach `enough`.
pub(crate) async fn journal_bytes(
    tables: &mut dyn DatabaseTables,
    after: i64,
    until: i64,
    enough: u64,
) -> DatabaseResult<u64> {
    let mut walk = JournalWalk::new(after, until);
    let mut bytes = 0;
    while bytes < enough
        && let Some(span) = walk.next(tables).await?
    {
        bytes += span.bytes;
    }
    Ok(bytes)
}

/// Deletes the entries up to `until`, provided that the image `kept` is complete.
///
/// The oldest entries are deleted first. An entry must never outlive its successor, or a server could append after it a
/// second time.
pub async fn trim_journal(tables: &mut dyn DatabaseTables, until: i64, kept: i64) -> DatabaseResult<()> {
    let mut walk = JournalWalk::new(0, until);
    let mut after = 0;
    while let Some(span) = walk.next(tables).await? {
        if !tables.delete_entries(after, span.last, kept).await? {
            return Err(DatabaseError::Conflict(tables.place()));
        }
        after = span.last;
    }
    Ok(())
}

/// Deletes the images before `kept`, including incomplete ones.
pub async fn trim_images(tables: &mut dyn DatabaseTables, kept: i64) -> DatabaseResult<()> {
    for image in tables.image_extents().await?.into_iter().filter(|image| image.seq < kept) {
        for step in 0..=image.last_part.max(0) / MAX_DELETE_PARTS {
            tables.delete_image_parts(image.seq, (step + 1) * MAX_DELETE_PARTS, Some(kept)).await?;
        }
    }
    Ok(())
}
