//! Reads the table of contents of the `.quorate.etcd` ELF section, in which `packaging/embed.sh` embeds etcd and
//! etcdctl.
//!
//! The section is not loaded into memory with the executable. It is located through the section headers, and read from
//! the file. It starts with a table of text lines, which ends with an empty line:
//!
//! ```text
//! quorate-etcd 1
//! version <etcd version, or "unknown">
//! sha256 <SHA-256 of the concatenated names and SHA-256 digests of all programs>
//! file <name> <size> <SHA-256> <compressed size>
//! file <name> <size> <SHA-256> <compressed size>
//! <empty line>
//! ```
//!
//! There is one `file` line for each program. Sizes are decimal numbers of bytes, and digests are hexadecimal. The
//! programs follow the table in the same order, each compressed separately with zstd.
//!
//! `version` describes the programs named `etcd` and `etcdctl`, which are the oldest version. The programs of a newer
//! version have names such as `3.6.18/etcd`. If there are several versions, every program except `etcd` is stored as a
//! difference from `etcd` (`zstd --patch-from`), which more than halves its size.
//!
//! Only 64-bit little-endian ELF files are supported, which covers every architecture that quorate runs on.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::str::FromStr;

use quorate_base::version::EtcdVersion;

const SECTION_NAME: &[u8] = b".quorate.etcd";
const TABLE_HEADER_LINE: &str = "quorate-etcd 1";
/// The maximum size of the table. With four programs, it has about 500 bytes.
const MAX_TABLE_BYTES: u64 = 4096;
/// The maximum number of ELF sections. An executable with debug information has about 50.
const MAX_SECTIONS: u16 = 1024;
const SECTION_HEADER_SIZE: u16 = 64;

/// The table of contents of the embedded programs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct EmbeddedPayload {
    /// The oldest version of etcd, or `unknown`.
    pub(super) version: String,
    /// The digest that identifies the payload. The programs are unpacked into a directory with this name.
    pub(super) sha256: String,
    pub(super) programs: Vec<PayloadProgram>,
}

/// One embedded program. `size` and `sha256` describe its uncompressed contents.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PayloadProgram {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) sha256: String,
    /// The offset of the compressed program in the ELF file.
    pub(super) offset: u64,
    pub(super) compressed_size: u64,
}

/// Finds the payload in an ELF file. Returns `None` if the file has no payload.
///
/// # Errors
/// Fails if the file cannot be read, is not a 64-bit little-endian ELF file, or has a malformed table.
pub(super) fn find(elf: &File) -> io::Result<Option<EmbeddedPayload>> {
    let Some((start, size)) = find_section(elf)? else { return Ok(None) };
    let mut text = vec![0; usize::try_from(size.min(MAX_TABLE_BYTES)).map_err(io::Error::other)?];
    elf.read_exact_at(&mut text, start)?;
    let length = text.windows(2).position(|pair| pair == b"\n\n").ok_or_else(malformed_table_error)?;
    let table = str::from_utf8(&text[..length]).map_err(|_| malformed_table_error())?;
    let payload = parse_table(table, start + length as u64 + 2).ok_or_else(malformed_table_error)?;
    match payload.programs.last() {
        Some(last) if last.offset.checked_add(last.compressed_size) == start.checked_add(size) => Ok(Some(payload)),
        _ => Err(malformed_table_error()),
    }
}

fn malformed_table_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the embedded etcd is damaged: its file table is malformed")
}

/// Parses the table. `offset` is the position of the first program in the file.
fn parse_table(table: &str, mut offset: u64) -> Option<EmbeddedPayload> {
    let mut lines = table.lines();
    if lines.next()? != TABLE_HEADER_LINE {
        return None;
    }
    let version = lines.next()?.strip_prefix("version ")?.to_owned();
    let sha256 = lines.next()?.strip_prefix("sha256 ").filter(|digest| is_sha256(digest))?.to_owned();
    let mut programs = Vec::new();
    for line in lines {
        let mut fields = line.strip_prefix("file ")?.split(' ');
        let program = PayloadProgram {
            name: fields.next().filter(|name| is_program_name(name))?.to_owned(),
            size: parse_number(fields.next())?,
            sha256: fields.next().filter(|digest| is_sha256(digest))?.to_owned(),
            compressed_size: parse_number(fields.next())?,
            offset,
        };
        offset = offset.checked_add(program.compressed_size)?;
        programs.push(program);
    }
    Some(EmbeddedPayload { version, sha256, programs })
}

fn parse_number<T: FromStr>(field: Option<&str>) -> Option<T> {
    field?.parse().ok()
}

/// Checks whether `name` is a file name, optionally below a version. This makes it safe to use in a path.
fn is_program_name(name: &str) -> bool {
    let (version, file) = name.split_once('/').unwrap_or(("3.0.0", name));
    version.parse::<EtcdVersion>().is_ok() && !file.is_empty() && file.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Checks whether `text` is a hexadecimal SHA-256 digest. This also makes it safe to use in a path.
fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the offset and size of the payload's section in the file. See `elf(5)`.
fn find_section(elf: &File) -> io::Result<Option<(u64, u64)>> {
    let mut header = [0; 64];
    elf.read_exact_at(&mut header, 0)?;
    // Check the magic number, the class (64-bit) and the byte order (little-endian).
    if header[..6] != *b"\x7fELF\x02\x01" {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a 64-bit little-endian ELF file"));
    }

    let table = u64_at(&header, 0x28);
    let entry_size = u16_at(&header, 0x3a);
    let count = u16_at(&header, 0x3c);
    let names = u16_at(&header, 0x3e);
    if count == 0 || names >= count || count > MAX_SECTIONS || entry_size != SECTION_HEADER_SIZE {
        return Ok(None);
    }

    let mut headers = vec![0; usize::from(count) * usize::from(entry_size)];
    elf.read_exact_at(&mut headers, table)?;
    let headers: Vec<&[u8]> = headers.chunks_exact(usize::from(entry_size)).collect();
    let place = |header: &[u8]| (u64_at(header, 0x18), u64_at(header, 0x20));
    let (names_start, names_size) = place(headers[usize::from(names)]);

    for header in headers {
        let name_at = u64::from(u32_at(header, 0));
        if name_at + SECTION_NAME.len() as u64 >= names_size {
            continue;
        }
        let mut name = [0; SECTION_NAME.len() + 1];
        elf.read_exact_at(&mut name, names_start.checked_add(name_at).ok_or_else(malformed_table_error)?)?;
        if name.strip_suffix(b"\0") == Some(SECTION_NAME) {
            return Ok(Some(place(header)));
        }
    }

    Ok(None)
}

fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from(u16_at(bytes, at)) | u32::from(u16_at(bytes, at + 2)) << 16
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const DIGEST: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

    fn table() -> String {
        format!(
            "{TABLE_HEADER_LINE}\nversion 3.5.29\nsha256 {DIGEST}\nfile etcd 70 {DIGEST} 5\nfile etcdctl 80 {DIGEST} 7\n\n"
        )
    }

    /// Builds an ELF file with a section called `name` that contains `content`.
    fn elf(name: &[u8], content: &[u8]) -> File {
        let names = [b"\0.shstrtab\0".as_slice(), name, b"\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"].concat();
        let content_at = 64 + names.len() as u64;
        let mut header = [0; 64];
        header[..6].copy_from_slice(b"\x7fELF\x02\x01");
        header[0x28..0x30].copy_from_slice(&(content_at + content.len() as u64).to_le_bytes());
        header[0x3a..0x40].copy_from_slice(&[64, 0, 3, 0, 1, 0]);
        let section = |name: u32, at: u64, size: usize| {
            let mut section = [0; 64];
            section[..4].copy_from_slice(&name.to_le_bytes());
            section[0x18..0x20].copy_from_slice(&at.to_le_bytes());
            section[0x20..0x28].copy_from_slice(&(size as u64).to_le_bytes());
            section
        };
        let sections = [section(0, 0, 0), section(1, 64, names.len()), section(11, content_at, content.len())].concat();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[header.as_slice(), &names, content, &sections].concat()).unwrap();
        file
    }

    fn content(table: &str) -> Vec<u8> {
        [table.as_bytes(), b"12345", b"1234567"].concat()
    }

    #[test]
    fn programs_are_found_where_they_lie() {
        let file = elf(SECTION_NAME, &content(&table()));
        let payload = find(&file).unwrap().unwrap();
        assert_eq!((payload.version.as_str(), payload.sha256.as_str()), ("3.5.29", DIGEST));
        let facts: Vec<_> = payload.programs.iter().map(|program| (program.name.as_str(), program.size)).collect();
        assert_eq!(facts, [("etcd", 70), ("etcdctl", 80)]);
        let mut bytes = [0; 7];
        file.read_exact_at(&mut bytes, payload.programs[1].offset).unwrap();
        assert_eq!(bytes, *b"1234567");
    }

    #[test]
    fn a_file_without_the_section_has_no_payload() {
        assert_eq!(find(&elf(b".quorate.etcx", b"")).unwrap(), None);
        assert_eq!(find(&File::open(std::env::current_exe().unwrap()).unwrap()).unwrap(), None);
    }

    #[test]
    fn a_damaged_table_is_an_error() {
        let good = table();
        for bad in [
            good.replace("etcd 1", "etcd 2"),
            good.replace("version", "versio"),
            good.replace(DIGEST, "../../.."),
            good.replace("file etcdctl", "file ../etcdctl"),
            good.replace(" 7\n", " 8\n"),
            good.replace(" 7\n", &format!(" {}\n", u64::MAX)),
            good.replace(" 5\n", " x\n"),
            good.replace("\n\n", "\n"),
            good.split_inclusive('\n').take(3).chain(["\n"]).collect(),
            String::new(),
        ] {
            assert!(find(&elf(SECTION_NAME, &content(&bad))).is_err(), "{bad}");
        }
        assert!(find(&elf(SECTION_NAME, b"")).is_err());
    }

    #[test]
    fn other_files_are_errors() {
        for bytes in [b"".as_slice(), b"#!/bin/sh\n", &[0; 64]] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(bytes).unwrap();
            assert!(find(&file).is_err());
        }
    }
}
