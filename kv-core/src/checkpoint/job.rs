//! The jobs that a node's event loop submits to the checkpoint thread, and the events that the thread sends back.
//!
//! Jobs for the same replica run in submission order. If the disk fails during a job, the thread reports
//! [`CheckpointEvent::DiskFailed`] and the process exits, because the disk's contents are then unknown.

use bytes::Bytes;

pub use super::slices::SliceSizes;
pub use crate::model::backup::FileDescription;
use crate::{
    model::{
        codec::put_u128,
        shard_map::{DroppedChild, Split},
        types::{Digest, LogIndex, ReplicaId, SessionId, ShardId, Term},
    },
    state::{
        memtable::FrozenMemtable,
        pin::Pin,
        record::{Footer, SplitChild, StateHeader},
    },
    storage::log::record::{Install, StagingId},
};

/// Lists the files that make up one checkpoint: a base and its deltas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The checkpoint's base file and deltas, oldest first.
    pub files: Vec<FileDescription>,
    /// The Raft log index at which the checkpoint was taken.
    pub index: LogIndex,
    /// The Raft term of the log entry at the checkpoint's index.
    pub term: Term,
    /// The digest of the checkpointed state.
    pub digest: Digest,
}

/// Maximum number of files in a manifest. A longer manifest from a peer is rejected.
pub const MANIFEST_FILES_MAX: usize = 64;

impl Manifest {
    /// Returns the id of the staging directory in which a replica receives this manifest's files. The id is a hash of
    /// the checkpoint's digest, log index and file hashes.
    #[must_use]
    pub fn staging(&self) -> StagingId {
        let mut bytes = Vec::new();
        put_u128(&mut bytes, self.digest.0);
        bytes.extend_from_slice(&self.index.0.to_le_bytes());
        for file in &self.files {
            put_u128(&mut bytes, file.hash);
        }
        StagingId(xxhash_rust::xxh3::xxh3_128(&bytes))
    }
}

/// A job for the checkpoint thread. Most jobs report their result as a [`CheckpointEvent`].
#[derive(Clone, Debug)]
pub enum CheckpointJob {
    /// Loads a replica's newest intact checkpoint into its key index. If `install` is given and its files are still in
    /// staging, first completes that snapshot install. Completes with `Loaded`, `LoadFailed` or `LoadDeferred`.
    Load {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint should be loaded.
        replica: ReplicaId,
        /// The minimum index of a usable checkpoint. The Raft log has been truncated up to this index.
        at_least: LogIndex,
        /// The most recent Raft snapshot install that the WAL records for the replica, if any.
        install: Option<Install>,
        /// The replica's initial state, which is used if there is no usable checkpoint. Set only if the Raft log has
        /// never been truncated.
        initial: Option<StateHeader>,
    },
    /// Flushes a frozen memtable as a new checkpoint, on top of the replica's previous one. The replica must already be
    /// loaded.
    ///
    /// The job computes the digest, writes the delta file, fsyncs it, reads it back and reports `Durable`. It then adds
    /// the file to the key index, reports `Inserted`, and queues a compaction if one is due. If the disk is full, it
    /// completes with `NoSpace` instead.
    Write {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose state is being checkpointed.
        replica: ReplicaId,
        /// The frozen memtable with the records changed since the previous checkpoint.
        table: FrozenMemtable,
        /// The state header: everything in the replica's state other than its records.
        header: StateHeader,
    },
    /// Records that a quorum of the shard's voters computed the same state digest for a checkpoint, which makes the
    /// checkpoint *confirmed*. It may then be sent to peers, and compacted together with the older files that it builds
    /// on. An unconfirmed checkpoint never leaves the node. Completes with the `Confirmed` event once the confirmation
    /// is durable.
    Confirmed {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint was confirmed.
        replica: ReplicaId,
        /// The log index of the confirmed checkpoint.
        index: LogIndex,
        /// The state digest that the quorum agreed on.
        digest: Digest,
    },
    /// Deallocates a memtable on the checkpoint thread, so that the event loop doesn't spend time on it. The memtable
    /// was either flushed, or retained by a read snapshot that is now closed, so it no longer counts towards memtable
    /// memory usage. Produces no event.
    Free {
        /// The memtable to free. This is the last reference to it, unless a read snapshot still retains it.
        table: FrozenMemtable,
    },
    /// Frees the shard states that were retained (pinned) for a read snapshot, and removes them from the key index.
    /// Completes with [`CheckpointEvent::Unpinned`].
    Unpin {
        /// The retained shard states to free. Never empty.
        pins: Vec<Pin>,
    },
    /// Removes all checkpoints of a replica whose state has diverged from the quorum's. The staged files of a snapshot
    /// install are kept.
    RemoveCheckpoints {
        /// The replica whose checkpoints should be removed.
        replica: ReplicaId,
    },
    /// Deletes the checkpoints, staging directories and key index of a replica that was removed from its Raft group. If
    /// the replica has ever had records in the WAL, the WAL record of its removal must be fsynced first. Completes with
    /// `Destroyed`, even if there was nothing to delete.
    Destroy {
        /// The replica to delete.
        replica: ReplicaId,
    },
    /// Prepares a planned shard split by copying the future child's records from the parent in advance. Completes with
    /// `Prepared` or `SplitCopyFailed`.
    Prepare {
        /// The local replica of the shard that will be split.
        from: ReplicaId,
        /// The child replica that the split will create.
        to: ReplicaId,
        /// The planned shard split.
        split: Box<Split>,
    },
    /// Creates the first checkpoint of a split child's replica from the parent's newest confirmed checkpoint. Completes
    /// with `SplitCopied` or `SplitCopyFailed`.
    SplitCopy {
        /// The local replica of the parent shard.
        from: ReplicaId,
        /// The child replica to create.
        to: ReplicaId,
        /// The child shard that the split created.
        split_child: Box<SplitChild>,
    },
    /// After a shard split, sums the hashes and sizes of the child shard's records in the parent's newest confirmed
    /// checkpoint, so that the parent can drop them. Completes with `ChildSummed`, preceded by `TreeFailed` if the
    /// files are corrupt.
    SumChild {
        /// The parent shard of the split.
        shard: ShardId,
        /// The local replica of the parent shard.
        replica: ReplicaId,
        /// The child shard whose records should be summed.
        child: ShardId,
    },
    /// Measures the data size in each slice of a shard's arc (hash range), using its newest confirmed checkpoint.
    /// Completes with `SlicesSummed`, preceded by `TreeFailed` if the files are corrupt.
    SumSlices {
        /// The shard to measure.
        shard: ShardId,
        /// The local replica whose checkpoint is read.
        replica: ReplicaId,
        /// The scan stops early once it finds a way to split the shard that leaves at least this many bytes on each
        /// side.
        enough_bytes: u64,
    },
    /// Scans a replica's key index for leftover records, which belong to shards that were split off from it. Completes
    /// with `Leftovers`, preceded by `TreeFailed` if the key index can't be read.
    FindLeftovers {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica to scan.
        replica: ReplicaId,
        /// The shard metadata that the scan uses to recognize records that now belong to a split-off child shard.
        header: Box<StateHeader>,
        /// The key at which to resume the scan, as given by the previous `Leftovers` event.
        from: Bytes,
    },
    /// Rereads the next part of a replica's files to detect corruption, and emits `TreeFailed` if it finds any. Also
    /// emits `CompactionHeadroom` if the amount of free disk space that compactions need has changed. The job is
    /// dropped if another scrub job is already queued.
    Scrub {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose files should be scrubbed.
        replica: ReplicaId,
        /// Whether the disk is too full to accept puts, in which case compactions should free as much space as they
        /// can.
        is_disk_full: bool,
        /// The free disk space, used to decide when to retry a compaction that ran out of space.
        free_bytes: u64,
    },
    /// Offers the newest confirmed checkpoint for a snapshot transfer: lists its files, and retains them until
    /// `Release`. Completes with `Offered` or `OfferFailed`.
    Offer {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint is offered.
        replica: ReplicaId,
        /// The id that the sender assigned to the Raft snapshot transfer.
        stream: u64,
    },
    /// Lists and retains the files of a replica's checkpoint, so that a backup can read them. Unlike with `Offer`, the
    /// checkpoint worker doesn't limit the number of concurrent offers, because a backup needs all shards at the same
    /// time. The node enforces a limit instead.
    OfferForBackup {
        /// The shard being backed up.
        shard: ShardId,
        /// The replica whose checkpoint is offered.
        replica: ReplicaId,
        /// The id that the node assigned to this transfer of a checkpoint to a backup.
        stream: u64,
    },
    /// Reads a chunk of an offered checkpoint file. Completes with `PieceRead`.
    ReadPiece {
        /// The id of the Raft snapshot or backup transfer that is reading the file.
        stream: u64,
        /// The file's position in the manifest.
        file: u32,
        /// The byte offset of the chunk in the file.
        offset: u64,
    },
    /// Releases an offered checkpoint, so that its files can be removed.
    Release {
        /// The id of the Raft snapshot or backup transfer whose files are released.
        stream: u64,
    },
    /// Protects the files of a replica's checkpoint from compaction, because the next Raft snapshot for a lagging peer
    /// may reuse them. A replica has only one such pin, so this replaces the previous one. Takes effect immediately,
    /// and produces no event.
    Pin {
        /// The replica whose files are pinned.
        replica: ReplicaId,
        /// The index of the checkpoint to pin, or `None` to release the pin.
        index: Option<LogIndex>,
    },
    /// Prepares a staging directory for receiving checkpoint files from a peer. Files that exist locally are linked
    /// into the directory, and the resulting event lists the missing ones. Completes with `Staged` or `StageFailed`.
    Stage {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The manifest of the checkpoint to receive.
        manifest: Manifest,
    },
    /// Writes a received file chunk to the staging directory. Completes with `PieceWritten`.
    WritePiece {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory to write to.
        staging: StagingId,
        /// The file's position in the manifest.
        file: u32,
        /// The byte offset of the chunk in the file.
        offset: u64,
        /// The contents of the chunk.
        bytes: Bytes,
    },
    /// Starts or resumes verifying a staging directory: fsyncs the files, reads them back, and checks their hashes and
    /// the digest. Completes with `VerifiedPart`, `Verified` or `StageFailed`.
    Verify {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory to verify.
        staging: StagingId,
        /// The job's read budget. Verification pauses once it has read at least this many bytes of records. Must be at
        /// least 1.
        bytes_max: u64,
    },
    /// Removes a staging directory and the files received into it.
    Discard {
        /// The replica that was receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory to remove.
        staging: StagingId,
    },
}

/// An event that the checkpoint thread reports to the node, usually the result of a [`CheckpointJob`].
#[derive(Clone, Debug)]
pub enum CheckpointEvent {
    /// The replica's state was loaded, and the key index now serves reads from this checkpoint.
    Loaded {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica that was loaded.
        replica: ReplicaId,
        /// The footer of the loaded checkpoint, or of the initial state if the replica has no checkpoint yet.
        footer: Footer,
        /// Total size of the users' keys and values in the loaded checkpoint, in bytes.
        data_bytes: u64,
        /// The index and digest of every checkpoint in the loaded files, in ascending order. Empty for the initial
        /// state.
        checkpoints: Vec<(LogIndex, Digest)>,
        /// The index of the newest confirmed checkpoint in the loaded files, if any.
        confirmed: Option<LogIndex>,
        /// All client sessions in the loaded state, still encoded, in ascending order.
        sessions: Vec<(SessionId, Bytes)>,
        /// All [memory-resident](crate::state::record::is_resident) records, still encoded, in key order.
        resident: Vec<(Bytes, Bytes)>,
    },
    /// No usable checkpoint could be read, so the replica must get its state from a peer.
    LoadFailed {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica that failed to load.
        replica: ReplicaId,
        /// A human-readable description of why the load failed.
        reason: String,
    },
    /// Loading the replica's checkpoint must be retried later, because the key index is currently unusable or the disk
    /// is full. The checkpoint may well be intact. Fetching one from a peer wouldn't help, since that also needs the
    /// key index and disk space.
    LoadDeferred {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose load was deferred.
        replica: ReplicaId,
        /// A human-readable description of why the load was deferred.
        reason: String,
    },
    /// A new checkpoint was fsynced and read back. The Raft log can be truncated up to its index once the checkpoint is
    /// also confirmed by a quorum.
    Durable {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint became durable.
        replica: ReplicaId,
        /// The footer of the new checkpoint.
        footer: Footer,
        /// Total size of the users' keys and values in the new checkpoint, in bytes.
        data_bytes: u64,
    },
    /// The key index now serves the new checkpoint's records, so the frozen memtable can be dropped.
    Inserted {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint was added to the key index.
        replica: ReplicaId,
        /// The log index of the new checkpoint.
        index: LogIndex,
    },
    /// The node has durably recorded that a quorum agrees on the checkpoint at `index`. The Raft log can now be
    /// truncated up to that index.
    Confirmed {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint was confirmed.
        replica: ReplicaId,
        /// The log index of the confirmed checkpoint.
        index: LogIndex,
    },
    /// The key index failed during a checkpoint, or the replica's files turned out to be corrupt. The replica's state
    /// must be reloaded.
    TreeFailed {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica that must be reloaded.
        replica: ReplicaId,
        /// A human-readable description of the failure.
        reason: String,
    },
    /// Another program deleted or corrupted one of the replica's files. As with `TreeFailed`, the replica's state must
    /// be reloaded.
    FileLost {
        /// The replica that lost a file.
        replica: ReplicaId,
        /// A human-readable message that names the lost file.
        reason: String,
    },
    /// The disk ran out of space while writing a checkpoint. The partial file was removed, and the checkpoint can be
    /// retried.
    NoSpace {
        /// The shard that the replica belongs to.
        shard: ShardId,
        /// The replica whose checkpoint could not be written.
        replica: ReplicaId,
        /// The frozen memtable that could not be written, returned for the retry.
        table: FrozenMemtable,
        /// The checkpoint's state header, returned for the retry.
        header: StateHeader,
    },
    /// A checkpoint is ready to be streamed to a peer or to a backup.
    Offered {
        /// The id of the Raft snapshot or backup transfer that will send the checkpoint.
        stream: u64,
        /// The list of the offered checkpoint's files.
        manifest: Manifest,
        /// The offered checkpoint's state header: everything in the state other than its records.
        header: StateHeader,
    },
    /// The replica could not provide a checkpoint for a Raft snapshot transfer or a backup.
    OfferFailed {
        /// The id of the Raft snapshot or backup transfer that requested a checkpoint.
        stream: u64,
    },
    /// A chunk of an offered checkpoint file was read.
    PieceRead {
        /// The id of the Raft snapshot or backup transfer that requested the chunk.
        stream: u64,
        /// The file's position in the manifest.
        file: u32,
        /// The byte offset of the chunk in the file.
        offset: u64,
        /// The contents of the chunk. Empty if the file could not be read.
        bytes: Bytes,
    },
    /// The staging directory is ready to receive a Raft snapshot's files. Only the files in `missing` have to be
    /// fetched, since the others are already present locally.
    Staged {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory that was prepared.
        staging: StagingId,
        /// The missing or incomplete files, in ascending order. Each is given as its position in the manifest and the
        /// offset of its first missing byte.
        missing: Vec<(u32, u64)>,
    },
    /// The staging directory for an incoming Raft snapshot could not be created or filled, or its contents are invalid.
    /// The directory was removed.
    StageFailed {
        /// The replica that was receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory that was removed.
        staging: StagingId,
        /// A human-readable description of why staging failed.
        reason: String,
    },
    /// A file chunk was written to the staging directory, but may not be fsynced yet.
    PieceWritten {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory that was written to.
        staging: StagingId,
        /// The file's position in the manifest.
        file: u32,
        /// The byte offset at which the file's next chunk is expected.
        next_offset: u64,
    },
    /// The verification of a staging directory used up its read budget, and is paused until the next `Verify` job.
    VerifiedPart {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory being verified.
        staging: StagingId,
        /// Number of record bytes that this job read.
        bytes: u64,
    },
    /// The staged files of an incoming Raft snapshot were fsynced, and they match the snapshot's manifest.
    Verified {
        /// The replica that is receiving the snapshot.
        replica: ReplicaId,
        /// The staging directory that was verified.
        staging: StagingId,
        /// The received checkpoint's state header: everything in the state other than its records.
        header: StateHeader,
    },
    /// All of a replica's checkpoint data was deleted from disk.
    Destroyed {
        /// The replica that was deleted.
        replica: ReplicaId,
    },
    /// The records that a planned shard split will move were copied from the parent shard ahead of time. The child
    /// replica can now be created quickly when the split happens.
    Prepared {
        /// The child shard of the planned split.
        shard: ShardId,
        /// The future child replica whose records were copied ahead of the split.
        replica: ReplicaId,
    },
    /// The first checkpoint of a split child's replica is durable, and its key index is up to date. The replica can now
    /// be created in the WAL.
    SplitCopied {
        /// The child shard of the split.
        shard: ShardId,
        /// The child replica whose first checkpoint was written.
        replica: ReplicaId,
        /// The footer of the child's first checkpoint.
        footer: Footer,
    },
    /// A shard split could not copy the parent's records to the child replica, and may retry later. Any partial copy
    /// was removed.
    SplitCopyFailed {
        /// The child shard of the split.
        shard: ShardId,
        /// The child replica whose copy failed.
        replica: ReplicaId,
        /// A human-readable description of why the copy failed.
        reason: String,
    },
    /// A `SumChild` job finished summing the hashes and sizes of the records that belong to a split-off child shard.
    ChildSummed {
        /// The replica of the parent shard.
        replica: ReplicaId,
        /// The summed hashes and sizes of the child shard's records, or `None` if they can't be computed right now.
        child: Option<DroppedChild>,
    },
    /// A `SumSlices` job finished measuring how a shard's data is distributed over its arc (hash range).
    SlicesSummed {
        /// The replica whose checkpoint was measured.
        replica: ReplicaId,
        /// The data size in each equal subrange of the shard's hash range, or `None` if the sizes can't be computed
        /// right now.
        slices: Option<Box<SliceSizes>>,
    },
    /// A batch of leftover records that belong to split children, found by a `FindLeftovers` job.
    Leftovers {
        /// The parent shard that still holds the leftover records.
        shard: ShardId,
        /// The replica that was scanned.
        replica: ReplicaId,
        /// The keys of the records that a shard split left behind in the parent.
        keys: Vec<Bytes>,
        /// The key at which to resume the scan, or `None` if the scan is complete.
        next: Option<Bytes>,
    },
    /// An `Unpin` job finished freeing the shard states that were retained for a read snapshot.
    Unpinned {
        /// The key index id of the first shard state that the `Unpin` job freed. It identifies the job that finished.
        first: ReplicaId,
    },
    /// The amount of free disk space that compactions need has changed.
    CompactionHeadroom {
        /// The free disk space that compactions need, in bytes. This is the size of the largest replica's files, minus
        /// the output that the running compaction has already written.
        bytes: u64,
    },
    /// The disk failed, and the process must exit.
    DiskFailed {
        /// A description of the failed operation, including the OS error.
        reason: String,
    },
}
