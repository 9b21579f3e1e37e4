//! Divides a text into its JSON objects, which stand one after the other or in arrays, on any lines. It holds one object at a
//! time, and looks only at quotes and brackets; the parser judges the rest.
//!
//! An object belongs to the line in which it begins. Mistakes in lines that are skipped don't count, and a line that was
//! cut short does not swallow the next one.
//!
//! A dump of etcd is one object of any size, with its keys in the array `kvs`. The elements of that array are given out one by
//! one, and then the object around them, with an empty array.

use std::io::Read;

use memchr::{memchr_iter, memchr3};

use super::text::Text;

/// Most bytes of an object: room for the largest key and value, with every byte escaped. More are refused.
const OBJECT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Files that were joined have one in the middle.
const BYTE_ORDER_MARK: char = '\u{feff}';
const ENDS_EARLY: &str = "the JSON ends too early";
const ENDS_WITHIN_QUOTES: &str = "the JSON ends too early, within quotes; write a line break as \\n";

/// The text of one object.
#[derive(Debug)]
pub(super) struct Object {
    pub(super) line: u64,
    /// The bytes before it in its line.
    pub(super) offset: usize,
    /// The lowest line in which a later object may begin.
    pub(super) next_line: u64,
    pub(super) text: String,
    /// Set if it stands in or around the `kvs` of a dump.
    pub(super) part: Option<Part>,
}

/// The objects of a dump, by the names of etcd's API.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    KeyValue,
    RangeResponse,
}

/// A line that can't be read. All objects of earlier lines have been given out.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputError {
    pub(super) line: u64,
    pub(super) cause: String,
}

/// The objects of an input, from a line on.
#[derive(Debug)]
pub(super) struct Objects<R> {
    text: Text<R>,
    from_line: u64,
    /// The place of the next byte.
    line: u64,
    offset: usize,
    is_in_array: bool,
    /// The dump whose `kvs` are being read.
    dump: Option<OpenObject>,
}

/// An object as far as it has been read.
#[derive(Debug)]
struct OpenObject {
    line: u64,
    offset: usize,
    part: Option<Part>,
    bytes: Vec<u8>,
    brackets: Brackets,
}

impl OpenObject {
    /// Whether its own field `kvs` has just opened an array.
    fn is_at_kvs(&self) -> bool {
        let name = || self.bytes.strip_suffix(b"[")?.trim_ascii_end().strip_suffix(b":");
        self.brackets.open == b"{[" && name().is_some_and(|name| name.trim_ascii_end().ends_with(b"\"kvs\""))
    }
}

impl<R: Read> Objects<R> {
    pub(super) fn new(input: R, from_line: u64) -> Result<Self, InputError> {
        let text = Text::new(input).map_err(|cause| InputError { line: 1, cause })?;
        Ok(Self { text, from_line, line: 1, offset: 0, is_in_array: false, dump: None })
    }

    /// The next object. It is given out at the end of its line or the beginning of the next object, so a pipe may stall
    /// behind a line.
    pub(super) fn next(&mut self) -> Result<Option<Object>, InputError> {
        loop {
            self.skip_gap(None)?;
            match self.peek()? {
                None => return self.end().map(|()| None),
                Some(b'\n') => self.consume(1),
                Some(_) if self.line < self.from_line => self.skip_object()?,
                Some(byte) => {
                    let mut object = self.dump.take_if(|_| byte == b']').unwrap_or_else(|| self.open_object());
                    let read = self.read_object(&mut object)?;
                    read.map_err(|cause| InputError { line: object.line, cause: cause.to_owned() })?;
                    if !object.is_at_kvs() {
                        return self.close_object(object).map(Some);
                    }
                    self.dump = Some(OpenObject { part: Some(Part::RangeResponse), ..object });
                }
            }
        }
    }

    fn skip_object(&mut self) -> Result<(), InputError> {
        let mut skipped = self.open_object();
        let read = self.read_object(&mut skipped)?;

        // It may be no object at all, and hide the beginning of one in a line that counts.
        let line = skipped.line;
        let mut counting = skipped.bytes.split(|byte| *byte == b'\n').skip((self.from_line - line) as usize);
        let cause = match read {
            Err(cause) if counting.any(has_text) => format!("{cause}, and reaches into --from-line {}", self.from_line),
            Ok(()) if skipped.is_at_kvs() => "a dump of etcd is imported whole; leave --from-line out".to_owned(),
            _ => return Ok(()),
        };
        Err(InputError { line, cause })
    }

    fn open_object(&self) -> OpenObject {
        let part = self.dump.is_some().then_some(Part::KeyValue);
        OpenObject { line: self.line, offset: self.offset, part, bytes: Vec::new(), brackets: Brackets::new() }
    }

    fn close_object(&mut self, OpenObject { line, offset, part, bytes, .. }: OpenObject) -> Result<Object, InputError> {
        let text = self.text.checked(&bytes).map_err(|cause| InputError { line, cause })?.to_owned();
        self.skip_gap(Some(line))?;
        let ends_line = matches!(self.peek()?, None | Some(b'\n'));
        let next_line = self.line + u64::from(ends_line);
        Ok(Object { line, offset, next_line, text, part })
    }

    /// Reads up to the closing brace, or up to the keys of a dump. The inner error says why neither comes.
    fn read_object(&mut self, object: &mut OpenObject) -> Result<Result<(), &'static str>, InputError> {
        loop {
            let arrived = self.fill_buffer()?;
            if arrived.is_empty() {
                return Ok(Err(ENDS_EARLY));
            }
            let budget = OBJECT_BYTES_MAX - object.bytes.len();
            if budget == 0 {
                return Ok(Err("the entry is longer than 16 MiB; a value has at most 1 MiB"));
            }

            let (length, end) = object.brackets.scan(&arrived[..arrived.len().min(budget)]);
            object.bytes.extend_from_slice(&arrived[..length]);
            self.consume(length);
            if let Some(end) = end {
                return Ok(end);
            }
            if self.dump.is_none() && object.is_at_kvs() {
                return Ok(Ok(()));
            }
        }
    }

    /// Passes all that may stand between objects, up to an object, or the end of the line or of a dump's keys. Anything else
    /// is a mistake of the object that began in the line `behind`, or of this line.
    fn skip_gap(&mut self, behind: Option<u64>) -> Result<(), InputError> {
        let mut strange = Vec::new();
        let mut column = 0;
        while let Some(byte) = self.peek()?.filter(|byte| *byte != b'\n') {
            match (byte, self.is_in_array) {
                _ if !strange.is_empty() => strange.extend((strange.len() < 4).then_some(byte)),
                (b'{', _) => break,
                (b']', _) if self.dump.is_some() => break,
                (b'[', false) | (b']', true) if self.dump.is_none() => self.is_in_array = byte == b'[',
                (b',' | b' ' | b'\t' | 0x0b | 0x0c, _) => {}
                _ => {
                    strange = vec![byte];
                    column = self.offset + 1;
                }
            }
            self.consume(1);

            // A blank outside ASCII has several bytes, so it can only be recognized once all of them are read.
            match std::str::from_utf8(&strange).map(|text| text.chars().next()) {
                Ok(Some(blank)) if blank == BYTE_ORDER_MARK || blank.is_whitespace() => strange.clear(),
                // A file without line ends is not read to its end.
                _ if strange.len() == 4 && self.line >= self.from_line => break,
                _ => {}
            }
        }

        if strange.is_empty() || self.line < self.from_line {
            return Ok(());
        }

        let first = strange.utf8_chunks().next().filter(|chunk| chunk.valid().is_empty());
        let cause = match (self.text.checked(first.map_or(&[][..], |chunk| chunk.invalid())), behind) {
            (Err(cause), _) => cause,
            (Ok(_), Some(line)) if line < self.line => format!("trailing characters in line {}", self.line),
            (Ok(_), Some(_)) => format!("column {column}: trailing characters"),
            (Ok(_), None) => {
                r#"this is no JSON object; write entries such as {"key":"a","value":"1"}, or give etcdctl -w json"#
                    .to_owned()
            }
        };
        Err(InputError { line: behind.unwrap_or(self.line), cause })
    }

    fn end(&self) -> Result<(), InputError> {
        // An import that was interrupted behind its last line goes on at the line after it.
        let line = self.line + u64::from(self.offset > 0);
        if line < self.from_line {
            return Err(InputError {
                line,
                cause: format!("the input ends here, before --from-line {}", self.from_line),
            });
        }
        if self.is_in_array || self.dump.is_some() {
            return Err(InputError {
                line: self.line,
                cause: "the array has no end; the input may be cut short".to_owned(),
            });
        }
        Ok(())
    }

    fn fill_buffer(&mut self) -> Result<&[u8], InputError> {
        let line = self.line;
        self.text.fill_buffer().map_err(|cause| InputError { line, cause })
    }

    fn peek(&mut self) -> Result<Option<u8>, InputError> {
        Ok(self.fill_buffer()?.first().copied())
    }

    /// Passes so many of the bytes that have arrived, and counts their lines.
    fn consume(&mut self, length: usize) {
        self.offset += length;
        for line_end in memchr_iter(b'\n', self.text.consume(length)) {
            self.line += 1;
            self.offset = length - line_end - 1;
        }
    }
}

fn has_text(line: &[u8]) -> bool {
    !line.trim_ascii().is_empty()
}

/// Follows the brackets of one object, from its opening brace on.
#[derive(Debug)]
struct Brackets {
    open: Vec<u8>,
    quotes: Quotes,
    /// Outside of strings, the last byte that is no white space.
    last: u8,
}

impl Brackets {
    fn new() -> Self {
        // The object itself stands where a value may.
        Self { open: Vec::new(), quotes: Quotes::default(), last: b':' }
    }

    /// Takes the next piece of the text. Returns how many of its bytes belong to the object. If the object ends there, it
    /// also returns whether that is whole, or why not. It pauses where a field opens an array, which may be `kvs`.
    fn scan(&mut self, piece: &[u8]) -> (usize, Option<Result<(), &'static str>>) {
        let mut at = 0;
        loop {
            at += self.quotes.plain_bytes(&piece[at..]);
            let Some(&byte) = piece.get(at) else { return (at, None) };
            match (self.quotes.cover(byte), byte) {
                (true, b'\n') => return (at, Some(Err(ENDS_WITHIN_QUOTES))),
                // No value can stand here, so the next object begins.
                (false, b'{') if self.last != b':' && self.open.last() != Some(&b'[') => {
                    return (at, Some(Err(ENDS_EARLY)));
                }
                (false, b'{' | b'[') => self.open.push(byte),
                (false, b'}' | b']') => _ = self.open.pop(),
                _ => {}
            }

            if !byte.is_ascii_whitespace() {
                self.last = byte;
            }
            at += 1;
            if self.open.is_empty() {
                return (at, Some(Ok(())));
            }
            if byte == b'[' && self.open.len() == 2 {
                return (at, None);
            }
        }
    }
}

/// Follows the strings of a JSON text.
#[derive(Debug, Default)]
pub(super) struct Quotes {
    is_open: bool,
    is_escaped: bool,
}

impl Quotes {
    /// Takes the next byte. Returns whether it belongs to a string.
    pub(super) fn cover(&mut self, byte: u8) -> bool {
        let was_open = self.is_open;
        self.is_open ^= byte == b'"' && !self.is_escaped;
        self.is_escaped = was_open && byte == b'\\' && !self.is_escaped;
        was_open || self.is_open
    }

    /// The number of the next bytes that need no look: those within a string, up to a quote, an escape or a line end.
    fn plain_bytes(&self, next: &[u8]) -> usize {
        if !self.is_open || self.is_escaped {
            return 0;
        }
        memchr3(b'"', b'\\', b'\n', next).unwrap_or(next.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_may_have_16_mib_and_no_byte_more() {
        let first_of = |bytes: usize| {
            let text = format!("{{\"{}\"}}", "a".repeat(bytes - 4));
            let mut objects = Objects::new(text.as_bytes(), 1).unwrap();
            objects.next().map(|object| object.unwrap().text.len())
        };
        assert_eq!(first_of(OBJECT_BYTES_MAX), Ok(OBJECT_BYTES_MAX));
        assert!(first_of(OBJECT_BYTES_MAX + 1).unwrap_err().cause.contains("longer than 16 MiB"));
    }
}
