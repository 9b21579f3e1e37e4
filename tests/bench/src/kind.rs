//! The systems that are compared.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A system with its settings. Each acknowledges a put once it is on the disks of a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// kv with its defaults, called through kv-client.
    Kv,
    /// The same cluster by single calls to any node, as gRPC clients in any language make them.
    KvUnary,
    /// Another build of kv's server, called through kv-client.
    KvBaseline,
    /// kv with a memory budget of 2 GiB for each node.
    #[value(name = "kv-2gib")]
    #[serde(rename = "kv-2gib")]
    Kv2Gib,
    /// kv with all leaders on one node.
    KvGathered,
    /// kv with read leases.
    KvLease,
    /// etcd, by single calls to any member.
    Etcd,
    /// Valkey with `appendfsync always` on all three nodes, and `WAITAOF` for one replica.
    Valkey,
}

impl Kind {
    /// All of them, in the order of their runs.
    pub const ALL: [Self; 8] = [
        Self::Kv,
        Self::KvUnary,
        Self::KvBaseline,
        Self::Kv2Gib,
        Self::KvGathered,
        Self::KvLease,
        Self::Etcd,
        Self::Valkey,
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::KvUnary => "kv, single calls",
            Self::KvBaseline => "kv, baseline",
            Self::Kv2Gib => "kv, 2 GiB",
            Self::KvGathered => "kv, gathered leaders",
            Self::KvLease => "kv, read leases",
            Self::Etcd => "etcd",
            Self::Valkey => "Valkey",
        }
    }

    /// Whether it is a cluster of kv.
    pub fn is_kv(self) -> bool {
        !matches!(self, Self::Etcd | Self::Valkey)
    }

    /// The system whose cluster it uses.
    pub fn cluster(self) -> Self {
        if self == Self::KvUnary { Self::Kv } else { self }
    }
}
