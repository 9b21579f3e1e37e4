//! Checkpoints of a shard's state: immutable files, and the key index that is built from them.
//!
//! A checkpoint consists of a *base* (a complete state) and *deltas* (later changes), each of which identifies the
//! state that it is based on. The [`worker::Worker`] runs on the checkpoint thread and in the simulator, on top of any
//! [`crate::storage::disk::FileDisk`] and [`crate::storage::file_tree::FileTrees`]. A *tree* is one replica's part of
//! the key index. The worker guarantees the following:
//!
//! - `Durable` means that the checkpoint was fsynced, was read back from the device, and has its final name. The Raft
//!   log can be truncated up to it once it is also confirmed ([`chain::confirmed`]).
//! - `Loaded` means that the tree reads only bytes that were verified, either by this process or by an earlier one. In
//!   the latter case, a background [verification](tasks::verification) follows.
//! - Corruption that occurs while a replica is running is detected by the read that hits it, or by a slow, continuous
//!   pass over the replica's files ([`tasks::scrub`]).
//! - A file is removed only after its replacement is durable and verified. Nothing is removed when a load fails.
//! - A crash between any two steps leaves the last durable checkpoint, or a newer one.
//! - If the files or the tree are missing, corrupt or wrong, the worker falls back to an older checkpoint, rebuilds the
//!   tree, or reports `LoadFailed`. It never returns a wrong state.
//!
//! Invariant: the tree is a cache that can be rebuilt from the files. Nothing durable depends on it
//! unchecked: its answers are covered by the digest comparison, or by an [index check](tasks::compaction#tombstones).
//!
//! The replica decides when to take checkpoints and how far to truncate its Raft log, and compares digests with the
//! other replicas. If the disk is full, checkpoints, compactions and transfers from peers are aborted and can be
//! retried. Any other failed write or fsync terminates the process.
//!
//! Each submodule depends only on those listed above it:
//!
//! | module | contents |
//! |---|---|
//! | [`slices`], [`job`], [`step`] | the jobs that the event loop submits, the resulting events, and the work budget of one step |
//! | [`mod@format`] | the format of a single file, with its writer and readers |
//! | [`chain`] | a replica's files, which of them are confirmed, and which to compact |
//! | [`transfer`] | sending files to peers and receiving files from them |
//! | [`tasks`] | loading, writing, compaction, verification, scrubbing, and copying a split child |
//! | [`worker`] | the lanes (work queues) in which the tasks take turns |
//! | [`offline`], [`backup_reader`] | access to the files of a stopped node, and of a backup |
//! | [`backup_diff`] | finding the keys that differ between two backups |

pub(crate) mod backup_diff;
pub(crate) mod backup_reader;
mod chain;
mod format;
pub mod job;
mod offline;
mod slices;
mod step;
pub(crate) mod tasks;
pub(crate) mod transfer;
mod worker;

pub use self::{
    chain::{newest_checkpoints, newest_footers},
    format::compression::COMPRESSED_BLOCK_BYTES,
    offline::{
        CheckpointVerification, confirm, is_confirmed, names_of, remove_corrupt, stored_replicas, verify_checkpoints,
        write_empty_checkpoint,
    },
    worker::{Priority, Worker},
};
pub use crate::checkpoint::step::{STEP_BYTES_MAX, STEP_RECORDS_MAX, StepReport};
pub use crate::checkpoint::{
    chain::compaction_policy::{COMPACTION_TRIGGER_FILES, COMPACTION_WIDTH, FILES_MAX},
    transfer::offers::OFFERS_MAX,
};
