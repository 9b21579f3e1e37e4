//! The worker lane for files received from peers. It fills and verifies staging directories. A verification is spread
//! over many jobs, so that chunks of other streams can be written in between.

use std::collections::{BTreeMap, VecDeque};

use crate::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob},
        step::{Progress, StepReport, TaskError},
        tasks::context::WorkerContext,
        transfer::{staging::StageTask, verify::StagingVerificationTask},
    },
    model::types::ReplicaId,
    storage::{disk::DiskError, log::record::StagingId},
};

#[derive(Default)]
pub(super) struct StagingLane {
    pub(super) jobs: VecDeque<CheckpointJob>,
    task: Option<StagingTask>,
    /// The paused verifications of received Raft snapshots. Each `Verify` job may only read a limited number of bytes,
    /// after which the verification waits here for the next job.
    paused: BTreeMap<ReplicaId, Box<StagingVerificationTask>>,
}

enum StagingTask {
    Stage(Box<StageTask>),
    Verify { task: Box<StagingVerificationTask>, bytes: u64, bytes_max: u64 },
}

impl StagingTask {
    fn id(&self) -> (ReplicaId, StagingId) {
        match self {
            Self::Stage(task) => task.id(),
            Self::Verify { task, .. } => task.id(),
        }
    }
}

impl StagingLane {
    pub(super) fn has_work(&self) -> bool {
        self.task.is_some() || !self.jobs.is_empty()
    }

    /// Runs one step of receiving or verifying a peer's checkpoint files, or starts the next such job. Returns whether
    /// there was any work.
    pub(super) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<bool, DiskError> {
        let ((replica, staging), result) = match &mut self.task {
            Some(StagingTask::Stage(task)) => {
                let known = cx.replicas.get(&task.id().0);
                (task.id(), task.step(cx.files.as_mut(), &mut cx.stagings, known, step))
            }
            Some(StagingTask::Verify { task, bytes, .. }) => {
                let known = cx.replicas.get(&task.id().0);
                let budget = cx.step_budget();
                let result = task.step(cx.files.as_mut(), cx.store.as_ref(), &mut cx.stagings, known, budget, step);
                *bytes += step.bytes as u64;
                (task.id(), result)
            }
            None => {
                let Some(job) = self.jobs.pop_front() else { return Ok(false) };
                let (id, result) = self.begin(cx, job, step);
                (id, result.map(|()| Progress::More))
            }
        };

        // Pause a verification once its job's read budget is used up, so that chunks of other streams can be written in
        // between.
        match self.task.take().filter(|_| matches!(result, Ok(Progress::More))) {
            Some(StagingTask::Verify { task, bytes, bytes_max }) if bytes >= bytes_max => {
                self.paused.insert(replica, task);
                step.events.push(CheckpointEvent::VerifiedPart { replica, staging, bytes });
            }
            task => self.task = task,
        }

        if let Err(failure) = result {
            let reason = failure.reason_even_if_full()?;

            // The corruption may be in a file that was linked without being read, so the next stream must check every
            // file that it reuses.
            cx.stagings.end_rounds(replica);
            cx.stagings.discard(cx.files.as_mut(), replica, staging)?;
            step.events.push(CheckpointEvent::StageFailed { replica, staging, reason });
        }
        Ok(true)
    }

    fn begin(
        &mut self,
        cx: &mut WorkerContext,
        job: CheckpointJob,
        step: &mut StepReport,
    ) -> ((ReplicaId, StagingId), Result<(), TaskError>) {
        match job {
            CheckpointJob::Stage { replica, manifest } => {
                // The new stream takes over or removes the directory that a paused verification was reading.
                self.paused.remove(&replica);
                let task = StageTask::new(replica, manifest);
                let id = task.id();
                self.task = Some(StagingTask::Stage(Box::new(task)));
                (id, Ok(()))
            }
            CheckpointJob::Verify { replica, staging, bytes_max } => {
                let paused = self.paused.remove(&replica).filter(|task| task.id() == (replica, staging));
                let task = paused.unwrap_or_else(|| Box::new(StagingVerificationTask::new(replica, staging)));
                self.task = Some(StagingTask::Verify { task, bytes: 0, bytes_max });
                ((replica, staging), Ok(()))
            }
            CheckpointJob::WritePiece { replica, staging, file, offset, bytes } => {
                let written = cx.stagings.write_piece(cx.files.as_mut(), replica, staging, file, offset, &bytes);
                step.bytes += bytes.len();
                ((replica, staging), written.map(|event| step.events.push(event)))
            }
            CheckpointJob::Discard { replica, staging } => {
                self.paused.remove(&replica);
                ((replica, staging), cx.stagings.discard(cx.files.as_mut(), replica, staging).map_err(TaskError::from))
            }
            _ => unreachable!("submit puts only these here"),
        }
    }

    /// Cancels all queued and running work that receives or verifies a Raft snapshot for a removed replica.
    pub(super) fn drop_replica(&mut self, replica: ReplicaId) {
        self.jobs.retain(|job| match job {
            CheckpointJob::Stage { replica: of, .. }
            | CheckpointJob::WritePiece { replica: of, .. }
            | CheckpointJob::Verify { replica: of, .. }
            | CheckpointJob::Discard { replica: of, .. } => *of != replica,
            _ => true,
        });
        self.paused.remove(&replica);
        self.task.take_if(|task| task.id().0 == replica);
    }
}
