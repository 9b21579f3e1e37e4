//! The state shared by all tasks on the checkpoint thread: the storage handles, and the worker's view of their
//! contents.

use std::collections::BTreeMap;

use super::scrub::Scrub;
use crate::{
    checkpoint::{
        chain::{
            compaction_policy::{CompactionDeferral, CompressionState, busy_deferral_factor},
            directory,
            hash_cache::LARGE_VALUE_FACTOR,
            replica_files::ReplicaFiles,
            set_directory, set_numbers,
        },
        format::{compression::COMPRESSED_BLOCK_BYTES, stored_index::StateSize},
        step::{STEP_RECORDS_MAX, StepBudget, StepReport, TaskError},
        transfer::{offers::Offers, staging::Stagings},
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::{
        disk::{DiskError, FileDisk, StoreError},
        file_tree::FileTrees,
    },
};

/// How long a node still counts as being under sustained writes after it wrote a large, uncompressed delta file.
/// Measured in scrub jobs, which arrive once per second. This is longer than a shard's default checkpoint interval.
const SCRUBS_BEFORE_REST: u32 = 90;

/// Describes a split child's state that was copied from the parent.
#[derive(Clone, Debug, Default)]
pub(crate) struct CopiedState {
    /// The parent replica that the state was copied from.
    pub(crate) from: ReplicaId,
    /// The log index and digest of the parent shard's checkpoint that the split copied the child's records from.
    pub(crate) source: (LogIndex, Digest),
    /// Number of times that the child shard's copied records were updated from a newer checkpoint of the parent shard.
    pub(crate) catch_ups: u32,
    pub(crate) footer: Footer,
    pub(crate) size: StateSize,
}

/// The state shared by the checkpoint worker's tasks: the file disk, the key index, and the worker's view of their
/// contents.
pub(crate) struct WorkerContext {
    /// Maximum number of records that the checkpoint worker processes in one step: [`STEP_RECORDS_MAX`], or fewer in
    /// simulations.
    pub(crate) step_records_max: usize,
    /// Maximum uncompressed size of a compressed block in new files. 0 disables compression.
    pub(crate) compressed_block_bytes: usize,
    /// Number of scrub jobs (one per second) remaining until the node counts as at rest, meaning no longer under
    /// sustained writes.
    scrubs_before_rest: u32,
    /// The memory budget for key indexes and caches.
    pub(crate) memory_bytes: u64,
    /// A value counts as large if it is at least this many times the size of the cache entry that would hold its hash.
    /// Equals [`LARGE_VALUE_FACTOR`], or less in simulations.
    pub(crate) large_value_factor: usize,
    /// Total size of the live data in all of the node's replicas, in bytes. Refreshed with each scrub job, once per
    /// second.
    live_bytes: u64,

    pub(crate) files: Box<dyn FileDisk>,
    pub(crate) store: Box<dyn FileTrees>,
    pub(crate) replicas: BTreeMap<ReplicaId, ReplicaFiles>,
    pub(crate) offers: Offers,
    pub(crate) stagings: Stagings,
    pub(crate) scrubs: BTreeMap<ReplicaId, Scrub>,
    /// For each child replica of a planned shard split, the state that was copied from the parent ahead of the split.
    pub(crate) prepared: BTreeMap<ReplicaId, CopiedState>,
    /// For each child replica of a shard split, the state that was copied from the parent into its first checkpoint. An
    /// entry is kept until the replica is loaded, so that the load doesn't have to verify the files again.
    pub(crate) copied: BTreeMap<ReplicaId, CopiedState>,
}

impl WorkerContext {
    /// Returns the log index of the replica's newest pinned checkpoint, if any. A checkpoint is pinned while a Raft
    /// snapshot transfer, a backup or a shard split needs its files, which protects them from compaction.
    pub(crate) fn pin(&self, replica: ReplicaId) -> Option<LogIndex> {
        let copied = self.prepared.values().filter(|base| base.from == replica).map(|base| base.source.0);
        self.offers.pins(replica).chain(copied).max()
    }

    /// Returns the number of files in a replica's checkpoint chain.
    pub(crate) fn file_count(&self, replica: ReplicaId) -> usize {
        self.replicas.get(&replica).map_or(0, |replica_files| replica_files.files.len())
    }

    /// Returns whether a replica is serving from files that this process has not verified yet.
    pub(crate) fn is_unverified(&self, replica: ReplicaId) -> bool {
        self.replicas
            .get(&replica)
            .is_some_and(|replica_files| replica_files.is_loaded && replica_files.unverified.is_some())
    }

    pub(crate) fn compression_state(&self, free_bytes: u64) -> CompressionState {
        match (self.compressed_block_bytes, self.scrubs_before_rest) {
            (0, _) => CompressionState::Off,
            (_, 0) => CompressionState::AtRest { free_bytes },
            _ => CompressionState::UnderLoad,
        }
    }

    /// Records that a delta file was too large to compress. Large deltas are a sign that the node is under sustained
    /// writes.
    pub(crate) fn record_raw_delta(&mut self) {
        self.scrubs_before_rest = SCRUBS_BEFORE_REST;
    }

    /// Performs the worker's periodic housekeeping: advances the timer that detects the end of sustained writes,
    /// recomputes the total data size, and drops the record hash caches if memory is short. Called for every scrub job,
    /// since those arrive once per second and serve as the worker's clock.
    pub(crate) fn count_scrub(&mut self) {
        self.scrubs_before_rest = self.scrubs_before_rest.saturating_sub(1);

        self.live_bytes = self.replicas.values().map(|replica_files| replica_files.size().live_bytes).sum();
        if !self.has_memory_for_hashes() {
            self.replicas.values_mut().for_each(|replica_files| replica_files.hashes = None);
        }
    }

    /// Returns whether there is enough memory to cache the hashes of large records. This is the case if the node's data
    /// is smaller than its memory budget. The caches then use at most about a sixth of the budget, which the key
    /// indexes don't need for so little data.
    pub(crate) fn has_memory_for_hashes(&self) -> bool {
        self.live_bytes < self.memory_bytes
    }

    pub(crate) fn compaction_deferral(&self, replica_files: &ReplicaFiles, free_bytes: u64) -> CompactionDeferral {
        let is_busy = replica_files.has_large_values && self.scrubs_before_rest > 0;
        CompactionDeferral { factor: busy_deferral_factor(self.live_bytes, self.memory_bytes, free_bytes), is_busy }
    }

    /// Verifies a replica's in-memory indexes, if a compaction has relied on them to drop a tombstone since the last
    /// such check.
    pub(crate) fn check_indexes_if_needed(&mut self, replica: ReplicaId) -> Result<(), StoreError> {
        if let Some(replica_files) = self.replicas.get_mut(&replica).filter(|known| known.needs_index_check) {
            self.store.check_indexes(replica)?;
            replica_files.needs_index_check = false;
        }
        Ok(())
    }

    /// Returns a fresh work budget for one step.
    pub(crate) fn step_budget(&self) -> StepBudget {
        StepBudget::of(self.step_records_max)
    }
}

impl WorkerContext {
    /// Creates a context with no replicas loaded.
    pub(crate) fn new(files: Box<dyn FileDisk>, store: Box<dyn FileTrees>) -> Self {
        Self {
            step_records_max: STEP_RECORDS_MAX,
            compressed_block_bytes: COMPRESSED_BLOCK_BYTES,
            scrubs_before_rest: 0,
            memory_bytes: 0,
            large_value_factor: LARGE_VALUE_FACTOR,
            live_bytes: 0,
            files,
            store,
            replicas: BTreeMap::new(),
            offers: Offers::default(),
            stagings: Stagings::default(),
            scrubs: BTreeMap::new(),
            prepared: BTreeMap::new(),
            copied: BTreeMap::new(),
        }
    }

    /// Scrubs the next part of a replica's files, if the replica is loaded. On error, marks the replica as not loaded.
    ///
    /// # Errors
    /// Returns the corruption that was found.
    pub(crate) fn scrub(&mut self, replica: ReplicaId, step: &mut StepReport) -> Result<(), TaskError> {
        let Some(replica_files) = self.replicas.get_mut(&replica).filter(|replica_files| replica_files.is_loaded)
        else {
            self.scrubs.remove(&replica);
            return Ok(());
        };

        let pass = self.scrubs.entry(replica).or_insert_with(|| Scrub::new(replica_files));
        let end = pass.step(self.files.as_mut(), self.store.as_ref(), replica, replica_files, step);

        // A pass ends after its last step or at its first error. The next pass takes a fresh list of the files.
        if !matches!(end, Ok(false)) {
            self.scrubs.remove(&replica);
        }
        point!(ScrubPassed if matches!(end, Ok(true)));
        end.map(drop).inspect_err(|_| {
            point!(ScrubFoundCorruption);
            replica_files.is_loaded = false;
        })
    }

    /// Removes all checkpoints of a replica whose state has diverged from the quorum's. If a crash leaves some of them
    /// behind, the replica will detect the divergence again.
    pub(crate) fn remove_checkpoints(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        self.offers.drop_replica(replica);
        self.scrubs.remove(&replica);
        self.copied.remove(&replica);
        self.remove_tree(replica);

        let root = directory(replica);
        let names = self.files.list(&root)?;
        let numbers = set_numbers(&names);
        for number in &numbers {
            self.files.remove(&set_directory(replica, *number))?;
        }
        if !numbers.is_empty() {
            self.files.sync_directory(&root)?;
        }

        let set = numbers.last().copied().unwrap_or(0);
        self.replicas.insert(replica, ReplicaFiles { set, has_failed: true, ..ReplicaFiles::default() });
        Ok(())
    }

    /// Removes all of a replica's files and in-memory state. If a crash leaves some files behind, the next startup
    /// removes them.
    pub(crate) fn destroy(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        point!(ReplicaDestroyed);
        self.offers.pin(replica, None);
        self.offers.drop_replica(replica);
        self.scrubs.remove(&replica);
        self.prepared.remove(&replica);
        self.copied.remove(&replica);
        self.stagings.drop_replica(replica);
        self.replicas.remove(&replica);
        self.remove_directory(replica)?;
        self.remove_tree(replica);
        Ok(())
    }

    /// Removes a replica from the key index, which releases its open files, and deletes its saved per-file indexes.
    /// Failures are ignored, since the next startup retries.
    pub(crate) fn remove_tree(&self, replica: ReplicaId) {
        let _left = self.store.remove(replica);
        self.store.retain_indexes(replica, &|_| false);
    }

    /// Durably removes a replica's directory, if it exists.
    pub(crate) fn remove_directory(&mut self, replica: ReplicaId) -> Result<(), DiskError> {
        let root = directory(replica);
        if self.files.list("")?.contains(&root) {
            self.files.remove(&root)?;
            self.files.sync_directory("")?;
        }
        Ok(())
    }
}
