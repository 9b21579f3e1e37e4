//! Channel for jobs from the event loop to the checkpoint thread.
//!
//! A replica requests most jobs one at a time, since it waits for the result. There are two exceptions. A table to be
//! freed follows a result. A scrub slice is requested every second, whether or not the last one is done. While a disk
//! hangs, one scrub slice waits here and further ones are dropped. Each slice belongs to the next replica in turn, so a
//! replica that is left out is checked in a later round.
//!
//! The pins of snapshots are dropped by jobs that nothing waits for. Each pin is in one such job.
//!
//! *Not counted here*: the job that the thread is working on. It, too, holds at most one scrub slice.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, SendError, Sender, TryRecvError},
    },
    time::Duration,
};

use kv_core::checkpoint::job::CheckpointJob;

/// The sending half, for the event loop.
pub(crate) struct JobSender {
    jobs: Sender<CheckpointJob>,
    is_scrub_queued: Arc<AtomicBool>,
}

/// The receiving half, for the checkpoint thread.
pub(crate) struct JobReceiver {
    jobs: Receiver<CheckpointJob>,
    is_scrub_queued: Arc<AtomicBool>,
}

/// Creates both halves.
pub(crate) fn channel() -> (JobSender, JobReceiver) {
    let (sender, receiver) = mpsc::channel();
    let is_scrub_queued = Arc::new(AtomicBool::new(false));
    (
        JobSender { jobs: sender, is_scrub_queued: Arc::clone(&is_scrub_queued) },
        JobReceiver { jobs: receiver, is_scrub_queued },
    )
}

impl JobSender {
    /// Sends a job. A scrub slice is dropped if another one is waiting.
    ///
    /// # Errors
    /// If the receiver is gone.
    pub(crate) fn send(&self, job: CheckpointJob) -> Result<(), SendError<()>> {
        let is_one_too_many = is_scrub(&job) && self.is_scrub_queued.swap(true, Ordering::Relaxed);
        if is_one_too_many { Ok(()) } else { self.jobs.send(job).map_err(|_| SendError(())) }
    }
}

impl JobReceiver {
    /// Waits so long for the next job.
    ///
    /// # Errors
    /// If none comes, or the sender is gone and no jobs are left.
    pub(crate) fn recv_timeout(&self, time: Duration) -> Result<CheckpointJob, RecvTimeoutError> {
        self.jobs.recv_timeout(time).inspect(|job| self.mark_dequeued(job))
    }

    /// Returns the next job without waiting.
    ///
    /// # Errors
    /// If there is none, or the sender is gone as well.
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
    use kv_core::types::{ReplicaId, ShardId};

    use super::*;

    #[test]
    fn only_one_scrub_slice_waits_but_all_other_jobs() {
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
        assert!(matches!(receiver.recv_timeout(Duration::ZERO), Ok(CheckpointJob::Scrub { shard: ShardId(7), .. })));
        drop(receiver);
        assert!(sender.send(scrub(8)).is_err(), "whoever is gone is noticed");
    }
}
