//! The lane of states: loads, writes and removes checkpoints, one after the other.
//!
//! Invariant: a lack of room or of open files does not mean that a file or the key index is damaged. The worker reports
//! `NoRoom` or `LoadPutOff`, and the replica tries again after a while. It asks a peer only for what is damaged here.

use super::{Worker, forget, reason};
use crate::{
    checkpoint::{
        context::{Context, Failure, Progress, ReplicaFiles, Step},
        job::{CheckpointEvent, CheckpointJob},
        tasks::{
            load::{LoadTask, Wanted},
            write::WriteTask,
        },
    },
    model::types::{ReplicaId, ShardId},
    storage::disk::{DiskError, DiskErrorKind, FileDisk, StateStore},
};

pub(super) enum StateTask {
    Load(Box<LoadTask>, Loading),
    Write(Box<WriteTask>),
}

/// The replica whose state is being loaded.
#[derive(Clone, Copy)]
pub(super) struct Loading {
    shard: ShardId,
    replica: ReplicaId,
    /// Whether the previous load found no useful checkpoint.
    had_failed: bool,
}

/// Most checkpoints in a row that may overtake a load. Shards under constant writes always have the next checkpoint
/// ready, and a replica that is never loaded neither serves nor frees its log.
const OVERTAKES_MAX: u32 = 8;

impl<F: FileDisk, S: StateStore> Worker<F, S> {
    /// Runs a step of the current load or checkpoint, or begins the next one. Returns whether there was work.
    pub(super) fn states(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        match &mut self.state {
            Some(StateTask::Load(task, loading)) => match task.step(&mut self.cx, step) {
                Ok(Progress::More) => return Ok(true),
                Ok(Progress::Done) => {}
                Err(Failure::Store(error)) => {
                    let event = put_off(&mut self.cx, *loading, error.to_string());
                    step.events.push(event);
                }
                Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                    let event = put_off(&mut self.cx, *loading, error.message);
                    step.events.push(event);
                }
                Err(failure) => {
                    let reason = reason(failure)?;
                    step.events.push(task.failed(&mut self.cx, &reason));
                }
            },
            Some(StateTask::Write(task)) => match task.step(&mut self.cx, step) {
                Ok(Progress::More) => return Ok(true),
                Ok(Progress::Done) => {
                    let (shard, replica) = (task.shard(), task.replica());
                    self.merge_if_due(shard, replica);
                }
                // No acknowledgement depends on an unfinished checkpoint.
                Err(Failure::Disk(error)) if error.kind == DiskErrorKind::Full => {
                    task.abandon(&mut self.cx.files)?;
                    step.events.push(task.no_room());
                }
                Err(failure) => {
                    let reason = reason(failure)?;
                    task.abandon(&mut self.cx.files)?;
                    if let Some(known) = self.cx.replicas.get_mut(&task.replica()) {
                        known.is_loaded = false;
                    }
                    point!(CheckpointFailed);
                    step.events.push(task.failed(reason));
                }
            },
            None => return self.begin_state(step),
        }
        self.state = None;
        Ok(true)
    }

    fn begin_state(&mut self, step: &mut Step) -> Result<bool, DiskError> {
        let next = self.next_state_job();
        if let Some(CheckpointJob::Write { replica, .. }) = self.state_jobs.get(next) {
            let count = self.cx.replicas.get(replica).map_or(0, |known| known.files.len());
            if count >= self.cx.merge_bounds.files_max && self.is_merging(*replica) {
                return Ok(false);
            }
        }
        let Some(job) = self.state_jobs.remove(next) else { return Ok(false) };
        point!(LoadHadItsTurn if self.overtaken == OVERTAKES_MAX);
        self.overtaken = if next > 0 { self.overtaken + 1 } else { 0 };
        self.state = Some(match job {
            CheckpointJob::Forget { replica } => {
                self.abandon_merge(replica)?;
                forget(&mut self.cx, replica)?;
                return Ok(true);
            }
            CheckpointJob::Destroy { replica } => {
                self.abandon_merge(replica)?;
                self.drop_split_children(replica, step)?;
                self.destroy(replica)?;
                step.events.push(CheckpointEvent::Destroyed { replica });
                return Ok(true);
            }
            CheckpointJob::Load { shard, replica, at_least, install, initial } => {
                self.abandon_merge(replica)?;
                // No merge may begin before the load's first step either.
                self.cx.replicas.entry(replica).and_modify(|known| known.is_loaded = false);
                let had_failed = self.cx.replicas.get(&replica).is_some_and(|known| known.has_failed);
                let loading = Loading { shard, replica, had_failed };
                // Checked first, because a load would otherwise read all files for nothing.
                if let Err(error) = self.cx.store.ready() {
                    step.events.push(put_off(&mut self.cx, loading, error.to_string()));
                    return Ok(true);
                }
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
    /// can take long, and tables and log would fill up meanwhile. After [`OVERTAKES_MAX`] checkpoints a load has its
    /// turn. Jobs of one replica keep their order.
    fn next_state_job(&self) -> usize {
        let replica = |job: &CheckpointJob| match job {
            CheckpointJob::Load { replica, .. }
            | CheckpointJob::Write { replica, .. }
            | CheckpointJob::Forget { replica }
            | CheckpointJob::Destroy { replica } => Some(*replica),
            _ => None,
        };
        let is_first = |at: usize| {
            let of = replica(&self.state_jobs[at]);
            self.state_jobs.iter().take(at).all(|earlier| replica(earlier) != of)
        };
        let write = |job: &CheckpointJob| matches!(job, CheckpointJob::Write { .. });
        let may_overtake = self.overtaken < OVERTAKES_MAX;
        let first_write = (0..self.state_jobs.len()).find(|at| write(&self.state_jobs[*at]) && is_first(*at));
        first_write.filter(|_| may_overtake).unwrap_or(0)
    }
}

/// Puts off a load. Only `has_failed` is kept, because the next load needs it.
fn put_off<F, S>(cx: &mut Context<F, S>, loading: Loading, reason: String) -> CheckpointEvent {
    let Loading { shard, replica, had_failed } = loading;
    cx.offers.drop_replica(replica);
    cx.drop_scans(replica);
    cx.replicas.insert(replica, ReplicaFiles { has_failed: had_failed, ..ReplicaFiles::default() });
    CheckpointEvent::LoadPutOff { shard, replica, reason }
}
