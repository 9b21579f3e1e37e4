//! The names that a node gives its files. At a start they are all that tells its files from foreign ones.

use kv_core::{
    bootstrap::IDENTITY_PATH,
    identity::{MAP_PATH, STARTS_PATH},
    users::USERS_PATH,
};

use crate::disk::{LIMITS_PATH, promises};

/// A part of the data directory that one thread at a time writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Area {
    /// The small files at the top.
    Top,
    Checkpoints,
}

impl Area {
    /// Whether the node gives this path to a directory.
    pub(super) fn has_directory(self, path: &str) -> bool {
        self == Self::Checkpoints
            && match path.split_once('/') {
                None => is_numbered(path, &["r"]),
                Some((replica, set)) => is_numbered(replica, &["r"]) && is_numbered(set, &["set-", "staging-"]),
            }
    }

    /// Whether the node gives this path to a file.
    pub(super) fn has_file(self, path: &str) -> bool {
        let path = path.strip_suffix(".back.new").or(path.strip_suffix(".new")).unwrap_or(path);
        match self {
            Self::Top => {
                [IDENTITY_PATH, LIMITS_PATH, MAP_PATH, STARTS_PATH, USERS_PATH].contains(&path)
                    || is_numbered(path, &[promises::PREFIX])
            }
            Self::Checkpoints => path.rsplit_once('/').is_some_and(|(directory, name)| {
                self.has_directory(directory) && is_numbered(name, &["base-", "delta-", "confirmed-"])
            }),
        }
    }

    /// Whether the node keeps this file's content in memory.
    pub(super) fn is_small(self, path: &str) -> bool {
        self == Self::Top || path.contains("/confirmed-")
    }
}

pub(super) fn is_unfinished(path: &str) -> bool {
    path.ends_with(".new")
}

/// Whether the next start needs this file. The others can be written or sent again.
pub(super) fn is_needed(path: &str) -> bool {
    !is_unfinished(path) && !path.contains("/staging-")
}

fn is_numbered(name: &str, prefixes: &[&str]) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    prefixes.iter().any(|prefix| {
        let numbers = if *prefix == "confirmed-" { 2 } else { 1 };
        name.strip_prefix(prefix).is_some_and(|rest| rest.splitn(numbers, '-').all(is_number))
    })
}

/// The path of a name in a directory, which is empty for the area itself.
pub(super) fn child(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}
