//! The checkpoint worker's in-memory view of one replica's files, which saves it from listing directories between
//! loads.

use super::{ChainFile, hash_cache::HashCache, set_directory};
use crate::{
    checkpoint::format::{FileKind, stored_index::StateSize},
    model::types::{LogIndex, ReplicaId},
    state::record::Footer,
};

/// The checkpoint worker's in-memory view of a replica's checkpoint files.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicaFiles {
    /// The number of the current file set (the `set-<number>` directory), or 0 if there is none yet.
    pub(crate) set: u64,
    /// The base file and its deltas, oldest first. Empty before the first checkpoint.
    pub(crate) files: Vec<ChainFile>,
    /// The footer of the newest checkpoint, or of the initial state if there is no checkpoint yet.
    pub(crate) footer: Footer,
    /// The log index of the newest checkpoint known to be confirmed by a quorum, or 0 if there is none.
    pub(crate) confirmed: LogIndex,
    /// The log index of the loaded checkpoint, as long as its files have not been verified against its digest. A load
    /// skips that verification if it can reuse the key indexes saved on disk.
    pub(crate) unverified: Option<LogIndex>,
    /// Whether the key index is serving reads from these files, with no known corruption.
    pub(crate) is_loaded: bool,
    /// Whether the last attempt to load a checkpoint from the replica's current files failed.
    pub(crate) has_failed: bool,
    /// The cached hashes of the replica's large records, used to update the state digest without rereading them. `None`
    /// while a checkpoint is being written, or if the node has no memory to spare.
    pub(crate) hashes: Option<HashCache>,
    /// Whether [large values](super::hash_cache::is_large_value) make up most of the bytes written by the newest
    /// checkpoint.
    pub(crate) has_large_values: bool,
    /// Whether a compaction has dropped a tombstone because a lookup found no older record, and the in-memory indexes
    /// that answered the lookup have not been verified since.
    pub(crate) needs_index_check: bool,
}

impl ReplicaFiles {
    pub(crate) fn directory(&self, replica: ReplicaId) -> String {
        set_directory(replica, self.set)
    }

    /// Returns the size of the replica's state at its newest checkpoint.
    pub(crate) fn size(&self) -> StateSize {
        self.files.last().and_then(|newest| newest.size).unwrap_or_default()
    }

    /// Returns the size of the replica's state at its newest quorum-confirmed checkpoint. If that size is unknown,
    /// falls back to the size at the newest checkpoint.
    pub(crate) fn confirmed_size(&self) -> StateSize {
        self.confirmed_files().last().and_then(|newest| newest.size).unwrap_or(self.size())
    }

    /// Returns the files that make up the newest confirmed checkpoint, or an empty slice if the chain doesn't contain
    /// that checkpoint.
    pub(crate) fn confirmed_files(&self) -> &[ChainFile] {
        let newest = self.files.iter().position(|file| file.index == self.confirmed);
        newest.map_or(&[], |newest| &self.files[..=newest])
    }

    /// Marks the checkpoint at `index` as verified: all its files were read, and their contents match its digest.
    pub(crate) fn record_verified(&mut self, index: LogIndex) {
        self.unverified.take_if(|loaded| *loaded <= index);
    }

    /// Asserts the invariants of the file chain. Called after every change to the chain.
    pub(crate) fn assert_chain(&self) {
        let is_base = |(at, file): (usize, &ChainFile)| (at == 0) == (file.kind == FileKind::Base);
        assert!(self.files.iter().enumerate().all(is_base), "a chain is one base and deltas");
        assert!(self.files.is_sorted_by(|a, b| a.index < b.index), "the indexes of a chain rise");
        assert!(
            self.files.last().is_none_or(|newest| newest.index == self.footer.header.index),
            "the newest file holds the newest checkpoint"
        );
        assert!(self.confirmed <= self.footer.header.index, "only a durable checkpoint is confirmed");
        debug_assert!(self.files.last().is_none_or(|newest| newest.size.is_some()), "the newest state has a size");
    }
}
