//! Cleans the values of flags and variables, the same for `kv` and the server.
//!
//! Text that is copied from a page has no-break spaces and other dashes. A file of variables from Windows ends each value
//! with a carriage return, and `docker --env-file` keeps quotes.

use std::path::PathBuf;

/// Characters without a width: soft hyphen, spaces and joiners, marks of direction, and the byte-order mark.
const INVISIBLE: [char; 8] =
    ['\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The text with plain spaces and hyphens, and without invisible characters, or spaces and quotes around it.
#[must_use]
pub fn text(typed: &str) -> String {
    let is_dash = |one: char| matches!(one, '\u{2010}'..='\u{2015}' | '\u{2212}');
    let plain = bare(typed).replace(INVISIBLE, "").replace(is_dash, "-");
    plain.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The text without the spaces, invisible characters and quotes around it.
#[must_use]
pub fn bare(typed: &str) -> &str {
    let typed = typed.trim_matches(|one: char| one.is_whitespace() || INVISIBLE.contains(&one));
    QUOTES.iter().find_map(|(open, close)| typed.strip_prefix(*open)?.strip_suffix(*close)).unwrap_or(typed)
}

/// One of a setting's words, in any case, and with `_` for `-`.
#[must_use]
pub fn word(typed: &str) -> String {
    text(typed).to_ascii_lowercase().replace('_', "-")
}

/// A path without spaces and quotes around it, unless it exists with them: a node may have its data there.
#[must_use]
pub fn path(typed: PathBuf) -> PathBuf {
    match typed.to_str().map(bare) {
        Some(bare) if !bare.is_empty() && !typed.exists() => bare.into(),
        _ => typed,
    }
}
