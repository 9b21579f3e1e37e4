//! The checkpoint thread's worker, which runs jobs in bounded steps.
//!
//! Five lanes (work queues) are served round-robin: reading chunks for peers, staging files from peers, loading and
//! writing checkpoints, compactions and verifications, and splits. Within a lane, the jobs of a replica run in
//! submission order.
//!
//! Nothing waits for *background work*: verifications, compactions that aren't overdue, and the first copies and the
//! sums of a split. While a checkpoint or the last copy of a split is pending, a lane with such work only gets a step in one of every
//! [`BACKGROUND_ROUNDS`] rounds. A scrub step runs when there is nothing else to do, or after waiting for
//! [`SCRUB_WAITS_STEPS_MAX`] other steps.
//!
//! A step processes a few hundred records or fsyncs one file, and the simulator can inject a crash between any two
//! steps. The only unbounded work is a scan over a tree, which may skip any number of deleted keys.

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
    step::{STEP_RECORDS_MAX, StepReport},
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

/// Runs the checkpoint jobs of all of a node's replicas, in bounded steps.
pub struct Worker {
    cx: WorkerContext,
    offer_jobs: VecDeque<CheckpointJob>,
    stagings: StagingLane,
    states: StateLane,
    compactions: CompactionLane,
    splits: SplitLane,
    /// The index of the work queue (lane) that the round-robin scheduler serves next.
    turn: usize,
    /// Number of completed rounds over all lanes, modulo [`BACKGROUND_ROUNDS`].
    round: usize,
    /// The pending scrub (background corruption check): the shard and replica to check, and the number of reads left to
    /// perform.
    scrub: Option<(ShardId, ReplicaId, u64)>,
    /// Number of worker steps spent on other jobs since the pending scrub last ran. Used to keep the scrub from
    /// starving.
    scrub_waited: u32,
    /// The headroom reported in the most recent [`CheckpointEvent::CompactionHeadroom`].
    compaction_headroom_bytes: Option<u64>,
    /// Whether the worker has run its first step, which includes the startup cleanup.
    has_begun: bool,
    /// Whether the worker has stopped permanently after a disk failure.
    is_stopped: bool,
}

/// The priority of the checkpoint worker's pending work, which tells the thread whether it may pause between steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A client or a peer is waiting for the work, or a compaction is overdue.
    Urgent,
    /// A checkpoint, which has to finish before the next memtable fills up.
    Checkpoint,
    /// Work that nothing waits for.
    Background,
}

const LANES: usize = 5;
/// While a checkpoint or the last copy of a split is pending, background work gets one step per this many rounds.
const BACKGROUND_ROUNDS: usize = 4;
/// Maximum number of worker steps spent on other jobs before a pending scrub gets to run.
const SCRUB_WAITS_STEPS_MAX: u32 = 64;

impl Worker {
    /// Creates a worker with no replicas loaded. A replica must be loaded before any job that reads or extends its
    /// checkpoints.
    pub fn new(files: Box<dyn FileDisk>, store: Box<dyn FileTrees>) -> Self {
        Self {
            cx: WorkerContext::new(files, store),
            offer_jobs: VecDeque::new(),
            stagings: StagingLane::default(),
            states: StateLane::default(),
            compactions: CompactionLane::new(),
            splits: SplitLane::default(),
            turn: 0,
            round: 0,
            scrub: None,
            scrub_waited: 0,
            compaction_headroom_bytes: None,
            has_begun: false,
            is_stopped: false,
        }
    }

    /// Sets the size of the chunks in which files are read for peers. Used only by simulations, whose files would
    /// otherwise fit into a single chunk of [`CHUNK_BYTES_MAX`].
    #[must_use]
    pub fn with_chunks_of(mut self, bytes_max: usize) -> Self {
        self.cx.offers.chunk_bytes_max = bytes_max.clamp(1, CHUNK_BYTES_MAX);
        self
    }

    /// Sets the maximum number of records processed per step. The default is [`STEP_RECORDS_MAX`]. Used only by
    /// simulations, which have few records.
    #[must_use]
    pub fn with_step_records_max(mut self, records_max: usize) -> Self {
        self.cx.step_records_max = records_max.clamp(1, STEP_RECORDS_MAX);
        self
    }

    /// Sets the number of delta files that triggers a compaction. Used only by simulations, whose runs are too short to
    /// reach the default of [`COMPACTION_TRIGGER_FILES`](super::COMPACTION_TRIGGER_FILES).
    #[must_use]
    pub fn with_compaction_trigger(mut self, deltas: usize) -> Self {
        self.compactions.thresholds = CompactionThresholds::of(deltas);
        self
    }

    /// Sets the maximum uncompressed size of a compressed block. 0 disables compression of new files. The default is
    /// [`COMPRESSED_BLOCK_BYTES`], and only simulations use other nonzero sizes.
    #[must_use]
    pub fn with_compression(mut self, block_bytes: usize) -> Self {
        self.cx.compressed_block_bytes = block_bytes.min(COMPRESSED_BLOCK_BYTES);
        self
    }

    /// Sets the memory budget for key indexes and caches. The default is 0.
    ///
    /// While the node's data fits in this budget, the worker caches the hashes of large values, and compacts files with
    /// large values later than usual. That costs some memory and disk space, but saves reads and rewrites.
    #[must_use]
    pub fn with_memory(mut self, bytes: u64) -> Self {
        self.cx.memory_bytes = bytes;
        self
    }

    /// Makes the worker treat every value as large. Used only by simulations, whose values are small.
    #[must_use]
    pub fn with_all_values_large(mut self) -> Self {
        self.cx.large_value_factor = 0;
        self
    }

    /// Submits a job, to be executed by later calls to [`Worker::step`].
    pub fn submit(&mut self, job: CheckpointJob) {
        let queue = match &job {
            CheckpointJob::Scrub { shard, replica, is_disk_full, free_bytes } => {
                // Pass these figures to the compaction lane for every scrub job, even one that is dropped below because
                // an earlier scrub is still pending.
                self.compactions.is_disk_full = *is_disk_full;
                self.compactions.record_free_bytes(*free_bytes);

                let slices = self.cx.replicas.get(replica).map_or(1, |known| slices_due(known, self.cx.replicas.len()));
                self.scrub.get_or_insert((*shard, *replica, slices));
                self.cx.count_scrub();
                self.compactions.count_scrub(&self.cx, &self.splits, *shard, *replica);
                return;
            }
            &CheckpointJob::Pin { replica, index } => {
                // A replica that releases its pin has caught up with its last snapshot, so a later snapshot is not a
                // follow-up round.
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
            // The memtable is dropped here along with the job. That is slow, which is why it is done on this thread.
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

    /// Performs one bounded step of work, if there is any, and returns the resulting events.
    pub fn step(&mut self) -> StepReport {
        let mut step = StepReport::default();
        if !std::mem::replace(&mut self.has_begun, true) {
            self.remove_trees_without_files();
        }

        if !self.is_stopped {
            // Run the scrub first if it has waited too long, so that busy lanes can't starve it.
            let mut is_done = self.scrub_waited >= SCRUB_WAITS_STEPS_MAX && self.scrub(&mut step);
            for _ in 0..LANES * BACKGROUND_ROUNDS {
                if is_done {
                    break;
                }

                // Advance to the next lane even if this one has more work, so that a long task can't block the other
                // lanes.
                let lane = self.turn;
                self.turn = (self.turn + 1) % LANES;
                self.round = (self.round + usize::from(self.turn == 0)) % BACKGROUND_ROUNDS;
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

    /// Returns whether the worker has nothing to do until the next job is submitted.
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

    /// Handles a report that a checkpoint file was deleted or corrupted, so that the node doesn't have to wait days for
    /// the scrub to notice. Returns a `FileLost` event if a loaded replica needs the file.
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

    /// Returns the priority of the most urgent pending work.
    #[must_use]
    pub fn priority(&self) -> Priority {
        let is_urgent = !self.offer_jobs.is_empty()
            || self.stagings.has_work()
            || self.states.is_urgent(&self.cx)
            || self.compactions.is_urgent(&self.cx)
            || self.splits.is_urgent();
        match (is_urgent, self.states.has_write()) {
            (true, _) => Priority::Urgent,
            (false, true) => Priority::Checkpoint,
            (false, false) => Priority::Background,
        }
    }

    /// Returns whether a compaction or checkpoint verification is running or queued.
    #[must_use]
    pub fn has_compactions(&self) -> bool {
        self.compactions.has_work()
    }

    /// Returns the number of replicas that were loaded from stored indexes and whose files have not been verified yet.
    #[must_use]
    pub fn unverified_replicas(&self) -> usize {
        self.compactions.unverified_count()
    }

    /// Returns whether a replica is loaded, and this process has read all its files without finding corruption.
    #[must_use]
    pub fn is_verified(&self, replica: ReplicaId) -> bool {
        self.cx.replicas.get(&replica).is_some_and(|known| known.is_loaded && known.unverified.is_none())
    }

    /// Runs one step of the work queue with index `lane`. Returns whether that queue had any work.
    fn step_lane(&mut self, lane: usize, step: &mut StepReport) -> Result<bool, DiskError> {
        let defers_background = self.round > 0 && (self.states.has_write() || self.splits.is_urgent());
        let Self { cx, stagings, states, compactions, splits, .. } = self;
        match lane {
            0 => self.step_offers(step),
            1 => stagings.step(cx, step),
            2 => states.step(cx, OtherLanes { compactions, splits, stagings }, step),
            3 if defers_background && !compactions.is_urgent(cx) => Ok(false),
            3 => compactions.step(cx, splits, step),
            _ if defers_background && !splits.is_urgent() => Ok(false),
            _ => splits.step(cx, step),
        }
    }

    /// Runs one step of the pending scrub job. Returns `false` if no scrub is pending.
    fn scrub(&mut self, step: &mut StepReport) -> bool {
        let Some((shard, replica, slices)) = self.scrub else { return false };
        self.scrub_waited = 0;
        self.scrub = (slices > 1).then(|| (shard, replica, slices - 1));
        if let Err(failure) = self.cx.scrub(replica, step) {
            // The scrub only reads, so even a disk error is treated as corruption of just this replica.
            let reason = failure.reason().unwrap_or_else(|error| error.message);
            step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
        }

        // While replicas are still loading, the size of the largest one may be unknown.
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
                step.events.push(cx.offers.offer(cx.files.as_mut(), stream, shard, replica, known, is_for_peer));
            }
            CheckpointJob::ReadPiece { stream, file, offset } => {
                let (event, corruption) = cx.offers.read(cx.files.as_mut(), stream, file, offset);
                if let CheckpointEvent::PieceRead { bytes, .. } = &event {
                    step.bytes += bytes.len();
                }
                step.events.push(event);

                // The receiver would reject this file on every attempt, so the replica has to be reloaded. A replica
                // that isn't loaded has already been notified.
                if let Some(CorruptOfferedFile { shard, replica, reason }) = corruption
                    && let Some(known) = cx.replicas.get_mut(&replica).filter(|known| known.is_loaded)
                {
                    point!(OfferedFileCorrupt);
                    known.is_loaded = false;
                    step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
                }
            }
            CheckpointJob::Confirmed { shard, replica, index, digest } => {
                self.record_confirmed(shard, replica, index, digest, step)?;
            }
            CheckpointJob::Release { stream } => cx.offers.release(cx.files.as_mut(), stream)?,
            CheckpointJob::Unpin { pins } => {
                // Ignore errors: a key index that has failed has lost these trees anyway.
                pins.iter().for_each(|pin| _ = cx.store.remove(pin.tree()));
                step.events.extend(pins.first().map(|pin| CheckpointEvent::Unpinned { first: pin.tree() }));
            }
            _ => unreachable!("submit puts only these here"),
        }
        Ok(true)
    }

    /// Removes the stored key indexes of replicas that have no checkpoint files. Failures are ignored, since the next
    /// startup retries.
    ///
    /// Such indexes can reappear after a crash if copying a shard's data for a split was aborted. The WAL doesn't
    /// record that replica's removal, so nothing else would clean them up.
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

    /// Durably records that a quorum has confirmed a checkpoint. Does nothing if the replica no longer has that
    /// checkpoint.
    fn record_confirmed(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        index: LogIndex,
        digest: Digest,
        step: &mut StepReport,
    ) -> Result<(), DiskError> {
        let Some(known) = self.cx.replicas.get_mut(&replica).filter(|known| known.is_loaded) else { return Ok(()) };

        // A load may have replaced the files since the job was submitted. Also, a stale job must not move the confirmed
        // checkpoint backwards.
        let checkpoint_exists = |note| known.files.iter().any(|file| (file.index, file.digest) == note);
        if !checkpoint_exists((index, digest)) || index < known.confirmed {
            return Ok(());
        }

        let directory = set_directory(replica, known.set);
        match record_confirmed(self.cx.files.as_mut(), &directory, index, digest, checkpoint_exists) {
            // If the disk is full, skip the marker. The replica will report the confirmation again.
            Err(error) if error.kind == DiskErrorKind::Full => return Ok(()),
            other => other?,
        }

        // The replica truncates its Raft log in response to this event, so emit it only after the marker is durable.
        known.confirmed = index;
        known.assert_chain();
        step.events.push(CheckpointEvent::Confirmed { shard, replica, index });

        // The compaction policy is based on the confirmed files, so a compaction may have become due.
        self.compactions.queue_if_due(&self.cx, &self.splits, shard, replica);
        Ok(())
    }
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Worker").field("state_jobs", &self.states.jobs.len()).finish_non_exhaustive()
    }
}
