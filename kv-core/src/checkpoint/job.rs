//! Jobs that a node's turn gives to the checkpoint thread, and the events that come back.
//!
//! Jobs of one replica run in the order in which they were given. If the disk fails during a job, the thread reports
//! [`CheckpointEvent::DiskFailed`] and the process stops, because the content of the disk is then unknown.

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

/// The files of one checkpoint: a base and its deltas, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The files.
    pub files: Vec<FileDescription>,
    /// The index of the checkpoint.
    pub index: LogIndex,
    /// The term of that index.
    pub term: Term,
    /// The digest of the state at that index.
    pub digest: Digest,
}

/// Most files in a manifest; a longer one from a peer is refused.
pub const MANIFEST_FILES_MAX: usize = 64;

impl Manifest {
    /// The id of the staging directory for exactly these files.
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

/// Work for the checkpoint thread.
#[derive(Clone, Debug)]
pub enum CheckpointJob {
    /// Loads a replica's newest intact checkpoint into its key index. First completes an install whose files are still
    /// in staging, if one is given. Ends in `Loaded`, `LoadFailed` or `LoadDeferred`.
    Load {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The least index of a useful checkpoint: the log up to this index has been given up.
        at_least: LogIndex,
        /// The newest install in the log.
        install: Option<Install>,
        /// The state to start from if no checkpoint is useful. Only given while no log has been given up.
        initial: Option<StateHeader>,
    },
    /// Writes a checkpoint. Computes the digest, writes and syncs the delta file and reads it back (`Durable`), gives
    /// the file to the tree (`Inserted`), and merges files if that is due. The checkpoint is based
    /// on the replica's previous one, which the worker has known since `Loaded`. On a full disk the job ends in
    /// `NoSpace`.
    Write {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The records changed since the previous checkpoint.
        table: FrozenMemtable,
        /// The part of the state outside its records.
        header: StateHeader,
    },
    /// A majority of the shard's voters has the same state at this checkpoint's index. The checkpoint may now be given
    /// to peers, and merged with the files that it is based on. Unconfirmed checkpoints never leave the node. Ends in
    /// `Confirmed` once this is durably noted.
    Confirmed {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint's index.
        index: LogIndex,
        /// Its digest.
        digest: Digest,
    },
    /// Frees a memtable whose records are in the tree, or that a pin needs no more, so that no turn has to spend time
    /// on it. Has no event. The memtable no longer counts as memory of memtables.
    Free {
        /// The memtable. This is the last reference to it, unless a pin shares it.
        table: FrozenMemtable,
    },
    /// Frees the pins of a snapshot, and removes their trees. Ends with [`CheckpointEvent::Unpinned`].
    Unpin {
        /// The pins; at least one.
        pins: Vec<Pin>,
    },
    /// Removes all checkpoints of a replica, because a majority has another state. Files of an install in staging are
    /// kept.
    RemoveCheckpoints {
        /// The replica.
        replica: ReplicaId,
    },
    /// Removes everything of a replica that was removed from its group: checkpoints, staging directories and tree. Its
    /// tombstone must be synced before, if the log ever had it. Ends in `Destroyed`, also if there is nothing.
    Destroy {
        /// The replica.
        replica: ReplicaId,
    },
    /// Copies what a replica of a shard will have that is about to be split off. Ends in `Prepared` or
    /// `SplitCopyFailed`.
    Prepare {
        /// The replica here of the shard that is to be split.
        from: ReplicaId,
        /// The replica that will be made.
        to: ReplicaId,
        /// The split.
        split: Box<Split>,
    },
    /// Makes the first checkpoint of a replica of a split child, from the newest confirmed one of the shard
    /// to which it belonged. Ends in `SplitCopied` or `SplitCopyFailed`.
    SplitCopy {
        /// The replica here of the shard that was split.
        from: ReplicaId,
        /// The replica that is made.
        to: ReplicaId,
        /// The split child.
        split_child: Box<SplitChild>,
    },
    /// Sums the records of a split child in its parent's newest confirmed checkpoint. Ends in `ChildSummed`, after
    /// `TreeFailed` if the files are damaged.
    SumChild {
        /// The parent.
        shard: ShardId,
        /// Its replica.
        replica: ReplicaId,
        /// The split child.
        child: ShardId,
    },
    /// Sums the data in each slice of a shard's arc, in its newest confirmed checkpoint. Ends in `SlicesSummed`, after
    /// `TreeFailed` if the files are damaged.
    SumSlices {
        /// The shard.
        shard: ShardId,
        /// Its replica.
        replica: ReplicaId,
        /// The job ends as soon as some cut leaves so many bytes on each side.
        enough_bytes: u64,
    },
    /// Looks in a replica's tree for records that are left of split children. Ends in `Leftovers`, after
    /// `TreeFailed` if the tree can't be read.
    FindLeftovers {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// As much of its state's header as says what is left of others.
        header: Box<StateHeader>,
        /// The key at which the last report ended.
        from: Bytes,
    },
    /// Reads a slice of a replica's files again. Ends in `TreeFailed` if the content is damaged, and in
    /// `CompactionHeadroom` if that has changed. At most one such job waits: a further one is dropped.
    Scrub {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// Whether the disk has no room for puts, so that merges should free what they can.
        is_disk_full: bool,
        /// The free space on the disk, which tells when a merge without room may fit.
        free_bytes: u64,
    },
    /// Lists the files of the newest confirmed checkpoint for a stream, and keeps them until `Release`. Ends in
    /// `Offered` or `OfferFailed`.
    Offer {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The sender's number for the stream.
        stream: u64,
    },
    /// The same for a backup, which needs all shards at once. The node bounds the number of these.
    OfferForBackup {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The node's number for the stream.
        stream: u64,
    },
    /// Reads a piece of an offered file. Ends in `PieceRead`.
    ReadPiece {
        /// The sender's number for the stream.
        stream: u64,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the piece in the file.
        offset: u64,
    },
    /// Ends an offer. Its files may now be removed.
    Release {
        /// The sender's number for the stream.
        stream: u64,
    },
    /// Keeps merges away from a replica's files up to a checkpoint, since a further snapshot may build on them. Replaces
    /// the replica's last pin, takes effect at once, and has no event.
    Pin {
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint; `None` ends the pin.
        index: Option<LogIndex>,
    },
    /// Prepares a staging directory for files from a peer. Files that are here already are linked into it, and the
    /// event names those that are missing. Ends in `Staged` or `StageFailed`.
    Stage {
        /// The replica that receives.
        replica: ReplicaId,
        /// The files to receive.
        manifest: Manifest,
    },
    /// Writes a piece into staging. Ends in `PieceWritten`.
    WritePiece {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the bytes in the file.
        offset: u64,
        /// The bytes.
        bytes: Bytes,
    },
    /// Syncs a staging directory, reads it back, and verifies all hashes and the digest, or goes on with that. Ends in
    /// `VerifiedPart`, `Verified` or `StageFailed`.
    Verify {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// The job ends with the step that reaches so many bytes of records; at least 1.
        bytes_max: u64,
    },
    /// Removes a staging directory.
    Discard {
        /// The replica that received.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
    },
}

/// Events of the checkpoint thread.
#[derive(Clone, Debug)]
pub enum CheckpointEvent {
    /// The replica's state is loaded: the key index reads this checkpoint.
    Loaded {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint; for a replica that has none yet, the initial state.
        footer: Footer,
        /// Bytes of the users' entries in it.
        data_bytes: u64,
        /// Index and digest of every checkpoint in the files, ascending; empty for the initial state.
        checkpoints: Vec<(LogIndex, Digest)>,
        /// The newest of them that is confirmed.
        confirmed: Option<LogIndex>,
        /// All sessions, encoded, ascending.
        sessions: Vec<(SessionId, Bytes)>,
        /// All records that [stay in memory](crate::state::record::is_resident), encoded, in key order.
        resident: Vec<(Bytes, Bytes)>,
    },
    /// No useful checkpoint can be read: the state must come from a peer.
    LoadFailed {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        reason: String,
    },
    /// The key index can't be used now, or the disk is full. The checkpoints may be intact, and a checkpoint from a
    /// peer would need both the key index and the room as well. The load has to be repeated later.
    LoadDeferred {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        reason: String,
    },
    /// The checkpoint is synced and was read back. The log up to its index may be given up once the checkpoint is also
    /// confirmed.
    Durable {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint.
        footer: Footer,
        /// Bytes of the users' entries in it.
        data_bytes: u64,
    },
    /// The checkpoint's records are in the tree. The frozen memtable can be dropped.
    Inserted {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint's index.
        index: LogIndex,
    },
    /// It is durably noted that a majority agrees with the checkpoint at this index. The log up to it may be given up.
    Confirmed {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint's index.
        index: LogIndex,
    },
    /// The key index failed during a checkpoint, or files turned out to be damaged. The state must be loaded again.
    TreeFailed {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        reason: String,
    },
    /// Another program has destroyed a file of the replica. It has the same consequences as `TreeFailed`.
    FileLost {
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        reason: String,
    },
    /// The disk has no room for a checkpoint. The unfinished file was removed, and the checkpoint may be tried again.
    NoSpace {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The records that were to be written.
        table: FrozenMemtable,
        /// The part of the state outside its records.
        header: StateHeader,
    },
    /// A checkpoint is ready to be streamed to a peer.
    Offered {
        /// The stream.
        stream: u64,
        /// Its files.
        manifest: Manifest,
        /// The part of the state outside its records.
        header: StateHeader,
    },
    /// There is no checkpoint to offer.
    OfferFailed {
        /// The stream.
        stream: u64,
    },
    /// A piece of an offered file was read.
    PieceRead {
        /// The stream.
        stream: u64,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the piece in the file.
        offset: u64,
        /// The bytes; empty if the file can't be read.
        bytes: Bytes,
    },
    /// The staging directory is ready. The named files of the manifest are missing from the given offsets on. All other
    /// content is here already.
    Staged {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// Numbers of the files that are missing or incomplete, ascending, each with the offset of its first missing
        /// byte.
        missing: Vec<(u32, u64)>,
    },
    /// The staging directory can't be made, or its content is wrong. It was removed.
    StageFailed {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// The reason, for people.
        reason: String,
    },
    /// A piece was written into the staging directory, and may not be synced yet.
    PieceWritten {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// The number of the file in the manifest.
        file: u32,
        /// The offset of the next piece.
        next_offset: u64,
    },
    /// A verification has read as much as it may, and waits for the next `Verify`.
    VerifiedPart {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// Bytes of the records that the job has read.
        bytes: u64,
    },
    /// The staging directory is synced, and its content matches the manifest.
    Verified {
        /// The replica that receives.
        replica: ReplicaId,
        /// The staging directory.
        staging: StagingId,
        /// The part of the state outside its records.
        header: StateHeader,
    },
    /// Nothing of a replica is left on the disk.
    Destroyed {
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica of a shard that is about to be split off can be made in a short time.
    Prepared {
        /// The shard that is to be split off.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// The first checkpoint of a replica is durable, and its key index equals it. The log may create the replica now.
    SplitCopied {
        /// The split child.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The checkpoint.
        footer: Footer,
    },
    /// The first checkpoint of a replica can't be made now. What there was of it is removed.
    SplitCopyFailed {
        /// The split child.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The reason, for people.
        reason: String,
    },
    /// The records of a split child are summed.
    ChildSummed {
        /// The parent's replica.
        replica: ReplicaId,
        /// The result; `None` if there is none now.
        child: Option<DroppedChild>,
    },
    /// The slices of a shard are summed.
    SlicesSummed {
        /// The replica.
        replica: ReplicaId,
        /// The result; `None` if there is none now.
        slices: Option<Box<SliceSizes>>,
    },
    /// Records that are left of split children.
    Leftovers {
        /// The shard that has them.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// Their keys.
        keys: Vec<Bytes>,
        /// The key from which on others may follow; `None` at the end.
        next: Option<Bytes>,
    },
    /// The pins of a job are freed.
    Unpinned {
        /// The tree of the first.
        first: ReplicaId,
    },
    /// The room that merges need on the disk has changed.
    CompactionHeadroom {
        /// The size of the largest replica's files, less what the running merge has written already.
        bytes: u64,
    },
    /// The disk failed: the process must stop.
    DiskFailed {
        /// The operation that failed, with the system's error.
        reason: String,
    },
}
