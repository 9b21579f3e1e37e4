//! The worker lane for compactions and verifications. One minor compaction and one *long* task take turns, so that
//! deltas don't pile up behind gigabytes of work. A long task is a major compaction, a compaction of large deltas, or
//! the verification of a loaded checkpoint.
//!
//! This module decides when these tasks start, how their failures are handled, and when they are aborted. The
//! [policy](crate::checkpoint::chain::compaction_policy) chooses the files to compact.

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

/// How long to wait before retrying a compaction that ran out of disk space. The wait is counted in the replica's
/// periodic scrub jobs, which serve as a timer: a node with `n` replicas scrubs each of them every `n` seconds.
const NO_SPACE_RETRY_SCRUBS: u32 = 16;
/// Minimum gain in free disk space that triggers an early retry of a compaction that ran out of space.
const GAINED_BYTES_MIN: u64 = 64 * 1024;
/// The delay between loading a checkpoint and verifying its files in the background, which leaves the disk to other
/// loads and to log replay. Measured in scrub jobs, which arrive once per second.
const SCRUBS_BEFORE_VERIFICATION: u32 = 4;

enum Task {
    Compaction(Box<CompactionTask>),
    Verification(Box<LoadVerificationTask>),
}

struct RunningTask {
    shard: ShardId,
    replica: ReplicaId,
    task: Task,
    /// The log index of the replica's newest checkpoint that was protected from compaction when this task started.
    pin: Option<LogIndex>,
    urgency: u32,
    initial_sizes: SpaceUsage,
}

/// The state size and free disk space, which together determine whether a compaction fits on the disk.
#[derive(Clone, Copy)]
struct SpaceUsage {
    /// The size of the replica's live data at its newest confirmed checkpoint, in bytes.
    live_bytes: u64,
    /// The lowest free disk space observed since the task started, in bytes. The space taken by the task's own output
    /// file counts as free.
    free_bytes: u64,
}

/// Holds at most one running compaction or checkpoint verification, and a queue of the replicas that may need one next.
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

    /// Dequeues the replica with the most checkpoint files. Ties go to the replica that was queued first.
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
    /// The file counts at which compactions are due.
    pub(super) thresholds: CompactionThresholds,
    minor: Slot,
    long: Slot,
    /// Whether the previous step worked on the long-running task (a large compaction or a checkpoint verification).
    /// Steps alternate between that task and the minor compaction.
    was_long: bool,
    /// The replicas whose loaded checkpoints are waiting for verification, with their shards.
    unverified: BTreeMap<ReplicaId, ShardId>,
    /// Whether the previous long-running task was a checkpoint verification rather than a compaction. The two kinds
    /// alternate.
    was_verification: bool,
    scrubs_before_verification: u32,
    /// The replicas whose compaction ran out of disk space and must be retried. They are tracked explicitly because the
    /// node rejects puts while its disk is full, so no new checkpoint may come along to trigger the compaction again.
    awaiting_space: BTreeMap<ReplicaId, NoSpaceRetry>,
    /// Whether the node is rejecting puts because its disk is full.
    pub(super) is_disk_full: bool,
    /// The free disk space, as of the last scrub job.
    free_bytes: u64,
}

/// The conditions for retrying a compaction that ran out of disk space. Any one of them is sufficient.
struct NoSpaceRetry {
    shard: ShardId,
    /// The time left until the failed compaction is retried, even if no disk space was freed. It is counted in the
    /// replica's periodic scrub jobs, which serve as a timer.
    scrubs_left: u32,
    /// The compaction is retried early if deletes shrink the replica's live data below this size, since the output may
    /// then fit on the disk. The data is measured at the newest confirmed checkpoint.
    retry_below_bytes: u64,
    /// A compaction that ran out of disk space is retried early if the free space rises above this many bytes.
    retry_above_free_bytes: u64,
}

impl NoSpaceRetry {
    fn of(failed: &RunningTask) -> Self {
        let written_bytes =
            if let Task::Compaction(compaction) = &failed.task { compaction.written_bytes() } else { 0 };

        // Use the larger figure, since either can understate the free space that the disk will report once the
        // unfinished file is removed: a quota can stop a compaction early, and the last scrub job may have counted
        // another compaction's output.
        let headroom_bytes = failed.initial_sizes.free_bytes.max(written_bytes);

        // Each attempt fills the disk, so an early retry requires 10% more free space or 10% less data.
        Self {
            shard: failed.shard,
            scrubs_left: NO_SPACE_RETRY_SCRUBS,
            retry_below_bytes: failed.initial_sizes.live_bytes / 10 * 9,
            retry_above_free_bytes: headroom_bytes.saturating_add((headroom_bytes / 10).max(GAINED_BYTES_MIN)),
        }
    }

    /// Returns whether a compaction that ran out of disk space is worth retrying, because the data has shrunk or the
    /// free space has grown.
    fn may_fit(&self, replica_files: &ReplicaFiles, free_bytes: u64) -> bool {
        let has_shrunk = replica_files.confirmed_size().live_bytes < self.retry_below_bytes;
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

    /// Returns whether a compaction is overdue, or has to free a full disk.
    pub(super) fn is_urgent(&self, cx: &WorkerContext) -> bool {
        let queued = self.minor.queued.iter().chain(&self.long.queued).map(|(_, replica)| *replica);
        let running = self.minor.running.iter().chain(&self.long.running).map(|running| running.replica);
        (self.is_disk_full && self.has_work()) || self.urgency(cx, queued.chain(running)) > 0
    }

    /// Records the free disk space, as reported with each scrub job.
    pub(super) fn record_free_bytes(&mut self, free_bytes: u64) {
        self.free_bytes = free_bytes;

        // Another program may fill the disk during a compaction. Track the minimum, so that the compaction is retried
        // when that space is released.
        for running in [&mut self.minor.running, &mut self.long.running].into_iter().flatten() {
            if let Task::Compaction(compaction) = &running.task {
                let headroom_bytes = free_bytes.saturating_add(compaction.written_bytes());
                running.initial_sizes.free_bytes = running.initial_sizes.free_bytes.min(headroom_bytes);
            }
        }
    }

    /// Returns how urgent compactions are, as the number of times that a checkpoint write should yield to them between
    /// its steps. Yielding keeps the disk from filling up, and keeps replicas below their limit on checkpoint files.
    ///
    /// `growing` lists the replicas that are adding a checkpoint file, and so could reach that limit. A replica's file
    /// count only raises the urgency if it has a compaction running or queued, since yielding wouldn't help it
    /// otherwise.
    pub(super) fn urgency(&self, cx: &WorkerContext, growing: impl Iterator<Item = ReplicaId>) -> u32 {
        let mut urgency = self.long.running.as_ref().map_or(0, |running| running.urgency);
        for replica in growing {
            let chain_urgency = self.thresholds.chain_urgency(cx.file_count(replica));
            if chain_urgency > urgency && self.is_compacting(replica) {
                urgency = chain_urgency;
            }
        }
        urgency
    }

    /// Returns the free disk space that a major compaction of the largest replica may need. Only one long-running
    /// compaction runs at a time, so the bytes that it has already written are subtracted.
    pub(super) fn headroom_bytes(&self, cx: &WorkerContext) -> u64 {
        // The new base is at most about as large as its inputs. If compression is disabled, compressed inputs grow back
        // to their logical size.
        let compacted_bytes =
            |file: &ChainFile| if cx.compressed_block_bytes > 0 { file.description.bytes } else { file.logical_bytes };
        let largest: Option<u64> =
            cx.replicas.values().map(|replica_files| replica_files.files.iter().map(compacted_bytes).sum()).max();

        let written_bytes = match &self.long.running {
            Some(RunningTask { task: Task::Compaction(compaction), .. }) => compaction.written_bytes(),
            _ => 0,
        };
        largest.unwrap_or(0).saturating_sub(written_bytes)
    }

    /// Returns the number of replicas whose checkpoint verification is pending or in progress.
    pub(super) fn unverified_count(&self) -> usize {
        self.unverified.len()
            + usize::from(matches!(self.long.running, Some(RunningTask { task: Task::Verification(_), .. })))
    }

    /// Returns whether a compaction or verification is running on the replica's files, or a compaction is queued for
    /// them.
    pub(super) fn is_compacting(&self, replica: ReplicaId) -> bool {
        self.minor.has(replica) || self.long.has(replica)
    }

    /// Runs one step of a compaction or checkpoint verification, or starts the next such task. Returns whether there
    /// was any work.
    pub(super) fn step(
        &mut self,
        cx: &mut WorkerContext,
        splits: &SplitLane,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        // A running minor compaction of the same replica chose its inputs before the long task pinned them, so it must
        // be aborted.
        if self.long.running.is_none() && self.begin_long(cx, splits) {
            if let Some(long) = &self.long.running {
                self.minor.abandon(cx.files.as_mut(), long.replica)?;
            }
            return Ok(true);
        }

        // The queue holds only replicas. Choose the files now, because checkpoints, pins and other compactions may have
        // changed them in the meantime. By now a long compaction may be due instead, or none at all.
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

        // Alternate between the two slots, so that minor compactions keep up with checkpoints while a long task runs.
        self.was_long = self.long.running.is_some() && (self.minor.running.is_none() || !self.was_long);
        let slot = if self.was_long { &mut self.long } else { &mut self.minor };
        let Some(running) = &mut slot.running else { return Ok(false) };
        let RunningTask { shard, replica, .. } = *running;

        // Confirmations and pins arrive between steps, so check before each step that the compaction may still replace
        // its inputs.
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

                // One compaction can make the next one due, and an idle shard writes no checkpoint that would queue it.
                slot.running = None;
                self.queue_if_due(cx, splits, shard, replica);
            }
            // If the disk is full, leave the files as they are. A minor compaction is retried after the next
            // checkpoint. A major compaction backs off, since each attempt fills the disk.
            Err(TaskError::Disk(error)) if error.kind == DiskErrorKind::Full => {
                point!(CompactionHadNoSpace);
                let no_space = NoSpaceRetry::of(running);
                slot.abandon(cx.files.as_mut(), replica)?;
                self.awaiting_space.insert(replica, no_space);
            }
            Err(failure) => {
                // Any other disk error terminates the process. Corruption affects only this replica, which has to be
                // reloaded, so abort its task in the other slot too.
                let reason = failure.reason()?;
                point!(CompactionFoundCorruption if matches!(running.task, Task::Compaction(_)));
                point!(VerificationFoundCorruption if matches!(running.task, Task::Verification(_)));
                slot.abandon(cx.files.as_mut(), replica)?;
                self.abandon(cx.files.as_mut(), replica)?;
                cx.replicas.entry(replica).and_modify(|replica_files| replica_files.is_loaded = false);
                step.events.push(CheckpointEvent::TreeFailed { shard, replica, reason });
            }
        }
        Ok(true)
    }

    fn sizes(&self, cx: &WorkerContext, replica: ReplicaId) -> SpaceUsage {
        let live_bytes = cx.replicas.get(&replica).map_or(0, |replica_files| replica_files.confirmed_size().live_bytes);
        SpaceUsage { live_bytes, free_bytes: self.free_bytes }
    }

    fn next_verification(&self) -> Option<ReplicaId> {
        self.unverified.keys().next().copied().filter(|_| self.scrubs_before_verification == 0)
    }

    /// Dequeues the next replica that is waiting for a long-running compaction or a checkpoint verification, and starts
    /// that task if it is still needed. Returns `false` if no replica is waiting.
    fn begin_long(&mut self, cx: &WorkerContext, splits: &SplitLane) -> bool {
        // A split's copy is blocked on the verification of its parent, so that verification goes first. Other
        // verifications alternate with long compactions, so that neither kind starves.
        let awaited = splits.parents().find(|parent| self.unverified.contains_key(parent));
        let verification = awaited
            .or_else(|| self.next_verification().filter(|_| !self.was_verification || self.long.queued.is_empty()));
        self.was_verification = verification.is_some();

        if let Some((replica, shard)) = verification.and_then(|replica| self.unverified.remove_entry(&replica)) {
            // A major compaction may have verified the replica's files in the meantime.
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

    /// Returns the log index of the replica's newest checkpoint whose files are in use by a Raft snapshot transfer, a
    /// shard split, or a long-running compaction or verification.
    fn pin(&self, cx: &WorkerContext, splits: &SplitLane, replica: ReplicaId) -> Option<LogIndex> {
        let long = self.long.running_for(replica).map(|long| match &long.task {
            Task::Compaction(task) => task.sources().1,
            Task::Verification(task) => task.index,
        });
        long.max(cx.pin(replica)).max(splits.pin(replica))
    }

    fn due(&self, cx: &WorkerContext, splits: &SplitLane, replica: ReplicaId) -> DueCompactions {
        let Some(replica_files) = cx.replicas.get(&replica).filter(|replica_files| replica_files.is_loaded) else {
            return DueCompactions::default();
        };
        let disk = match self.awaiting_space.get(&replica) {
            Some(no_space) if !no_space.may_fit(replica_files, self.free_bytes) => DiskState::NoSpaceForCompaction,
            _ if self.is_disk_full => DiskState::NoSpaceForPuts,
            _ => DiskState::Ample,
        };
        let pin = self.pin(cx, splits, replica);
        let deferral = cx.compaction_deferral(replica_files, self.free_bytes);
        let due =
            self.thresholds.due(replica, replica_files, pin, disk, cx.compression_state(self.free_bytes), deferral);

        // A split's pin advances with each checkpoint, so the deltas that were already copied would pile up. Compacting
        // them takes precedence over a major compaction, which would override the pin to shorten the chain.
        let passed = splits.copied_up_to(cx, replica).filter(|_| self.long.running_for(replica).is_none());
        let minor =
            passed.filter(|_| due.minor.is_none()).and_then(|passed| self.thresholds.due_up_to(replica_files, passed));
        if minor.is_some() { DueCompactions { minor, ..DueCompactions::default() } } else { due }
    }

    /// Queues a replica for a minor or long-running compaction, if either is due.
    pub(super) fn queue_if_due(&mut self, cx: &WorkerContext, splits: &SplitLane, shard: ShardId, replica: ReplicaId) {
        let due = self.due(cx, splits, replica);
        for (slot, places) in [(&mut self.long, due.long), (&mut self.minor, due.minor)] {
            if places.is_some() && !slot.has(replica) {
                slot.queued.push_back((shard, replica));
            }
        }
    }

    /// Queues the verification of a replica that was just loaded from stored indexes.
    pub(super) fn queue_verification(&mut self, shard: ShardId, replica: ReplicaId) {
        self.unverified.insert(replica, shard);
        self.scrubs_before_verification = SCRUBS_BEFORE_VERIFICATION;
    }

    /// Advances the compaction timers and queues postponed compactions. Called for every scrub job, because those
    /// arrive once per second and serve as the worker's clock.
    ///
    /// A compaction can be postponed by files that are in use, a restart, a full disk or sustained writes. It is
    /// requeued here because there may be no new checkpoint to trigger it.
    pub(super) fn count_scrub(&mut self, cx: &WorkerContext, splits: &SplitLane, shard: ShardId, replica: ReplicaId) {
        self.scrubs_before_verification = self.scrubs_before_verification.saturating_sub(1);

        // Once the backoff expires, retry the compaction even if there is no sign of more free space.
        match self.awaiting_space.remove(&replica) {
            Some(no_space @ NoSpaceRetry { scrubs_left: 2.., .. }) => {
                self.awaiting_space.insert(replica, NoSpaceRetry { scrubs_left: no_space.scrubs_left - 1, ..no_space });
            }
            _ => self.queue_if_due(cx, splits, shard, replica),
        }

        // The scrub may not reach these replicas for minutes, during which the node rejects puts. A checkpoint of
        // deletes doesn't always queue the compaction either, because it may have been confirmed while the failing
        // attempt was still running.
        let retryable = self.awaiting_space.iter().filter(|(replica, no_space)| {
            cx.replicas.get(replica).is_some_and(|replica_files| no_space.may_fit(replica_files, self.free_bytes))
        });
        let retries: Vec<_> = retryable.map(|(replica, no_space)| (no_space.shard, *replica)).collect();
        for (shard, replica) in retries {
            self.queue_if_due(cx, splits, shard, replica);
        }
    }

    /// Aborts all running and queued compactions and verifications of a replica's files.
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
    /// Returns whether a compaction must be aborted because a checkpoint among its inputs was confirmed or pinned after
    /// it started.
    fn must_be_abandoned(&self, cx: &WorkerContext, splits: &SplitLane) -> bool {
        let Task::Compaction(task) = &self.task else { return false };

        // A split's pin doesn't protect deltas that the child has already copied.
        let is_passed = !task.is_major() && splits.copied_up_to(cx, self.replica) >= Some(task.sources().1);
        let is_pinned = !is_passed && cx.pin(self.replica).max(splits.pin(self.replica)) >= Some(task.sources().0);

        // A major compaction that started despite a pin is too urgent to abort. It doesn't harm receivers: the new base
        // doesn't reuse the name of any input, and offered files are retained until their streams finish.
        let is_forced = task.is_major() && self.pin.is_some();
        (is_pinned && !is_forced)
            || cx.replicas.get(&self.replica).is_some_and(|replica_files| task.removes(replica_files.confirmed))
    }
}
