//! Reads values as people type and paste them, the same in flags, variables and the file.
//!
//! Text that is copied from a page has no-break spaces and other dashes. A file of variables from Windows ends each value
//! with a carriage return, and `docker --env-file` keeps quotes.

use std::{num::ParseIntError, path::PathBuf, str::FromStr};

use super::Keys;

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
fn word(typed: &str) -> String {
    text(typed).to_ascii_lowercase().replace('_', "-")
}

/// A whole number. `_` may part its digits, as in the file. A comma or a point could be a decimal one, and is refused.
pub(super) fn number<T: FromStr<Err = ParseIntError>>(typed: &str) -> Result<T, String> {
    text(typed).replace('_', "").parse().map_err(|error| format!("{error}; write a whole number without a unit"))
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

impl Keys {
    /// The keys with their texts, words and paths as they were meant.
    pub(super) fn tidied(mut self) -> Self {
        let texts = [&mut self.cluster, &mut self.join, &mut self.zone, &mut self.log_level];
        let addresses = [&mut self.peer, &mut self.peer_listen, &mut self.client, &mut self.client_address];
        let http = [&mut self.http, &mut self.http_hosts, &mut self.http_origins];
        for key in texts.into_iter().chain(addresses).chain(http) {
            *key = key.as_deref().map(text);
        }
        let tls = [&mut self.tls_mode, &mut self.client_certificates];
        for key in [&mut self.durability, &mut self.engine, &mut self.audit].into_iter().chain(tls) {
            *key = key.as_deref().map(word);
        }
        for key in [&mut self.data, &mut self.tls_cert, &mut self.tls_key, &mut self.tls_ca, &mut self.audit_log] {
            *key = key.take().map(path);
        }
        // An empty variable must not hide the zone in the file.
        self.zone = self.zone.filter(|zone| !zone.is_empty());
        self
    }
}
