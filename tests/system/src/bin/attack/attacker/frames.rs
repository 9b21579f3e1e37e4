//! Builds raw HTTP/2 frames, both valid and invalid, and HPACK header blocks without keeping any encoder state.

use crate::kinds::Port;

/// The connection preface that an HTTP/2 client sends first.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

/// The flag that marks a SETTINGS or PING frame as an acknowledgement.
pub(super) const ACK: u8 = 1;
pub(super) const END_STREAM: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
/// Size of an HTTP/2 frame header.
pub(super) const HEADER_BYTES: usize = 9;

/// Encodes an HTTP/2 frame with its header and payload.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = header(payload.len(), kind, flags, stream).to_vec();
    frame.extend(payload);
    frame
}

/// Encodes the header of an HTTP/2 frame whose payload is `length` bytes long.
pub(super) fn header(length: usize, kind: u8, flags: u8, stream: u32) -> [u8; HEADER_BYTES] {
    let length = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    let stream = stream.to_be_bytes();
    [length[1], length[2], length[3], kind, flags, stream[0], stream[1], stream[2], stream[3]]
}

/// Returns the connection preface followed by a SETTINGS frame, which sets the initial per-stream window for data from
/// the server to `window_bytes`.
pub(super) fn handshake(window_bytes: u32) -> Vec<u8> {
    let window = window_bytes.to_be_bytes();
    let settings = [0, 4, window[0], window[1], window[2], window[3]];
    [PREFACE, &frame(SETTINGS, 0, 0, &settings)].concat()
}

/// First byte of an HPACK literal field that the server must not add to its dynamic table. The counterpart for fields
/// that are added is `INDEXED`.
const UNINDEXED: u8 = 0;
const INDEXED: u8 = 0x40;

/// An HPACK block that repeats the headers most recently encoded by [`indexed_call_headers`], by referring to their
/// entries in the header table.
pub(super) const SAME_CALL_HEADERS: [u8; 6] = [0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe];

/// Encodes the request headers of a gRPC call to `path`, without using the connection's HPACK dynamic table.
pub(super) fn call_headers(path: &str) -> Vec<u8> {
    header_block(UNINDEXED, path)
}

/// Encodes the request headers of a gRPC call to `path`, so that the server adds them to its HPACK dynamic table.
pub(super) fn indexed_call_headers(path: &str) -> Vec<u8> {
    header_block(INDEXED, path)
}

fn header_block(indexing: u8, path: &str) -> Vec<u8> {
    // The method POST and the scheme http, as indexes into the static table.
    let mut block = vec![0x83, 0x86];
    field(&mut block, indexing, b":path", path.as_bytes());
    field(&mut block, indexing, b":authority", b"kv");
    field(&mut block, indexing, b"content-type", b"application/grpc");
    field(&mut block, indexing, b"te", b"trailers");
    block
}

/// Appends a literal, non-indexed header field to an HPACK block. `name` and `value` must each be shorter than 127
/// bytes.
pub(super) fn literal(block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    field(block, UNINDEXED, name, value);
}

fn field(block: &mut Vec<u8>, indexing: u8, name: &[u8], value: &[u8]) {
    block.push(indexing);
    for text in [name, value] {
        block.push(u8::try_from(text.len()).unwrap_or(0) & 0x7f);
        block.extend(text);
    }
}

/// Returns the path of a streaming gRPC method on `port`, in which the server waits for messages from the client.
pub(super) fn streaming(port: Port) -> &'static str {
    if port == Port::Peer { "/kv.v1.Peer/Exchange" } else { "/kv.v1.Kv/Batch" }
}

/// Returns the path of the gRPC method that an attack calls to send a single message. This is the unary `Put` method on
/// the client port, and the streaming `Exchange` method on the peer port.
pub(super) fn single(port: Port) -> &'static str {
    if port == Port::Peer { "/kv.v1.Peer/Exchange" } else { "/kv.v1.Kv/Put" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_as_the_standard_has_them() {
        assert_eq!(frame(PING, ACK, 0, &[7; 8]), [0, 0, 8, 6, 1, 0, 0, 0, 0, 7, 7, 7, 7, 7, 7, 7, 7]);
        assert_eq!(header(0x00ff_ffff, DATA, 0, 0x0102), [0xff, 0xff, 0xff, 0, 0, 0, 0, 1, 2]);
        let mut block = Vec::new();
        literal(&mut block, b"te", b"trailers");
        assert_eq!(block, b"\0\x02te\x08trailers");
    }
}
