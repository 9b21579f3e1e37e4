//! The channel that carries jobs from the event loop to the checkpoint thread.
//!
//! A replica submits most jobs one at a time, because it waits for each result. There are two exceptions. A job that
//! frees a table is submitted after a result arrives. A scrub slice is requested every second, whether or not the
//! previous slice finished. If the disk hangs, one scrub slice stays queued and later ones are dropped. Slices go to
//! the replicas round-robin, so a skipped replica is scrubbed in a later round.
//!
//! Snapshot pins are released by jobs that nothing waits for. Each pin appears in only one of those jobs.
//!
//! These bounds exclude the job that the thread is currently running, which also holds at most one scrub slice.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, SendError, Sender, TryRecvError},
    },
    time::Duration,
};

use kv_core::checkpoint::job::CheckpointJob;

/// The sending half of the checkpoint job channel, held by the event loop.
pub(crate) struct JobSender {
    jobs: Sender<CheckpointJob>,
    is_scrub_queued: Arc<AtomicBool>,
}

/// The receiving half of the checkpoint job channel, held by the checkpoint thread.
pub(crate) struct JobReceiver {
    jobs: Receiver<CheckpointJob>,
    is_scrub_queued: Arc<AtomicBool>,
}

/// Creates a channel for checkpoint jobs.
pub(crate) fn channel() -> (JobSender, JobReceiver) {
    let (sender, receiver) = mpsc::channel();
    let is_scrub_queued = Arc::new(AtomicBool::new(false));
    (
        JobSender { jobs: sender, is_scrub_queued: Arc::clone(&is_scrub_queued) },
        JobReceiver { jobs: receiver, is_scrub_queued },
    )
}

impl JobSender {
    /// Sends a job to the checkpoint thread. A scrub job is silently dropped if another scrub job is already queued.
    ///
    /// # Errors
    /// Fails if the receiver was dropped.
    pub(crate) fn send(&self, job: CheckpointJob) -> Result<(), SendError<()>> {
        let is_one_too_many = is_scrub(&job) && self.is_scrub_queued.swap(true, Ordering::Relaxed);
        if is_one_too_many { Ok(()) } else { self.jobs.send(job).map_err(|_| SendError(())) }
    }
}

impl JobReceiver {
    /// Waits up to `time` for the next job.
    ///
    /// # Errors
    /// Fails on timeout, or if the sender was dropped and the queue is empty.
    pub(crate) fn recv_timeout(&self, time: Duration) -> Result<CheckpointJob, RecvTimeoutError> {
        self.jobs.recv_timeout(time).inspect(|job| self.mark_dequeued(job))
    }

    /// Returns the next job without blocking.
    ///
    /// # Errors
    /// Fails if the queue is empty. The error says whether the sender was also dropped.
    pub(crate) fn try_recv(&self) -> Result<CheckpointJob, TryRecvError> {
        self.jobs.try_recv().inspect(|job| self.mark_dequeued(job))
    }

    fn mark_dequeued(&self, job: &CheckpointJob) {
        if is_scrub(job) {
            self.is_scrub_queued.store(false, Ordering::Relaxed);
        }
    }
}

fn is_scrub(job: &CheckpointJob) -> bool {
    matches!(job, CheckpointJob::Scrub { .. })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kv_core::types::{ReplicaId, ShardId};

    use super::*;

    #[test]
    fn only_one_scrub_job_is_queued_but_no_other_job_is_dropped() {
        let (sender, receiver) = channel();
        let scrub = |shard| CheckpointJob::Scrub {
            shard: ShardId(shard),
            replica: ReplicaId(shard),
            is_disk_full: false,
            free_bytes: 0,
        };
        for round in 0..3 {
            for shard in 1..1_000 {
                sender.send(scrub(shard)).unwrap();
                sender.send(CheckpointJob::Release { stream: shard }).unwrap();
            }
            let jobs: Vec<_> = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
            let scrubs = jobs.iter().filter(|job| is_scrub(job)).count();
            assert_eq!((scrubs, jobs.len() - scrubs), (1, 999), "round {round}");
        }
        sender.send(scrub(7)).unwrap();
        assert_matches!(receiver.recv_timeout(Duration::ZERO), Ok(CheckpointJob::Scrub { shard: ShardId(7), .. }));
        drop(receiver);
        assert!(sender.send(scrub(8)).is_err(), "whoever is gone is noticed");
    }
}
