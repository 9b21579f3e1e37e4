//! Parses human-written input: text files in the encodings that editors commonly use, [durations](duration()),
//! [dates](date()), [numbers](number()) and [sizes](size()).
//!
//! Windows tools write UTF-16 (PowerShell's `>`, for example), prefix UTF-8 with a byte-order mark, and end lines with
//! CR LF. Very old tools end lines with just CR. All of these decode to the same text. Other encodings can't be
//! identified from their bytes, so such files are rejected with an error that gives the line and the offending byte.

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

/// Formats bytes for display, escaping them if they are not valid UTF-8 or contain control characters.
#[must_use]
pub fn shown(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Formats a path for display, escaped as by [`shown`]. `Path::display` would pass control characters through to the
/// terminal.
#[must_use]
pub fn shown_path(path: impl AsRef<Path>) -> String {
    shown(path.as_ref().as_os_str().as_encoded_bytes())
}

/// Escapes all control characters in `message` except line feeds and tabs. This is needed because errors from libraries
/// quote names verbatim.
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

/// Returns whether any command-line argument of this process contains a control character. clap would print such an
/// argument verbatim, mixed in with its own colour codes.
#[must_use]
pub fn arguments_have_controls() -> bool {
    std::env::args_os().any(|argument| argument.to_string_lossy().contains(char::is_control))
}

/// The error returned for input that is neither valid UTF-8 nor valid UTF-16.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}; save the file as UTF-8")]
pub struct NotText {
    /// The 1-based line number of the first invalid byte.
    line: usize,
    what: String,
}

/// Decodes the contents of a text file, removing a leading byte-order mark and normalizing line endings to LF.
///
/// # Errors
/// Fails if the contents are neither valid UTF-8 nor valid UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let (first, rest) = bytes.split_at(bytes.len().min(2));
    let mut decoder = Decoder::new(first.to_vec(), rest);
    let decoded: Vec<u8> = std::iter::from_fn(|| decoder.next_byte().expect("a slice can be read")).collect();
    let text = std::str::from_utf8(&decoded).map_err(|error| {
        let (good, bad) = decoded.split_at(error.valid_up_to());
        let what = match decoder.first_invalid {
            None => format!("the byte 0x{:02x} is not valid UTF-8", bad[0]),
            Some(Unit::Whole(unit)) => format!("the code unit 0x{unit:04x} is not valid UTF-16"),
            Some(Unit::Half) => "it is UTF-16 that ends with an incomplete character".to_owned(),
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
    fn all_encodings_and_line_endings_decode_the_same() {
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
        assert_eq!(refused(b"a\nb\r\nc\xfc"), "line 3: the byte 0xfc is not valid UTF-8; save the file as UTF-8");
        assert_eq!(
            refused(b"\xff\xfea\0\n\0\x00\xd8"),
            "line 2: the code unit 0xd800 is not valid UTF-16; save the file as UTF-8"
        );
        assert!(refused(b"\xff\xfea").contains("an incomplete character"));
    }
}
