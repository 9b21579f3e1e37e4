//! Reads a text of any length, however an editor has saved it.
//!
//! It takes the encodings and line ends of [`kv_client::text`], but holds only a buffer. Every line end becomes a LF.

use std::io::{self, BufReader, Bytes, Chain, Cursor, Read};

/// Stands for a unit that is no UTF-16. It is no UTF-8 either, so the entry that has it is refused.
const NO_TEXT: u8 = 0xff;

/// The bytes of an input as UTF-8. They are not checked.
#[derive(Debug)]
pub(super) struct Text<R> {
    input: Bytes<BufReader<Chain<Cursor<Vec<u8>>, R>>>,
    /// Makes a unit of UTF-16 from its bytes; `None` for UTF-8.
    unit: Option<fn([u8; 2]) -> u16>,
    /// A unit that was read in search of the second half of a pair.
    ahead: Option<u16>,
    /// The rest of the last character, in reverse.
    rest: Vec<u8>,
    /// The last line ended with CR, so a LF that follows ends no line.
    is_after_return: bool,
}

impl<R: Read> Text<R> {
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
        let input = BufReader::with_capacity(64 * 1024, Cursor::new(first).chain(input)).bytes();
        Ok(Self { input, unit, ahead: None, rest: Vec::new(), is_after_return: false })
    }

    /// The next byte; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<u8>, String> {
        loop {
            let byte = match self.unit {
                None => self.byte()?,
                Some(unit) => self.decoded(unit)?,
            };
            let was_after_return = std::mem::replace(&mut self.is_after_return, byte == Some(b'\r'));
            match byte {
                Some(b'\n') if was_after_return => {}
                Some(b'\r') => return Ok(Some(b'\n')),
                _ => return Ok(byte),
            }
        }
    }

    /// Checks bytes that it has given.
    pub(super) fn checked<'a>(&self, bytes: &'a [u8]) -> Result<&'a str, String> {
        std::str::from_utf8(bytes).map_err(|error| match self.unit {
            None => format!("the byte 0x{:02x} is no UTF-8; save the file as UTF-8", bytes[error.valid_up_to()]),
            Some(_) => "it is UTF-16 with half a character; save the file as UTF-8".to_owned(),
        })
    }

    fn decoded(&mut self, unit: fn([u8; 2]) -> u16) -> Result<Option<u8>, String> {
        if self.rest.is_empty() {
            let Some(first) = self.unit(unit)? else { return Ok(None) };
            let second = if (0xd800..0xdc00).contains(&first) { self.unit(unit)? } else { None };
            match char::decode_utf16([first].into_iter().chain(second)).next() {
                Some(Ok(character)) => self.rest.extend(character.encode_utf8(&mut [0; 4]).bytes().rev()),
                _ => (self.ahead, self.rest) = (second, vec![NO_TEXT]),
            }
        }
        Ok(self.rest.pop())
    }

    fn unit(&mut self, unit: fn([u8; 2]) -> u16) -> Result<Option<u16>, String> {
        if self.ahead.is_some() {
            return Ok(self.ahead.take());
        }
        let Some(one) = self.byte()? else { return Ok(None) };
        // Half a unit is as wrong as the second half of a pair.
        Ok(Some(self.byte()?.map_or(0xdc00, |other| unit([one, other]))))
    }

    fn byte(&mut self) -> Result<Option<u8>, String> {
        self.input.next().transpose().map_err(unreadable)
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

    fn all(input: impl Read) -> Result<String, String> {
        let (mut text, mut bytes) = (Text::new(input)?, Vec::new());
        while let Some(byte) = text.next()? {
            bytes.push(byte);
        }
        text.checked(&bytes).map(str::to_owned)
    }

    #[test]
    fn all_ways_to_save_a_text_give_the_same_lines() {
        // The units of U+0A0D and U+010A hold the bytes of line ends.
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
            (b"\xff\xfea\0\x00\xd8", "half a character"),
            (b"\xff\xfea", "half a character"),
            (b"\xff\xfe\0\0", "UTF-32"),
            (b"\x1f\x8b\x08", "compressed"),
        ] {
            assert!(all(bytes).unwrap_err().contains(cause), "{cause}");
        }
    }
}
