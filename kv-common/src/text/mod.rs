//! Parses human-written input: [text files](reader()), [durations](duration()), [times](past_time()),
//! [numbers](number()) and [sizes](size()).

mod date;
mod duration;
mod number;
pub mod pasted;
mod size;

use std::{
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use encoding_rs_io::DecodeReaderBytesBuilder;

pub use self::{
    date::{CLOCK_SKEW_MAX, is_in_future, past_time},
    duration::{duration, millis, ttl},
    number::{number, number_within, positive, whole_millis, whole_minutes},
    size::{NotSize, exact_size, size, size_as},
};

/// Size of the buffers for transcoding. It bounds how much UTF-16 one read returns.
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
/// The first read waits for three bytes, which is the length of the longest mark. A read fails if UTF-16 is damaged.
///
/// # Errors
/// Fails if the input can't be read.
pub fn reader(mut input: impl BufRead) -> io::Result<impl Read> {
    let is_utf16 = matches!(input.fill_buf()?, [0xff | 0xfe] | [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    // `chain` stops reading at the first EOF. Otherwise a terminal would wait for a second Ctrl-D.
    let input = input.chain(io::empty());
    let mut builder = DecodeReaderBytesBuilder::new();
    let decoder = builder.utf8_passthru(true).strip_bom(true).build_with_buffer(input, vec![0; BUFFER_BYTES])?;
    Ok(Strict { decoded: BufReader::with_capacity(BUFFER_BYTES, decoder), is_utf16 })
}

/// Fails where the decoder has put U+FFFD in place of invalid UTF-16, which would otherwise be stored as data.
struct Strict<R> {
    decoded: BufReader<R>,
    is_utf16: bool,
}

impl<R: Read> Read for Strict<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.is_utf16 {
            return self.decoded.read(buffer);
        }
        let arrived = self.decoded.fill_buf()?;
        match arrived.windows(3).take(buffer.len()).position(|bytes| bytes == "\u{fffd}".as_bytes()) {
            Some(0) => Err(io::Error::other("it is UTF-16 with an incomplete character; save the file as UTF-8")),
            Some(valid_bytes) => self.decoded.read(&mut buffer[..valid_bytes]),
            None => self.decoded.read(buffer),
        }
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
    fn damaged_and_unmarked_utf16_is_refused() {
        let marked = utf16("\u{feff}put a 12", u16::to_le_bytes);
        for damaged in [&marked[..marked.len() - 1], b"\xff\xfea\0\x00\xd8b\0"] {
            assert!(decode(damaged).unwrap_err().contains("incomplete character"), "{}", damaged.escape_ascii());
        }
        assert_eq!(decode(&marked[2..]).unwrap_err(), format!("line 1: it has a NUL byte, so {WIDE_OR_BINARY}"));
        assert_eq!(decode("\u{fffd}".as_bytes()).as_deref(), Ok("\u{fffd}"));
    }
}
