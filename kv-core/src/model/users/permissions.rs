//! User permissions and authorization checks. Anything that no permission allows is denied.

use std::fmt;

use bytes::Bytes;

use crate::model::{range::KeyRange, transaction::Transaction};

/// Maximum number of key prefixes in a user's permissions, counting read and write prefixes together. Permissions with
/// more prefixes are rejected.
pub const PREFIXES_MAX: usize = 64;

/// A user's permissions. An empty prefix matches all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may read and write.
    pub write: Vec<Bytes>,
    /// Whether the user may view the cluster's status and metrics.
    pub monitor: bool,
    /// Whether the user may change the cluster and its users. This implies `monitor`, but grants no access to keys.
    pub admin: bool,
    /// Whether the user may take backups, which contain all keys and all users. Requires cluster feature level 3.
    pub backup: bool,
}

/// The permission that a request or operation requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// The user needs at least one permission, of any kind.
    Any,
    /// Permission to read the given key.
    Read(&'a [u8]),
    /// Permission to write the given key.
    Write(&'a [u8]),
    /// Permission to read the given key range. A single prefix must cover the whole range.
    ReadRange(&'a KeyRange),
    /// Permission to read all keys and ranges of the given transaction, and to write the keys that it modifies.
    Transact(&'a Transaction),
    /// Permission to view the cluster's status and metrics.
    Monitor,
    /// Permission to administer the cluster.
    Admin,
    /// Permission to take backups. Administrators who can read all keys have it implicitly.
    Backup,
    /// Permission to close the cluster to clients in order to restore a backup. Only an administrator who can write all
    /// keys has it, because no other user could complete the restore.
    Restore,
}

impl Rights {
    /// Returns full permissions: administration, and read and write access to all keys.
    #[must_use]
    pub fn all() -> Self {
        Self { write: vec![Bytes::new()], admin: true, ..Self::default() }
    }

    /// Checks whether these permissions satisfy `need`.
    #[must_use]
    pub fn allow(&self, need: Need<'_>) -> bool {
        let has = |prefixes: &[Bytes], key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        match need {
            Need::Any => *self != Self::default(),
            Need::Read(key) => has(&self.read, key) || has(&self.write, key),
            Need::Write(key) => has(&self.write, key),
            Need::ReadRange(range) => self.read.iter().chain(&self.write).any(|prefix| range.is_within(prefix)),
            Need::Transact(transaction) => {
                transaction.keys().all(|key| self.allow(Need::Read(key.as_bytes())))
                    && transaction.ranges.iter().all(|required| self.allow(Need::ReadRange(&required.range())))
                    && transaction.written_keys().all(|key| has(&self.write, key.as_bytes()))
                    && transaction.topic.iter().all(|command| has(&self.write, command.partition.prefix()))
            }
            Need::Monitor => self.monitor || self.admin,
            Need::Admin => self.admin,
            Need::Backup => self.backup || (self.admin && self.allow(Need::Read(b""))),
            Need::Restore => self.admin && has(&self.write, b""),
        }
    }

    /// Checks whether these permissions allow everything that `others` allows.
    #[must_use]
    pub fn include(&self, others: &Self) -> bool {
        others.read.iter().all(|prefix| self.allow(Need::Read(prefix)))
            && others.write.iter().all(|prefix| self.allow(Need::Write(prefix)))
            && [Need::Monitor, Need::Admin, Need::Backup]
                .into_iter()
                .all(|need| self.allow(need) || !others.allow(need))
    }
}

/// Checks that a newly granted key prefix doesn't open its neighbours, as `tenant1` would open `tenant10/`. The rule
/// applies to users and WebSocket tickets alike.
///
/// A prefix must not end in a letter or digit, unless it is listed in `unterminated`. Stored grants may break this rule
/// and keep their meaning, so it is never checked when a log entry is applied or a grant is used.
///
/// # Errors
/// Returns a description of the mistake, to which the caller adds how to list a prefix as unterminated.
pub fn check_new_prefix(prefix: &[u8], unterminated: &[impl AsRef<[u8]>]) -> Result<(), String> {
    let text = String::from_utf8_lossy(prefix);
    if !text.ends_with(char::is_alphanumeric) || unterminated.iter().any(|listed| listed.as_ref() == prefix) {
        return Ok(());
    }
    let neighbour = format!("{text}1");
    Err(format!(
        "the prefix {text:?} also covers {neighbour:?}, so nothing was granted; end it with a separator such as /"
    ))
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let roles = [(self.admin, "admin"), (self.monitor, "monitor"), (self.backup, "backup")];
        let mut parts: Vec<_> = roles.iter().filter(|(has, _)| *has).map(|(_, name)| (*name).to_owned()).collect();
        for (verb, prefixes) in [("write", &self.write), ("read", &self.read)] {
            parts.extend(prefixes.iter().map(|prefix| match std::str::from_utf8(prefix) {
                Ok("") => format!("{verb} all keys"),
                Ok(text) => format!("{verb} {text:?}"),
                Err(_) => format!("{verb} \"{}\"", prefix.escape_ascii()),
            }));
        }
        f.write_str(&parts.join(", "))
    }
}
