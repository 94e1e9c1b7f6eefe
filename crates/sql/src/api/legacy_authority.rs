//! Lets programs that were built with the Go client 3.5.0 use the HTTP/2 server.
//!
//! That client sends `:authority: #initially=[…]`. etcd ignores the header, but the `h2` library resets the stream,
//! because the value is not a URI authority. This filter replaces such a value before the library sees it. The
//! replacement has the same decoded length, so both sides keep the same size for their header tables (RFC 7541, 4.1).
//! After the first request of any other client, the filter only passes bytes through.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 1;
const PADDED_FLAG: u8 = 0x08;
const PRIORITY_FLAG: u8 = 0x20;
/// The default limit on the payload of a frame.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
/// The index of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// The number of codes of each length in HPACK's Huffman code, starting with one bit (RFC 7541, appendix B). The code
/// is canonical, so this is enough to find where each symbol ends.
const CODES_PER_LENGTH: [u32; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];

/// A client's connection, from which requests are read with a valid `:authority`.
pub(super) struct AuthorityFilter<S> {
    stream: S,
    /// Bytes that were received but have not been passed on.
    input: BytesMut,
    /// How many of the next bytes are passed on unchanged.
    cleared: usize,
    state: FilterState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FilterState {
    AwaitingPreface,
    AwaitingRequest,
    /// The client sends the header again whenever it has dropped out of the header table.
    Filtering,
    Off,
}

impl<S> AuthorityFilter<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, input: BytesMut::new(), cleared: 0, state: FilterState::AwaitingPreface }
    }

    /// Inspects the start of `input`. Returns false if that needs more bytes.
    fn inspect(&mut self) -> bool {
        if self.state == FilterState::AwaitingPreface {
            if self.input.starts_with(PREFACE) {
                self.cleared = PREFACE.len();
                self.state = FilterState::AwaitingRequest;
            } else if !PREFACE.starts_with(&self.input) {
                self.state = FilterState::Off;
            }
            return self.state != FilterState::AwaitingPreface;
        }

        let Some(&[high, middle, low, kind, ..]) = self.input.first_chunk::<FRAME_HEADER_BYTES>() else { return false };
        let payload = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        let mut length = FRAME_HEADER_BYTES + payload;

        if kind == HEADERS_FRAME && payload <= MAX_PAYLOAD_BYTES {
            let Some(frame) = self.input.get(..length) else { return false };
            if let Some(mut replaced) = replace_authority(frame) {
                let rest = self.input.split_off(length);
                length = replaced.len();
                self.state = FilterState::Filtering;
                replaced.extend_from_slice(&rest);
                self.input = replaced;
            } else if self.state == FilterState::AwaitingRequest {
                self.state = FilterState::Off;
            }
        }

        self.cleared = length;
        true
    }
}

/// Returns a HEADERS frame with its `:authority` replaced, or `None` if it has no value that starts with `#`.
fn replace_authority(frame: &[u8]) -> Option<BytesMut> {
    let flags = *frame.get(4)?;
    let skipped = usize::from(flags & PADDED_FLAG != 0) + if flags & PRIORITY_FLAG == 0 { 0 } else { 5 };
    let mut rest = frame.get(FRAME_HEADER_BYTES + skipped..)?;

    // RFC 7541 defines these bit patterns in section 6.
    loop {
        let (prefix_bits, is_literal) = match *rest.first()? {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = read_integer(&mut rest, prefix_bits)?;
        if !is_literal {
            continue;
        }
        if index == AUTHORITY_INDEX {
            break;
        }
        if index == 0 {
            read_string(&mut rest)?;
        }
        read_string(&mut rest)?;
    }

    let before = frame.get(..frame.len() - rest.len())?;
    let is_huffman = *rest.first()? >= 0x80;
    let length = match read_string(&mut rest)? {
        // The code of `#` is 0xffa.
        value @ [0xff, 0xa0..=0xaf, ..] if is_huffman => count_symbols(value),
        value @ [b'#', ..] if !is_huffman => value.len(),
        _ => return None,
    };

    let mut replaced = BytesMut::from(before);
    write_length(&mut replaced, length);
    replaced.resize(replaced.len() + length, b'x');
    replaced.extend_from_slice(rest);

    let payload = Some(replaced.len() - FRAME_HEADER_BYTES).filter(|payload| *payload <= MAX_PAYLOAD_BYTES)?;
    replaced.get_mut(1..3)?.copy_from_slice(&u16::try_from(payload).ok()?.to_be_bytes());
    Some(replaced)
}

/// Reads an integer that starts in the low `prefix_bits` bits of the next byte (RFC 7541, 5.1).
fn read_integer(bytes: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let max_prefix = (1 << prefix_bits) - 1;
    let mut value = usize::from(bytes.try_get_u8().ok()?) & max_prefix;
    if value < max_prefix {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = bytes.try_get_u8().ok()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn read_string<'b>(bytes: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = read_integer(bytes, 7)?;
    bytes.split_off(..length)
}

/// Writes the length of a string that is not Huffman-coded.
fn write_length(output: &mut BytesMut, length: usize) {
    let low_bits = |value: usize| value.to_le_bytes()[0] & 0x7f;
    output.extend([low_bits(length.min(0x7f))]);
    let Some(mut rest) = length.checked_sub(0x7f) else { return };
    while rest >= 0x80 {
        output.extend([low_bits(rest) | 0x80]);
        rest >>= 7;
    }
    output.extend([low_bits(rest)]);
}

/// Returns the decoded length of a Huffman-coded string.
fn count_symbols(encoded: &[u8]) -> usize {
    // `offset` is the distance of the bits read so far from the first code of their length.
    let mut symbols = 0;
    let mut bits = 0;
    let mut offset = 0;
    for bit in encoded.iter().flat_map(|byte| (0..8).rev().map(move |shift| u32::from(byte >> shift & 1))) {
        let codes = CODES_PER_LENGTH.get(bits).copied().unwrap_or(u32::MAX);
        (symbols, bits, offset) = match (offset * 2 + bit).checked_sub(codes) {
            Some(beyond) => (symbols, bits + 1, beyond),
            None => (symbols + 1, 0, 0),
        };
    }
    symbols
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFilter<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, output: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let is_off = this.state == FilterState::Off;
            if !this.input.is_empty() && (is_off || this.cleared > 0) {
                let count =
                    this.input.len().min(output.remaining()).min(if is_off { usize::MAX } else { this.cleared });
                output.put_slice(&this.input.split_to(count));
                this.cleared = this.cleared.saturating_sub(count);
                if is_off && this.input.is_empty() {
                    this.input = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }

            if is_off {
                return Pin::new(&mut this.stream).poll_read(context, output);
            }
            if this.cleared == 0 && !this.input.is_empty() && this.inspect() {
                continue;
            }

            let mut buffer = [0; 4096];
            let mut received = ReadBuf::new(&mut buffer);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut received))?;
            if received.filled().is_empty() {
                this.state = FilterState::Off;
            }
            this.input.extend_from_slice(received.filled());
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFilter<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use tokio::io::AsyncReadExt;

    use super::*;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&u32::try_from(payload.len()).unwrap().to_be_bytes()[1..], &[kind, 4, 0, 0, 0, 1], payload].concat()
    }

    /// Returns a request with `:method`, a literal `:path`, an `:authority` with this encoding, and one more header.
    fn request(authority: &[u8]) -> Vec<u8> {
        frame(HEADERS_FRAME, &[b"\x83\x44\x02/a\x41", authority, b"\xbe"].concat())
    }

    /// Filters the input, which arrives in two parts.
    fn filtered(input: &[u8], split: usize) -> Vec<u8> {
        let (first, second) = input.split_at(split.min(input.len()));
        let mut output = Vec::new();
        let read = tokio::task::unconstrained(async {
            AuthorityFilter::new(AsyncReadExt::chain(first, second)).read_to_end(&mut output).await
        });
        read.now_or_never().unwrap().unwrap();
        output
    }

    #[test]
    fn symbols_are_counted_as_in_the_examples_of_the_rfc() {
        for (encoded, text) in [
            ("f1e3c2e5f23a6ba0ab90f4ff", "www.example.com"),
            ("d07abe941054d444a8200595040b8166e082a62d1bff", "Mon, 21 Oct 2013 20:13:21 GMT"),
        ] {
            assert_eq!(count_symbols(&hex::decode(encoded).unwrap()), text.len());
        }
    }

    #[test]
    fn every_invalid_authority_of_a_connection_is_replaced() {
        let long = |byte| [&b"\x7f\x81\x01"[..], &[byte; 256]].concat();
        let connection = |authorities: [&[u8]; 3]| {
            let data = frame(0, &request(b"\x01#"));
            [
                PREFACE.to_vec(),
                frame(4, b""),
                request(authorities[0]),
                data,
                request(authorities[1]),
                request(authorities[2]),
            ]
            .concat()
        };
        // The second value is `#0` in the Huffman code.
        let input = connection([b"\x03#ab", b"\x83\xff\xa0\x7f", &long(b'#')]);
        for split in 0..input.len() {
            assert_eq!(filtered(&input, split), connection([b"\x03xxx", b"\x02xx", &long(b'x')]));
        }
    }

    proptest! {
        #[test]
        fn other_clients_are_passed_through(rest: Vec<u8>, split in 0..100_usize, is_http2: bool) {
            let start = if is_http2 { [PREFACE, &request(b"\x04host")].concat() } else { b"POST /".to_vec() };
            let input = [start, rest].concat();
            prop_assert_eq!(filtered(&input, split), input);
        }

        #[test]
        fn malformed_headers_end_without_a_panic(payload: Vec<u8>, flags: u8) {
            let mut headers = frame(HEADERS_FRAME, &payload);
            headers[4] = flags;
            prop_assert!(filtered(&[PREFACE, &headers].concat(), 0).starts_with(PREFACE));
        }
    }
}
