//! Parses human-written input: [text files](reader()), [durations](duration()), [times](past_time()),
//! [numbers](number()) and [sizes](size()).

mod date;
mod duration;
mod number;
pub mod pasted;
mod size;

use std::{
    collections::VecDeque,
    io::{self, BufRead, Cursor, Read},
    path::Path,
};

pub use self::{
    date::{CLOCK_SKEW_MAX, is_in_future, past_time},
    duration::{duration, millis, ttl},
    number::{number, number_within, positive, whole_millis, whole_minutes},
    size::{NotSize, exact_size, size, size_as},
};

/// Maximum number of bytes of UTF-16 that are transcoded in one step.
const BUFFER_BYTES: usize = 32 * 1024;

/// The error for an input that contains a NUL byte.
pub const WIDE_OR_BINARY: &str = "it is UTF-32, UTF-16 without a byte-order mark, or not text; save the file as UTF-8";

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

/// Returns a reader that removes the byte-order mark from `input`, and transcodes it to UTF-8 if the mark says that it is
/// UTF-16, which PowerShell's `>` writes. Any other input passes through unchanged, and is not validated.
///
/// Waits for the first three bytes, which is the length of the longest mark. A later read fails where UTF-16 is corrupt.
///
/// # Errors
/// Fails if the input can't be read.
pub fn reader(input: impl BufRead) -> io::Result<impl Read> {
    // `chain` stops reading at the first EOF. Otherwise a terminal would wait for a second Ctrl-D.
    let mut input = input.chain(io::empty());
    let mut start = Vec::new();
    input.by_ref().take(3).read_to_end(&mut start)?;
    let (mark_bytes, code_unit): (_, Option<CodeUnit>) = match start[..] {
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        [0xef, 0xbb, 0xbf] => (3, None),
        _ => (0, None),
    };
    let input = Cursor::new(start.split_off(mark_bytes)).chain(input);
    Ok(Transcoder { input, code_unit, undecoded: Vec::new(), decoded: VecDeque::new() })
}

/// Reads a UTF-16 code unit in one of the two byte orders.
type CodeUnit = fn([u8; 2]) -> u16;

/// Transcodes UTF-16 to UTF-8, or passes its input through if `code_unit` is `None`.
struct Transcoder<R> {
    input: R,
    code_unit: Option<CodeUnit>,
    undecoded: Vec<u8>,
    decoded: VecDeque<u8>,
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(code_unit) = self.code_unit else { return self.input.read(buffer) };
        while self.decoded.is_empty() {
            // No character takes more than four bytes, so more input can't complete one that has that many.
            let arrived = if self.undecoded.len() < 4 { self.input.fill_buf()? } else { &[] };
            match arrived.len().min(BUFFER_BYTES) {
                0 if self.undecoded.is_empty() => break,
                0 => return Err(io::Error::other("it is UTF-16 with an incomplete character; save the file as UTF-8")),
                count => {
                    self.undecoded.extend(&arrived[..count]);
                    self.input.consume(count);
                }
            }

            let units = self.undecoded.as_chunks().0.iter().copied().map(code_unit);
            let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
            self.undecoded.drain(..2 * text.encode_utf16().count());
            self.decoded = text.into_bytes().into();
        }
        self.decoded.read(buffer)
    }
}

/// Checks that `bytes` are valid UTF-8.
///
/// # Errors
/// Returns a message that names the first invalid byte.
pub fn utf8(bytes: &[u8]) -> Result<&str, String> {
    let invalid = |at: usize| format!("the byte 0x{:02x} is not valid UTF-8; save the file as UTF-8", bytes[at]);
    str::from_utf8(bytes).map_err(|error| invalid(error.valid_up_to()))
}

/// Returns one line of input without its line ending, which is LF or CR LF. A final CR also counts as a line ending,
/// because `$(cat FILE)` removes only the LF that followed it.
///
/// # Errors
/// Fails if the line contains a NUL or a lone CR. Either means that the input was not split where its author meant it
/// to be, so that a comment could swallow the following lines, or garbage could be stored as data.
pub fn line(bytes: &[u8]) -> Result<&[u8], String> {
    let line = bytes.trim_suffix(b"\n");
    match line.trim_suffix(b"\r") {
        line if line.contains(&0) => Err(format!("it has a NUL byte, so {WIDE_OR_BINARY}")),
        line if line.contains(&b'\r') => Err("it has a lone carriage return (CR); end lines with LF or CR LF".into()),
        line => Ok(line),
    }
}

/// Decodes the contents of a text file with [`reader`], and replaces CR LF line endings with LF.
///
/// # Errors
/// Returns a message with the line and the cause if the file is in another encoding, is corrupt, or has a line that
/// [`line()`] rejects.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let mut decoded = Vec::new();
    if let Err(error) = reader(bytes).and_then(|mut reader| reader.read_to_end(&mut decoded)) {
        return Err(format!("line {}: {error}", decoded.split(|byte| *byte == b'\n').count()));
    }
    let lines = (1..).zip(decoded.split(|byte| *byte == b'\n'));
    let lines =
        lines.map(|(number, bytes)| line(bytes).and_then(utf8).map_err(|cause| format!("line {number}: {cause}")));
    Ok(lines.collect::<Result<Vec<_>, _>>()?.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = "node = 1\n\nzone = \"Zürich 🏔\"\n";

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn files_from_notepad_and_powershell_decode_like_clean_ones() {
        let windows = CLEAN.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        for saved in [
            CLEAN.into(),
            windows.into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
            marked.into_bytes(),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(CLEAN), "{}", saved.escape_ascii());
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn a_message_keeps_its_lines_and_no_other_control_character() {
        assert_eq!(shown_lines("Zürich\x1b[2J\r\u{9b}\n\tnext"), "Zürich\\x1b[2J\\r\\xc2\\x9b\n\tnext");
    }

    #[test]
    fn other_bytes_are_refused_with_their_line() {
        for bytes in [&b"a\nb\r\nc\xfc"[..], b"\xef\xbb\xbfa\nb\r\nc\xfc"] {
            assert_eq!(decode(bytes).unwrap_err(), "line 3: the byte 0xfc is not valid UTF-8; save the file as UTF-8");
        }
    }

    #[test]
    fn a_lone_carriage_return_or_a_nul_is_rejected_with_its_line() {
        for (text, cause) in [
            ("a # comment\rb\r", "line 1: it has a lone carriage return"),
            ("a\r\nb\r\r\n", "line 2: it has a lone carriage return"),
            ("a\n\n# comment\0\n", "line 3: it has a NUL byte"),
        ] {
            for bytes in [text.into(), utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)] {
                assert!(decode(&bytes).unwrap_err().starts_with(cause), "{text:?}");
            }
        }
        assert_eq!(decode(b"a\r\nb\r").as_deref(), Ok("a\nb"));
    }

    #[test]
    fn utf16_may_hold_any_character_and_arrive_in_pieces() {
        let text = "caf\u{fffd} 🏔\n";
        let bytes = utf16(&format!("\u{feff}{text}"), u16::to_be_bytes);
        for piece_bytes in 1..bytes.len() {
            let input = io::BufReader::with_capacity(piece_bytes, &bytes[..]);
            assert_eq!(io::read_to_string(reader(input).unwrap()).unwrap(), text, "{piece_bytes}");
        }
    }

    #[test]
    fn damaged_and_unmarked_utf16_is_refused() {
        let marked = utf16("\u{feff}put a 12", u16::to_le_bytes);
        for damaged in [&marked[..marked.len() - 1], b"\xff\xfea\0\x00\xd8b\0"] {
            assert!(decode(damaged).unwrap_err().contains("incomplete character"), "{}", damaged.escape_ascii());
        }
        assert_eq!(decode(&marked[2..]).unwrap_err(), format!("line 1: it has a NUL byte, so {WIDE_OR_BINARY}"));
        assert_eq!(decode("\u{fffd}".as_bytes()).as_deref(), Ok("\u{fffd}"));
    }
}
