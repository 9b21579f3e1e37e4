//! The lane of merges and proofs. One small merge and one *long* task take turns, so that deltas don't pile up behind
//! gigabytes. A long task is a base merge, a merge of large deltas, or a proof.
//!
//! This module decides when these begin, what their failures mean, and when they are abandoned. The
//! [policy](crate::checkpoint::chain::compaction_policy) chooses their files.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use super::split_children::SplitLane;
use crate::{
    checkpoint::{
        chain::{
            ChainFile,
            compaction_policy::{COMPACTION_TRIGGER_FILES, CompactionThresholds, DiskState, DueCompactions},
            replica_files::ReplicaFiles,
        },
        job::CheckpointEvent,
        step::{Progress, StepReport, TaskError},
        tasks::{compaction::CompactionTask, context::WorkerContext, verification::LoadVerificationTask},
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind, FileDisk},
};

/// Number of scrub slices after which a merge without room is tried again. A replica has a slice each second, or, with
/// more replicas on its node, one in as many seconds as there are replicas.
const NO_SPACE_RETRY_SCRUBS: u32 = 16;
/// A merge without room is tried sooner only if the disk has gained at least so many bytes.
const GAINED_BYTES_MIN: u64 = 64 * 1024;
/// Number of scrub slices, and so of seconds, for which proofs leave the disk to loads and to the replay of the log.
const SCRUBS_BEFORE_VERIFICATION: u32 = 4;

enum Task {
    Compaction(Box<CompactionTask>),
    Verification(Box<LoadVerificationTask>),
}

struct RunningTask {
    shard: ShardId,
    replica: ReplicaId,
    task: Task,
    /// The replica's pin when the task began.
    pin: Option<LogIndex>,
    urgency: u32,
    initial_sizes: SpaceUsage,
}

/// The sizes that decide whether a merge fits.
#[derive(Clone, Copy)]
struct SpaceUsage {
    /// The size of the replica's confirmed state.
    live_bytes: u64,
    /// The free space on the disk without the task's file; the least that a scrub has seen since.
    free_bytes: u64,
}

/// One task at a time, and the replicas that may need the next.
#[derive(Default)]
struct Slot {
    queued: VecDeque<(ShardId, ReplicaId)>,
    running: Option<RunningTask>,
}

impl Slot {
    fn has_work(&self) -> bool {
        self.running.is_some() || !self.queued.is_empty()
    }

    fn running_for(&self, replica: ReplicaId) -> Option<&RunningTask> {
        self.running.as_ref().filter(|running| running.replica == replica)
    }

    /// Takes the queued replica with the most files, and the earliest of several.
    fn pop_longest(&mut self, cx: &WorkerContext) -> Option<(ShardId, ReplicaId)> {
        let longest = (0..self.queued.len()).min_by_key(|at| Reverse(cx.file_count(self.queued[*at].1)))?;
        self.queued.remove(longest)
    }

    fn has(&self, replica: ReplicaId) -> bool {
        self.running_for(replica).is_some() || self.queued.iter().any(|(_, queued)| *queued == replica)
    }

    fn abandon(&mut self, files: &mut dyn FileDisk, replica: ReplicaId) -> Result<(), DiskError> {
        match self.running.take_if(|running| running.replica == replica) {
            Some(RunningTask { task: Task::Compaction(task), .. }) => task.abandon(files),
            _ => Ok(()),
        }
    }
}

pub(super) struct CompactionLane {
    /// The numbers of files at which merges are due.
    pub(super) thresholds: CompactionThresholds,
    minor: Slot,
    long: Slot,
    /// Whether the last step was one of the long slot.
    was_long: bool,
    /// Replicas that wait for their proof.
    unverified: BTreeMap<ReplicaId, ShardId>,
    /// Whether the last long task was a proof. Proofs and base merges alternate.
    was_verification: bool,
    scrubs_before_verification: u32,
    /// Replicas whose files could not be merged for lack of room. Nothing else may trigger the merge again, since a
    /// full disk refuses puts.
    awaiting_space: BTreeMap<ReplicaId, NoSpaceRetry>,
    /// Whether the node refuses puts for lack of room.
    pub(super) is_disk_full: bool,
    /// The free space on the disk, as of the last scrub.
    free_bytes: u64,
}

/// A merge that has filled the disk.
struct NoSpaceRetry {
    shard: ShardId,
    /// It is tried again after so many scrub slices.
    scrubs_left: u32,
    /// Or as soon as deletes have brought the confirmed state below this size, since it may then fit.
    retry_below_bytes: u64,
    /// Or as soon as the disk has more free space than this.
    retry_above_free_bytes: u64,
}

impl NoSpaceRetry {
    fn of(failed: &RunningTask) -> Self {
        let written_bytes =
            if let Task::Compaction(compaction) = &failed.task { compaction.written_bytes() } else { 0 };

        // Either figure can understate the room that the disk will report once the unfinished file is gone: a quota
        // ends a merge early, and the last scrub may have seen the file of another merge.
        let headroom_bytes = failed.initial_sizes.free_bytes.max(written_bytes);

        // Each attempt fills the disk, so a retry needs a tenth more room, or a tenth less data.
        Self {
            shard: failed.shard,
            scrubs_left: NO_SPACE_RETRY_SCRUBS,
            retry_below_bytes: failed.initial_sizes.live_bytes / 10 * 9,
            retry_above_free_bytes: headroom_bytes.saturating_add((headroom_bytes / 10).max(GAINED_BYTES_MIN)),
        }
    }

    /// Whether another attempt has a better chance than the one that failed.
    fn may_fit(&self, known: &ReplicaFiles, free_bytes: u64) -> bool {
        let has_shrunk = known.confirmed_size().live_bytes < self.retry_below_bytes;
        has_shrunk || free_bytes > self.retry_above_free_bytes
    }
}

impl CompactionLane {
    pub(super) fn new() -> Self {
        Self {
            thresholds: CompactionThresholds::of(COMPACTION_TRIGGER_FILES),
            minor: Slot::default(),
            long: Slot::default(),
            was_long: false,
            unverified: BTreeMap::new(),
            was_verification: false,
            scrubs_before_verification: SCRUBS_BEFORE_VERIFICATION,
            awaiting_space: BTreeMap::new(),
            is_disk_full: false,
            free_bytes: u64::MAX,
        }
    }

    pub(super) fn has_work(&self) -> bool {
        self.minor.has_work() || self.long.has_work() || self.next_verification().is_some()
    }

    /// Whether the lane has nothing to do, or only deletes the dropped half of a split.
    pub(super) fn can_wait(&self) -> bool {
        let is_deferrable =
            |long: &RunningTask| matches!(&long.task, Task::Compaction(compaction) if compaction.follows_a_drop());
        !self.minor.has_work()
            && self.long.queued.is_empty()
            && self.next_verification().is_none()
            && self.long.running.as_ref().is_none_or(is_deferrable)
    }

    /// Notes the free space on the disk, which each scrub tells.
    pub(super) fn record_free_bytes(&mut self, free_bytes: u64) {
        self.free_bytes = free_bytes;

        // Another program may fill the disk during a merge. When it gives that room back, the merge is worth a retry.
        for running in [&mut self.minor.running, &mut self.long.running].into_iter().flatten() {
            if let Task::Compaction(compaction) = &running.task {
                let headroom_bytes = free_bytes.saturating_add(compaction.written_bytes());
                running.initial_sizes.free_bytes = running.initial_sizes.free_bytes.min(headroom_bytes);
            }
        }
    }

    /// The turns that a checkpoint leaves to this lane for each of its own, so that neither the disk nor a chain fills.
    /// Only the chains of `growing` replicas can fill, and turns help only those that wait for this lane.
    pub(super) fn urgency(&self, cx: &WorkerContext, growing: impl Iterator<Item = ReplicaId>) -> u32 {
        let mut urgency = self.long.running.as_ref().map_or(0, |running| running.urgency);
        for replica in growing {
            let of_chain = self.thresholds.chain_urgency(cx.file_count(replica));
            if of_chain > urgency && self.is_compacting(replica) {
                urgency = of_chain;
            }
        }
        urgency
    }

    /// The free bytes that a base merge of the largest replica may need. Long merges run one at a time, so the bytes
    /// that the running one has written are part of that room.
    pub(super) fn headroom_bytes(&self, cx: &WorkerContext) -> u64 {
        // The new base is at most about as large as its sources. With compression turned off, compressed sources grow
        // back to their logical size.
        let compacted_bytes =
            |file: &ChainFile| if cx.compressed_block_bytes > 0 { file.description.bytes } else { file.logical_bytes };
        let largest: Option<u64> =
            cx.replicas.values().map(|known| known.files.iter().map(compacted_bytes).sum()).max();

        let written_bytes = match &self.long.running {
            Some(RunningTask { task: Task::Compaction(compaction), .. }) => compaction.written_bytes(),
            _ => 0,
        };
        largest.unwrap_or(0).saturating_sub(written_bytes)
    }

    /// The number of replicas whose proof waits or runs.
    pub(super) fn unverified_count(&self) -> usize {
        self.unverified.len()
            + usize::from(matches!(self.long.running, Some(RunningTask { task: Task::Verification(_), .. })))
    }

    /// Whether a task on a replica's files is running, or a merge is queued.
    pub(super) fn is_compacting(&self, replica: ReplicaId) -> bool {
        self.minor.has(replica) || self.long.has(replica)
    }

    /// Runs a step of a task, or begins the next one. Returns whether there was work.
    pub(super) fn step(
        &mut self,
        cx: &mut WorkerContext,
        splits: &SplitLane,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        // A small merge of the same replica chose its sources before the long task pinned them, so it has to give way.
        if self.long.running.is_none() && self.begin_long(cx, splits) {
            if let Some(long) = &self.long.running {
                self.minor.abandon(cx.files.as_mut(), long.replica)?;
            }
            return Ok(true);
        }

        // The queue holds only replicas. The files are chosen here, because checkpoints, pins and other merges may have
        // changed them meanwhile. By now a long merge may be due instead, or none.
        if self.minor.running.is_none()
            && let Some((shard, replica)) = self.minor.pop_longest(cx)
        {
            let pin = self.pin(cx, splits, replica);
            let task =
                |places| Task::Compaction(Box::new(CompactionTask::new(replica, &cx.replicas[&replica], places)));
            let task = self.due(cx, splits, replica).minor.map(task);
            let initial_sizes = self.sizes(cx, replica);
            self.minor.running = task.map(|task| RunningTask { shard, replica, task, pin, urgency: 0, initial_sizes });
            self.queue_if_due(cx, splits, shard, replica);
            return Ok(true);
        }

        // The slots take turns, so that small merges keep up with checkpoints while a long task runs.
        self.was_long = self.long.running.is_some() && (self.minor.running.is_none() || !self.was_long);
        let slot = if self.was_long { &mut self.long } else { &mut self.minor };
        let Some(running) = &mut slot.running else { return Ok(false) };
        let RunningTask { shard, replica, .. } = *running;

        // Confirmations and pins arrive between steps, so each step checks again that the merge may replace its
        // sources.
        let must_be_abandoned = running.must_be_abandoned(cx, splits);
        point!(CompactionPreempted if must_be_abandoned);
        let result = match &mut running.task {
            Task::Compaction(task) if must_be_abandoned => {
                task.abandon(cx.files.as_mut()).map(|()| Ok(Progress::Done))?
            }
            Task::Compaction(task) => task.step(cx, step),
            Task::Verification(task) => task.step(cx, step),
        };

        match result {
            Ok(Progress::More) => {}
            Ok(Progress::Done) => {
                if self.was_long && matches!(running.task, Task::Compaction(_)) {
                    self.awaiting_space.remove(&replica);
                }

                // One merge can make the next one due, and an idle shard has no checkpoint that would queue it.
                slot.running = None;
                self.queue_if_due(cx, splits, shard, replica);
            }
            // Without room the files stay as they are. A small merge is tried again after the next checkpoint. A base merge
            // waits for a while, since each attempt fills the disk.
            Err(TaskError::Disk(error)) if error.kind == DiskErrorKind::Full => {
                point!(CompactionHadNoSpace);
                let no_space = NoSpaceRetry::of(running);
                slot.abandon(cx.files.as_mut(), replica)?;
                self.awaiting_space.insert(replica, no_space);
            }
            Err(failure) => {
                // Any other failure of the disk stops the process. Damage concerns only this replica: it has to be
                // loaded again, so its task in the other slot ends too.
                let reason = failure.reason()?;
                point!(CompactionFoundCorruption if matches!(running.task, Task::Compaction(_)));
                point!(VerificationFoundCorruption if matches!(running.task, Task::Verification(_)));
                slot.abandon(cx.files.as_mut(), replica)?;
                self.abandon(cx.files.as_mut(), replica)?;
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        Ok(true)
    }

    fn sizes(&self, cx: &WorkerContext, replica: ReplicaId) -> SpaceUsage {
        let live_bytes = cx.replicas.get(&replica).map_or(0, |known| known.confirmed_size().live_bytes);
        SpaceUsage { live_bytes, free_bytes: self.free_bytes }
    }

    fn next_verification(&self) -> Option<ReplicaId> {
        self.unverified.keys().next().copied().filter(|_| self.scrubs_before_verification == 0)
    }

    /// Takes the next replica that waits for a long task, and begins that if it is still due. False if none waits.
    fn begin_long(&mut self, cx: &WorkerContext, splits: &SplitLane) -> bool {
        // The copy of a split waits for the proof of its parent, so that proof goes first. Other proofs alternate with
        // long merges, so that neither kind starves.
        let awaited = splits.parents().find(|parent| self.unverified.contains_key(parent));
        let verification = awaited
            .or_else(|| self.next_verification().filter(|_| !self.was_verification || self.long.queued.is_empty()));
        self.was_verification = verification.is_some();

        if let Some((replica, shard)) = verification.and_then(|replica| self.unverified.remove_entry(&replica)) {
            // A base merge may have proven it meanwhile.
            let task = cx
                .is_unverified(replica)
                .then(|| Task::Verification(Box::new(LoadVerificationTask::new(replica, &cx.replicas[&replica]))));
            let initial_sizes = self.sizes(cx, replica);
            self.long.running =
                task.map(|task| RunningTask { shard, replica, task, pin: None, urgency: 0, initial_sizes });
            return true;
        }

        let Some((shard, replica)) = self.long.queued.pop_front() else { return false };
        let pin = self.pin(cx, splits, replica);
        let DueCompactions { long, urgency, .. } = self.due(cx, splits, replica);
        let task =
            long.map(|places| Task::Compaction(Box::new(CompactionTask::new(replica, &cx.replicas[&replica], places))));
        let initial_sizes = self.sizes(cx, replica);
        self.long.running = task.map(|task| RunningTask { shard, replica, task, pin, urgency, initial_sizes });
        self.queue_if_due(cx, splits, shard, replica);
        true
    }

    /// The newest checkpoint of a replica whose files a receiver, a split or the long task needs.
    fn pin(&self, cx: &WorkerContext, splits: &SplitLane, replica: ReplicaId) -> Option<LogIndex> {
        let long = self.long.running_for(replica).map(|long| match &long.task {
            Task::Compaction(task) => task.sources().1,
            Task::Verification(task) => task.index,
        });
        long.max(cx.pin(replica)).max(splits.pin(replica))
    }

    fn due(&self, cx: &WorkerContext, splits: &SplitLane, replica: ReplicaId) -> DueCompactions {
        let Some(known) = cx.replicas.get(&replica).filter(|known| known.is_loaded) else {
            return DueCompactions::default();
        };
        let disk = match self.awaiting_space.get(&replica) {
            Some(no_space) if !no_space.may_fit(known, self.free_bytes) => DiskState::NoSpaceForCompaction,
            _ if self.is_disk_full => DiskState::NoSpaceForPuts,
            _ => DiskState::Ample,
        };
        let pin = self.pin(cx, splits, replica);
        let deferral = cx.compaction_deferral(known, self.free_bytes);
        let due = self.thresholds.due(replica, known, pin, disk, cx.compression_state(self.free_bytes), deferral);

        // The pin of a split follows the checkpoints, so the deltas that its copy has passed would pile up. Merging
        // them takes precedence over a base merge, which would break the pin to shorten the chain.
        let passed = splits.copied_up_to(cx, replica).filter(|_| self.long.running_for(replica).is_none());
        let minor = passed.filter(|_| due.minor.is_none()).and_then(|passed| self.thresholds.due_up_to(known, passed));
        if minor.is_some() { DueCompactions { minor, ..DueCompactions::default() } } else { due }
    }

    /// Queues the merges of a replica's files that are due.
    pub(super) fn queue_if_due(&mut self, cx: &WorkerContext, splits: &SplitLane, shard: ShardId, replica: ReplicaId) {
        let due = self.due(cx, splits, replica);
        for (slot, places) in [(&mut self.long, due.long), (&mut self.minor, due.minor)] {
            if places.is_some() && !slot.has(replica) {
                slot.queued.push_back((shard, replica));
            }
        }
    }

    /// Queues the proof of a replica that was just loaded from stored indexes.
    pub(super) fn queue_verification(&mut self, shard: ShardId, replica: ReplicaId) {
        self.unverified.insert(replica, shard);
        self.scrubs_before_verification = SCRUBS_BEFORE_VERIFICATION;
    }

    /// Called whenever the scrub comes to a replica, as a measure of time. Queues the merges that no checkpoint will
    /// trigger: those that a pin, a restart, a full disk or sustained writes have held up.
    pub(super) fn count_scrub(&mut self, cx: &WorkerContext, splits: &SplitLane, shard: ShardId, replica: ReplicaId) {
        self.scrubs_before_verification = self.scrubs_before_verification.saturating_sub(1);

        // When the wait is over, the merge is tried again even without any sign of more room.
        match self.awaiting_space.remove(&replica) {
            Some(no_space @ NoSpaceRetry { scrubs_left: 2.., .. }) => {
                self.awaiting_space.insert(replica, NoSpaceRetry { scrubs_left: no_space.scrubs_left - 1, ..no_space });
            }
            _ => self.queue_if_due(cx, splits, shard, replica),
        }

        // The scrub may not come to these replicas for minutes, while the node refuses puts. A checkpoint of deletes
        // doesn't always queue the merge either: it may have been confirmed while the failing attempt still ran.
        let hopeful = self.awaiting_space.iter().filter(|(replica, no_space)| {
            cx.replicas.get(replica).is_some_and(|known| no_space.may_fit(known, self.free_bytes))
        });
        let retries: Vec<_> = hopeful.map(|(replica, no_space)| (no_space.shard, *replica)).collect();
        for (shard, replica) in retries {
            self.queue_if_due(cx, splits, shard, replica);
        }
    }

    /// Abandons all work on a replica's files, whether it is running or queued.
    pub(super) fn abandon(&mut self, files: &mut dyn FileDisk, replica: ReplicaId) -> Result<(), DiskError> {
        self.unverified.remove(&replica);
        self.awaiting_space.remove(&replica);
        for slot in [&mut self.minor, &mut self.long] {
            point!(CompactionAbandoned if slot.running_for(replica).is_some());
            slot.queued.retain(|(_, queued)| *queued != replica);
            slot.abandon(files, replica)?;
        }
        Ok(())
    }
}

impl RunningTask {
    /// Whether a checkpoint among the sources of a merge was confirmed or pinned since it began.
    fn must_be_abandoned(&self, cx: &WorkerContext, splits: &SplitLane) -> bool {
        let Task::Compaction(task) = &self.task else { return false };

        // A split's pin does not protect deltas that the child has copied already.
        let is_passed = !task.is_major() && splits.copied_up_to(cx, self.replica) >= Some(task.sources().1);
        let is_pinned = !is_passed && cx.pin(self.replica).max(splits.pin(self.replica)) >= Some(task.sources().0);

        // A base merge that began in spite of a pin is too urgent to give way. It harms no receiver: the new base takes
        // the name of no source, and offered files stay until their streams end.
        let is_forced = task.is_major() && self.pin.is_some();
        (is_pinned && !is_forced) || cx.replicas.get(&self.replica).is_some_and(|known| task.removes(known.confirmed))
    }
}
