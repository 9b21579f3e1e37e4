//! The lane of files from peers: collects and verifies one staging directory at a time.

use std::collections::VecDeque;

use crate::{
    checkpoint::{
        job::{CheckpointEvent, CheckpointJob},
        step::{Failure, Progress, StepReport},
        tasks::context::WorkerContext,
        transfer::staging::{StageTask, VerifyTask},
    },
    model::types::ReplicaId,
    storage::{
        disk::{DiskError, FileDisk},
        log::record::StagingId,
    },
};

#[derive(Default)]
pub(super) struct StagingLane {
    pub(super) jobs: VecDeque<CheckpointJob>,
    task: Option<StagingTask>,
}

enum StagingTask {
    Stage(Box<StageTask>),
    Verify(VerifyTask),
}

impl StagingTask {
    fn id(&self) -> (ReplicaId, StagingId) {
        match self {
            Self::Stage(task) => task.id(),
            Self::Verify(task) => task.id(),
        }
    }
}

impl StagingLane {
    pub(super) fn has_work(&self) -> bool {
        self.task.is_some() || !self.jobs.is_empty()
    }

    /// Runs a step of the current task, or the next job. Returns whether there was work.
    pub(super) fn step<F: FileDisk, S>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<bool, DiskError> {
        let ((replica, staging), result) = match &mut self.task {
            Some(StagingTask::Stage(task)) => {
                let known = cx.replicas.get(&task.id().0);
                (task.id(), task.step(&mut cx.files, &mut cx.stagings, known, step))
            }
            Some(StagingTask::Verify(task)) => {
                let slice = cx.slice();
                (task.id(), task.step(&mut cx.files, &mut cx.stagings, slice, step))
            }
            None => {
                let Some(job) = self.jobs.pop_front() else { return Ok(false) };
                let (id, result) = self.begin(cx, job, step);
                (id, result.map(|()| Progress::More))
            }
        };
        if !matches!(result, Ok(Progress::More)) {
            self.task = None;
        }
        if let Err(failure) = result {
            let reason = failure.reason_even_if_full()?;
            cx.stagings.discard(&mut cx.files, replica, staging)?;
            step.events.push(CheckpointEvent::StageFailed { replica, staging, reason });
        }
        Ok(true)
    }

    fn begin<F: FileDisk, S>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        job: CheckpointJob,
        step: &mut StepReport,
    ) -> ((ReplicaId, StagingId), Result<(), Failure>) {
        match job {
            CheckpointJob::Stage { replica, manifest } => {
                let task = StageTask::new(replica, manifest);
                let id = task.id();
                self.task = Some(StagingTask::Stage(Box::new(task)));
                (id, Ok(()))
            }
            CheckpointJob::Verify { replica, staging } => {
                self.task = Some(StagingTask::Verify(VerifyTask::new(replica, staging)));
                ((replica, staging), Ok(()))
            }
            CheckpointJob::WritePiece { replica, staging, file, offset, bytes } => {
                let id = (replica, staging);
                let written = cx.stagings.write_piece(&mut cx.files, id, (file, offset), &bytes);
                step.bytes += bytes.len();
                (id, written.map(|event| step.events.push(event)))
            }
            CheckpointJob::Discard { replica, staging } => {
                ((replica, staging), cx.stagings.discard(&mut cx.files, replica, staging).map_err(Failure::from))
            }
            _ => unreachable!("submit puts only these here"),
        }
    }

    /// Drops all work for a replica that is gone.
    pub(super) fn drop_replica(&mut self, replica: ReplicaId) {
        self.jobs.retain(|job| match job {
            CheckpointJob::Stage { replica: of, .. }
            | CheckpointJob::WritePiece { replica: of, .. }
            | CheckpointJob::Verify { replica: of, .. }
            | CheckpointJob::Discard { replica: of, .. } => *of != replica,
            _ => true,
        });
        self.task.take_if(|task| task.id().0 == replica);
    }
}
