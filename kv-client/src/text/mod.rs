//! Reads what people write: text files, however an editor has saved them, and [times](duration()).
//!
//! Windows tools write UTF-16 (`>` of PowerShell), put a byte-order mark before UTF-8, and end lines with CR LF. Very
//! old tools end them with CR alone. All of these decode to the same text. Other encodings can't be recognized from
//! their bytes: such a file is refused, with the line and the byte.

mod duration;

use std::fmt;

pub use self::duration::duration;

/// Bytes for people: escaped if they contain anything unprintable.
#[must_use]
pub fn shown(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The error for bytes that are neither UTF-8 nor UTF-16.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotText {
    /// The line of the first wrong byte, from 1.
    line: usize,
    what: String,
}

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}; save the file as UTF-8", self.line, self.what)
    }
}

impl std::error::Error for NotText {}

/// Decodes a text file. The result has no byte-order mark, and all its lines end with a line feed.
///
/// # Errors
/// If it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => from_utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes)?,
        // Without a byte-order mark: our files begin with an ASCII character, which takes a zero byte in UTF-16.
        [first, 0, ..] if *first != 0 => from_utf16(bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second != 0 => from_utf16(bytes, u16::from_be_bytes)?,
        _ => from_utf8(bytes)?,
    };
    Ok(if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text })
}

fn from_utf8(bytes: &[u8]) -> Result<String, NotText> {
    std::str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
        let (good, bad) = bytes.split_at(error.valid_up_to());
        let byte = bad.first().copied().unwrap_or_default();
        NotText { line: line_of(good), what: format!("the byte 0x{byte:02x} is no UTF-8") }
    })
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let (units, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(units.len());
    for character in char::decode_utf16(units.iter().map(|bytes| unit(*bytes))) {
        match character {
            Ok(character) => text.push(character),
            Err(error) => {
                let what = format!("the unit 0x{:04x} is no UTF-16", error.unpaired_surrogate());
                return Err(NotText { line: line_of(text.as_bytes()), what });
            }
        }
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(NotText { line: line_of(text.as_bytes()), what: "it is UTF-16 that ends with half a character".to_owned() })
    }
}

/// The number of the line that follows these bytes.
fn line_of(before: &[u8]) -> usize {
    let ends = before
        .iter()
        .enumerate()
        .filter(|(at, byte)| **byte == b'\n' || (**byte == b'\r' && before.get(at + 1) != Some(&b'\n')));
    ends.count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "node = 1\n\nzone = \"Zürich 🏔\"\n";

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn all_ways_to_save_a_text_read_the_same() {
        let marked = format!("\u{feff}{CLEAN}");
        for text in [CLEAN, &marked, &marked.replace('\n', "\r\n"), &CLEAN.replace('\n', "\r")] {
            assert_eq!(decode(text.as_bytes()).as_deref(), Ok(CLEAN), "{text:?}");
            assert_eq!(decode(&utf16(text, u16::to_le_bytes)).as_deref(), Ok(CLEAN), "{text:?}");
            assert_eq!(decode(&utf16(text, u16::to_be_bytes)).as_deref(), Ok(CLEAN), "{text:?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        let refused = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(refused(b"a\nb\r\nc\xfc"), "line 3: the byte 0xfc is no UTF-8; save the file as UTF-8");
        assert_eq!(refused(b"\xff\xfea\0\n\0\x00\xd8"), "line 2: the unit 0xd800 is no UTF-16; save the file as UTF-8");
        assert!(refused(b"\xff\xfea").contains("half a character"));
    }
}
