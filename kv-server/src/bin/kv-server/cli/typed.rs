//! Reads values as people type and paste them, the same in flags, variables and the file.
//!
//! Text that is copied from a page has no-break spaces and other dashes. A file of variables from Windows ends each value
//! with a carriage return, and `docker --env-file` keeps quotes.

use std::{num::ParseIntError, path::PathBuf, str::FromStr};

use kv_client::text::{NotSize, size_as};

/// Characters without a width: soft hyphen, spaces and joiners, marks of direction, and the byte-order mark.
const INVISIBLE: [char; 8] =
    ['\u{ad}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{200e}', '\u{200f}', '\u{2060}', '\u{feff}'];
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The text with plain spaces and hyphens, and without invisible characters, or spaces and quotes around it.
pub(super) fn text(typed: &str) -> String {
    let is_dash = |one: char| matches!(one, '\u{2010}'..='\u{2015}' | '\u{2212}');
    let plain = bare(typed).replace(INVISIBLE, "").replace(is_dash, "-");
    plain.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn bare(typed: &str) -> &str {
    let typed = typed.trim_matches(|one: char| one.is_whitespace() || INVISIBLE.contains(&one));
    QUOTES.iter().find_map(|(open, close)| typed.strip_prefix(*open)?.strip_suffix(*close)).unwrap_or(typed)
}

/// One of a setting's words, in any case, and with `_` for `-`.
pub(super) fn word(typed: &str) -> String {
    text(typed).to_ascii_lowercase().replace('_', "-")
}

/// A whole number. `_` may part its digits, as in the file. A comma or a point could be a decimal one, and is refused.
pub(super) fn number<T: FromStr<Err = ParseIntError>>(typed: &str) -> Result<T, String> {
    text(typed).replace('_', "").parse().map_err(|error| format!("{error}; write a whole number without a unit"))
}

/// A size in bytes, with or without a unit.
pub(super) fn size<T: TryFrom<u64>>(typed: &str) -> Result<T, NotSize> {
    size_as(&text(typed))
}

/// A switch.
pub(super) fn switch(typed: &str) -> Result<bool, String> {
    match word(typed).as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err("it is true or false".to_owned()),
    }
}

/// A path without spaces and quotes around it, unless it exists with them: a node may have its data there.
pub(super) fn path(typed: PathBuf) -> PathBuf {
    match typed.to_str().map(bare) {
        Some(bare) if !bare.is_empty() && !typed.exists() => bare.into(),
        _ => typed,
    }
}
