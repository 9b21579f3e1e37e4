//! The systems that the benchmarks compare.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// A benchmarked system and its configuration. Every system acknowledges a put only after a majority of nodes has
/// written it to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// kv with default settings, accessed through kv-client.
    Kv,
    /// The default kv cluster, accessed through unary gRPC calls to any node, as a plain gRPC client in any language
    /// would.
    KvUnary,
    /// A different kv-server build for comparison, accessed through kv-client.
    KvBaseline,
    /// kv with a memory budget of 2 GiB per node.
    #[value(name = "kv-2gib")]
    #[serde(rename = "kv-2gib")]
    Kv2Gib,
    /// kv with all shard leaders placed on one node.
    KvGathered,
    /// kv with read leases enabled.
    KvLease,
    /// etcd, accessed through unary gRPC calls to any member.
    Etcd,
    /// A NATS JetStream key-value bucket with three replicas and `sync_interval: always`.
    Nats,
    /// Valkey with `appendfsync always` on all three nodes. Each put waits for one replica with `WAITAOF`.
    Valkey,
}

impl Kind {
    /// All systems, in the order in which they are benchmarked.
    pub const ALL: [Self; 9] = [
        Self::Kv,
        Self::KvUnary,
        Self::KvBaseline,
        Self::Kv2Gib,
        Self::KvGathered,
        Self::KvLease,
        Self::Etcd,
        Self::Nats,
        Self::Valkey,
    ];

    /// Returns the system's display name, as used in tables and plots.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::KvUnary => "kv, single calls",
            Self::KvBaseline => "kv, baseline",
            Self::Kv2Gib => "kv, 2 GiB",
            Self::KvGathered => "kv, gathered leaders",
            Self::KvLease => "kv, read leases",
            Self::Etcd => "etcd",
            Self::Nats => "NATS",
            Self::Valkey => "Valkey",
        }
    }

    /// Checks whether this system is a configuration of kv, as opposed to another store.
    pub fn is_kv(self) -> bool {
        !matches!(self, Self::Etcd | Self::Nats | Self::Valkey)
    }

    /// Returns the kind of cluster to start for benchmarking this system. This is `self`, except that `KvUnary` runs on
    /// the same cluster as `Kv`.
    pub fn cluster(self) -> Self {
        if self == Self::KvUnary { Self::Kv } else { self }
    }
}
