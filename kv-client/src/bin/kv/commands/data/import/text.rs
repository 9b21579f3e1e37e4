//! Decodes the input of an import from any common encoding and line ending, and gives a helpful error for input that is
//! not supported text.

use std::io::{self, Read};

use kv_client::text::Decoder;

/// A buffered reader that transcodes its input to UTF-8 and normalizes line endings to LF. It does not validate the
/// bytes it returns.
#[derive(Debug)]
pub(super) struct Text<R> {
    decoder: Decoder<R>,
    /// The bytes returned by the most recent read from the decoder.
    piece: Vec<u8>,
    /// Number of buffered bytes in `piece` that were already consumed.
    consumed: usize,
    /// Whether the input reached EOF. It must not be read again after that, because a terminal would wait for a second
    /// Ctrl-D.
    has_ended: bool,
}

impl<R: Read> Text<R> {
    /// Creates a reader, detecting the encoding from the first bytes of `input`. Rejects compressed, binary and UTF-32
    /// input.
    pub(super) fn new(mut input: R) -> Result<Self, String> {
        let mut first = Vec::new();
        input.by_ref().take(4).read_to_end(&mut first).map_err(unreadable)?;
        match first[..] {
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [b'P', b'K', 3, 4] | [0xfd, b'7', b'z', b'X'] => {
                Err("it is compressed; unpack it, as in `gzip -dc FILE | kv import -`".to_owned())
            }
            [0, 0, 0, 0] => Err(
                "it is not text; instead of an etcd snapshot, import the output of `etcdctl get \"\" --prefix -w json`"
                    .to_owned(),
            ),
            [0xff, 0xfe, 0, 0] | [_, 0, 0, 0] | [0, 0, ..] => {
                Err("it is UTF-32 or not text; save the file as UTF-8".to_owned())
            }
            _ => Ok(Self { decoder: Decoder::new(first, input), piece: Vec::new(), consumed: 0, has_ended: false }),
        }
    }

    /// Returns the unconsumed buffered bytes, or an empty slice at EOF. Blocks on the input only if the buffer is fully
    /// consumed.
    pub(super) fn fill_buffer(&mut self) -> Result<&[u8], String> {
        if self.consumed == self.piece.len() && !self.has_ended {
            self.piece.clear();
            self.consumed = 0;
            self.decoder.read_arrived(&mut self.piece).map_err(unreadable)?;
            self.has_ended = self.piece.is_empty();
        }
        Ok(&self.piece[self.consumed..])
    }

    /// Consumes and returns the first `length` of the [buffered bytes](Self::fill_buffer).
    pub(super) fn consume(&mut self, length: usize) -> &[u8] {
        let begin = self.consumed;
        self.consumed += length;
        &self.piece[begin..self.consumed]
    }

    /// Checks that `bytes` returned by this reader are valid UTF-8. If the input was transcoded from UTF-16, the error
    /// message reports invalid UTF-16 instead.
    pub(super) fn checked<'a>(&self, bytes: &'a [u8]) -> Result<&'a str, String> {
        std::str::from_utf8(bytes).map_err(|error| match self.decoder.is_utf16() {
            false => {
                format!("the byte 0x{:02x} is not valid UTF-8; save the file as UTF-8", bytes[error.valid_up_to()])
            }
            true => "it is UTF-16 with an incomplete character; save the file as UTF-8".to_owned(),
        })
    }
}

fn unreadable(error: io::Error) -> String {
    format!("it can't be read: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that returns one byte per read, as a pipe might.
    struct Drip<'a>(&'a [u8]);

    impl Read for Drip<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut to[..1])
        }
    }

    fn all(input: impl Read) -> Result<String, String> {
        let mut text = Text::new(input)?;
        let mut bytes = Vec::new();
        while let length @ 1.. = text.fill_buffer()?.len() {
            bytes.extend_from_slice(text.consume(length));
        }
        text.checked(&bytes).map(str::to_owned)
    }

    #[test]
    fn all_encodings_and_line_endings_give_the_same_lines() {
        // In UTF-16, U+0A0D and U+010A contain the same bytes as line endings.
        let lines = ["{ü}", "", "\u{a0d}\u{100}\u{10a}🏔", "z"];
        for end in ["\n", "\r\n", "\r"] {
            for text in [lines.join(end), format!("\u{feff}{}{end}", lines.join(end))] {
                let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
                for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                    assert_eq!(all(&bytes[..]).unwrap(), text.replace(end, "\n"), "{bytes:?}");
                    assert_eq!(all(Drip(&bytes)).unwrap(), text.replace(end, "\n"), "{bytes:?}");
                }
            }
        }
        assert!(all(io::empty()).unwrap().is_empty());
    }

    #[test]
    fn other_input_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b"a\n\xfc"[..], "the byte 0xfc"),
            (b"\xff\xfea\0\x00\xd8", "an incomplete character"),
            (b"\xff\xfea", "an incomplete character"),
            (b"\xff\xfe\0\0", "UTF-32"),
            (b"\x1f\x8b\x08", "compressed"),
        ] {
            assert!(all(bytes).unwrap_err().contains(cause), "{cause}");
        }
    }
}
