//! The systems that are compared.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::workload::Tier;

/// A system with its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// kv with its defaults.
    Kv,
    /// kv with all leaders on one node.
    KvGathered,
    /// kv with read leases.
    KvLease,
    /// kv by single calls to any node, as gRPC clients in any language make them.
    KvUnary,
    /// kv with async writes.
    KvAsync,
    /// etcd with its defaults.
    Etcd,
    /// Valkey with `appendfsync always` on all three nodes and `WAITAOF` for one replica, with a connection for each caller.
    RedisWait,
    /// Valkey with its defaults, over 8 shared connections.
    Redis,
    /// No store: servers that speak kv's protocol and answer every operation at once. This is the limit of the machine.
    Echo,
}

impl Kind {
    /// All of them, in the order of their runs.
    pub const ALL: [Self; 9] = [
        Self::Kv,
        Self::KvGathered,
        Self::KvLease,
        Self::KvUnary,
        Self::KvAsync,
        Self::Etcd,
        Self::RedisWait,
        Self::Redis,
        Self::Echo,
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::KvGathered => "kv, gathered leaders",
            Self::KvLease => "kv, read leases",
            Self::KvUnary => "kv, single calls",
            Self::KvAsync => "kv async",
            Self::Etcd => "etcd",
            Self::RedisWait => "Valkey, synced",
            Self::Redis => "Valkey, pipelined",
            Self::Echo => "echo, the limit",
        }
    }

    /// Whether it is a cluster of kv.
    pub fn is_kv(self) -> bool {
        matches!(self, Self::Kv | Self::KvGathered | Self::KvLease | Self::KvUnary | Self::KvAsync)
    }

    /// The promises under which it is compared.
    pub fn tiers(self) -> &'static [Tier] {
        match self {
            Self::KvLease => &[Tier::Read],
            Self::Kv | Self::KvGathered | Self::KvUnary | Self::Etcd | Self::RedisWait => {
                &[Tier::QuorumDisk, Tier::Read]
            }
            Self::KvAsync => &[Tier::LeaderMemory],
            Self::Redis => &[Tier::LeaderMemory, Tier::Read],
            // The echo promises nothing. It stands beside the others as the limit that they can't exceed.
            Self::Echo => &[Tier::QuorumDisk, Tier::LeaderMemory, Tier::Read],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_table_mixes_durabilities() {
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Echo) {
            let is_memory = matches!(kind, Kind::KvAsync | Kind::Redis);
            assert_eq!(kind.tiers().contains(&Tier::LeaderMemory), is_memory, "{}", kind.name());
            // Leases change only reads, so that system is in no table of puts.
            let is_synced = !is_memory && kind != Kind::KvLease;
            assert_eq!(kind.tiers().contains(&Tier::QuorumDisk), is_synced, "{}", kind.name());
        }
    }
}
