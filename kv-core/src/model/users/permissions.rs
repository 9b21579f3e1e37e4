//! The rights of a user, and what they allow. Everything is denied that no right allows.

use std::fmt;

use bytes::Bytes;

use crate::model::{range::KeyRange, transaction::Transaction};

/// Most prefixes of one user. More are refused.
pub const PREFIXES_MAX: usize = 64;

/// The rights of a user. The empty prefix stands for all keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may read and write.
    pub write: Vec<Bytes>,
    /// The user may see the status and the metrics.
    pub monitor: bool,
    /// The user may also change the cluster and its users. This alone gives no right to keys.
    pub admin: bool,
    /// The user may take backups, which hold all keys and all users. It needs level 3.
    pub backup: bool,
}

/// The right that a call or an operation needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// Any right.
    Any,
    /// To read this key.
    Read(&'a [u8]),
    /// To write this key.
    Write(&'a [u8]),
    /// To read all keys of this range. One prefix must have them all.
    ReadRange(&'a KeyRange),
    /// To read all keys of this transaction, and to write those that it changes.
    Transact(&'a Transaction),
    /// To see the status and the metrics.
    Monitor,
    /// To administer the cluster.
    Admin,
    /// To take backups. An administrator who may read all keys has this right too.
    Backup,
    /// To close the cluster for a restore, which only an administrator who may write all keys could finish.
    Restore,
}

impl Rights {
    /// All rights.
    #[must_use]
    pub fn all() -> Self {
        Self { write: vec![Bytes::new()], admin: true, ..Self::default() }
    }

    /// Decides whether these rights are enough.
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
                    && transaction.written_keys().all(|key| has(&self.write, key.as_bytes()))
                    && transaction.topic.iter().all(|command| has(&self.write, command.partition.prefix()))
            }
            Need::Monitor => self.monitor || self.admin,
            Need::Admin => self.admin,
            Need::Backup => self.backup || (self.admin && self.allow(Need::Read(b""))),
            Need::Restore => self.admin && has(&self.write, b""),
        }
    }

    /// Whether these rights allow all that the others do.
    #[must_use]
    pub fn include(&self, others: &Self) -> bool {
        others.read.iter().all(|prefix| self.allow(Need::Read(prefix)))
            && others.write.iter().all(|prefix| self.allow(Need::Write(prefix)))
            && [Need::Monitor, Need::Admin, Need::Backup]
                .into_iter()
                .all(|need| self.allow(need) || !others.allow(need))
    }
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
