//! Tells binary lines from text. It judges only bytes that have arrived, so a slow pipe holds no line back.

/// Follows an input, and notices its first binary line before any byte of that line is given out.
#[derive(Debug, Default)]
pub(super) struct BinaryDetector {
    has_found: bool,
    /// So many of the coming bytes are known to be text.
    text_bytes: usize,
    /// The bytes that were judged last did not end with a LF.
    is_within_line: bool,
}

impl BinaryDetector {
    pub(super) fn has_found(&self) -> bool {
        self.has_found
    }

    /// Passes the first of the bytes that have arrived. It looks ahead as far as the next LF.
    pub(super) fn pass_first(&mut self, arrived: &[u8]) {
        if self.has_found {
            return;
        }

        if self.text_bytes == 0 {
            let part = arrived.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
            let has_end = part.ends_with(b"\n");

            // A part of a line may begin or end within a character. Old files with CR alone are seldom UTF-8.
            let is_whole_line = has_end && !self.is_within_line;
            let has_control = part.iter().any(|byte| is_control(u16::from(*byte)));
            self.has_found = has_control || (is_whole_line && str::from_utf8(part).is_err());

            self.text_bytes = part.len();
            self.is_within_line = !has_end;
        }
        self.text_bytes = self.text_bytes.saturating_sub(1);
    }
}

/// Whether the first line of an input is text in UTF-16, and not binary data that has a zero among its first two bytes.
pub(super) fn is_unmarked_utf16(first: &[u8], unit: fn([u8; 2]) -> u16) -> bool {
    let (pairs, odd) = first.as_chunks();
    let units: Vec<_> = pairs.iter().copied().map(unit).collect();

    match units.iter().position(|unit| matches!(unit, 0x0a | 0x0d)) {
        Some(end) => !units[..end].iter().any(|unit| is_control(*unit)) && String::from_utf16(&units[..end]).is_ok(),
        // Nearly any two bytes are a character, so without a line end only the zeros of Latin letters are evidence.
        None => odd.is_empty() && units.iter().all(|unit| *unit <= 0xff && !is_control(*unit)),
    }
}

/// Whether no text has this character. Texts do have tabs, line ends, form feeds, and the escapes of colours.
fn is_control(unit: u16) -> bool {
    unit < 0x20 && !matches!(unit, 0x09 | 0x0a | 0x0c | 0x0d | 0x1b)
}
