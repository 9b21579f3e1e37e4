//! A streaming EDN parser, which also reads JSON as a dialect of EDN.
//!
//! A history is often a single vector of millions of maps, which can contain whatever Clojure prints for an exception.
//! So this parser lets its caller step into the vector, tracks the line of each value, limits nesting, and leaves atoms
//! as unparsed text.

use std::fmt;

use crate::history::ReadError;

/// Maximum nesting depth of a value. It is limited because each level uses stack space.
const DEPTH_MAX: usize = 128;

/// A parsed EDN or JSON value, with any tags stripped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value<'a> {
    Nil,
    /// A number, keyword, symbol, character or string, exactly as it appears in the text.
    Atom(&'a str),
    /// An EDN list or vector, or a JSON array.
    List(Vec<Self>),
    Set(Vec<Self>),
    /// A map, stored as alternating keys and values.
    Map(Vec<Self>),
}

/// An EDN or JSON parser, which holds the remaining text and the current line number.
#[derive(Clone)]
pub(super) struct Parser<'a> {
    rest: &'a str,
    pub(super) line: usize,
    is_json: bool,
}

impl<'a> Parser<'a> {
    /// Creates a parser for `text`, which starts at the given `line` of its file.
    pub(super) fn new(text: &'a str, line: usize) -> Self {
        let first_map = text.trim_start().trim_start_matches('[').trim_start().strip_prefix('{');
        Self { rest: text, line, is_json: first_map.is_some_and(|map| map.trim_start().starts_with('"')) }
    }

    /// Skips whitespace and comments, and returns the first byte of the next value or closing bracket, or `None` at the
    /// end of the text.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, ReadError> {
        self.peek_at(0)
    }

    /// Consumes the bracket that [`Self::peek`] just returned.
    pub(super) fn skip_bracket(&mut self) {
        self.take(1);
    }

    /// Parses the next value.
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
                // In concatenated files, each file may start with a byte order mark.
                [0xef, 0xbb, 0xbf, ..] => 3,
                [b';', ..] => self.rest.find('\n').unwrap_or(self.rest.len()),
                [b'#', b'_', ..] => {
                    self.take(2);
                    self.value_at(depth + 1)?;
                    0
                }
                // A tag, a map namespace, or the prefix of a regular expression.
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

    /// Returns the length in bytes of the atom at the current position, whose first `known` bytes are already known to
    /// be part of it.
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

/// Returns the error for a bracket or quote that opens on `line` and is never closed.
pub(super) fn unclosed(line: usize, closing: u8) -> ReadError {
    ReadError { line, what: format!("a value that begins here is missing its closing `{}`", char::from(closing)) }
}

impl<'a> Value<'a> {
    /// Returns an atom's text without a keyword's colon or a string's quotes, since JSON uses strings where EDN uses
    /// keywords. Returns `None` for other values.
    pub(super) fn word(&self) -> Option<&'a str> {
        let Self::Atom(atom) = self else { return None };
        Some(atom.trim_matches('"').trim_start_matches(':'))
    }

    /// Returns the two items of a two-element list, or `None` for any other value.
    pub(super) fn pair(&self) -> Option<&[Self; 2]> {
        let Self::List(items) = self else { return None };
        items.as_slice().try_into().ok()
    }
}

/// Formats the value canonically: equal values produce the same text, regardless of whitespace, escapes, and the order
/// of map and set entries.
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
                // EDN allows literal line breaks and tabs in a string, and otherwise uses the same escapes as JSON.
                let json = string.replace('\n', "\\n").replace('\t', "\\t").replace('\r', "\\r");
                match serde_json::from_str(&json) {
                    Ok(text @ serde_json::Value::String(_)) => text.fmt(f),
                    _ => f.write_str(string),
                }
            }
            // Clojure marks big integers with the suffix `N`, but they are equal to the plain integer.
            Self::Atom(atom) => {
                f.write_str(atom.strip_suffix('N').filter(|digits| digits.parse::<i128>().is_ok()).unwrap_or(atom))
            }
            Self::List(items) => write!(f, "[{}]", joined(items)),
            Self::Set(items) => write!(f, "#{{{}}}", sorted(items, 1)),
            Self::Map(items) => write!(f, "{{{}}}", sorted(items, 2)),
        }
    }
}
