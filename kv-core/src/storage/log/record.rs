//! The records in a block of the log. They belong to all shards, and take effect in their order.
//!
//! Recovery combines the records, the oldest first, into one [`RecoveredShard`] for each shard. A later record replaces
//! an earlier one. An entry removes all entries at or above its index. An install removes all earlier entries of its
//! shard.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::{
    command::level_of,
    configuration::Configuration,
    level::Level,
    types::{BatchNumber, Digest, LogIndex, ReplicaId, ShardId, Term},
};

/// The content of one block: the records of all turns since the last block, synced together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogBatch {
    /// Its number, which is reported when it is synced.
    pub number: BatchNumber,
    /// Its records, at most [`BLOCK_BYTES_MAX`] bytes of them.
    pub records: Vec<Record>,
    /// The level that a build needs to read the records.
    pub level: Level,
    /// Whether the disk has no room for puts, so that the log should take as little of it as it can.
    pub is_disk_full: bool,
}

/// The log's report after a batch is synced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// Size of the block that was written for the batch, in whole sectors.
    pub block_bytes: u64,
    /// The batch.
    pub number: BatchNumber,
    /// Size of the segments in use, in bytes, without those that are kept for later.
    pub bytes: u64,
    /// Size of the segments that are kept for later, in bytes.
    pub spare_bytes: u64,
    /// The size that the log keeps after a burst of writes unless the disk is full: one segment and all spares.
    pub usual_bytes: u64,
    /// Whether a further batch would bring the log closer to its size on a full disk.
    pub can_shrink: bool,
    /// If the log is past half of its bound, or has to shrink for a full disk: the shards that still need the oldest segment.
    pub pinned_by: Vec<ShardId>,
    /// Whether the meta shard should give up the oldest segment. That is not urgent, so the log asks once per new segment.
    pub wants_meta_checkpoint: bool,
    /// The time that the write and the sync took. The log has no clock, so its thread fills this in.
    pub sync_micros: u64,
}

/// Most bytes of records in one block. Further records wait for the next one.
pub const BLOCK_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A record about one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Creates a replica on this node, as if it had a snapshot at the boundary.
    Create {
        /// The shard.
        shard: ShardId,
        /// The replica's id.
        replica: ReplicaId,
        /// Its hard state.
        hard_state: HardState,
        /// The start of its log.
        boundary: Boundary,
    },
    /// An entry. It removes all entries at or above its index.
    Entry {
        /// The shard.
        shard: ShardId,
        /// The entry.
        entry: LogEntry,
    },
    /// Term, vote and commit index.
    HardState {
        /// The shard.
        shard: ShardId,
        /// The newest values.
        hard_state: HardState,
    },
    /// Gives up the entries at or below the boundary. A checkpoint at or above it is durable.
    Boundary {
        /// The shard.
        shard: ShardId,
        /// The last entry given up.
        boundary: Boundary,
    },
    /// Replaces all earlier entries by a snapshot. Its files are in a staging directory, synced and verified.
    Install {
        /// The shard.
        shard: ShardId,
        /// The snapshot.
        install: Install,
    },
    /// Removes the replica from this node permanently.
    Tombstone {
        /// The shard.
        shard: ShardId,
        /// The replica's id, which is never used again.
        replica: ReplicaId,
    },
}

impl Record {
    /// The shard that the record is about.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Create { shard, .. }
            | Self::Entry { shard, .. }
            | Self::HardState { shard, .. }
            | Self::Boundary { shard, .. }
            | Self::Install { shard, .. }
            | Self::Tombstone { shard, .. } => *shard,
        }
    }

    /// The level that a build needs to read it. That of an install follows from the state that it brings.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            // An entry of a format that does not exist does not decode. It must not keep the node from starting.
            Self::Entry { entry, .. } if entry.kind == EntryKind::Commands => level_of(&entry.data).min(Level::NEWEST),
            Self::Entry { .. } => Level::MEMBERS,
            // Founding begins behind index 1. A replica that is added later begins with an empty log.
            Self::Create { boundary, .. } if boundary.index == LogIndex(0) => Level::MEMBERS,
            _ => Level::FIRST,
        }
    }

    /// An estimate of its bytes in a block, never too low.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        match self {
            Self::Entry { entry, .. } => 64 + entry.data.len() + entry.context.len(),
            Self::HardState { .. } | Self::Tombstone { .. } => 64,
            Self::Create { boundary, .. } | Self::Boundary { boundary, .. } => {
                128 + boundary.configuration.bytes_about()
            }
            Self::Install { install, .. } => 160 + install.configuration.bytes_about(),
        }
    }
}

/// An entry of a shard's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its index.
    pub index: LogIndex,
    /// The term of the leader that proposed it.
    pub term: Term,
    /// The kind of the data.
    pub kind: EntryKind,
    /// raft's own context.
    pub context: Bytes,
    /// Encoded commands, or an encoded configuration change.
    pub data: Bytes,
}

/// The kind of an entry's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryKind {
    /// Commands for the state; empty in a leader's first entry.
    #[default]
    Commands,
    /// A change of configuration in raft's old form.
    Configuration,
    /// A change of configuration that may be joint.
    ConfigurationV2,
}

/// The persistent state of a replica (Raft paper, figure 2), together with its commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term seen.
    pub term: Term,
    /// The replica that it voted for in that term; 0 for none.
    pub vote: ReplicaId,
    /// The highest index known to be committed.
    pub commit: LogIndex,
}

/// The start of a replica's log: the last entry before it, which is in the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Boundary {
    /// The index of the last entry given up.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The configuration at that index.
    pub configuration: Configuration,
}

/// A snapshot from another replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Install {
    /// The last index that the snapshot covers.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The configuration at that index.
    pub configuration: Configuration,
    /// The staging directory with the files.
    pub staging: StagingId,
    /// The digest of the state at that index.
    pub digest: Digest,
}

/// Identifies a staging directory: the hash of its list of files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StagingId(pub u128);

/// The state of one shard, as recovered from the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The replica's id.
    pub replica: ReplicaId,
    /// Its hard state.
    pub hard_state: HardState,
    /// The start of its log.
    pub boundary: Boundary,
    /// The entries above the boundary, without gaps.
    pub entries: Vec<LogEntry>,
    /// The newest install, if one is in the log.
    pub install: Option<Install>,
}

/// The content of a log after recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Every shard with a replica here.
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// Replicas that were removed from this node permanently.
    pub tombstones: BTreeMap<ReplicaId, ShardId>,
    /// The level that a build needs to read the log.
    pub level: Level,
}
