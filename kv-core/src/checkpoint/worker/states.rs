//! The lane of states: loads, writes and removes checkpoints, one after the other.
//!
//! Invariant: a lack of room or of open files does not mean that a file or the key index is damaged. The worker reports
//! `NoRoom` or `LoadPutOff`, and the replica tries again after a while. It asks a peer only for what is damaged here.

use std::collections::VecDeque;

use super::{merges::MergeLane, split_children::SplitLane, stagings::StagingLane};
use crate::{
    checkpoint::{
        chain::known::ReplicaFiles,
        job::{CheckpointEvent, CheckpointJob},
        step::{Failure, Progress, StepReport},
        tasks::{
            context::WorkerContext,
            load::{LoadTask, Wanted},
            write::WriteTask,
        },
    },
    model::types::{ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StateStore},
};

enum StateTask {
    Load(Box<LoadTask>, Loading),
    Write(Box<WriteTask>),
}

/// The replica whose state is being loaded.
#[derive(Clone, Copy)]
struct Loading {
    shard: ShardId,
    replica: ReplicaId,
    /// Whether the previous load found no useful checkpoint.
    had_failed: bool,
}

/// Most checkpoints in a row that may overtake a load. Shards under constant writes always have the next checkpoint
/// ready, and a replica that is never loaded neither serves nor frees its log.
const OVERTAKES_MAX: u32 = 8;

#[derive(Default)]
pub(super) struct StateLane {
    pub(super) jobs: VecDeque<CheckpointJob>,
    task: Option<StateTask>,
    /// Number of checkpoints in a row that have overtaken a load.
    overtaken: u32,
}

/// The lanes whose work on a replica's files has to wait or to end when this lane replaces those files.
pub(super) struct OtherLanes<'a> {
    pub(super) merges: &'a mut MergeLane,
    pub(super) splits: &'a mut SplitLane,
    pub(super) stagings: &'a mut StagingLane,
}

impl StateLane {
    pub(super) fn has_work(&self) -> bool {
        self.task.is_some() || !self.jobs.is_empty()
    }

    /// Runs a step of the current load or checkpoint, or begins the next one. Returns whether there was work.
    pub(super) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        match &mut self.task {
            Some(StateTask::Load(task, loading)) => match task.step(cx, step) {
                Ok(Progress::More) => return Ok(true),
                Ok(Progress::Done) => {}
                Err(Failure::Store(error)) => {
                    let event = put_off(cx, *loading, error.to_string());
                    step.events.push(event);
                }
                Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                    let event = put_off(cx, *loading, error.message);
                    step.events.push(event);
                }
                Err(failure) => {
                    let reason = failure.reason()?;
                    step.events.push(task.failed(cx, &reason));
                }
            },
            Some(StateTask::Write(task)) => match task.step(cx, step) {
                Ok(Progress::More) => return Ok(true),
                Ok(Progress::Done) => {
                    let (shard, replica) = (task.shard(), task.replica());
                    others.merges.queue_if_due(cx, shard, replica);
                }
                // No acknowledgement depends on an unfinished checkpoint.
                Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                    task.abandon(&mut cx.files)?;
                    step.events.push(task.no_room());
                }
                Err(failure) => {
                    let reason = failure.reason()?;
                    task.abandon(&mut cx.files)?;
                    if let Some(known) = cx.replicas.get_mut(&task.replica()) {
                        known.is_loaded = false;
                    }
                    point!(CheckpointFailed);
                    step.events.push(task.failed(reason));
                }
            },
            None => return self.begin(cx, others, step),
        }
        self.task = None;
        Ok(true)
    }

    fn begin<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        others: OtherLanes<'_>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        let next = self.next_job();
        if let Some(CheckpointJob::Write { replica, .. }) = self.jobs.get(next) {
            let count = cx.replicas.get(replica).map_or(0, |known| known.files.len());
            if count >= others.merges.bounds.files_max && others.merges.is_merging(*replica) {
                return Ok(false);
            }
        }
        let Some(job) = self.jobs.remove(next) else { return Ok(false) };
        point!(LoadHadItsTurn if self.overtaken == OVERTAKES_MAX);
        self.overtaken = if next > 0 { self.overtaken + 1 } else { 0 };
        debug_assert!(self.overtaken <= OVERTAKES_MAX, "a load is overtaken a bounded number of times");
        self.task = Some(match job {
            CheckpointJob::Forget { replica } => {
                others.merges.abandon(&mut cx.files, replica)?;
                cx.forget(replica)?;
                return Ok(true);
            }
            CheckpointJob::Destroy { replica } => {
                others.merges.abandon(&mut cx.files, replica)?;
                others.splits.drop_replica(cx, replica, step)?;
                others.stagings.drop_replica(replica);
                cx.destroy(replica)?;
                step.events.push(CheckpointEvent::Destroyed { replica });
                return Ok(true);
            }
            CheckpointJob::Load { shard, replica, at_least, install, initial } => {
                others.merges.abandon(&mut cx.files, replica)?;
                // No merge may begin before the load's first step either.
                cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                let had_failed = cx.replicas.get(&replica).is_some_and(|known| known.has_failed);
                let loading = Loading { shard, replica, had_failed };
                // Checked first, because a load would otherwise read all files for nothing.
                if let Err(error) = cx.store.ready() {
                    step.events.push(put_off(cx, loading, error.to_string()));
                    return Ok(true);
                }
                debug_assert!(!others.merges.is_merging(replica), "no merge changes the files that a load reads");
                let wanted = Wanted { shard, replica, at_least, install, initial };
                StateTask::Load(Box::new(LoadTask::new(wanted)), loading)
            }
            CheckpointJob::Write { shard, replica, table, header } => {
                StateTask::Write(Box::new(WriteTask::new(shard, replica, table, header)))
            }
            _ => unreachable!("submit puts only these here"),
        });
        Ok(true)
    }

    /// The position of the next job. The checkpoint of one replica may overtake the loads of others: at a start these
    /// can take long, and memtables and log would fill up meanwhile. After [`OVERTAKES_MAX`] checkpoints a load has its
    /// turn. Jobs of one replica keep their order.
    fn next_job(&self) -> usize {
        let replica = |job: &CheckpointJob| match job {
            CheckpointJob::Load { replica, .. }
            | CheckpointJob::Write { replica, .. }
            | CheckpointJob::Forget { replica }
            | CheckpointJob::Destroy { replica } => Some(*replica),
            _ => None,
        };
        let is_first = |at: usize| {
            let of = replica(&self.jobs[at]);
            self.jobs.iter().take(at).all(|earlier| replica(earlier) != of)
        };
        let write = |job: &CheckpointJob| matches!(job, CheckpointJob::Write { .. });
        let may_overtake = self.overtaken < OVERTAKES_MAX;
        let first_write = (0..self.jobs.len()).find(|at| write(&self.jobs[*at]) && is_first(*at));
        first_write.filter(|_| may_overtake).unwrap_or(0)
    }
}

/// Puts off a load. Only `has_failed` is kept, because the next load needs it.
fn put_off<F, S>(cx: &mut WorkerContext<F, S>, loading: Loading, reason: String) -> CheckpointEvent {
    let Loading { shard, replica, had_failed } = loading;
    cx.offers.drop_replica(replica);
    cx.drop_scans(replica);
    cx.replicas.insert(replica, ReplicaFiles { has_failed: had_failed, ..ReplicaFiles::default() });
    CheckpointEvent::LoadPutOff { shard, replica, reason }
}
