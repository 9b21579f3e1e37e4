//! Injects faults into a running node: a stalled process, a disk that is slow, silent, full or failing, a panic.
//!
//! The node checks for them at the places where they would occur. `serve` uses [`Faults::default`], which has none.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use kv_core::disk::{DiskError, DiskErrorKind};

/// Interval at which a stalled thread checks whether it may go on.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The faults of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    state: Arc<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    log_stalls: AtomicBool,
    log_fails: AtomicBool,
    /// Microseconds.
    log_delay: AtomicU64,
    disk_full: AtomicBool,
    /// 0 for no limit.
    disk_free_max: AtomicU64,
    clock_ahead_seconds: AtomicU64,
    paused: AtomicBool,
    turn_panics: AtomicBool,
    lookup_panics: AtomicBool,
}

impl Faults {
    /// Makes the log's disk stop answering until [`Faults::resume_log`].
    pub fn stall_log(&self) {
        self.state.log_stalls.store(true, Ordering::Release);
    }

    /// Makes the log's disk answer again.
    pub fn resume_log(&self) {
        self.state.log_stalls.store(false, Ordering::Release);
    }

    /// Delays each sync of the log from now on. Zero ends the delay.
    pub fn slow_log(&self, delay: Duration) {
        let micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
        self.state.log_delay.store(micros, Ordering::Release);
    }

    /// Makes the disk appear full, or no longer. The node notices within about a second.
    pub fn fill_disk(&self, is_full: bool) {
        self.state.disk_full.store(is_full, Ordering::Release);
    }

    /// Makes the disk appear to have at most so many bytes free. Zero ends that.
    pub fn limit_disk(&self, free_bytes: u64) {
        self.state.disk_free_max.store(free_bytes, Ordering::Release);
    }

    /// Makes the time of day in the node's status run ahead. Zero ends that.
    pub fn advance_clock(&self, by: Duration) {
        self.state.clock_ahead_seconds.store(by.as_secs(), Ordering::Release);
    }

    /// Stalls the node from its next turn until [`Faults::resume`]. Its connections stay open.
    pub fn pause(&self) {
        self.state.paused.store(true, Ordering::Release);
    }

    /// Ends a stall of the node.
    pub fn resume(&self) {
        self.state.paused.store(false, Ordering::Release);
    }

    /// Makes the next sync of the log fail.
    pub fn fail_log(&self) {
        self.state.log_fails.store(true, Ordering::Release);
    }

    /// Withdraws a failure that was requested by [`Faults::fail_log`] and has not happened yet.
    pub fn forget_failure(&self) {
        self.state.log_fails.store(false, Ordering::Release);
    }

    /// Makes the next turn panic.
    pub fn panic_in_turn(&self) {
        self.state.turn_panics.store(true, Ordering::Release);
    }

    /// Makes the next lookup in the key index panic, which takes its replica out of service.
    pub fn panic_in_lookup(&self) {
        self.state.lookup_panics.store(true, Ordering::Release);
    }

    /// Called before a batch of the log is written. Waits while the disk is stalled, unless the node is ending.
    pub(crate) fn before_sync(&self, is_ending: impl Fn() -> bool) -> Result<(), DiskError> {
        block_while_set(&self.state.log_stalls, &is_ending);
        let delay = Duration::from_micros(self.state.log_delay.load(Ordering::Acquire));
        let began = Instant::now();
        while began.elapsed() < delay && !is_ending() {
            thread::sleep(POLL_INTERVAL.min(delay));
        }
        if self.state.log_fails.swap(false, Ordering::AcqRel) {
            return Err(DiskError::new(DiskErrorKind::Io, "the log can't be synced: by request"));
        }
        Ok(())
    }

    /// The free space to report, given the actual one.
    pub(crate) fn disk_free(&self, bytes: u64) -> u64 {
        match self.state.disk_free_max.load(Ordering::Acquire) {
            _ if self.state.disk_full.load(Ordering::Acquire) => 0,
            0 => bytes,
            limit => bytes.min(limit),
        }
    }

    /// The time since 1970 to report.
    pub(crate) fn time_of_day(&self) -> Duration {
        let ahead = Duration::from_secs(self.state.clock_ahead_seconds.load(Ordering::Acquire));
        UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(ahead)
    }

    /// Called in a turn. Waits while the node is stalled, unless it is ending.
    pub(crate) fn in_turn(&self, is_ending: impl Fn() -> bool) {
        block_while_set(&self.state.paused, &is_ending);
        assert!(!self.state.turn_panics.swap(false, Ordering::AcqRel), "by request");
    }

    /// Called when a replica looks up a key.
    pub(crate) fn in_lookup(&self) {
        assert!(!self.state.lookup_panics.swap(false, Ordering::AcqRel), "by request");
    }
}

fn block_while_set(is_asked: &AtomicBool, is_ending: &impl Fn() -> bool) {
    while is_asked.load(Ordering::Acquire) && !is_ending() {
        thread::sleep(POLL_INTERVAL);
    }
}
