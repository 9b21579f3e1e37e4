//! A streaming decoder that converts text of any length into UTF-8 with LF line endings, using a bounded buffer.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read, Take};

use memchr::memchr;

use super::binary::{BinaryDetector, is_unmarked_utf16};

/// The byte emitted in place of an invalid UTF-16 code unit. It is never valid in UTF-8, so later validation rejects
/// the output.
const INVALID_BYTE: u8 = 0xff;
/// Size of the read buffer for text input.
const BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of UTF-16 input bytes that the decoder consumes to produce one output byte. In the worst case, it
/// skips the LF of a CR LF (2 bytes) and then reads a surrogate pair (4 bytes).
const UTF16_STEP_BYTES_MAX: usize = 6;

/// A function that assembles a UTF-16 code unit from two bytes, in either little-endian or big-endian order.
type ByteOrder = fn([u8; 2]) -> u16;

/// Decodes UTF-8 or UTF-16 input into UTF-8 bytes with LF line endings. The output is not validated, and a byte-order
/// mark is preserved.
#[derive(Debug)]
pub struct Decoder<R> {
    input: BufReader<Chain<Cursor<Vec<u8>>, R>>,
    /// The input's byte order if it is UTF-16, otherwise `None`.
    unit: Option<ByteOrder>,
    /// The detector for lines that contain binary data, or `None` if the input is always treated as text.
    detector: Option<BinaryDetector>,
    /// A code unit that was read ahead while looking for the second half of a surrogate pair.
    ahead: Option<Unit>,
    /// The UTF-8 bytes of the current character that haven't been returned yet, in reverse order.
    rest: Vec<u8>,
    /// Whether the previous byte was a CR, in which case a following LF belongs to the same line ending.
    is_after_return: bool,
    /// The first invalid UTF-16 code unit in the input, if any.
    pub(super) first_invalid: Option<Unit>,
}

/// A UTF-16 code unit read from the input.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unit {
    Whole(u16),
    /// A truncated code unit: the input ended after its first byte.
    Half,
}

impl<R: Read> Decoder<Take<R>> {
    /// Creates a decoder for input that may contain binary data as well as text. From the first
    /// [binary](Self::is_binary) line onwards, all bytes are passed through unchanged. The constructor only blocks
    /// until the first line has arrived.
    ///
    /// # Errors
    /// Fails if reading the input fails.
    pub fn text_or_binary(input: R, buffer_bytes: usize) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(buffer_bytes, input);
        let mut first = Vec::new();
        let rest_bytes = loop {
            let part = fill(&mut input)?;
            // Don't read again after EOF, or a terminal would wait for a second Ctrl-D.
            if part.is_empty() {
                break 0;
            }

            let has_line_end = part.iter().any(|byte| b"\r\n".contains(byte));
            let length = part.len();
            first.extend_from_slice(part);
            input.consume(length);
            if has_line_end || first.len() >= buffer_bytes {
                break u64::MAX;
            }
        };

        let has_mark = matches!(first[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
        let unit = byte_order(&first).filter(|unit| has_mark || is_unmarked_utf16(&first, *unit));
        let detector = unit.is_none().then(BinaryDetector::default);
        let input = Cursor::new(first).chain(input.into_inner().take(rest_bytes));
        Ok(Self::of(BufReader::with_capacity(buffer_bytes, input), unit, detector))
    }
}

impl<R: Read> Decoder<R> {
    /// Creates a decoder for text that consists of the already read bytes `first`, followed by `rest`. The encoding is
    /// detected from `first`, which must hold at least two bytes unless the whole input is shorter.
    pub fn new(first: Vec<u8>, rest: R) -> Self {
        let unit = byte_order(&first);
        Self::of(BufReader::with_capacity(BUFFER_BYTES, Cursor::new(first).chain(rest)), unit, None)
    }

    fn of(
        input: BufReader<Chain<Cursor<Vec<u8>>, R>>,
        unit: Option<ByteOrder>,
        detector: Option<BinaryDetector>,
    ) -> Self {
        Self { input, unit, detector, ahead: None, rest: Vec::new(), is_after_return: false, first_invalid: None }
    }

    /// Returns whether the current line or an earlier one is binary, meaning that it contains a control character or is
    /// not valid UTF-8.
    pub fn is_binary(&self) -> bool {
        self.detector.as_ref().is_some_and(BinaryDetector::has_found)
    }

    /// Returns whether getting the next byte may require reading from the input, which can block or fail.
    pub fn may_wait(&self) -> bool {
        let needed = if self.is_utf16() { UTF16_STEP_BYTES_MAX } else { 1 + usize::from(self.is_after_return) };
        self.input.buffer().len() < needed
    }

    /// Returns whether the input was detected as UTF-16.
    pub fn is_utf16(&self) -> bool {
        self.unit.is_some()
    }

    /// Returns the next decoded byte, or `None` at the end of the input.
    ///
    /// # Errors
    /// Fails if reading the input fails.
    pub fn next_byte(&mut self) -> io::Result<Option<u8>> {
        loop {
            let byte = match self.unit {
                None => self.raw_byte()?,
                Some(unit) => self.decoded(unit)?,
            };
            if self.is_binary() {
                return Ok(byte);
            }

            let was_after_return = std::mem::replace(&mut self.is_after_return, byte == Some(b'\r'));
            match byte {
                Some(b'\n') if was_after_return => {}
                Some(b'\r') => return Ok(Some(b'\n')),
                _ => return Ok(byte),
            }
        }
    }

    /// Appends to `text` the bytes that [`Self::next_byte`] would return, for as much input as has already arrived.
    /// Blocks only for the first byte, and appends nothing at the end of the input.
    ///
    /// # Errors
    /// Fails if reading the input fails.
    pub fn read_arrived(&mut self, text: &mut Vec<u8>) -> io::Result<()> {
        loop {
            text.extend(self.next_byte()?);

            // Fast path: UTF-8 text needs no conversion up to the next CR.
            if !self.is_utf16() && self.detector.is_none() && !self.is_after_return {
                let arrived = self.input.buffer();
                let length = memchr(b'\r', arrived).unwrap_or(arrived.len());
                text.extend_from_slice(&arrived[..length]);
                self.input.consume(length);
            }

            if self.may_wait() {
                return Ok(());
            }
        }
    }

    fn raw_byte(&mut self) -> io::Result<Option<u8>> {
        let buffer = fill(&mut self.input)?;
        let Some(&byte) = buffer.first() else { return Ok(None) };
        if let Some(detector) = &mut self.detector {
            detector.pass_first(buffer);
        }

        self.input.consume(1);
        Ok(Some(byte))
    }

    fn decoded(&mut self, unit: ByteOrder) -> io::Result<Option<u8>> {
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
                self.first_invalid.get_or_insert(first);
                self.ahead = second;
                self.rest = vec![INVALID_BYTE];
            }
        }
        Ok(self.rest.pop())
    }

    fn unit(&mut self, unit: ByteOrder) -> io::Result<Option<Unit>> {
        if self.ahead.is_some() {
            return Ok(self.ahead.take());
        }
        let Some(one) = self.raw_byte()? else { return Ok(None) };
        Ok(Some(self.raw_byte()?.map_or(Unit::Half, |other| Unit::Whole(unit([one, other])))))
    }
}

/// Detects UTF-16 from the first bytes of a text and returns its byte order, or `None` if it is not UTF-16.
fn byte_order(first: &[u8]) -> Option<ByteOrder> {
    match first {
        // This also works without a byte-order mark, because our files start with an ASCII character, which has a zero
        // byte in UTF-16.
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Fills the buffer like [`BufRead::fill_buf`], but retries if the read is interrupted by a signal.
fn fill<R: Read>(input: &mut BufReader<R>) -> io::Result<&[u8]> {
    while let Err(error) = input.fill_buf() {
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(input.buffer())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunked_reads_match_bytewise_reads_wherever_the_input_is_split() {
        let text = "\u{feff}a\r\nb\r\r\n\n\rü\u{a0d}🏔\r\n🏔z\r";
        let wide = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<_>>();
        let broken = b"\xff\xfe\x00\xd8a\0\r\0\n\0\x00\xd8\x00\xd8\r\0b".to_vec();

        for bytes in [text.as_bytes().to_vec(), wide(u16::to_le_bytes), wide(u16::to_be_bytes), broken] {
            let (first, rest) = bytes.split_at(2);
            let mut bytewise = Decoder::new(first.to_vec(), rest);
            let expected: Vec<u8> = std::iter::from_fn(|| bytewise.next_byte().unwrap()).collect();

            for cut in 0..=rest.len() {
                let (before, behind) = rest.split_at(cut);
                let decoder = Decoder::new(first.to_vec(), before.chain(behind));
                assert_eq!(in_pieces(decoder), expected, "{} cut at {cut}", bytes.escape_ascii());
            }
        }
    }

    fn in_pieces(mut decoder: Decoder<impl Read>) -> Vec<u8> {
        let mut text = Vec::new();
        loop {
            let length = text.len();
            decoder.read_arrived(&mut text).unwrap();
            if text.len() == length {
                return text;
            }
        }
    }
}
