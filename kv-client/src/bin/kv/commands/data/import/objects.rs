//! Splits a text into JSON objects, which may be concatenated or wrapped in arrays, with line breaks anywhere. Only one
//! object is buffered at a time. The splitter tracks only quotes and brackets, and leaves the remaining validation to
//! the JSON parser.
//!
//! `serde_json`'s stream reader isn't used, because it can neither step into an array nor resume after an error.
//!
//! An object belongs to the line on which it starts. Errors in skipped lines are ignored, and a truncated line does not
//! swallow the next one.
//!
//! An etcd dump is a single object of unbounded size, with its keys in the `kvs` array. The array's elements are
//! yielded one at a time, followed by the enclosing object with an empty array.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use kv_common::text;
use memchr::{memchr_iter, memchr3};

/// Maximum size of one JSON object in an import, in bytes. This fits the largest key and value with every byte escaped.
/// Larger objects are rejected.
const OBJECT_BYTES_MAX: usize = 16 * 1024 * 1024;
const NOT_AN_OBJECT: &str = "this is not a JSON object; write entries such as {\"key\":\"a\",\"value\":\"1\"}. From \
    etcd, dump with `etcdctl get -w json`. Instead of a Redis or Valkey dump, use the manual's copy_from_redis.py";
const EMPTY: &str =
    "the input is empty; if this is an export, it never began: export again. To import no keys, write []";
const ENDS_EARLY: &str = "the JSON ends too early";
const INPUT_ENDS_EARLY: &str =
    "the JSON ends too early; if this is an export, it is incomplete: export again, and import all of it";
const ENDS_WITHIN_QUOTES: &str = "the JSON ends too early, within quotes; write a line break as \\n";

/// The unparsed text of one JSON object, with its position in the input.
#[derive(Debug)]
pub(super) struct Object {
    pub(super) line: u64,
    /// The byte offset of the object's start within its line.
    pub(super) offset: usize,
    /// The input line at which to resume after this JSON object. It is the line on which the object ends, or the
    /// following line if nothing else comes after the object.
    pub(super) next_line: u64,
    pub(super) text: String,
    /// Which part of an etcd dump this object is: an element of the `kvs` array, or the outer object that contains the
    /// array. `None` if the object is not from an etcd dump.
    pub(super) part: Option<Part>,
}

/// The kinds of JSON object in an etcd dump, named after the messages in etcd's API.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    KeyValue,
    RangeResponse,
}

/// An error at a given line of an import's input. By the time it is reported, the reader has returned all JSON objects
/// on earlier lines.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputError {
    pub(super) line: u64,
    pub(super) cause: String,
}

/// Reads the JSON objects of an input one at a time, starting at a given line.
#[derive(Debug)]
pub(super) struct Objects<R> {
    text: BufReader<R>,
    from_line: u64,
    /// The input line that contains the next unread byte.
    line: u64,
    offset: usize,
    is_in_array: bool,
    /// Whether an object or an array has begun. Otherwise the input is empty so far.
    has_json: bool,
    /// The partially read outer object of an etcd dump. Set while the elements of the dump's `kvs` array are being
    /// read.
    dump: Option<OpenObject>,
}

/// A partially read JSON object.
#[derive(Debug)]
struct OpenObject {
    line: u64,
    offset: usize,
    part: Option<Part>,
    bytes: Vec<u8>,
    brackets: Brackets,
}

impl OpenObject {
    /// Returns whether the object's text so far ends with a top-level `"kvs": [`, which starts the list of keys in an
    /// etcd dump.
    fn is_at_kvs(&self) -> bool {
        let name = || self.bytes.strip_suffix(b"[")?.trim_ascii_end().strip_suffix(b":");
        self.brackets.open == b"{[" && name().is_some_and(|name| name.trim_ascii_end().ends_with(b"\"kvs\""))
    }
}

/// Starts reading the JSON objects of `input` at `from_line`. Rejects the kinds of file that users import by mistake.
pub(super) fn open(mut input: impl Read, from_line: u64) -> Result<Objects<impl Read>, InputError> {
    let mut first = Vec::new();
    input.by_ref().take(4).read_to_end(&mut first).map_err(|error| unreadable(1, &error))?;
    let cause = match first[..] {
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd] | [b'P', b'K', 3, 4] | [0xfd, b'7', b'z', b'X'] => {
            "it is compressed; unpack it, as in `gzip -dc FILE | kv import -`"
        }
        [0, 0, 0, 0] => {
            "it is not text; instead of an etcd snapshot, import the output of `etcdctl get \"\" --prefix -w json`"
        }
        [0xff, 0xfe, 0, 0] | [_, 0, ..] | [0, ..] => text::WIDE_OR_BINARY,
        _ => {
            let text =
                text::reader(Cursor::new(first).chain(BufReader::new(input))).map_err(|error| unreadable(1, &error))?;
            let text = BufReader::with_capacity(64 * 1024, text);
            return Ok(Objects {
                text,
                from_line,
                line: 1,
                offset: 0,
                is_in_array: false,
                has_json: false,
                dump: None,
            });
        }
    };
    Err(InputError { line: 1, cause: cause.to_owned() })
}

fn unreadable(line: u64, error: &io::Error) -> InputError {
    InputError { line, cause: format!("it can't be read: {error}") }
}

impl<R: Read> Objects<R> {
    /// Returns the next JSON object, or `None` at the end of the input. An object is returned as soon as its line ends
    /// or the next object starts, so reading from a pipe never waits for input beyond a complete line.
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

        // The skipped text may be malformed, and have swallowed the start of an object at or after `from_line`.
        let line = skipped.line;
        let mut counting = skipped.bytes.split(|byte| *byte == b'\n').skip((self.from_line - line) as usize);
        let cause = match read {
            Err(cause) if counting.any(has_text) => format!("{cause}, and reaches into --from-line {}", self.from_line),
            Ok(()) if skipped.is_at_kvs() => "an etcd dump must be imported in full; leave --from-line out".to_owned(),
            _ => return Ok(()),
        };
        Err(InputError { line, cause })
    }

    fn open_object(&self) -> OpenObject {
        let part = self.dump.is_some().then_some(Part::KeyValue);
        OpenObject { line: self.line, offset: self.offset, part, bytes: Vec::new(), brackets: Brackets::new() }
    }

    fn close_object(&mut self, OpenObject { line, offset, part, bytes, .. }: OpenObject) -> Result<Object, InputError> {
        let text = text::utf8(&bytes).map_err(|cause| InputError { line, cause })?.to_owned();
        self.skip_gap(Some(line))?;
        let ends_line = matches!(self.peek()?, None | Some(b'\n'));
        let next_line = self.line + u64::from(ends_line);
        Ok(Object { line, offset, next_line, text, part })
    }

    /// Reads up to the object's closing brace, or up to the start of an etcd dump's `kvs` array. The outer error is a
    /// read failure; the inner error says why the object is malformed.
    fn read_object(&mut self, object: &mut OpenObject) -> Result<Result<(), &'static str>, InputError> {
        loop {
            let arrived = self.fill_buffer()?;
            if arrived.is_empty() {
                return Ok(Err(INPUT_ENDS_EARLY));
            }
            let budget = OBJECT_BYTES_MAX - object.bytes.len();
            if budget == 0 {
                return Ok(Err("the entry is larger than 16 MiB; a value can have at most 1 MiB"));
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

    /// Skips the whitespace, commas and array brackets between JSON objects. Stops at the next object, the end of the
    /// line or the end of an etcd dump's `kvs` array.
    ///
    /// Any other character is an error. `behind` is the line on which the preceding object started, and the error is
    /// reported for that line. If `behind` is `None`, it is reported for the current line.
    fn skip_gap(&mut self, behind: Option<u64>) -> Result<(), InputError> {
        while let Some(byte) = self.peek()? {
            self.has_json |= matches!(byte, b'{' | b'[');
            match (byte, self.is_in_array) {
                (b'\n' | b'{', _) => break,
                (b']', _) if self.dump.is_some() => break,
                (b'[', false) | (b']', true) if self.dump.is_none() => self.is_in_array = byte == b'[',
                (b',' | b' ' | b'\t' | b'\r', _) => {}
                // Concatenated files have a byte order mark, EF BB BF, at the start of each.
                (0xef | 0xbb | 0xbf, _) => {}
                _ if self.line < self.from_line => {
                    // Skip the rest of a malformed line, since a brace in it may not start an object.
                    while self.peek()?.is_some_and(|byte| byte != b'\n') {
                        self.consume(1);
                    }
                    break;
                }
                _ => {
                    let cause = match behind {
                        Some(line) if line < self.line => format!("trailing characters in line {}", self.line),
                        Some(_) => format!("column {}: trailing characters", self.offset + 1),
                        None => NOT_AN_OBJECT.to_owned(),
                    };
                    return Err(InputError { line: behind.unwrap_or(self.line), cause });
                }
            }
            self.consume(1);
        }
        Ok(())
    }

    fn end(&self) -> Result<(), InputError> {
        // An import that was interrupted after its last line resumes one line past the end, which is not an error.
        let line = self.line + u64::from(self.offset > 0);
        if line < self.from_line {
            return Err(InputError {
                line,
                cause: format!("the input ends here, before --from-line {}", self.from_line),
            });
        }
        if !self.has_json {
            return Err(InputError { line: 1, cause: EMPTY.to_owned() });
        }
        if self.is_in_array || self.dump.is_some() {
            return Err(InputError {
                line: self.line,
                cause: "the array is not closed; the input may be cut short".to_owned(),
            });
        }
        Ok(())
    }

    fn fill_buffer(&mut self) -> Result<&[u8], InputError> {
        let line = self.line;
        self.text.fill_buf().map_err(|error| unreadable(line, &error))
    }

    fn peek(&mut self) -> Result<Option<u8>, InputError> {
        Ok(self.fill_buffer()?.first().copied())
    }

    /// Consumes `length` buffered bytes, and updates the current line number and offset.
    fn consume(&mut self, length: usize) {
        self.offset += length;
        for line_end in memchr_iter(b'\n', &self.text.buffer()[..length]) {
            self.line += 1;
            self.offset = length - line_end - 1;
        }
        self.text.consume(length);
    }
}

fn has_text(line: &[u8]) -> bool {
    !line.trim_ascii().is_empty()
}

/// Tracks the bracket nesting of one JSON object, starting at its opening brace, to find where the object ends.
#[derive(Debug)]
struct Brackets {
    open: Vec<u8>,
    quotes: Quotes,
    /// The last non-whitespace byte seen outside of strings.
    last: u8,
}

impl Brackets {
    fn new() -> Self {
        // Pretend that a colon came before, so that the object's own opening brace is in a valid position for a value.
        Self { open: Vec::new(), quotes: Quotes::default(), last: b':' }
    }

    /// Scans the next chunk of input for the end of the current JSON object. Returns the number of bytes in the chunk
    /// that belong to the object, and a status. The status is `None` if the object continues, `Ok` if it is complete,
    /// and `Err` if it is malformed.
    ///
    /// Stops early when a top-level field opens an array, so that the caller can check for the `kvs` array of an etcd
    /// dump.
    fn scan(&mut self, piece: &[u8]) -> (usize, Option<Result<(), &'static str>>) {
        let mut at = 0;
        loop {
            at += self.quotes.plain_bytes(&piece[at..]);
            let Some(&byte) = piece.get(at) else { return (at, None) };
            match (self.quotes.advance(byte), byte) {
                (true, b'\n') => return (at, Some(Err(ENDS_WITHIN_QUOTES))),
                // No value is allowed here, so this brace starts the next object and the current one is truncated.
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

/// Tracks whether the current position in a JSON text is inside a string.
#[derive(Debug, Default)]
pub(super) struct Quotes {
    is_open: bool,
    is_escaped: bool,
}

impl Quotes {
    /// Processes the next byte of JSON text, and returns whether the byte is part of a string literal. The enclosing
    /// quotes count as part of the literal.
    pub(super) fn advance(&mut self, byte: u8) -> bool {
        let was_open = self.is_open;
        self.is_open ^= byte == b'"' && !self.is_escaped;
        self.is_escaped = was_open && byte == b'\\' && !self.is_escaped;
        was_open || self.is_open
    }

    /// Returns how many leading bytes of `next` can be skipped without inspection: the contents of the current string,
    /// up to the next quote, backslash or newline.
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
            let mut objects = open(text.as_bytes(), 1).unwrap();
            objects.next().map(|object| object.unwrap().text.len())
        };
        assert_eq!(first_of(OBJECT_BYTES_MAX), Ok(OBJECT_BYTES_MAX));
        assert!(first_of(OBJECT_BYTES_MAX + 1).unwrap_err().cause.contains("larger than 16 MiB"));
    }

    #[test]
    fn other_input_is_refused_with_its_cause() {
        for (bytes, cause) in [
            (&b"{\"\xfc\":1}"[..], "the byte 0xfc"),
            (b"{\0}\0", "UTF-16 without a byte-order mark"),
            (b"\xff\xfe\0\0", "UTF-32"),
            (b"\x1f\x8b\x08", "compressed"),
        ] {
            let error = open(bytes, 1).and_then(|mut objects| objects.next()).unwrap_err();
            assert!(error.cause.contains(cause), "{error:?}");
        }
    }
}
