//! Generates corrupted inputs for parser tests. The inputs for a given text are deterministic.

use fastrand::Rng;

/// Byte sequences that have a special meaning to a parser or decoder, such as quotes and invalid UTF-8, separated by
/// `|`. Tests splice them into valid input to corrupt it.
const PIECES: &[u8] =
    b"\"|'|\\|\\u|\\ud800|\\x|{|}|[|]|,|:|#| |\t|\0|\x1b|-|.|=|null|1e999|99999999999999999999|--ttl|\
    \xff|\xc3|\xc3\xbc|\xef\xbb\xbf|\xc2\xa0|\xe2\x80\xa8|\xf0\x9f\x8f\x94|\r|\n";

/// Number of corrupted inputs generated from each text.
const INPUTS: usize = 1_500;

/// Generates variants of `text` with one corrupted line each, along with that line's number. The first line is never
/// corrupted, and no line breaks are added or removed.
pub(crate) fn in_one_line(text: &str) -> impl Iterator<Item = (Vec<u8>, usize)> {
    let mut rng = Rng::with_seed(1);
    (0..INPUTS).map(move |_| {
        let mut lines: Vec<_> = text.lines().map(|line| line.as_bytes().to_vec()).collect();
        let at = rng.usize(1..lines.len());
        corrupt_bytes(&mut lines[at], &mut rng);
        lines[at].retain(|byte| !b"\r\n".contains(byte));
        (lines.join(&b"\r\n"[..]), at + 1)
    })
}

fn corrupt_bytes(bytes: &mut Vec<u8>, rng: &mut Rng) {
    let pieces: Vec<_> = PIECES.split(|byte| *byte == b'|').collect();
    for _ in 0..rng.usize(1..4) {
        let from = rng.usize(..=bytes.len());
        let to = bytes.len().min(from + rng.usize(..12));
        let (end, piece) = match rng.u8(..10) {
            0 => (bytes.len(), Vec::new()),
            1 => (from, bytes[from..to].to_vec()),
            2 | 3 => (to, Vec::new()),
            4 | 5 => (bytes.len().min(from + 1), vec![rng.u8(..)]),
            _ => (from, pieces[rng.usize(..pieces.len())].to_vec()),
        };
        bytes.splice(from..end, piece);
    }
}
