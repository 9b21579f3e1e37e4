//! The records stored in WAL blocks. Records of all shards are interleaved, and take effect in order.
//!
//! Recovery replays the records from oldest to newest into one [`RecoveredShard`] per shard. A later record supersedes
//! an earlier one. An entry replaces all of its shard's entries at or above its index. A snapshot install discards all
//! of its shard's earlier entries. A copy of an entry changes nothing, except that the original is no longer needed.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::model::{
    command::level_of,
    configuration::Configuration,
    level::Level,
    types::{BatchNumber, Digest, LogIndex, ReplicaId, ShardId, Term},
};

/// A group commit: the records from all event loop turns since the previous WAL block, which are written as one block
/// and synced together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogBatch {
    /// The batch's sequence number, which is reported back once the batch is synced.
    pub number: BatchNumber,
    /// The records to write, with a total size of at most [`BLOCK_BYTES_MAX`] bytes.
    pub records: Vec<Record>,
    /// The feature level that a build needs in order to read the records.
    pub level: Level,
    /// Whether the disk is too full to accept puts, in which case the WAL should use as little space as possible.
    pub is_disk_full: bool,
}

/// The status that the WAL reports after syncing a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    /// Size in bytes of the block that was written for the batch, rounded up to whole sectors.
    pub block_bytes: u64,
    /// The sequence number of the batch that was synced.
    pub number: BatchNumber,
    /// Total size of the WAL segments in use, in bytes, excluding spare segments.
    pub bytes: u64,
    /// Total size of the spare WAL segments that are kept for reuse, in bytes.
    pub spare_bytes: u64,
    /// The disk space in bytes that the WAL retains after a burst of writes, unless the disk is full: one segment plus
    /// the maximum number of spares.
    pub usual_bytes: u64,
    /// Whether appending another batch would let the WAL release disk space. This is only possible while the WAL is
    /// larger than the minimum that it keeps on a full disk.
    pub can_shrink: bool,
    /// The shards whose entries keep the WAL above half of its size limit, starting with those that need the oldest
    /// segment. On a full disk, the WAL has to shrink further, and always lists the shards that need that segment.
    pub pinned_by: Vec<ShardId>,
    /// Whether the meta shard should checkpoint in order to release the oldest WAL segment. This is not urgent, so it
    /// is only requested once per new segment.
    pub wants_meta_checkpoint: bool,
    /// The duration of the write and the fsync, in microseconds. The WAL has no clock, so the WAL thread fills this in.
    pub sync_micros: u64,
}

/// Maximum total size of the records in one WAL block, in bytes. Additional records wait for the next block.
pub const BLOCK_BYTES_MAX: usize = 8 * 1024 * 1024;

/// A WAL record, which changes the persistent Raft state of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Creates a replica on this node. Its Raft log starts as if it had a snapshot at `boundary`.
    Create {
        /// The shard that the new replica belongs to.
        shard: ShardId,
        /// The id of the new replica.
        replica: ReplicaId,
        /// The new replica's initial term, vote and commit index.
        hard_state: HardState,
        /// The point after which the new replica's Raft log starts.
        boundary: Boundary,
    },
    /// Appends a Raft log entry, replacing all existing entries at or above its index.
    Entry {
        /// The shard whose Raft log the entry belongs to.
        shard: ShardId,
        /// The Raft log entry to append.
        entry: LogEntry,
    },
    /// Repeats a live Raft log entry, so that the older segment that holds the original can be recycled. Only the WAL
    /// itself writes such records.
    EntryCopy {
        /// The shard whose Raft log the entry belongs to.
        shard: ShardId,
        /// The Raft log entry, unchanged.
        entry: LogEntry,
    },
    /// Updates a replica's term, vote and commit index.
    HardState {
        /// The shard whose hard state changed.
        shard: ShardId,
        /// The new term, vote and commit index.
        hard_state: HardState,
    },
    /// Truncates a shard's Raft log, discarding the entries at or below `boundary`. A checkpoint at or above that index
    /// is already durable.
    Boundary {
        /// The shard whose Raft log is truncated.
        shard: ShardId,
        /// The new truncation point, which identifies the last discarded entry.
        boundary: Boundary,
    },
    /// Installs a Raft snapshot, which replaces all of the shard's earlier entries. The snapshot's files are already
    /// synced and verified in a staging directory.
    Install {
        /// The shard whose state the snapshot replaces.
        shard: ShardId,
        /// The metadata of the snapshot to install.
        install: Install,
    },
    /// Permanently removes a replica from this node.
    Tombstone {
        /// The shard that the removed replica belonged to.
        shard: ShardId,
        /// The id of the removed replica, which is never reused.
        replica: ReplicaId,
    },
}

impl Record {
    /// Returns the shard that the record applies to.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Create { shard, .. }
            | Self::Entry { shard, .. }
            | Self::EntryCopy { shard, .. }
            | Self::HardState { shard, .. }
            | Self::Boundary { shard, .. }
            | Self::Install { shard, .. }
            | Self::Tombstone { shard, .. } => *shard,
        }
    }

    /// Returns the feature level that a build needs in order to read the record. For a snapshot install, the result
    /// does not include the level that the snapshot's contents need.
    #[must_use]
    pub fn level(&self) -> Level {
        match self {
            // An entry with an unknown format simply fails to decode. Cap its level, so that it doesn't prevent the
            // node from starting.
            Self::Entry { entry, .. } if entry.kind == EntryKind::Commands => level_of(&entry.data).min(Level::NEWEST),
            Self::Entry { .. } => Level::MEMBERS,
            Self::EntryCopy { .. } => Level::ENTRY_COPIES,
            // A replica created at bootstrap starts after index 1, whereas one that is added later starts with an empty
            // log.
            Self::Create { boundary, .. } if boundary.index == LogIndex(0) => Level::MEMBERS,
            _ => Level::FIRST,
        }
    }

    /// Returns an upper bound on the record's encoded size, in bytes.
    #[must_use]
    pub fn bytes_about(&self) -> usize {
        match self {
            Self::Entry { entry, .. } | Self::EntryCopy { entry, .. } => 64 + entry.data.len() + entry.context.len(),
            Self::HardState { .. } | Self::Tombstone { .. } => 64,
            Self::Create { boundary, .. } | Self::Boundary { boundary, .. } => {
                128 + boundary.configuration.bytes_about()
            }
            Self::Install { install, .. } => 160 + install.configuration.bytes_about(),
        }
    }
}

/// An entry in a shard's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's index in the Raft log.
    pub index: LogIndex,
    /// The term of the leader that proposed the entry.
    pub term: Term,
    /// The type of the entry, which determines how `data` is decoded.
    pub kind: EntryKind,
    /// The entry's context field, as used by raft-rs.
    pub context: Bytes,
    /// The entry's payload: a batch of encoded commands, or an encoded configuration change.
    pub data: Bytes,
}

/// The type of a Raft log entry's payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EntryKind {
    /// A batch of state machine commands. The batch is empty in a new leader's first entry.
    #[default]
    Commands,
    /// A membership change in the legacy format of raft-rs (`ConfChange`).
    Configuration,
    /// A membership change that may use joint consensus (`ConfChangeV2`).
    ConfigurationV2,
}

/// A replica's persistent Raft state (see figure 2 of the Raft paper), plus its commit index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The candidate that the replica voted for in the current term, or 0 if it has not voted.
    pub vote: ReplicaId,
    /// The highest log index known to be committed.
    pub commit: LogIndex,
}

/// The truncation point of a replica's Raft log. It describes the entry just before the first retained one, which the
/// checkpoint covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Boundary {
    /// The index of the last truncated entry.
    pub index: LogIndex,
    /// The term of the last truncated entry.
    pub term: Term,
    /// The Raft configuration as of the last truncated entry.
    pub configuration: Configuration,
}

/// The metadata of a Raft snapshot that was received from another replica and is being installed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Install {
    /// The index of the last log entry that the snapshot covers.
    pub index: LogIndex,
    /// The term of the last log entry that the snapshot covers.
    pub term: Term,
    /// The Raft configuration as of the snapshot's index.
    pub configuration: Configuration,
    /// The staging directory that holds the snapshot's files.
    pub staging: StagingId,
    /// The digest of the shard's state at the snapshot's index.
    pub digest: Digest,
}

/// Identifies the staging directory of an incoming Raft snapshot. The id is the hash of the snapshot's file list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StagingId(pub u128);

/// The Raft state of one shard's local replica, as recovered from the WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The id of the shard's replica on this node.
    pub replica: ReplicaId,
    /// The replica's last persisted term, vote and commit index.
    pub hard_state: HardState,
    /// The truncation point, after which the replica's Raft log starts.
    pub boundary: Boundary,
    /// The contiguous Raft log entries after the truncation point.
    pub entries: Vec<LogEntry>,
    /// The most recent snapshot install, if the WAL still records one.
    pub install: Option<Install>,
}

/// The contents of a node's WAL after recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    /// The recovered state of every shard that has a replica on this node.
    pub shards: BTreeMap<ShardId, RecoveredShard>,
    /// The replicas that were permanently removed from this node, each with its shard.
    pub tombstones: BTreeMap<ReplicaId, ShardId>,
    /// The feature level that a build needs in order to read the WAL.
    pub level: Level,
}
