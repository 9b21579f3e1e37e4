//! User permissions and limits.

use std::fmt;

use bytes::Bytes;
use kv_proto::v1;

/// A user's permissions. The default value grants nothing, but every user must be given at least one permission.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Rights {
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may read and write.
    pub write: Vec<Bytes>,
    /// Whether the user may read all keys.
    pub read_all: bool,
    /// Whether the user may read and write all keys.
    pub write_all: bool,
    /// Whether the user may view the cluster's status and metrics.
    pub monitor: bool,
    /// Whether the user may change the cluster and its users. This includes the `monitor` permission.
    pub admin: bool,
    /// Whether the user may take backups.
    pub backup: bool,
    /// The prefixes in `read` and `write` that deliberately end in a letter or digit. The cluster doesn't store this
    /// field, so it is empty in a list of users.
    pub unterminated: Vec<Bytes>,
}

impl Rights {
    /// Allows reading keys that start with `prefix`. The cluster rejects an empty prefix.
    pub fn read(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.read.push(Bytes::copy_from_slice(prefix.as_ref()));
        self
    }

    /// Allows reading and writing keys that start with `prefix`. The cluster rejects an empty prefix.
    pub fn write(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.write.push(Bytes::copy_from_slice(prefix.as_ref()));
        self
    }

    /// Declares that `prefix`, as passed to [`read`](Self::read()) or [`write`](Self::write()), deliberately ends in a
    /// letter or digit. The cluster otherwise rejects such a prefix, because `tenant1` also covers `tenant10/`, unless
    /// the user already has it. This method alone grants nothing.
    pub fn unterminated(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.unterminated.push(Bytes::copy_from_slice(prefix.as_ref()));
        self
    }

    /// Allows reading all keys.
    pub fn read_all(self) -> Self {
        Self { read_all: true, ..self }
    }

    /// Allows reading and writing all keys.
    pub fn write_all(self) -> Self {
        Self { write_all: true, ..self }
    }

    /// Allows viewing the cluster's status and metrics.
    pub fn monitor(self) -> Self {
        Self { monitor: true, ..self }
    }

    /// Allows changing the cluster and its users, and includes [`monitor`](Self::monitor()). This doesn't grant access
    /// to any keys.
    pub fn admin(self) -> Self {
        Self { admin: true, ..self }
    }

    /// Allows taking backups, which contain all keys and all users.
    pub fn backup(self) -> Self {
        Self { backup: true, ..self }
    }

    pub(super) fn into_wire(self) -> v1::UserRights {
        let Self { read, write, read_all, write_all, monitor, admin, backup, unterminated } = self;
        v1::UserRights { read, write, read_all, write_all, monitor, admin, backup, unterminated }
    }

    pub(super) fn from_wire(
        v1::UserRights { read, write, read_all, write_all, monitor, admin, backup, unterminated }: v1::UserRights,
    ) -> Self {
        Self { read, write, read_all, write_all, monitor, admin, backup, unterminated }
    }
}

/// Formats the permissions as they appear in audit events.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefixes = |some: &[Bytes], all| if all { vec![Bytes::new()] } else { some.to_vec() };
        let read = prefixes(&self.read, self.read_all);
        let write = prefixes(&self.write, self.write_all);
        kv_core::users::Rights { read, write, monitor: self.monitor, admin: self.admin, backup: self.backup }.fmt(f)
    }
}

/// A user's rate and connection limits, which each node enforces separately. A value of 0 means unlimited. When
/// changing limits, fields that are `None` are left unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operations per second.
    pub operations: Option<u32>,
    /// Maximum number of key and value bytes per second, counting both directions.
    pub bytes: Option<u32>,
    /// Maximum number of open connections.
    pub connections: Option<u32>,
}
