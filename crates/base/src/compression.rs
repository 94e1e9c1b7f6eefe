//! Identifies the compression of a snapshot from its first bytes, and recognises other formats that are mistaken for a
//! snapshot. This module does not compress or decompress anything.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

/// The compression format of a snapshot file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// Not compressed.
    #[default]
    Raw,
    /// A zip archive, as written by RKE2.
    Zip,
    Zstd,
    /// quorate reads gzip, because other tools and operators use it, but never writes it.
    Gzip,
}

impl Compression {
    /// Parses the name of a format that snapshots can be saved in, which is `zstd` or `zip`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        [Self::Zip, Self::Zstd].into_iter().find(|compression| compression.word() == name)
    }

    /// Returns the name of the format, or an empty string for [`Self::Raw`].
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Raw => "",
            Self::Zip => "zip",
            Self::Zstd => "zstd",
            Self::Gzip => "gzip",
        }
    }

    /// Detects the compression of a file that starts with `head`. Four bytes are enough. The magic numbers are from RFC
    /// 8878 (zstd), RFC 1952 (gzip) and APPNOTE.TXT 4.3.7 (zip).
    #[must_use]
    pub fn detect(head: &[u8]) -> Self {
        match head {
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => Self::Zip,
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            [0x1f, 0x8b, 8, ..] => Self::Gzip,
            _ => Self::Raw,
        }
    }

    /// Detects the compression of an open file by reading its first bytes.
    pub fn of_file(file: &File) -> io::Result<Self> {
        let mut head = [0; 4];
        let count = file.read_at(&mut head, 0)?;
        Ok(Self::detect(&head[..count]))
    }
}

/// The number of bytes at the start of a file that [`ForeignFormat::detect`] needs.
pub const FORMAT_DETECTION_BYTES: usize = 512;

/// A file format that quorate cannot read as a snapshot, although the file may contain a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForeignFormat {
    /// The name of the format with its article, such as "an xz archive".
    pub name: &'static str,
    /// The command that unpacks the file, if there is one.
    pub unpack: Option<UnpackCommand>,
}

/// A shell command that unpacks a [`ForeignFormat`]. It takes the file as its last argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnpackCommand {
    /// A command that writes the content to standard output.
    Stream(&'static str),
    /// `tar -xf`, which extracts the files of a tar archive regardless of its compression.
    Tar,
    /// A command that extracts the files of an archive.
    Files(&'static str),
}

/// The offset, magic number, name and unpack command of each binary format. The magic numbers are from each format's
/// specification or from `file` (magic(5)).
const BINARY_FORMATS: [(usize, &[u8], &str, Option<UnpackCommand>); 16] = [
    (0, b"\xfd7zXZ\0", "an xz archive", Some(UnpackCommand::Stream("xz -dc"))),
    (0, b"\x5d\0\0", "an lzma archive", Some(UnpackCommand::Stream("xz -dc"))),
    (0, b"BZh", "a bzip2 archive", Some(UnpackCommand::Stream("bzip2 -dc"))),
    (0, b"\x04\x22\x4d\x18", "an lz4 archive", Some(UnpackCommand::Stream("lz4 -dc"))),
    (0, b"\x02\x21\x4c\x18", "an lz4 archive", Some(UnpackCommand::Stream("lz4 -dc"))),
    (0, b"LZIP", "an lzip archive", Some(UnpackCommand::Stream("lzip -dc"))),
    (0, b"\x1f\x9d", "a compress (.Z) archive", Some(UnpackCommand::Stream("gzip -dc"))),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", Some(UnpackCommand::Files("7z x"))),
    (0, b"Rar!\x1a\x07", "a RAR archive", Some(UnpackCommand::Files("unrar x"))),
    (257, b"ustar", "a tar archive", Some(UnpackCommand::Tar)),
    (0, b"-----BEGIN PGP MESSAGE", "an encrypted file", Some(UnpackCommand::Stream("gpg -d"))),
    (0, b"age-encryption.org/", "an encrypted file", Some(UnpackCommand::Stream("age -d -i KEY-FILE"))),
    (0, b"-----BEGIN AGE ENCRYPTED FILE", "an encrypted file", Some(UnpackCommand::Stream("age -d -i KEY-FILE"))),
    (0, b"Salted__", "a file encrypted with openssl", None),
    (0, b"SQLite format 3\0", "an SQLite database", None),
    (0, b"version https://git-lfs", "a Git LFS pointer", None),
];

/// The lower-case prefixes and names of text documents that a web server or an object store may return instead of a
/// file.
const TEXT_FORMATS: [(&str, &str); 7] = [
    ("<!doctype html", "an HTML page"),
    ("<html", "an HTML page"),
    ("<?xml", "an XML document, possibly an error response from an object store"),
    ("<error", "an error response from an object store"),
    // See `pkg/types/event.go` in gardener/etcd-backup-restore.
    ("[{\"type\"", "an etcd-backup-restore delta file, which requires the preceding full backup"),
    ("[{\"", "a JSON document"),
    ("{\"", "a JSON document"),
];

impl ForeignFormat {
    /// Detects the format of a file that starts with `head`. [`FORMAT_DETECTION_BYTES`] bytes are enough. Returns
    /// `None` if the file may be a database.
    #[must_use]
    pub fn detect(head: &[u8]) -> Option<Self> {
        if head.is_empty() {
            return Some(Self { name: "empty", unpack: None });
        }
        // A bbolt database starts with the page ID 0 (bbolt, `page`), and the rest of that page may contain anything.
        if head.starts_with(&[0; 8]) {
            return None;
        }
        let is_here =
            |(at, magic, ..): &&(usize, &[u8], _, _)| head.get(*at..).is_some_and(|rest| rest.starts_with(magic));
        if let Some(&(_, _, name, unpack)) = BINARY_FORMATS.iter().find(is_here) {
            return Some(Self { name, unpack });
        }
        let text = String::from_utf8_lossy(head).trim_start_matches('\u{feff}').trim_start().to_lowercase();
        let answer = TEXT_FORMATS.iter().find(|(begins, _)| text.starts_with(begins)).map(|(_, name)| *name);
        let is_text = || {
            std::str::from_utf8(head).is_ok_and(|text| !text.contains(|c: char| c.is_control() && !c.is_whitespace()))
        };
        answer.or_else(|| is_text().then_some("a text file")).map(|name| Self { name, unpack: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_are_recognised_by_their_first_bytes() {
        let tar = [&b"db"[..], &[0; 255], b"ustar\x0000"].concat();
        for (head, compression, name) in [
            (&b"PK\x03\x04"[..], Compression::Zip, None),
            (b"\x28\xb5\x2f\xfd", Compression::Zstd, None),
            (b"\x1f\x8b\x08\x00", Compression::Gzip, None),
            (b"\xfd7zXZ\0\0", Compression::Raw, Some("an xz archive")),
            (b"\x5d\0\0\x80\0", Compression::Raw, Some("an lzma archive")),
            (b"BZh91AY&SY", Compression::Raw, Some("a bzip2 archive")),
            (&tar, Compression::Raw, Some("a tar archive")),
            (b"\n <!DOCTYPE HTML>", Compression::Raw, Some("an HTML page")),
            (b"<?xml version=\"1.0\"?><Error>", Compression::Raw, Some(TEXT_FORMATS[2].1)),
            (b"", Compression::Raw, Some("empty")),
            (b"404 page not found\n", Compression::Raw, Some("a text file")),
            // A database, and an unknown format.
            (&[&[0; 257][..], b"ustar"].concat(), Compression::Raw, None),
            (b"hello\x01", Compression::Raw, None),
        ] {
            let foreign = ForeignFormat::detect(head).filter(|_| compression == Compression::Raw);
            assert_eq!((Compression::detect(head), foreign.map(|found| found.name)), (compression, name), "{head:?}");
        }
        assert_eq!(Compression::named("gzip"), None, "snapshots are not saved with it");
    }
}
