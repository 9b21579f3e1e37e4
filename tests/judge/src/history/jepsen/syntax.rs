//! Reads EDN one value at a time, and JSON as a dialect of it.
//!
//! A history is often one vector of millions of maps, with whatever Clojure prints for an exception inside. So this
//! parser lets its caller step into the vector, knows the line of each value, limits nesting, and leaves atoms as text.

use std::fmt;

use crate::history::ReadError;

/// Deeper nesting is refused, since each level takes room on the stack.
const DEPTH_MAX: usize = 128;

/// A value without its tags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Nil,
    /// A number, keyword, symbol, character or string, as it is written.
    Atom(&'a str),
    /// A list or a vector.
    List(Vec<Self>),
    Set(Vec<Self>),
    /// Keys and values in turn.
    Map(Vec<Self>),
}

/// A position in a text.
#[derive(Clone)]
pub(super) struct Parser<'a> {
    rest: &'a str,
    pub(super) line: usize,
    is_json: bool,
}

impl<'a> Parser<'a> {
    /// A parser of a text that begins at this line of its file.
    pub(super) fn new(text: &'a str, line: usize) -> Self {
        let first_map = text.trim_start().trim_start_matches('[').trim_start().strip_prefix('{');
        Self { rest: text, line, is_json: first_map.is_some_and(|map| map.trim_start().starts_with('"')) }
    }

    /// The first byte of the next value or closing bracket; `None` at the end.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, ReadError> {
        self.peek_at(0)
    }

    /// Steps over the bracket that [`Self::peek`] has returned.
    pub(super) fn skip_bracket(&mut self) {
        self.take(1);
    }

    /// Reads the next value.
    pub(super) fn value(&mut self) -> Result<Value<'a>, ReadError> {
        self.value_at(0)
    }

    fn peek_at(&mut self, depth: usize) -> Result<Option<u8>, ReadError> {
        if depth > DEPTH_MAX {
            return Err(self.error(format!("values are nested more than {DEPTH_MAX} deep")));
        }

        loop {
            let skipped = match self.rest.as_bytes() {
                [b'\n', ..] => {
                    self.line += 1;
                    1
                }
                [byte, ..] if is_blank(*byte) || (self.is_json && *byte == b':') => 1,
                // Each of several joined files may begin with a byte-order mark.
                [0xef, 0xbb, 0xbf, ..] => 3,
                [b';', ..] => self.rest.find('\n').unwrap_or(self.rest.len()),
                [b'#', b'_', ..] => {
                    self.take(2);
                    self.value_at(depth + 1)?;
                    0
                }
                // A tag, the namespace of a map, or the mark of a regular expression.
                [b'#', next, ..] if next.is_ascii_alphabetic() || b":\"".contains(next) => self.atom_bytes(1),
                bytes => return Ok(bytes.first().copied()),
            };
            self.take(skipped);
        }
    }

    fn value_at(&mut self, depth: usize) -> Result<Value<'a>, ReadError> {
        let first = self.peek_at(depth)?.ok_or_else(|| self.error("expected a value, found the end".into()))?;
        match first {
            b'[' => self.items(b']', depth).map(Value::List),
            b'(' => self.items(b')', depth).map(Value::List),
            b'#' if self.rest.starts_with("#{") => {
                self.take(1);
                self.items(b'}', depth).map(Value::Set)
            }
            b'{' => {
                let line = self.line;
                let items = self.items(b'}', depth)?;
                if !items.len().is_multiple_of(2) {
                    return Err(ReadError { line, what: "expected a value for each key of this map".into() });
                }
                Ok(Value::Map(items))
            }
            b']' | b')' | b'}' => Err(self.error(format!("expected a value, found `{}`", char::from(first)))),
            b'"' => self.string(),
            // The character after a backslash may be a bracket.
            _ => Ok(match self.take(self.atom_bytes(if first == b'\\' { 2 } else { 1 })) {
                "nil" => Value::Nil,
                "null" if self.is_json => Value::Nil,
                atom => Value::Atom(atom),
            }),
        }
    }

    fn items(&mut self, closing: u8, depth: usize) -> Result<Vec<Value<'a>>, ReadError> {
        let line = self.line;
        self.skip_bracket();

        let mut items = Vec::new();
        loop {
            match self.peek_at(depth)? {
                Some(byte) if byte == closing => break,
                None | Some(b']' | b')' | b'}') => return Err(unclosed(line, closing)),
                Some(_) => items.push(self.value_at(depth + 1)?),
            }
        }
        self.skip_bracket();
        Ok(items)
    }

    fn string(&mut self) -> Result<Value<'a>, ReadError> {
        let mut end = 1;
        loop {
            match self.rest.as_bytes().get(end) {
                Some(b'"') => break,
                Some(b'\\') => end += 2,
                Some(_) => end += 1,
                None => return Err(unclosed(self.line, b'"')),
            }
        }

        let string = self.take(end + 1);
        self.line += string.matches('\n').count();
        Ok(Value::Atom(string))
    }

    /// The length of the atom that begins here, whose first bytes are known to belong to it.
    fn atom_bytes(&self, known: usize) -> usize {
        let ends = |byte| is_blank(byte) || matches!(byte, b'[' | b']' | b'(' | b')' | b'{' | b'}' | b'"' | b';');
        self.rest.bytes().skip(known).position(ends).map_or(self.rest.len(), |more| known + more)
    }

    fn take(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.rest = rest;
        taken
    }

    fn error(&self, what: String) -> ReadError {
        ReadError { line: self.line, what }
    }
}

fn is_blank(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == b','
}

/// The error for a bracket or quote that opens at this line.
pub(super) fn unclosed(line: usize, closing: u8) -> ReadError {
    ReadError { line, what: format!("a value that begins here lacks its closing `{}`", char::from(closing)) }
}

impl<'a> Value<'a> {
    /// An atom without the marks of a keyword or a string, since JSON has strings where EDN has keywords.
    pub(super) fn word(&self) -> Option<&'a str> {
        let Self::Atom(atom) = self else { return None };
        Some(atom.trim_matches('"').trim_start_matches(':'))
    }

    /// The items of a list of two.
    pub(super) fn pair(&self) -> Option<&[Self; 2]> {
        let Self::List(items) = self else { return None };
        items.as_slice().try_into().ok()
    }
}

/// Equal values give equal texts, whatever their spacing, their escapes, and the order within their maps and sets.
impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let joined = |items: &[Self]| items.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
        let sorted = |items: &[Self], width| {
            let mut entries: Vec<_> = items.chunks(width).map(joined).collect();
            entries.sort();
            entries.join(", ")
        };
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Atom(string) if string.starts_with('"') && string.contains(['\\', '\n', '\t', '\r']) => {
                // EDN allows line breaks and tabs in a string, and otherwise has the escapes of JSON.
                let json = string.replace('\n', "\\n").replace('\t', "\\t").replace('\r', "\\r");
                match serde_json::from_str(&json) {
                    Ok(text @ serde_json::Value::String(_)) => text.fmt(f),
                    _ => f.write_str(string),
                }
            }
            // Clojure marks a big integer, which equals the plain one.
            Self::Atom(atom) => {
                f.write_str(atom.strip_suffix('N').filter(|digits| digits.parse::<i128>().is_ok()).unwrap_or(atom))
            }
            Self::List(items) => write!(f, "[{}]", joined(items)),
            Self::Set(items) => write!(f, "#{{{}}}", sorted(items, 1)),
            Self::Map(items) => write!(f, "{{{}}}", sorted(items, 2)),
        }
    }
}
