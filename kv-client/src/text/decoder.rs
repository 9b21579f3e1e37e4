//! Turns a text of any length into UTF-8 with line feeds, and holds only a buffer of it.

use std::io::{self, BufReader, Bytes, Chain, Cursor, Read};

/// Stands for a unit that is no UTF-16. It is no UTF-8 either, so whoever checks the bytes refuses them.
const NO_TEXT: u8 = 0xff;

/// The bytes of an input as UTF-8. They are not checked, and a byte-order mark stays.
#[derive(Debug)]
pub struct Decoder<R> {
    input: Bytes<BufReader<Chain<Cursor<Vec<u8>>, R>>>,
    /// Makes a unit of UTF-16 from its bytes; `None` for UTF-8.
    unit: Option<fn([u8; 2]) -> u16>,
    /// A unit that was read in search of the second half of a pair.
    ahead: Option<Unit>,
    /// The rest of the last character, in reverse.
    rest: Vec<u8>,
    /// The last line ended with CR, so a LF that follows ends no line.
    is_after_return: bool,
    /// The first unit that was no UTF-16.
    pub(super) first_wrong: Option<Unit>,
}

/// A unit of UTF-16.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unit {
    Whole(u16),
    /// The input ends after its first byte.
    Half,
}

impl<R: Read> Decoder<R> {
    /// Recognizes the encoding by the first bytes, which the caller has taken from the input: two or more, unless it is
    /// shorter.
    pub fn new(first: Vec<u8>, rest: R) -> Self {
        let unit: Option<fn([u8; 2]) -> u16> = match first[..] {
            // Without a byte-order mark: our files begin with an ASCII character, which takes a zero byte in UTF-16.
            [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Some(u16::from_le_bytes),
            [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Some(u16::from_be_bytes),
            _ => None,
        };
        let input = BufReader::with_capacity(64 * 1024, Cursor::new(first).chain(rest)).bytes();
        Self { input, unit, ahead: None, rest: Vec::new(), is_after_return: false, first_wrong: None }
    }

    /// Whether the input is UTF-16.
    pub fn is_utf16(&self) -> bool {
        self.unit.is_some()
    }

    /// The next byte; `None` at the end.
    ///
    /// # Errors
    /// Those of the input.
    pub fn next_byte(&mut self) -> io::Result<Option<u8>> {
        loop {
            let byte = match self.unit {
                None => self.input.next().transpose()?,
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

    fn decoded(&mut self, unit: fn([u8; 2]) -> u16) -> io::Result<Option<u8>> {
        if self.rest.is_empty() {
            let Some(first) = self.unit(unit)? else { return Ok(None) };
            let second = if matches!(first, Unit::Whole(0xd800..0xdc00)) { self.unit(unit)? } else { None };
            let whole = [first].into_iter().chain(second).map_while(|unit| match unit {
                Unit::Whole(unit) => Some(unit),
                Unit::Half => None,
            });
            if let Some(Ok(character)) = char::decode_utf16(whole).next() {
                self.rest.extend(character.encode_utf8(&mut [0; 4]).bytes().rev());
            } else {
                self.first_wrong.get_or_insert(first);
                (self.ahead, self.rest) = (second, vec![NO_TEXT]);
            }
        }
        Ok(self.rest.pop())
    }

    fn unit(&mut self, unit: fn([u8; 2]) -> u16) -> io::Result<Option<Unit>> {
        if self.ahead.is_some() {
            return Ok(self.ahead.take());
        }
        let Some(one) = self.input.next().transpose()? else { return Ok(None) };
        Ok(Some(self.input.next().transpose()?.map_or(Unit::Half, |other| Unit::Whole(unit([one, other])))))
    }
}
