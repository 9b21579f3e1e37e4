//! The worker lane that loads, writes and removes checkpoints. One load and one checkpoint write take turns, since
//! memtables and the WAL would otherwise fill up during a long load. Jobs for the same replica run in order.
//!
//! Invariant: running out of disk space or file descriptors is never treated as corruption of a file or of the key
//! index. The worker reports `NoSpace` or `LoadDeferred`, and the replica retries later. A replica fetches its state
//! from a peer only if the local copy is corrupt.

use std::collections::VecDeque;

use super::{compactions::CompactionLane, split_children::SplitLane, stagings::StagingLane};
use crate::{
    checkpoint::{
        chain::replica_files::ReplicaFiles,
        job::{CheckpointEvent, CheckpointJob},
        step::{Progress, StepReport, TaskError},
        tasks::{
            context::WorkerContext,
            load::{LoadRequest, LoadTask},
            write::WriteTask,
        },
    },
    model::types::{ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind},
};

/// Identifies the replica whose state is being loaded.
#[derive(Clone, Copy)]
struct LoadInfo {
    shard: ShardId,
    replica: ReplicaId,
    /// Whether the replica's previous load failed to find a usable checkpoint.
    had_failed: bool,
}

#[derive(Default)]
pub(super) struct StateLane {
    pub(super) jobs: VecDeque<CheckpointJob>,
    load: Option<(Box<LoadTask>, LoadInfo)>,
    write: Option<Box<WriteTask>>,
    /// Number of worker steps that the running checkpoint write must still yield to loads and compactions before it
    /// continues.
    turns_to_yield: u32,
}

/// The checkpoint worker's other work queues (lanes). Their work on a replica's files must wait or be cancelled when
/// those files are reloaded or removed.
pub(super) struct OtherLanes<'a> {
    pub(super) compactions: &'a mut CompactionLane,
    pub(super) splits: &'a mut SplitLane,
    pub(super) stagings: &'a mut StagingLane,
}

impl StateLane {
    pub(super) fn has_work(&self) -> bool {
        self.load.is_some() || self.write.is_some() || !self.jobs.is_empty()
    }

    /// Returns whether a checkpoint write is running or queued.
    pub(super) fn has_write(&self) -> bool {
        self.checkpointing_replicas().next().is_some()
    }

    /// Returns whether anything but a routine checkpoint write is pending. The checkpoints of a shard that is about to
    /// be split aren't routine, because its requests wait for the last of them.
    pub(super) fn is_urgent(&self, cx: &WorkerContext) -> bool {
        self.load.is_some()
            || self.jobs.iter().any(|job| !matches!(job, CheckpointJob::Write { .. }))
            || self.checkpointing_replicas().any(|replica| cx.prepared.values().any(|copy| copy.from == replica))
    }

    /// Returns whether a load is running or queued.
    pub(super) fn is_loading(&self) -> bool {
        self.load.is_some() || self.jobs.iter().any(|job| matches!(job, CheckpointJob::Load { .. }))
    }

    /// Runs one step of the current load or checkpoint write, or starts the next job. Returns whether there was any
    /// work.
    pub(super) fn step(
        &mut self,
        cx: &mut WorkerContext,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        if let Some(job) = self.next_job(cx, others.compactions).and_then(|next| self.jobs.remove(next)) {
            return self.begin(job, cx, others, step).map(|()| true);
        }

        // A checkpoint write yields every other turn to a load, and even more turns while compactions are overdue. The
        // memtables then fill up and throttle clients until the compactions catch up.
        let should_yield = self.turns_to_yield > 0 && (self.load.is_some() || others.compactions.has_work());
        if self.write.is_none() || should_yield {
            self.turns_to_yield = self.turns_to_yield.saturating_sub(1);
            return self.step_load(cx, others, step);
        }

        point!(CheckpointDuringLoad if self.load.is_some());
        self.turns_to_yield =
            others.compactions.urgency(cx, self.checkpointing_replicas()).max(self.load.is_some().into());
        self.step_write(cx, others, step)
    }

    /// Returns the replicas that have a checkpoint write running or queued.
    fn checkpointing_replicas(&self) -> impl Iterator<Item = ReplicaId> {
        let queued = self.jobs.iter().filter_map(|job| match job {
            CheckpointJob::Write { replica, .. } => Some(*replica),
            _ => None,
        });
        self.write.iter().map(|task| task.replica()).chain(queued)
    }

    fn step_load(
        &mut self,
        cx: &mut WorkerContext,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        let Some((task, loading)) = &mut self.load else { return Ok(false) };
        match task.step(cx, step) {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => {
                if cx.is_unverified(loading.replica) {
                    others.compactions.queue_verification(loading.shard, loading.replica);
                }
            }
            // These two failures say nothing about the files, and would also affect a checkpoint fetched from a peer.
            // So retry the load later.
            Err(TaskError::Store(error)) => step.events.push(defer_load(cx, *loading, error.to_string())),
            Err(TaskError::Disk(error)) if error.kind == DiskErrorKind::Full => {
                step.events.push(defer_load(cx, *loading, error.message));
            }
            Err(failure) => step.events.push(task.failed(cx, &failure.reason()?)),
        }
        self.load = None;
        Ok(true)
    }

    fn step_write(
        &mut self,
        cx: &mut WorkerContext,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        let Some(task) = &mut self.write else { return Ok(false) };
        match task.step(cx, step) {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => others.compactions.queue_if_due(cx, others.splits, task.shard(), task.replica()),
            // No acknowledged write depends on an unfinished checkpoint, so it is safe to abort.
            Err(TaskError::Disk(error)) if error.kind == DiskErrorKind::Full => {
                task.abandon(cx.files.as_mut())?;
                step.events.push(task.no_space_event());
            }
            Err(failure) => {
                let reason = failure.reason()?;
                task.abandon(cx.files.as_mut())?;
                cx.replicas.entry(task.replica()).and_modify(|known| known.is_loaded = false);
                point!(CheckpointFailed);
                step.events.push(task.failed(reason));
            }
        }
        self.write = None;
        Ok(true)
    }

    fn begin(
        &mut self,
        job: CheckpointJob,
        cx: &mut WorkerContext,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<(), DiskError> {
        match job {
            CheckpointJob::RemoveCheckpoints { replica } => {
                // Abort compactions first, or they would keep running on deleted files.
                others.compactions.abandon(cx.files.as_mut(), replica)?;
                cx.remove_checkpoints(replica)?;
            }
            CheckpointJob::Destroy { replica } => {
                others.compactions.abandon(cx.files.as_mut(), replica)?;
                others.splits.drop_replica(cx, replica, step)?;
                others.stagings.drop_replica(replica);
                cx.destroy(replica)?;
                step.events.push(CheckpointEvent::Destroyed { replica });
            }

            CheckpointJob::Load { shard, replica, at_least, install, initial } => {
                others.compactions.abandon(cx.files.as_mut(), replica)?;
                // Also prevent a new compaction from starting before the load's first step.
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                let had_failed = cx.replicas.get(&replica).is_some_and(|known| known.has_failed);
                let loading = LoadInfo { shard, replica, had_failed };
                assert!(!others.compactions.is_compacting(replica), "no merge changes the files that a load reads");
                let request = LoadRequest { shard, replica, at_least, install, initial };
                self.load = Some((Box::new(LoadTask::new(request)), loading));
            }

            CheckpointJob::Write { shard, replica, table, header } => {
                self.write = Some(Box::new(WriteTask::new(shard, replica, table, header)));
            }
            _ => unreachable!("submit puts only these here"),
        }
        Ok(())
    }

    /// Returns the queue position of the first job that can start. A checkpoint write that is waiting for a compaction
    /// is skipped, so that it doesn't block the jobs of other replicas.
    fn next_job(&self, cx: &WorkerContext, compactions: &CompactionLane) -> Option<usize> {
        let replica = |job: &CheckpointJob| match job {
            CheckpointJob::Load { replica, .. }
            | CheckpointJob::Write { replica, .. }
            | CheckpointJob::RemoveCheckpoints { replica }
            | CheckpointJob::Destroy { replica } => Some(*replica),
            _ => None,
        };
        let busy =
            [self.load.as_ref().map(|(_, loading)| loading.replica), self.write.as_ref().map(|task| task.replica())];

        // The chain must stay short enough to be offered to a peer. But a checkpoint write waits only if a compaction
        // is running or queued, since nothing else would unblock it.
        let awaits_compaction =
            |replica| cx.file_count(replica) >= compactions.thresholds.files_max && compactions.is_compacting(replica);

        // A job may overtake jobs of other replicas, but never a job of the same replica.
        self.jobs.iter().enumerate().position(|(at, job)| {
            let has_free_slot = match job {
                CheckpointJob::Write { replica, .. } => self.write.is_none() && !awaits_compaction(*replica),
                _ => self.load.is_none(),
            };
            has_free_slot
                && !busy.contains(&replica(job))
                && self.jobs.range(..at).all(|earlier| replica(earlier) != replica(job))
        })
    }
}

/// Postpones loading a replica's checkpoint, and returns the `LoadDeferred` event. Clears the worker's cached metadata
/// about the replica's files, except for whether the previous load failed.
fn defer_load(cx: &mut WorkerContext, loading: LoadInfo, reason: String) -> CheckpointEvent {
    let LoadInfo { shard, replica, had_failed } = loading;
    cx.offers.drop_replica(replica);
    cx.scrubs.remove(&replica);
    cx.replicas.insert(replica, ReplicaFiles { has_failed: had_failed, ..ReplicaFiles::default() });
    CheckpointEvent::LoadDeferred { shard, replica, reason }
}
