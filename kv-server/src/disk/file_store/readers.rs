//! A thread pool that performs blocking disk reads on behalf of the event loop and the checkpoint thread.
//!
//! Threads are spawned on demand, so a node whose files are all in the page cache has none. The queues are bounded by
//! their producers: the core limits its in-flight fetches, and the checkpoint thread waits for each batch to finish.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread::{self, JoinHandle},
};

use crate::support::locks::lock;

/// Maximum number of reader threads, and therefore of concurrent reads.
const THREADS_MAX: usize = 64;
/// Maximum number of reader threads that may work on each job queue ([`Lane`]) concurrently. Scans get fewer threads,
/// because a scan occupies its thread for many reads and uses several MiB.
const LANE_THREADS_MAX: [usize; LANES] = [THREADS_MAX, THREADS_MAX, 16, CHECKPOINT_THREADS_MAX];
pub(super) const CHECKPOINT_THREADS_MAX: usize = 32;
const LANES: usize = 4;
const STACK_BYTES: usize = 512 * 1024;

/// Identifies one of the reader pool's job queues. The queues are served round-robin, so that a flood of jobs in one
/// can't starve the others.
#[derive(Clone, Copy)]
pub(super) enum Lane {
    /// The queue for the disk reads that replicas need to apply Raft entries and to expire keys.
    Shards,
    Gets,
    Scans,
    Checkpoints,
}

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct ReaderPool(Arc<Pool>);

#[derive(Default)]
struct Pool {
    state: Mutex<State>,
    job_available: Condvar,
}

#[derive(Default)]
struct State {
    queues: [VecDeque<Job>; LANES],
    running: [usize; LANES],
    last_lane: usize,
    threads: Vec<JoinHandle<()>>,
    is_closed: bool,
}

impl State {
    fn take(&mut self) -> Option<(usize, Job)> {
        let mut lanes = (1..=LANES).map(|step| (self.last_lane + step) % LANES);
        let lane =
            lanes.find(|lane| !self.queues[*lane].is_empty() && self.running[*lane] < LANE_THREADS_MAX[*lane])?;
        self.last_lane = lane;
        self.running[lane] += 1;
        Some((lane, self.queues[lane].pop_front()?))
    }

    fn threads_wanted(&self) -> usize {
        let of_lane = |lane: usize| (self.running[lane] + self.queues[lane].len()).min(LANE_THREADS_MAX[lane]);
        (0..LANES).map(of_lane).sum::<usize>().min(THREADS_MAX)
    }
}

impl ReaderPool {
    /// Queues a job for a reader thread. The job must not panic. If the pool can't spawn even one thread, the job runs
    /// on the calling thread.
    pub(super) fn run(&self, lane: Lane, job: impl FnOnce() + Send + 'static) {
        let mut state = lock(&self.0.state);
        state.queues[lane as usize].push_back(Box::new(job));

        // Ignore a failure to spawn a thread: the existing threads will pick up the job later.
        if state.threads.len() < state.threads_wanted() {
            let pool = Arc::clone(&self.0);
            let builder = thread::Builder::new().name("reader".to_owned());
            state.threads.extend(builder.stack_size(STACK_BYTES).spawn(move || pool.work()));
        }

        let has_idle = state.running.iter().sum::<usize>() < state.threads.len();
        let own = if state.threads.is_empty() { state.queues[lane as usize].pop_back() } else { None };
        drop(state);
        if let Some(job) = own {
            job();
        } else if has_idle {
            self.0.job_available.notify_one();
        }
    }

    /// Shuts down the pool, discards the queued jobs and returns the threads' join handles. Each thread exits after its
    /// current job.
    pub(super) fn close(&self) -> Vec<JoinHandle<()>> {
        let mut state = lock(&self.0.state);
        state.is_closed = true;
        let _dropped_without_the_lock = std::mem::take(&mut state.queues);
        let threads = std::mem::take(&mut state.threads);
        drop(state);
        self.0.job_available.notify_all();
        threads
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        self.close();
    }
}

impl Pool {
    fn work(&self) {
        let mut state = lock(&self.state);
        while !state.is_closed {
            if let Some((lane, job)) = state.take() {
                drop(state);
                job();
                state = lock(&self.state);
                state.running[lane] -= 1;
            } else {
                state = self.job_available.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{RwLock, mpsc};

    use super::*;

    #[test]
    fn threads_are_bounded_and_hung_scans_do_not_block_gets() {
        let readers = ReaderPool::default();
        let disk = Arc::new(RwLock::new(()));
        let (done, ended) = mpsc::channel();
        let hangs = disk.write().unwrap();
        let flood = |lane| {
            for _ in 0..100 {
                let disk = Arc::clone(&disk);
                let done = done.clone();
                readers.run(lane, move || done.send(disk.read().is_ok()).unwrap());
            }
        };
        flood(Lane::Scans);
        let get = done.clone();
        readers.run(Lane::Gets, move || get.send(true).unwrap());
        assert!(ended.recv().unwrap());
        flood(Lane::Gets);
        drop(hangs);
        assert_eq!(ended.iter().take(200).count(), 200);
        assert_eq!(readers.close().into_iter().map(JoinHandle::join).filter(Result::is_ok).count(), THREADS_MAX);
    }
}
