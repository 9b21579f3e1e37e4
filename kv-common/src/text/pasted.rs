//! Normalizes the values of flags and environment variables, in the same way for `kv` and the server.
//!
//! An environment file written on Windows ends each value with a carriage return, `docker --env-file` preserves quotes,
//! and `$(cat FILE)` keeps the byte-order mark of a file that Notepad saved.

use std::path::{Path, PathBuf};

const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Strips `typed` as [`bare`] does, and collapses each run of whitespace into one space.
#[must_use]
pub fn text(typed: &str) -> String {
    bare(typed).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Strips a byte-order mark and surrounding whitespace from `typed`, and then one pair of enclosing quotes.
#[must_use]
pub fn bare(typed: &str) -> &str {
    let typed = typed.trim_start_matches('\u{feff}').trim();
    QUOTES.iter().find_map(|(open, close)| typed.strip_circumfix(*open, *close)).unwrap_or(typed)
}

/// Normalizes a setting's keyword value, so that it is accepted in any letter case and with `_` in place of `-`.
#[must_use]
pub fn word(typed: &str) -> String {
    text(typed).to_ascii_lowercase().replace('_', "-")
}

/// Strips surrounding whitespace and quotes from a path. A path that exists exactly as given is left unchanged, since a
/// node may already be using it as its data directory.
#[must_use]
pub fn path(typed: PathBuf) -> PathBuf {
    match typed.to_str().map(bare) {
        Some(bare) if !bare.is_empty() && !typed.exists() => bare.into(),
        _ => typed,
    }
}

/// Rejects a path that starts with `~` or a variable such as `$HOME`. Only a shell expands these, so the path would
/// refer to a directory with that literal name in the working directory.
///
/// Expanding the path instead would hide any data that is already stored under the literal name.
///
/// # Errors
/// Returns a human-readable message that says what to write instead.
pub fn check_path(path: impl AsRef<Path>) -> Result<(), String> {
    let typed = super::shown(bare(&path.as_ref().to_string_lossy()).as_bytes());
    // Office programs create files with names such as `~$report.docx`.
    let is_file_name = typed.contains('.') && !typed.contains('/');
    if is_file_name || !typed.starts_with(['~', '$']) {
        return Ok(());
    }
    Err(format!(
        "no shell has expanded the path {typed}; write an absolute path. If an earlier run stored files under this \
         literal name in its working directory, move them to the new path first, or write ./{typed}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_or_variable_is_rejected_in_a_path() {
        for path in ["~", "~/kv", "~ada", "~ada.king/kv", "$HOME", "$HOME/.kv", "${HOME}/kv", "$STATE/kv", "\"~/kv\"\r"]
        {
            assert!(check_path(path).is_err(), "{path}");
        }
        for path in ["", "-", "kv", "./~/kv", "/~/kv", "/srv/$HOME", "kv~", "~$report.docx", "$1.class"] {
            assert_eq!(check_path(path), Ok(()));
        }
    }
}
