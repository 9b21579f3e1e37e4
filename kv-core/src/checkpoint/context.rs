//! State that all tasks of the checkpoint thread share: the disks, the known files of each replica, and the size of a
//! slice.

use std::collections::BTreeMap;

use crate::{
    checkpoint::{
        chain::{ChainFile, set_directory},
        format::file_reader::Damaged,
        job::CheckpointEvent,
        tasks::{merge::MergeBounds, scrub::Scrub, split_copy::Copying},
        transfer::{offers::Offers, staging::Staging},
        tree::Scan,
    },
    model::types::{LogIndex, ReplicaId},
    state::record::Footer,
    storage::{
        disk::{DiskError, StoreError},
        log::record::StagingId,
    },
};

/// Most records that one step handles.
pub const SLICE_RECORDS_MAX: usize = 256;
/// Bytes of records after which a step ends; one record can be larger.
pub const SLICE_BYTES_MAX: usize = 1024 * 1024;

/// The result of one step.
#[derive(Debug, Default)]
pub struct Step {
    /// Events for the node, in this order.
    pub events: Vec<CheckpointEvent>,
    /// Whether nothing is left to do until the next job.
    pub idle: bool,
    /// Number of records read or written.
    pub records: usize,
    /// Number of bytes read or written.
    pub bytes: usize,
}

/// The work done in one step, and its bound.
#[derive(Debug)]
pub(super) struct Slice {
    records_max: usize,
    pub(super) records: usize,
    pub(super) bytes: usize,
}

impl Default for Slice {
    fn default() -> Self {
        Self { records_max: SLICE_RECORDS_MAX, records: 0, bytes: 0 }
    }
}

impl Slice {
    pub(super) fn is_full(&self) -> bool {
        self.records >= self.records_max || self.bytes >= SLICE_BYTES_MAX
    }

    /// Number of further records that fit into the slice.
    pub(super) fn records_left(&self) -> usize {
        self.records_max.saturating_sub(self.records)
    }

    pub(super) fn count(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.records += 1;
        self.bytes += key.len() + value.map_or(0, <[u8]>::len);
    }

    pub(super) fn report(&self, step: &mut Step) {
        step.records += self.records;
        step.bytes += self.bytes;
    }
}

/// Whether a task is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    More,
    Done,
}

/// The reason why a task can't go on.
#[derive(Debug)]
pub(super) enum Failure {
    /// The disk failed.
    Disk(DiskError),
    /// The key index failed.
    Store(StoreError),
    /// Files are damaged or inconsistent.
    Files(Damaged),
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        Self::Disk(error)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Damaged> for Failure {
    fn from(damaged: Damaged) -> Self {
        Self::Files(damaged)
    }
}

/// The known files of a replica.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaFiles {
    /// The number of the valid set; 0 if there is none yet.
    pub(super) set: u64,
    /// Base and deltas, the oldest first; empty before the first checkpoint.
    pub(super) files: Vec<ChainFile>,
    /// The footer of the newest checkpoint, or the initial state.
    pub(super) footer: Footer,
    /// Bytes of the users' entries in that state.
    pub(super) data_bytes: u64,
    /// The newest checkpoint that is known to be confirmed by a majority; 0 for none.
    pub(super) confirmed: LogIndex,
    /// The newest checkpoint whose records are all in the tree.
    pub(super) inserted: LogIndex,
    /// Whether the tree has been verified, and is kept up to date with the files.
    pub(super) is_loaded: bool,
    /// Whether the last attempt to load from this set failed.
    pub(super) has_failed: bool,
}

impl ReplicaFiles {
    pub(super) fn directory(&self, replica: ReplicaId) -> String {
        set_directory(replica, self.set)
    }

    /// The files of the newest confirmed checkpoint; empty if it is not among the files.
    pub(super) fn confirmed_files(&self) -> &[ChainFile] {
        let newest = self.files.iter().position(|file| file.index == self.confirmed);
        newest.map_or(&[], |newest| &self.files[..=newest])
    }
}

/// The disks, and the known state of their content.
pub(super) struct Context<F, S> {
    /// Most records that one step handles: [`SLICE_RECORDS_MAX`], or fewer in simulations.
    pub(super) slice_records_max: usize,
    /// The numbers of files at which merges are due.
    pub(super) merge_bounds: MergeBounds,
    pub(super) files: F,
    pub(super) store: S,
    pub(super) replicas: BTreeMap<ReplicaId, ReplicaFiles>,
    pub(super) offers: Offers,
    pub(super) stagings: BTreeMap<(ReplicaId, StagingId), Staging>,
    pub(super) scrubs: BTreeMap<ReplicaId, Scrub>,
    /// Searches for leftover records that are under way.
    pub(super) searches: BTreeMap<ReplicaId, Scan>,
    /// Bases of replicas of shards that are about to be split off.
    pub(super) prepared: BTreeMap<ReplicaId, Copying>,
    /// First states of such replicas, until they are loaded.
    pub(super) copied: BTreeMap<ReplicaId, Copying>,
}

impl<F, S> Context<F, S> {
    /// Forgets all scans of a tree that is replaced or removed.
    pub(super) fn drop_scans(&mut self, replica: ReplicaId) {
        self.scrubs.remove(&replica);
        self.searches.remove(&replica);
    }

    /// The bound for a new step.
    pub(super) fn slice(&self) -> Slice {
        Slice { records_max: self.slice_records_max, ..Slice::default() }
    }
}
