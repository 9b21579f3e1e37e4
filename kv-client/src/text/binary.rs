//! Distinguishes binary lines from text. It only inspects bytes that have already arrived, so a slow pipe never delays
//! a line.

/// Detects the first line of an input stream that contains binary data rather than text. The line is detected before
/// any of its bytes are returned to the reader.
#[derive(Debug, Default)]
pub(super) struct BinaryDetector {
    has_found: bool,
    /// Number of upcoming input bytes that were already checked and found to be text rather than binary data.
    text_bytes: usize,
    /// Whether the most recently inspected bytes ended in the middle of a line, without an LF.
    is_within_line: bool,
}

impl BinaryDetector {
    pub(super) fn has_found(&self) -> bool {
        self.has_found
    }

    /// Advances the binary data detector by one byte. `arrived` is the buffered input, starting at that byte. If the
    /// byte has not been checked yet, the input up to the next LF is checked for binary data.
    pub(super) fn pass_first(&mut self, arrived: &[u8]) {
        if self.has_found {
            return;
        }

        if self.text_bytes == 0 {
            let part = arrived.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
            let has_end = part.ends_with(b"\n");

            // Only validate UTF-8 for whole lines, since a partial line may start or end in the middle of a character.
            // Old files with CR-only line endings are rarely UTF-8.
            let is_whole_line = has_end && !self.is_within_line;
            let has_control = part.iter().any(|byte| is_control(u16::from(*byte)));
            self.has_found = has_control || (is_whole_line && str::from_utf8(part).is_err());

            self.text_bytes = part.len();
            self.is_within_line = !has_end;
        }
        self.text_bytes = self.text_bytes.saturating_sub(1);
    }
}

/// Returns whether `first`, the start of an input without a byte-order mark, is UTF-16 text. A zero in the first two
/// bytes suggests UTF-16 but can also occur in binary data, so this checks the whole first line.
pub(super) fn is_unmarked_utf16(first: &[u8], unit: fn([u8; 2]) -> u16) -> bool {
    let (pairs, odd) = first.as_chunks();
    let units: Vec<_> = pairs.iter().copied().map(unit).collect();

    match units.iter().position(|unit| matches!(unit, 0x0a | 0x0d)) {
        Some(end) => !units[..end].iter().any(|unit| is_control(*unit)) && String::from_utf16(&units[..end]).is_ok(),
        // Almost any two bytes form a valid character, so without a line ending the only evidence is the zero byte of
        // each Latin letter.
        None => odd.is_empty() && units.iter().all(|unit| *unit <= 0xff && !is_control(*unit)),
    }
}

/// Returns whether `unit` is a control character that doesn't occur in text. Tabs, line endings, form feeds and ESC
/// (for colour codes) are allowed.
fn is_control(unit: u16) -> bool {
    unit < 0x20 && !matches!(unit, 0x09 | 0x0a | 0x0c | 0x0d | 0x1b)
}
