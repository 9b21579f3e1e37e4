//! Reads what people write: text files, however an editor has saved them, [times](duration()), [dates](date()),
//! [numbers](number()) and [sizes](size()).
//!
//! Windows tools write UTF-16 (`>` of PowerShell), put a byte-order mark before UTF-8, and end lines with CR LF. Very
//! old tools end them with CR alone. All of these decode to the same text. Other encodings can't be recognized from
//! their bytes: such a file is refused, with the line and the byte.

mod binary;
mod date;
mod decoder;
mod duration;
mod number;
pub mod pasted;
mod size;

use std::path::Path;

use self::decoder::Unit;
pub use self::{
    date::date,
    decoder::Decoder,
    duration::{duration, loose_duration, millis, ttl},
    number::{number, number_within, positive, whole_millis, whole_minutes},
    size::{NotSize, exact_size, size, size_as},
};

/// Bytes for people: escaped if they contain anything unprintable.
#[must_use]
pub fn shown(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// The name of a file for people, escaped like [`shown`]. With `Path::display` a terminal would obey its control characters.
#[must_use]
pub fn shown_path(path: impl AsRef<Path>) -> String {
    shown(path.as_ref().as_os_str().as_encoded_bytes())
}

/// A message with all control characters escaped but line feeds and tabs. Errors of libraries quote names as they are.
#[must_use]
pub fn shown_lines(message: &str) -> String {
    let mut lines = String::with_capacity(message.len());
    for character in message.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            lines += &shown(character.to_string().as_bytes());
        } else {
            lines.push(character);
        }
    }
    lines
}

/// Whether an argument of this process has a control character. clap would quote it as it is, between its own colours.
#[must_use]
pub fn arguments_have_controls() -> bool {
    std::env::args_os().any(|argument| argument.to_string_lossy().contains(char::is_control))
}

/// The error for bytes that are neither UTF-8 nor UTF-16.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}; save the file as UTF-8")]
pub struct NotText {
    /// The line of the first wrong byte, from 1.
    line: usize,
    what: String,
}

/// Decodes a text file. The result has no byte-order mark, and all its lines end with a line feed.
///
/// # Errors
/// If it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (first, rest) = bytes.split_at(bytes.len().min(2));
    let mut decoder = Decoder::new(first.to_vec(), rest);
    let decoded: Vec<u8> = std::iter::from_fn(|| decoder.next_byte().expect("a slice can be read")).collect();
    let text = std::str::from_utf8(&decoded).map_err(|error| {
        let (good, bad) = decoded.split_at(error.valid_up_to());
        let what = match decoder.first_wrong {
            None => format!("the byte 0x{:02x} is no UTF-8", bad[0]),
            Some(Unit::Whole(unit)) => format!("the unit 0x{unit:04x} is no UTF-16"),
            Some(Unit::Half) => "it is UTF-16 that ends with half a character".to_owned(),
        };
        NotText { line: good.iter().filter(|byte| **byte == b'\n').count() + 1, what }
    })?;
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text).to_owned())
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
    fn a_message_keeps_its_lines_and_no_other_control_character() {
        assert_eq!(shown_lines("Zürich\x1b[2J\r\u{9b}\n\tnext"), "Zürich\\x1b[2J\\r\\xc2\\x9b\n\tnext");
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        let refused = |bytes: &[u8]| decode(bytes).unwrap_err().to_string();
        assert_eq!(refused(b"a\nb\r\nc\xfc"), "line 3: the byte 0xfc is no UTF-8; save the file as UTF-8");
        assert_eq!(refused(b"\xff\xfea\0\n\0\x00\xd8"), "line 2: the unit 0xd800 is no UTF-16; save the file as UTF-8");
        assert!(refused(b"\xff\xfea").contains("half a character"));
    }
}
