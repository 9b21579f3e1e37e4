//! Reads the lines of a text of any length, however an editor has saved it.
//!
//! It takes the encodings and line ends of [`kv_client::text`], but holds only one line at a time.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read};

/// Most bytes of a line: room for the largest key and value in UTF-16, with every byte escaped. More are refused.
const LINE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The lines of an input.
#[derive(Debug)]
pub(super) struct Lines<R> {
    input: BufReader<Chain<Cursor<Vec<u8>>, R>>,
    /// Makes a unit of UTF-16 from its bytes; `None` for UTF-8.
    unit: Option<fn([u8; 2]) -> u16>,
    /// The last line ended with CR, so a LF that follows ends no line.
    is_after_return: bool,
    line: Vec<u8>,
}

impl<R: Read> Lines<R> {
    /// Recognizes the encoding by the first bytes.
    pub(super) fn new(mut input: R) -> Result<Self, String> {
        let mut first = Vec::new();
        input.by_ref().take(4).read_to_end(&mut first).map_err(unreadable)?;
        let unit: Option<fn([u8; 2]) -> u16> = match first[..] {
            [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [b'P', b'K', 3, 4] | [0xfd, b'7', b'z', b'X'] => {
                return Err("it is compressed; unpack it, as in `gzip -dc FILE | kv import -`".to_owned());
            }
            [0xff, 0xfe, 0, 0] | [_, 0, 0, 0] | [0, 0, ..] => {
                return Err("it is UTF-32 or no text; save the file as UTF-8".to_owned());
            }
            [0xff, 0xfe, ..] | [_, 0, ..] => Some(u16::from_le_bytes),
            [0xfe, 0xff, ..] | [0, ..] => Some(u16::from_be_bytes),
            _ => None,
        };
        let input = BufReader::with_capacity(64 * 1024, Cursor::new(first).chain(input));
        Ok(Self { input, unit, is_after_return: false, line: Vec::new() })
    }

    /// Moves to the next line. Returns whether there is one.
    pub(super) fn advance(&mut self) -> Result<bool, String> {
        self.line.clear();
        loop {
            let end = self.read_to_line_end()?;
            let is_rest_of_end = self.is_after_return && end == Some(b'\n') && self.line.is_empty();
            self.is_after_return = end == Some(b'\r');
            if !is_rest_of_end {
                return Ok(end.is_some() || !self.line.is_empty());
            }
        }
    }

    /// The text of the line, without a byte-order mark. Files that were joined have one in the middle.
    pub(super) fn text(&self) -> Result<String, String> {
        let text = match (self.unit, self.line.as_chunks::<2>()) {
            (None, _) => std::str::from_utf8(&self.line)
                .map(str::to_owned)
                .map_err(|error| format!("the byte 0x{:02x} is no UTF-8", self.line[error.valid_up_to()])),
            (Some(unit), (units, [])) => char::decode_utf16(units.iter().map(|bytes| unit(*bytes)))
                .collect::<Result<_, _>>()
                .map_err(|error| format!("the unit 0x{:04x} is no UTF-16", error.unpaired_surrogate())),
            (Some(_), _) => Err("it is UTF-16 that ends with half a character".to_owned()),
        };
        let text = text.map_err(|why| format!("{why}; save the file as UTF-8"))?;
        Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
    }

    /// Adds bytes to the line up to a CR or LF, which it returns; `None` at the end of the input.
    fn read_to_line_end(&mut self) -> Result<Option<u8>, String> {
        loop {
            if self.line.len() > LINE_BYTES_MAX {
                return Err("the line is longer than 16 MiB; write one entry a line".to_owned());
            }
            let bytes = match self.input.fill_buf() {
                Ok([]) => return Ok(None),
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(unreadable(error)),
            };
            let taken = match self.unit {
                None => bytes.iter().position(|byte| b"\r\n".contains(byte)).map_or(bytes.len(), |at| at + 1),
                Some(_) => bytes.len().min(2 - self.line.len() % 2),
            };
            self.line.extend_from_slice(&bytes[..taken]);
            self.input.consume(taken);
            let (last, width) = match (self.unit, &self.line[..]) {
                (None, [.., last]) => (u16::from(*last), 1),
                (Some(unit), [.., one, other]) if self.line.len().is_multiple_of(2) => (unit([*one, *other]), 2),
                _ => continue,
            };
            if let Ok(end @ (b'\r' | b'\n')) = u8::try_from(last) {
                self.line.truncate(self.line.len() - width);
                return Ok(Some(end));
            }
        }
    }
}

fn unreadable(error: io::Error) -> String {
    format!("it can't be read: {error}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives one byte at a time, as a pipe may.
    struct Drip<'a>(&'a [u8]);

    impl Read for Drip<'_> {
        fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut to[..1])
        }
    }

    fn all(input: impl Read) -> Result<Vec<String>, String> {
        let (mut lines, mut texts) = (Lines::new(input)?, Vec::new());
        while lines.advance()? {
            texts.push(lines.text()?);
        }
        Ok(texts)
    }

    #[test]
    fn all_ways_to_save_a_text_give_the_same_lines() {
        // The units of U+0A0D and U+010A hold the bytes of line ends.
        let expected = ["{ü}", "", "\u{a0d}\u{100}\u{10a}🏔", "z"];
        for end in ["\n", "\r\n", "\r"] {
            for text in [expected.join(end), format!("\u{feff}{}{end}", expected.join(end))] {
                let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
                for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                    assert_eq!(all(&bytes[..]).unwrap(), expected, "{bytes:?}");
                    assert_eq!(all(Drip(&bytes)).unwrap(), expected, "{bytes:?}");
                }
            }
        }
        assert!(all(io::empty()).unwrap().is_empty());
    }

    #[test]
    fn other_input_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b"a\n\xfc"[..], "the byte 0xfc"),
            (b"\xff\xfea\0\x00\xd8", "the unit 0xd800"),
            (b"\xff\xfea", "half a character"),
            (b"\xff\xfe\0\0", "UTF-32"),
            (b"\x1f\x8b\x08", "compressed"),
        ] {
            assert!(all(bytes).unwrap_err().contains(cause), "{cause}");
        }
        assert!(all(io::repeat(b'a')).unwrap_err().contains("longer than 16 MiB"));
    }
}
