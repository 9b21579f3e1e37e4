//! The worker lane for shard splits. It creates the first checkpoints of split children, and sums or finds their
//! records in the parent.

use std::collections::VecDeque;

use crate::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob},
        step::{Progress, StepReport, TaskError},
        tasks::{
            child_sum::ChildSumTask,
            context::WorkerContext,
            leftovers::LeftoverTask,
            slices::SlicesTask,
            split_copy::{CopyGoal, SplitCopyTask},
        },
    },
    model::types::{LogIndex, ReplicaId, ShardId},
    storage::disk::DiskError,
};

enum Task {
    SplitCopy(Box<SplitCopyTask>),
    Leftovers(LeftoverTask),
}

/// A task that scans a replica's whole checkpoint for a shard split. It computes either the total hash and size of the
/// records that belong to the child shard, or the distribution of the data over the hash range.
enum SumTask {
    Child(Box<ChildSumTask>),
    Slices(Box<SlicesTask>),
}

impl SumTask {
    fn replica(&self) -> ReplicaId {
        match self {
            Self::Child(task) => task.replica,
            Self::Slices(task) => task.replica,
        }
    }

    fn pin(&self) -> Option<LogIndex> {
        match self {
            Self::Child(task) => task.pin(),
            Self::Slices(task) => task.pin(),
        }
    }
}

#[derive(Default)]
pub(super) struct SplitLane {
    pub(super) jobs: VecDeque<CheckpointJob>,
    task: Option<Task>,
    /// The queued full scans of a checkpoint, which total up record hashes or sizes for a shard split. There are at
    /// most two per replica. They run only when there is no other split work, since clients may be waiting for a
    /// split's data to be copied.
    sums: VecDeque<SumTask>,
}

impl SplitLane {
    /// Runs one step of the current task for a shard split, or starts the next task. Returns whether there was any
    /// work.
    pub(super) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<bool, DiskError> {
        let Some(task) = &mut self.task else {
            // The child's first load trusts the copy and skips verification, so the copy must wait until the parent is
            // verified.
            let next = self.jobs.iter().position(|job| parent(job).is_none_or(|parent| !cx.is_unverified(parent)));
            let Some(job) = next.and_then(|next| self.jobs.remove(next)) else { return Ok(self.step_sum(cx, step)) };

            self.task = Some(match job {
                CheckpointJob::Prepare { from, to, split } => {
                    Task::SplitCopy(Box::new(SplitCopyTask::new(from, to, CopyGoal::Base(split))))
                }
                CheckpointJob::SplitCopy { from, to, split_child } => {
                    Task::SplitCopy(Box::new(SplitCopyTask::new(from, to, CopyGoal::First(split_child))))
                }
                CheckpointJob::FindLeftovers { shard, replica, header, from } => {
                    Task::Leftovers(LeftoverTask::new(shard, replica, header, from))
                }
                _ => unreachable!("submit puts only these here"),
            });
            return Ok(true);
        };

        let result = match task {
            Task::SplitCopy(task) => task.step(cx, step),
            Task::Leftovers(task) => task.step(cx, step).map_err(TaskError::from),
        };
        match result {
            Ok(Progress::More) => return Ok(true),
            Ok(Progress::Done) => {}
            Err(failure) => {
                // No acknowledged write depends on these tasks, so even a full disk fails only the task.
                let reason = failure.reason_even_if_full()?;
                match &self.task {
                    Some(Task::SplitCopy(task)) => {
                        task.abandon(cx)?;
                        step.events.push(CheckpointEvent::SplitCopyFailed {
                            shard: task.shard(),
                            replica: task.to(),
                            reason,
                        });
                    }
                    Some(Task::Leftovers(task)) => step.events.push(task.partial_report()),
                    None => {}
                }
            }
        }
        self.task = None;
        Ok(true)
    }

    /// Queues a scan of the parent shard's replica that computes the total hash and size of the records that a split
    /// moved to `child`.
    pub(super) fn queue_child_sum(&mut self, parent: ShardId, replica: ReplicaId, child: ShardId) {
        self.sums.push_back(SumTask::Child(Box::new(ChildSumTask::new(parent, replica, child))));
    }

    /// Queues a task that divides a shard's hash range into subranges, and measures the size of the data in each.
    pub(super) fn queue_slice_sums(&mut self, shard: ShardId, replica: ReplicaId, enough_bytes: u64) {
        self.sums.push_back(SumTask::Slices(Box::new(SlicesTask::new(shard, replica, enough_bytes))));
    }

    fn step_sum(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> bool {
        let progress = match self.sums.front_mut() {
            Some(SumTask::Child(task)) => task.step(cx, step),
            Some(SumTask::Slices(task)) => task.step(cx, step),
            None => return false,
        };
        if matches!(progress, Progress::Done) {
            self.sums.pop_front();
        }
        true
    }

    pub(super) fn has_work(&self) -> bool {
        self.task.is_some() || !self.jobs.is_empty() || !self.sums.is_empty()
    }

    /// Returns whether the lane has work other than sums and the first rounds of an advance copy.
    pub(super) fn is_urgent(&self) -> bool {
        let is_deferrable = |task: &Task| matches!(task, Task::SplitCopy(copy) if copy.can_be_throttled());
        !self.jobs.is_empty() || !self.task.as_ref().is_none_or(is_deferrable)
    }

    /// Returns the log index of the newest checkpoint of `replica` that is currently being read for a shard split, if
    /// any.
    pub(super) fn pin(&self, replica: ReplicaId) -> Option<LogIndex> {
        let summed = self.sums.front().filter(|task| task.replica() == replica).and_then(SumTask::pin);
        let Some(Task::SplitCopy(task)) = &self.task else { return summed };
        task.pin().filter(|_| task.from() == replica).max(summed)
    }

    /// Returns the log index up to which a replica's checkpoint files have been copied to the children of its planned
    /// shard splits. With several children, this is the lowest of their indexes.
    ///
    /// Returns `None` if nothing has been copied, or if a split task or Raft snapshot transfer still needs those files.
    pub(super) fn copied_up_to(&self, cx: &WorkerContext, replica: ReplicaId) -> Option<LogIndex> {
        // A child's first copy reads all of the parent's files. Later copies read only the deltas after the last copied
        // checkpoint.
        let copies_all = |task: &SplitCopyTask| task.from() == replica && !cx.prepared.contains_key(&task.to());
        let are_read = matches!(&self.task, Some(Task::SplitCopy(task)) if copies_all(task))
            || self.sums.iter().any(|task| task.replica() == replica)
            || cx.offers.pins(replica).next().is_some();

        // With several children, a file counts as copied only once all of them have copied it.
        cx.prepared.values().filter(|base| base.from == replica && !are_read).map(|base| base.source.0).min()
    }

    /// Returns the source replica of each queued job that copies a splitting shard's records to its child.
    pub(super) fn parents(&self) -> impl Iterator<Item = ReplicaId> {
        self.jobs.iter().filter_map(parent)
    }

    /// Cancels the split tasks that involve a removed replica: copies from or to the replica, and scans for its
    /// leftover records.
    pub(super) fn drop_replica(
        &mut self,
        cx: &mut WorkerContext,
        replica: ReplicaId,
        step: &mut StepReport,
    ) -> Result<(), DiskError> {
        let mut dropped = Vec::new();
        self.jobs.retain(|job| match job {
            CheckpointJob::Prepare { from, to, split } if replica == *from || replica == *to => {
                dropped.push((split.child, *to));
                false
            }
            CheckpointJob::SplitCopy { from, to, split_child } if replica == *from || replica == *to => {
                dropped.push((split_child.shard(), *to));
                false
            }
            CheckpointJob::FindLeftovers { replica: of, .. } => *of != replica,
            _ => true,
        });

        let involves_replica = |task: &mut Task| match task {
            Task::SplitCopy(task) => replica == task.from() || replica == task.to(),
            Task::Leftovers(task) => replica == task.replica(),
        };
        if let Some(Task::SplitCopy(task)) = self.task.take_if(involves_replica) {
            task.abandon(cx)?;
            dropped.push((task.shard(), task.to()));
        }

        // Every copy job must complete with an event, even if it never started.
        let reason = "the replica that it comes from is gone";
        step.events.extend(dropped.into_iter().map(|(shard, replica)| CheckpointEvent::SplitCopyFailed {
            shard,
            replica,
            reason: reason.to_owned(),
        }));
        Ok(())
    }
}

fn parent(job: &CheckpointJob) -> Option<ReplicaId> {
    if let CheckpointJob::Prepare { from, .. } | CheckpointJob::SplitCopy { from, .. } = job {
        Some(*from)
    } else {
        None
    }
}
