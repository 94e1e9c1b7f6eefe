//! Replaces single gRPC responses in an HTTP/2 connection that is otherwise forwarded unchanged.
//!
//! Only the frame headers are parsed (RFC 9113, section 4.1), which costs far less than terminating HTTP/2. A response
//! can be replaced if it fills the first DATA frame of its stream, as any small response does unless flow control
//! splits it. Both ends count the bytes of DATA frames, so the client's next `WINDOW_UPDATE` is corrected by the
//! difference.
//!
//! A split response cannot be held back, because the server sends the rest only after the client has received the first
//! part. If it should have been replaced, its last byte is dropped instead. That fails the request, but leaves the
//! connection and its other streams intact.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::atomic::{AtomicI64, Ordering};

const HEADER_BYTES: usize = 9;
/// The length of the prefix of a gRPC message, which is a compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// The largest frame payload that every HTTP/2 client accepts.
const MAX_PAYLOAD_BYTES: usize = 16_384;
/// The largest message that is inspected, including its prefix. It is enough for a list of a hundred members.
const MAX_MESSAGE_BYTES: usize = 32_768;
/// Limits the memory for streams that the client has reset before the end of their first message.
const MAX_NEW_STREAMS: usize = 4096;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 0x1;
const PADDED: u8 = 0x8;

#[derive(Clone, Copy)]
pub(super) struct FrameHeader {
    length: usize,
    kind: u8,
    flags: u8,
    stream: u32,
}

/// Selects and changes the frames that flow in one direction.
pub(super) trait FrameEditor {
    /// Checks whether [`Self::edit`] needs the frame's payload. This is called once for each frame.
    fn wants(&mut self, frame: FrameHeader) -> bool;
    /// Returns a new payload, or `None` to keep `payload`.
    fn edit(&mut self, frame: FrameHeader, payload: &[u8]) -> Option<Vec<u8>>;
}

/// Finds the frames in a stream of bytes, and passes them to an editor.
pub(super) struct FrameScanner<E> {
    editor: E,
    /// The number of bytes before the next frame header.
    skip: usize,
    /// Whether the buffer begins with a frame that the editor wants, but that has not arrived completely.
    is_waiting: bool,
}

impl<E: FrameEditor> FrameScanner<E> {
    /// Creates a scanner for a stream whose first frame follows `preface` bytes.
    pub(super) const fn new(editor: E, preface: usize) -> Self {
        Self { editor, skip: preface, is_waiting: false }
    }

    /// Edits `buffer` in place, and returns how many of its bytes can be forwarded. The caller must remove those bytes,
    /// and append new bytes to the rest.
    pub(super) fn scan(&mut self, buffer: &mut Vec<u8>) -> usize {
        let mut at = 0;
        loop {
            let skipped = self.skip.min(buffer.len() - at);
            at += skipped;
            self.skip -= skipped;

            let Some(&[l0, l1, l2, kind, flags, stream @ ..]) = buffer[at..].first_chunk::<HEADER_BYTES>() else {
                return at;
            };
            let length = u32::from_be_bytes([0, l0, l1, l2]) as usize;
            let frame = FrameHeader { length, kind, flags, stream: u32::from_be_bytes(stream) & 0x7fff_ffff };
            self.skip = HEADER_BYTES + length;

            if !std::mem::take(&mut self.is_waiting) && !self.editor.wants(frame) {
                continue;
            }

            let payload = at + HEADER_BYTES..at + self.skip;
            if payload.end > buffer.len() {
                self.skip = 0;
                self.is_waiting = true;
                return at;
            }

            if let Some(edited) = self.editor.edit(frame, &buffer[payload.clone()]) {
                buffer[at..at + 3].copy_from_slice(&(edited.len() as u64).to_be_bytes()[5..]);
                self.skip = HEADER_BYTES + edited.len();
                buffer.splice(payload, edited);
            }
        }
    }
}

/// How many more bytes of DATA the client has received than the server has sent. It can be negative.
#[derive(Default)]
pub(super) struct WindowOffset(AtomicI64);

/// Replaces the first message of each response, if `rewrite` returns a replacement.
pub(super) struct ResponseEditor<'a, F> {
    rewrite: F,
    /// Checks whether `rewrite` could replace a message that begins with these bytes. Other messages are not copied.
    may_rewrite: fn(&[u8]) -> bool,
    offset: &'a WindowOffset,
    /// The streams whose first message is not complete yet, with the part that has been forwarded.
    new_streams: BTreeMap<u32, Vec<u8>>,
}

impl<'a, F> ResponseEditor<'a, F> {
    pub(super) const fn new(rewrite: F, may_rewrite: fn(&[u8]) -> bool, offset: &'a WindowOffset) -> Self {
        Self { rewrite, may_rewrite, offset, new_streams: BTreeMap::new() }
    }
}

impl<F: Fn(&[u8]) -> Option<Vec<u8>>> FrameEditor for ResponseEditor<'_, F> {
    fn wants(&mut self, frame: FrameHeader) -> bool {
        match frame.kind {
            HEADERS if frame.flags & END_STREAM == 0 => {
                if self.new_streams.len() >= MAX_NEW_STREAMS {
                    self.new_streams.pop_first();
                }
                self.new_streams.insert(frame.stream, Vec::new());
                false
            }
            DATA if frame.flags & PADDED == 0 && frame.length <= MAX_MESSAGE_BYTES => {
                self.new_streams.contains_key(&frame.stream)
            }
            DATA | HEADERS => {
                self.new_streams.remove(&frame.stream);
                false
            }
            _ => false,
        }
    }

    fn edit(&mut self, frame: FrameHeader, payload: &[u8]) -> Option<Vec<u8>> {
        let mut parts = self.new_streams.remove(&frame.stream)?;
        let is_split = !parts.is_empty();
        if is_split {
            parts.extend_from_slice(payload);
        }
        let received = if is_split { parts.as_slice() } else { payload };

        let Some((&[is_compressed, length @ ..], message)) = received.split_first_chunk::<PREFIX_BYTES>() else {
            self.new_streams.insert(frame.stream, received.to_vec());
            return None;
        };
        let length = u32::from_be_bytes(length) as usize;
        if !(message.len()..=MAX_MESSAGE_BYTES - PREFIX_BYTES).contains(&length) {
            return None;
        }

        if message.len() < length {
            if is_compressed != 0 || (self.may_rewrite)(message) {
                self.new_streams.insert(frame.stream, received.to_vec());
            }
            return None;
        }

        // gRPC allows an uncompressed message on a stream that uses compression.
        let rewritten = if is_compressed == 0 { (self.rewrite)(message) } else { (self.rewrite)(&gunzip(message)?) }?;
        let edited = if is_split || PREFIX_BYTES + rewritten.len() > MAX_PAYLOAD_BYTES {
            payload.split_last()?.1.to_vec()
        } else {
            [&[0][..], &u32::try_from(rewritten.len()).ok()?.to_be_bytes(), &rewritten].concat()
        };

        let growth = i64::try_from(edited.len()).ok()? - i64::try_from(payload.len()).ok()?;
        self.offset.0.fetch_add(growth, Ordering::Relaxed);
        Some(edited)
    }
}

/// Decompresses a message, unless it is too large to be inspected. etcd supports no other compression than gzip.
fn gunzip(message: &[u8]) -> Option<Vec<u8>> {
    let mut plain = Vec::new();
    flate2::bufread::GzDecoder::new(message).take(MAX_MESSAGE_BYTES as u64).read_to_end(&mut plain).ok()?;
    (plain.len() < MAX_MESSAGE_BYTES).then_some(plain)
}

/// Corrects the client's updates of the connection's flow-control window. A stream's own window needs no correction,
/// because the stream ends after a replaced response.
pub(super) struct WindowEditor<'a>(pub(super) &'a WindowOffset);

impl FrameEditor for WindowEditor<'_> {
    fn wants(&mut self, frame: FrameHeader) -> bool {
        frame.kind == WINDOW_UPDATE && frame.stream == 0 && frame.length == size_of::<u32>()
    }

    fn edit(&mut self, _: FrameHeader, payload: &[u8]) -> Option<Vec<u8>> {
        let offset = Some(self.0.0.load(Ordering::Relaxed)).filter(|offset| *offset != 0)?;
        let increment = i64::from(u32::from_be_bytes(payload.try_into().ok()?) & 0x7fff_ffff);
        // An increment of zero is a protocol error, so the rest of the offset waits for the next update.
        let corrected = (increment - offset).clamp(1, i32::MAX.into());
        self.0.0.fetch_sub(increment - corrected, Ordering::Relaxed);
        Some(u32::try_from(corrected).ok()?.to_be_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u64).to_be_bytes()[5..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    }

    fn data(stream: u32, message: &[u8]) -> Vec<u8> {
        frame(DATA, 0, stream, &[&[0], &(message.len() as u64).to_be_bytes()[4..], message].concat())
    }

    fn forward(editor: impl FrameEditor, preface: usize, input: &[u8], read_size: usize) -> Vec<u8> {
        let (mut scanner, mut buffer, mut output) = (FrameScanner::new(editor, preface), Vec::new(), Vec::new());
        for read in input.chunks(read_size) {
            buffer.extend_from_slice(read);
            let ready = scanner.scan(&mut buffer);
            output.extend(buffer.drain(..ready));
        }
        output
    }

    #[test]
    fn only_the_first_message_of_a_stream_is_replaced_however_the_bytes_arrive() {
        let responses = |first: &[u8]| {
            let headers = |stream| frame(HEADERS, 0, stream, b"h");
            let split = frame(DATA, 0, 5, b"\0\0\0\0\x09list");
            let trailers = frame(HEADERS, END_STREAM, 1, b"t");
            let later = data(3, b"list");
            [headers(1), headers(3), data(3, b"other"), data(1, first), later, trailers, headers(5), split].concat()
        };
        for replacement in [&b"a longer list"[..], b"l"] {
            for read_size in 1..responses(b"list").len() {
                let offset = WindowOffset::default();
                let rewrite = |message: &[u8]| (message == b"list").then(|| replacement.to_vec());
                let output =
                    forward(ResponseEditor::new(rewrite, |_| true, &offset), 0, &responses(b"list"), read_size);
                assert_eq!(output, responses(replacement), "{read_size}");
                assert_eq!(offset.0.into_inner() + 4, i64::try_from(replacement.len()).unwrap());
            }
        }
    }

    #[test]
    fn message_that_cannot_be_replaced_is_never_completed() {
        let responses = |list: &[u8], size: usize| {
            let mut frames = [frame(HEADERS, 0, 1, b"h"), frame(HEADERS, 0, 3, b"h")].concat();
            let mut parts = list.chunks(size);
            for other in b"\0\0\0\0\x04keys".chunks(size) {
                frames.extend(frame(DATA, 0, 1, parts.next().unwrap_or_default()));
                frames.extend(frame(DATA, 0, 3, other));
            }
            frames
        };
        let list = b"\0\0\0\0\x04list";
        for size in 1..=list.len() {
            let offset = WindowOffset::default();
            let new_length = if size == list.len() { MAX_PAYLOAD_BYTES } else { 1 };
            let rewrite = |message: &[u8]| (message == b"list").then(|| vec![0; new_length]);
            let output = forward(ResponseEditor::new(rewrite, |_| true, &offset), 0, &responses(list, size), 7);
            assert_eq!(output, responses(&list[..8], size), "{size}");
            assert_eq!(offset.0.into_inner(), -1);
        }
    }

    #[test]
    fn compressed_message_is_replaced_or_never_completed() {
        let mut packed = Vec::new();
        flate2::bufread::GzEncoder::new(&b"list"[..], flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
        let message = [&[1], &(packed.len() as u64).to_be_bytes()[4..], &packed].concat();
        let split = |message: &[u8]| [frame(DATA, 0, 1, &message[..9]), frame(DATA, 0, 1, &message[9..])].concat();
        for (sent, received) in
            [(frame(DATA, 0, 1, &message), data(1, b"new")), (split(&message), split(&message[..message.len() - 1]))]
        {
            let (offset, headers) = (WindowOffset::default(), frame(HEADERS, 0, 1, b"h"));
            let rewrite = |message: &[u8]| (message == b"list").then(|| b"new".to_vec());
            let output =
                forward(ResponseEditor::new(rewrite, |_| false, &offset), 0, &[&headers[..], &sent].concat(), 7);
            assert_eq!(output, [headers, received].concat());
        }
    }

    #[test]
    fn window_updates_make_up_for_replaced_bytes() {
        let requests = |increments: [u32; 2]| {
            let update = |stream, increment: u32| frame(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
            [b"preface".to_vec(), update(1, 10), update(0, increments[0]), data(1, b"x"), update(0, increments[1])]
                .concat()
        };
        for (offset, expected) in [(0, [10, 10]), (3, [7, 10]), (-3, [13, 10]), (12, [1, 7])] {
            for read_size in [1, 7, 1000] {
                let offset = WindowOffset(offset.into());
                assert_eq!(forward(WindowEditor(&offset), 7, &requests([10, 10]), read_size), requests(expected));
                assert_eq!(offset.0.into_inner(), 0);
            }
        }
    }
}
