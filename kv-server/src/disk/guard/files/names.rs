//! The naming scheme of a node's files. At startup, names are the only way to distinguish the node's files from foreign
//! ones.

use kv_core::{
    bootstrap::IDENTITY_PATH,
    identity::{MAP_PATH, STARTS_PATH},
    users::USERS_PATH,
};

use crate::disk::{LIMITS_PATH, promises};

/// A part of the data directory that only one thread writes to at a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Area {
    /// The small metadata files at the top level of the data directory.
    Top,
    Checkpoints,
}

impl Area {
    /// Checks whether `path` follows the node's naming scheme for subdirectories in this part of the data directory.
    pub(super) fn has_directory(self, path: &str) -> bool {
        self == Self::Checkpoints
            && match path.split_once('/') {
                None => is_numbered(path, &["r"]),
                Some((replica, set)) => is_numbered(replica, &["r"]) && is_numbered(set, &["set-", "staging-"]),
            }
    }

    /// Checks whether `path` follows the node's naming scheme for files in this part of the data directory.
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

    /// Checks whether `path` is one of the small metadata files, whose contents the node keeps in memory so that it can
    /// restore them.
    pub(super) fn is_small(self, path: &str) -> bool {
        self == Self::Top || path.contains("/confirmed-")
    }
}

pub(super) fn is_unfinished(path: &str) -> bool {
    path.ends_with(".new")
}

/// Checks whether the node needs this file at its next start. Partially written files and the files of an incoming Raft
/// snapshot aren't needed, since they can be written or transferred again.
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

/// Joins a directory path and a file name. An empty `directory` means the root of the guarded area.
pub(super) fn child(directory: &str, name: &str) -> String {
    if directory.is_empty() { name.to_owned() } else { format!("{directory}/{name}") }
}
