//! Checkpoints of a shard's state: immutable files, and the key index that is built from them.
//!
//! A checkpoint is a *base* (a whole state) and *deltas* (changes since then), each of which names the state that it is
//! based on. The [`worker::Worker`] runs on the checkpoint thread and in the simulator, on any
//! [`crate::storage::disk::FileDisk`] and [`crate::storage::file_tree::FileTrees`]. It guarantees:
//!
//! - `Durable` means that the checkpoint is synced, was read back from the device, and has its final name. The log up
//!   to it may be given up once it is also confirmed ([`chain::confirmed`]).
//! - `Loaded` means that the tree reads only bytes that were verified, in this run or in an earlier one. In the latter
//!   case a [proof](tasks::verification) follows.
//! - Damage that occurs while a replica runs is found by the read that meets it, or by a slow, continuous pass over its
//!   files ([`tasks::scrub`]).
//! - A file is removed only after its replacement is durable and verified. Nothing is removed when a load fails.
//! - A crash between any two steps leaves the last durable checkpoint, or a newer one.
//! - Files and tree may be missing, damaged or wrong. Then the worker uses an older checkpoint, rebuilds the tree, or
//!   reports `LoadFailed`. It never returns a wrong state.
//!
//! Invariant: the tree is a cache, and nothing durable depends on it. It can be rebuilt from the files.
//!
//! The replica decides when checkpoints are made and which log they free, and compares digests with other replicas. On
//! a full disk, checkpoints, merges and files from peers are given up and can be tried again. Any other failed write or
//! sync stops the process.
//!
//! The parts, each of which uses only those above it:
//!
//! | part | holds |
//! |---|---|
//! | [`slices`], [`job`], [`step`] | the jobs that a turn gives, the events that come back, and the bounds of one step of work |
//! | [`mod@format`] | one file: its bytes, its writer and its readers |
//! | [`chain`] | the files of one replica, which of them are confirmed, and which to merge |
//! | [`transfer`] | files for and from peers |
//! | [`tasks`] | load, write, merge, proof, scrub, and the copy of a split child |
//! | [`worker`] | the lanes in which the tasks take turns |
//! | [`offline`], [`backup_reader`] | the same files while no node runs, and in a backup |
//! | [`backup_diff`] | the keys that differ between two backups |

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
    worker::Worker,
};
pub use crate::checkpoint::step::{SLICE_BYTES_MAX, SLICE_RECORDS_MAX, StepReport};
pub use crate::checkpoint::{
    chain::compaction_policy::{COMPACTION_TRIGGER_FILES, COMPACTION_WIDTH, FILES_MAX},
    transfer::offers::OFFERS_MAX,
};
