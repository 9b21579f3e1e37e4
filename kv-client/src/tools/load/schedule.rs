//! Scheduling for open-loop load: operations become due at a constant rate, whether or not earlier ones have completed.
//!
//! A dedicated thread releases the operations, waking at most 10,000 times per second. The runtime's own timer isn't
//! used because its 1 ms resolution would inflate every latency.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use tokio::sync::Semaphore;

/// Minimum time that the scheduler thread sleeps while waiting for the next operation to become due, in seconds. Sleeps
/// are also capped at `SLEEP_SECS_MAX`, so that the thread exits promptly when the schedule is closed.
const SLEEP_SECS_MIN: f64 = 0.000_1;
const SLEEP_SECS_MAX: f64 = 0.1;

/// Releases operations at a constant rate. Dropping the schedule stops its thread.
#[derive(Debug)]
pub(super) struct Schedule {
    due: Arc<Semaphore>,
    began: Instant,
    per_second: f64,
    taken: AtomicU64,
}

impl Schedule {
    /// Starts a schedule that releases `per_second` operations per second, beginning now.
    ///
    /// # Errors
    /// Fails if the scheduler thread can't be spawned.
    pub(super) fn start(per_second: f64) -> std::io::Result<Self> {
        let due = Arc::new(Semaphore::new(0));
        let began = Instant::now();
        let given = Arc::clone(&due);
        thread::Builder::new().name("schedule".to_owned()).spawn(move || {
            let mut released = 0_u64;
            while !given.is_closed() {
                let reached = (began.elapsed().as_secs_f64() * per_second) as u64;
                // Cap the backlog, since many years' worth would overflow the semaphore. Below the cap, the backlog is
                // kept and counts as latency.
                let capacity = (Semaphore::MAX_PERMITS - given.available_permits()) as u64;
                let step = (reached - released).min(capacity);
                given.add_permits(step as usize);
                released += step;

                let until_next = (reached as f64 + 1.0) / per_second - began.elapsed().as_secs_f64();
                thread::sleep(Duration::from_secs_f64(until_next.clamp(SLEEP_SECS_MIN, SLEEP_SECS_MAX)));
            }
        })?;
        Ok(Self { due, began, per_second, taken: AtomicU64::new(0) })
    }

    /// Waits until the next operation is due, and returns its scheduled time. Returns `None` once the schedule is
    /// closed.
    pub(super) async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        let number = self.taken.fetch_add(1, Ordering::Relaxed) + 1;
        Some(self.began + Duration::from_secs_f64(number as f64 / self.per_second))
    }

    /// Returns the number of operations that are due but have not started.
    pub(super) fn waiting(&self) -> u64 {
        self.due.available_permits() as u64
    }

    /// Closes the schedule, so that no more operations start.
    pub(super) fn close(&self) {
        self.due.close();
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        self.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn operations_are_due_at_an_even_rate_however_late_they_are_taken() {
        let schedule = Schedule::start(1_000.0).unwrap();
        let mut due = Vec::new();
        for _ in 0..20 {
            due.push(schedule.next().await.unwrap());
        }
        for (number, pair) in due.windows(2).enumerate() {
            let apart = (pair[1] - pair[0]).as_micros();
            assert!((999..=1_001).contains(&apart), "{number}: {apart} us");
        }
        assert!(due[19] <= Instant::now(), "none is let go early");
        schedule.close();
        assert!(schedule.next().await.is_none());
    }
}
