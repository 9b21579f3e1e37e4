//! Describes why a node rejects writes until a checkpoint frees memory or WAL space, and which shard it is waiting for.

use std::fmt;

use crate::model::types::ShardId;

/// A limit that makes a node reject writes, and the shard whose checkpoint would do most to lift it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteStall {
    /// The limit that was reached.
    pub cause: StallCause,
    /// The shard that needs the oldest WAL segment, or that uses the most of the exhausted memory.
    pub shard: ShardId,
}

/// The limit behind a [`WriteStall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallCause {
    /// The node's WAL has reached its size limit.
    Wal,
    /// The Raft logs of all replicas together have reached the node's memory limit.
    RaftLogs,
    /// The memtables of all replicas together have reached the node's memory limit.
    Memtables,
    /// One shard's Raft log has reached its own limit. Other shards still accept writes.
    ShardLog,
}

impl StallCause {
    /// Returns the cause's name, as used in metric labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Wal => "wal",
            Self::RaftLogs => "raft_logs",
            Self::Memtables => "memtables",
            Self::ShardLog => "shard_log",
        }
    }
}

impl fmt::Display for WriteStall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let full = match self.cause {
            StallCause::Wal => "write-ahead log",
            StallCause::RaftLogs => "memory for Raft logs",
            StallCause::Memtables => "memory for memtables",
            StallCause::ShardLog => "memory for one shard's Raft log",
        };
        write!(f, "the node's {full} is full, and it is waiting for checkpoints of shard {}", self.shard)
    }
}
