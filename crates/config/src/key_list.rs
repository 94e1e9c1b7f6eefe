//! Reads the text of a recipients file or an identity file.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use quorate_pki::backup;

use crate::encoding;

const MAX_KEY_LIST_BYTES: u64 = 256 << 10;

/// Reads a key list. A pipe is only allowed on the command line, where `--identity <(…)` keeps a key off the disk.
pub(super) fn read(path: &Path, allows_pipe: bool) -> Result<String, String> {
    let read = || {
        let mut bytes = Vec::new();
        let file = File::open(path).and_then(|file| file.take(MAX_KEY_LIST_BYTES + 1).read_to_end(&mut bytes));
        file.map(|_| bytes).map_err(|error| error.to_string())
    };
    let kind = std::fs::metadata(path).map_err(|error| error.to_string())?.file_type();
    let bytes = if kind.is_file() {
        read()?
    } else if allows_pipe && std::os::unix::fs::FileTypeExt::is_fifo(&kind) {
        quorate_base::host::read_pipe_once(path).map_err(|error| error.to_string())?
    } else {
        return Err("it is not a regular file".to_owned());
    };
    if bytes.len() as u64 > MAX_KEY_LIST_BYTES {
        return Err("it is larger than 256 KiB, which is too large for a list of keys".to_owned());
    }
    if backup::stream::is_encrypted(&bytes) || bytes.starts_with(b"-----BEGIN AGE") {
        return Err("it is encrypted itself. Decrypt it with age, for example: --identity <(age -d FILE)".to_owned());
    }
    encoding::decode(&bytes).map_err(|error| error.to_string())
}
