//! The work of the checkpoint thread, in bounded steps.
//!
//! Five lanes take turns: pieces for peers; files from peers; loading and writing states; merges and proofs; splits.
//! Within a lane the jobs of one replica run in the given order. A long merge delays neither a checkpoint nor a stream.
//! A slice of the scrub runs when there is nothing else to
//! do, or after [`SCRUB_WAITS_STEPS_MAX`] other steps. A step handles some hundred records, or syncs one file, so that
//! a simulated crash can happen between any two steps. Only a scan over a tree of files passes any number of deleted
//! keys.

mod compactions;
mod split_children;
mod stagings;
mod states;

use std::{
    collections::{BTreeSet, VecDeque},
    fmt,
};

use self::{
    compactions::CompactionLane,
    split_children::SplitLane,
    stagings::StagingLane,
    states::{OtherLanes, StateLane},
};
use super::{
    chain::{compaction_policy::CompactionThresholds, confirmed::record_confirmed, directory, set_directory},
    format::compression::COMPRESSED_BLOCK_BYTES,
    job::{CheckpointEvent, CheckpointJob},
    step::{SLICE_RECORDS_MAX, StepReport},
    tasks::{context::WorkerContext, scrub::slices_due},
    transfer::offers::{CHUNK_BYTES_MAX, CorruptOfferedFile},
};
use crate::{
    model::types::{Digest, LogIndex, ReplicaId, ShardId},
    storage::{
        disk::{DiskError, DiskErrorKind, FileDisk},
        file_tree::FileTrees,
    },
};

/// Runs the jobs of a node's replicas on its disks.
pub struct Worker {
    cx: WorkerContext,
    offer_jobs: VecDeque<CheckpointJob>,
    stagings: StagingLane,
    states: StateLane,
    compactions: CompactionLane,
    splits: SplitLane,
    /// The lane that has the next turn.
    turn: usize,
    /// The replica that the scrub reads next, with the number of slices that are due.
    scrub: Option<(ShardId, ReplicaId, u64)>,
    /// Number of steps for which it has waited.
    scrub_waited: u32,
    /// The last [`CheckpointEvent::CompactionHeadroom`].
    compaction_headroom_bytes: Option<u64>,
    /// Whether the first step was taken.
    has_begun: bool,
    /// Whether the disk has failed. Then no more work is done.
    is_stopped: bool,
}

const LANES: usize = 5;
/// Number of steps of other work after which a slice of the scrub runs.
const SCRUB_WAITS_STEPS_MAX: u32 = 64;

impl Worker {
    /// A worker that knows no replica yet. Each must be loaded before any other job.
    pub fn new(files: Box<dyn FileDisk>, store: Box<dyn FileTrees>) -> Self {
        Self {
            cx: WorkerContext::new(files, store),
            offer_jobs: VecDeque::new(),
            stagings: StagingLane::default(),
            states: StateLane::default(),
            compactions: CompactionLane::new(),
            splits: SplitLane::default(),
            turn: 0,
            scrub: None,
            scrub_waited: 0,
            compaction_headroom_bytes: None,
            has_begun: false,
            is_stopped: false,
        }
    }

    /// Sets the size of the pieces in which files are read for peers. Only simulations set it, since their files would
    /// fit into one piece of [`CHUNK_BYTES_MAX`].
    #[must_use]
    pub fn with_chunks_of(mut self, bytes_max: usize) -> Self {
        self.cx.offers.chunk_bytes_max = bytes_max.clamp(1, CHUNK_BYTES_MAX);
        self
    }

    /// Sets the most records of one step. Only simulations set it, since they have few records; the default is
    /// [`SLICE_RECORDS_MAX`].
    #[must_use]
    pub fn with_slices_of(mut self, records_max: usize) -> Self {
        self.cx.slice_records_max = records_max.clamp(1, SLICE_RECORDS_MAX);
        self
    }

    /// Sets the number of deltas at which they are merged. Only simulations set it, since they are too short to make
    /// [`COMPACTION_TRIGGER_FILES`](super::COMPACTION_TRIGGER_FILES).
    #[must_use]
    pub fn with_compaction_trigger(mut self, deltas: usize) -> Self {
        self.compactions.thresholds = CompactionThresholds::of(deltas);
        self
    }

    /// Sets the most bytes of records in a compressed block; with 0 new files are not compressed. The default is
    /// [`COMPRESSED_BLOCK_BYTES`], and only simulations set another size.
    #[must_use]
    pub fn with_compression(mut self, block_bytes: usize) -> Self {
        self.cx.compressed_block_bytes = block_bytes.min(COMPRESSED_BLOCK_BYTES);
        self
    }

    /// Sets the memory for indexes and caches. While the data are smaller than that, the worker spends some memory and
    /// disk space to read and write long values less often. The default is none.
    #[must_use]
    pub fn with_memory(mut self, bytes: u64) -> Self {
        self.cx.memory_bytes = bytes;
        self
    }

    /// Lets every value count as long. Only simulations call it, since they have short values.
    #[must_use]
    pub fn with_all_values_large(mut self) -> Self {
        self.cx.large_value_factor = 0;
        self
    }

    /// Takes a job; [`Worker::step`] works on it.
    pub fn submit(&mut self, job: CheckpointJob) {
        let queue = match &job {
            CheckpointJob::Scrub { shard, replica, is_disk_full, free_bytes } => {
                // The merges get these figures from every scrub job, even one whose slices are dropped below because an
                // earlier scrub still waits.
                self.compactions.is_disk_full = *is_disk_full;
                self.compactions.record_free_bytes(*free_bytes);

                let slices = self.cx.replicas.get(replica).map_or(1, |known| slices_due(known, self.cx.replicas.len()));
                self.scrub.get_or_insert((*shard, *replica, slices));
                self.cx.count_scrub();
                self.compactions.count_scrub(&self.cx, &self.splits, *shard, *replica);
                return;
            }
            &CheckpointJob::Pin { replica, index } => {
                // A replica that ends its pin has caught up with its last snapshot, so a later snapshot is not a
                // further round.
                if index.is_none() {
                    self.cx.stagings.end_rounds(replica);
                }
                return self.cx.offers.pin(replica, index);
            }
            CheckpointJob::SumChild { shard, replica, child } => {
                return self.splits.queue_child_sum(*shard, *replica, *child);
            }
            &CheckpointJob::SumSlices { shard, replica, enough_bytes } => {
                return self.splits.queue_slice_sums(shard, replica, enough_bytes);
            }
            // The memtable is dropped here, with the job, because that takes a while.
            CheckpointJob::Free { .. } => return,

            CheckpointJob::Load { .. }
            | CheckpointJob::Write { .. }
            | CheckpointJob::RemoveCheckpoints { .. }
            | CheckpointJob::Destroy { .. } => &mut self.states.jobs,
            CheckpointJob::Offer { .. }
            | CheckpointJob::OfferForBackup { .. }
            | CheckpointJob::ReadPiece { .. }
            | CheckpointJob::Release { .. }
            | CheckpointJob::Unpin { .. }
            | CheckpointJob::Confirmed { .. } => &mut self.offer_jobs,
            CheckpointJob::Stage { .. }
            | CheckpointJob::WritePiece { .. }
            | CheckpointJob::Verify { .. }
            | CheckpointJob::Discard { .. } => &mut self.stagings.jobs,
            CheckpointJob::Prepare { .. } | CheckpointJob::SplitCopy { .. } | CheckpointJob::FindLeftovers { .. } => {
                &mut self.splits.jobs
            }
        };
        queue.push_back(job);
    }

    /// Does one bounded step of work, if there is any.
    pub fn step(&mut self) -> StepReport {
        let mut step = StepReport::default();
        if !std::mem::replace(&mut self.has_begun, true) {
            self.remove_trees_without_files();
        }

        if !self.is_stopped {
            // The scrub goes first if it has waited long, so that busy lanes can't starve it.
            let mut is_done = self.scrub_waited >= SCRUB_WAITS_STEPS_MAX && self.scrub(&mut step);
            for _ in 0..LANES {
                if is_done {
                    break;
                }

                // The turn moves on even if the lane has more to do, so that a long task can't hold up the other lanes.
                let lane = self.turn;
                self.turn = (self.turn + 1) % LANES;
                match self.step_lane(lane, &mut step) {
                    Ok(done) => is_done = done,
                    Err(error) => {
                        self.is_stopped = true;
                        is_done = true;
                        step.events.push(CheckpointEvent::DiskFailed { reason: error.message });
                    }
                }
            }

            if is_done {
                self.scrub_waited = if self.scrub.is_some() { self.scrub_waited + 1 } else { 0 };
            } else {
                self.scrub(&mut step);
            }
        }

        step.idle = self.is_idle();
        step
    }

    /// Whether nothing is left to do until the next job.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let has_work = !self.offer_jobs.is_empty()
            || self.stagings.has_work()
            || self.states.has_work()
            || self.compactions.has_work()
            || self.splits.has_work()
            || self.scrub.is_some();
        self.is_stopped || !has_work
    }

    /// Takes the shell's word that a file is gone or damaged, which the scrub might find only in days. Returns an event
    /// if a loaded replica needs the file.
    pub fn file_lost(&mut self, path: &str) -> Option<CheckpointEvent> {
        let (directory, name) = path.rsplit_once('/')?;
        let (&replica, known) = self.cx.replicas.iter_mut().find(|(replica, known)| {
            known.is_loaded
                && known.files.iter().any(|file| file.description.name == name)
                && known.directory(**replica) == directory
        })?;
        known.is_loaded = false;
        Some(CheckpointEvent::FileLost { replica, reason: format!("another program has destroyed {path}") })
    }

    /// Whether only the long tasks of a split are left. Nobody waits for them, so the thread may pause between steps.
    #[must_use]
    pub fn can_wait(&self) -> bool {
        (self.compactions.has_work() || self.splits.has_work())
            && self.offer_jobs.is_empty()
            && !self.stagings.has_work()
            && !self.states.has_work()
            && self.compactions.can_wait()
            && self.splits.can_wait()
    }

    /// Whether a merge is under way or waits.
    #[must_use]
    pub fn has_compactions(&self) -> bool {
        self.compactions.has_work()
    }

    /// The number of replicas that serve from stored indexes, and whose files were not read yet.
    #[must_use]
    pub fn unverified_replicas(&self) -> usize {
        self.compactions.unverified_count()
    }

    /// Whether a replica is loaded, and this process has read all its files and found no damage.
    #[must_use]
    pub fn is_verified(&self, replica: ReplicaId) -> bool {
        self.cx.replicas.get(&replica).is_some_and(|known| known.is_loaded && known.unverified.is_none())
    }

    /// Runs a step of a lane. Returns whether it had work.
    fn step_lane(&mut self, lane: usize, step: &mut StepReport) -> Result<bool, DiskError> {
        let Self { cx, stagings, states, compactions, splits, .. } = self;
        match lane {
            0 => self.step_offers(step),
            1 => stagings.step(cx, step),
            2 => states.step(cx, OtherLanes { compactions, splits, stagings }, step),
            3 => compactions.step(cx, splits, step),
            _ => splits.step(cx, step),
        }
    }

    /// Runs the slice of the scrub that was asked for. Returns whether there was one.
    fn scrub(&mut self, step: &mut StepReport) -> bool {
        let Some((shard, replica, slices)) = self.scrub else { return false };
        self.scrub_waited = 0;
        self.scrub = (slices > 1).then(|| (shard, replica, slices - 1));
        if let Err(failure) = self.cx.scrub(replica, step) {
            // The scrub only reads, so even a failure of the disk is damage of this replica alone.
            let reason = failure.reason().unwrap_or_else(|error| error.message);
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
        }

        // While replicas are being loaded, the largest may not be known yet.
        if !self.states.is_loading() {
            let bytes = self.compactions.headroom_bytes(&self.cx);
            if self.compaction_headroom_bytes.replace(bytes) != Some(bytes) {
                step.events.push(CheckpointEvent::CompactionHeadroom { bytes });
            }
        }
        true
    }

    fn step_offers(&mut self, step: &mut StepReport) -> Result<bool, DiskError> {
        let Some(job) = self.offer_jobs.pop_front() else { return Ok(false) };
        let cx = &mut self.cx;
        match job {
            CheckpointJob::Offer { shard, replica, stream }
            | CheckpointJob::OfferForBackup { shard, replica, stream } => {
                let is_for_peer = matches!(job, CheckpointJob::Offer { .. });
                let known = cx.replicas.get(&replica);
                step.events.push(cx.offers.offer(cx.files.as_mut(), stream, (shard, replica), known, is_for_peer));
            }
            CheckpointJob::ReadPiece { stream, file, offset } => {
                let (event, corruption) = cx.offers.read(cx.files.as_mut(), stream, file, offset);
                if let CheckpointEvent::PieceRead { bytes, .. } = &event {
                    step.bytes += bytes.len();
                }
                step.events.push(event);

                // A receiver would refuse this file on every attempt, so the replica has to be loaded again. A replica
                // that is not loaded has been told already.
                if let Some(CorruptOfferedFile { shard, replica, reason }) = corruption
                    && let Some(known) = cx.replicas.get_mut(&replica).filter(|known| known.is_loaded)
                {
                    point!(OfferedFileCorrupt);
                    known.is_loaded = false;
                    step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
                }
            }
            CheckpointJob::Confirmed { shard, replica, index, digest } => {
                self.record_confirmed(shard, replica, (index, digest), step)?;
            }
            CheckpointJob::Release { stream } => cx.offers.release(cx.files.as_mut(), stream)?,
            CheckpointJob::Unpin { pins } => {
                // An index that fails has lost these trees anyway.
                pins.iter().for_each(|pin| _ = cx.store.remove(pin.tree()));
                step.events.extend(pins.first().map(|pin| CheckpointEvent::Unpinned { first: pin.tree() }));
            }
            _ => unreachable!("submit puts only these here"),
        }
        Ok(true)
    }

    /// Removes the stored indexes of replicas that have no files. A crash can bring back those of a copy that was
    /// deleted, and that no tombstone names. After a failure the next start tries again.
    fn remove_trees_without_files(&mut self) {
        let trees = self.cx.store.trees();
        if !trees.is_empty()
            && let Ok(names) = self.cx.files.list("")
        {
            let names = BTreeSet::from_iter(names);
            for tree in trees.into_iter().filter(|tree| !names.contains(&directory(*tree))) {
                self.cx.remove_tree(tree);
            }
        }
    }

    /// Durably notes that a checkpoint is confirmed, if the replica still has it.
    fn record_confirmed(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        (index, digest): (LogIndex, Digest),
        step: &mut StepReport,
    ) -> Result<(), DiskError> {
        let Some(known) = self.cx.replicas.get_mut(&replica).filter(|known| known.is_loaded) else { return Ok(()) };

        // A load may have replaced the files since the job was given. Nor may a late job move the confirmed checkpoint
        // back.
        let is_here = |note| known.files.iter().any(|file| (file.index, file.digest) == note);
        if !is_here((index, digest)) || index < known.confirmed {
            return Ok(());
        }

        let directory = set_directory(replica, known.set);
        match record_confirmed(self.cx.files.as_mut(), &directory, (index, digest), is_here) {
            // Without room there is no note. The replica will report it again.
            Err(error) if error.kind == DiskErrorKind::Full => return Ok(()),
            other => other?,
        }

        // The replica gives up log on this event, so the event comes only after the note is durable.
        known.confirmed = index;
        known.assert_chain();
        step.events.push(CheckpointEvent::Confirmed { shard, replica, index });

        // The merge policy goes by the confirmed files, so a merge may have become due.
        self.compactions.queue_if_due(&self.cx, &self.splits, shard, replica);
        Ok(())
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("state_jobs", &self.states.jobs.len()).finish_non_exhaustive()
    }
}
