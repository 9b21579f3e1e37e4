//! The rights and the limits of a user.

use std::fmt;

use bytes::Bytes;
use kv_proto::v1;

/// The rights of a user. The default is none, and a user needs at least one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Rights {
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may read and write.
    pub write: Vec<Bytes>,
    /// The user may read all keys.
    pub read_all: bool,
    /// The user may read and write all keys.
    pub write_all: bool,
    /// The user may see the status and the metrics.
    pub monitor: bool,
    /// The user may also change the cluster and its users.
    pub admin: bool,
    /// The user may take backups.
    pub backup: bool,
}

impl Rights {
    /// Allows reading the keys with this prefix. The cluster refuses an empty one.
    pub fn read(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.read.push(Bytes::copy_from_slice(prefix.as_ref()));
        self
    }

    /// Allows reading and writing the keys with this prefix. The cluster refuses an empty one.
    pub fn write(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.write.push(Bytes::copy_from_slice(prefix.as_ref()));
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

    /// Allows the status and the metrics.
    pub fn monitor(self) -> Self {
        Self { monitor: true, ..self }
    }

    /// Allows changing the cluster and its users, and includes [`monitor`](Self::monitor()). It gives no right to keys.
    pub fn admin(self) -> Self {
        Self { admin: true, ..self }
    }

    /// Allows taking backups, which hold all keys and all users.
    pub fn backup(self) -> Self {
        Self { backup: true, ..self }
    }

    pub(super) fn into_wire(self) -> v1::UserRights {
        let Self { read, write, read_all, write_all, monitor, admin, backup } = self;
        v1::UserRights { read, write, read_all, write_all, monitor, admin, backup }
    }

    pub(super) fn from_wire(
        v1::UserRights { read, write, read_all, write_all, monitor, admin, backup }: v1::UserRights,
    ) -> Self {
        Self { read, write, read_all, write_all, monitor, admin, backup }
    }
}

/// The words of the audit.
impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefixes = |some: &[Bytes], all| if all { vec![Bytes::new()] } else { some.to_vec() };
        let read = prefixes(&self.read, self.read_all);
        let write = prefixes(&self.write, self.write_all);
        kv_core::users::Rights { read, write, monitor: self.monitor, admin: self.admin, backup: self.backup }.fmt(f)
    }
}

/// The limits of a user at each node. 0 is no limit. A change leaves those as they are that are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Operations in a second.
    pub operations: Option<u32>,
    /// Bytes of keys and values in a second, in both directions.
    pub bytes: Option<u32>,
    /// Open connections.
    pub connections: Option<u32>,
}
