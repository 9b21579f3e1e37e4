//! Fault injection for a running node: a stalled process, a panic, or a disk that is slow, unresponsive, full or
//! failing.
//!
//! The node checks for each fault at the point where it would really occur. `serve` uses [`Faults::default`], which
//! injects none.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use kv_core::disk::{DiskError, DiskErrorKind};

/// Interval at which a stalled thread checks whether it can resume.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A handle for injecting faults into one node. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    state: Arc<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    log_stalls: AtomicBool,
    log_fails: AtomicBool,
    /// Delay added to each WAL sync, in microseconds.
    log_delay: AtomicU64,
    disk_full: AtomicBool,
    /// Upper limit on the reported free disk space in bytes, or 0 for no limit.
    disk_free_max: AtomicU64,
    clock_ahead_seconds: AtomicU64,
    paused: AtomicBool,
    turn_panics: AtomicBool,
    lookup_panics: AtomicBool,
}

impl Faults {
    /// Makes writes to the write-ahead log hang until [`Faults::resume_log`] is called.
    pub fn stall_log(&self) {
        self.state.log_stalls.store(true, Ordering::Release);
    }

    /// Resumes writes to the write-ahead log after [`Faults::stall_log`].
    pub fn resume_log(&self) {
        self.state.log_stalls.store(false, Ordering::Release);
    }

    /// Adds `delay` to every subsequent sync of the write-ahead log. A zero delay removes the fault.
    pub fn slow_log(&self, delay: Duration) {
        let micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
        self.state.log_delay.store(micros, Ordering::Release);
    }

    /// Sets whether the disk appears to be full. The node detects the change within about a second.
    pub fn fill_disk(&self, is_full: bool) {
        self.state.disk_full.store(is_full, Ordering::Release);
    }

    /// Makes the disk appear to have at most `free_bytes` of free space. Zero removes the limit.
    pub fn limit_disk(&self, free_bytes: u64) {
        self.state.disk_free_max.store(free_bytes, Ordering::Release);
    }

    /// Makes the wall clock run ahead by the given duration: in the node's status, when the node records a backup's
    /// time, and when it checks for expired tokens to delete. Zero removes the offset.
    pub fn advance_clock(&self, by: Duration) {
        self.state.clock_ahead_seconds.store(by.as_secs(), Ordering::Release);
    }

    /// Stalls the node's event loop, starting with its next turn, until [`Faults::resume`] is called. The node's
    /// connections stay open.
    pub fn pause(&self) {
        self.state.paused.store(true, Ordering::Release);
    }

    /// Resumes a node that was stalled by [`Faults::pause`].
    pub fn resume(&self) {
        self.state.paused.store(false, Ordering::Release);
    }

    /// Makes the next sync of the write-ahead log fail.
    pub fn fail_log(&self) {
        self.state.log_fails.store(true, Ordering::Release);
    }

    /// Cancels a failure that was requested with [`Faults::fail_log`] and has not occurred yet.
    pub fn forget_failure(&self) {
        self.state.log_fails.store(false, Ordering::Release);
    }

    /// Makes the next turn of the node's event loop panic.
    pub fn panic_in_turn(&self) {
        self.state.turn_panics.store(true, Ordering::Release);
    }

    /// Makes the next lookup in the key index panic, which takes the affected replica out of service.
    pub fn panic_in_lookup(&self) {
        self.state.lookup_panics.store(true, Ordering::Release);
    }

    /// Applies any injected WAL faults before a batch is written. Blocks while the disk is set to be stalled or slow,
    /// but stops waiting once `is_ending` returns true. Then fails if a sync failure was injected.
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

    /// Returns the free disk space to report, given the actual free `bytes`.
    pub(crate) fn disk_free(&self, bytes: u64) -> u64 {
        match self.state.disk_free_max.load(Ordering::Acquire) {
            _ if self.state.disk_full.load(Ordering::Acquire) => 0,
            0 => bytes,
            limit => bytes.min(limit),
        }
    }

    /// Returns the wall clock time to report, as a duration since the Unix epoch, including any injected offset.
    pub(crate) fn time_of_day(&self) -> Duration {
        let ahead = Duration::from_secs(self.state.clock_ahead_seconds.load(Ordering::Acquire));
        UNIX_EPOCH.elapsed().unwrap_or_default().saturating_add(ahead)
    }

    /// Applies any injected faults to one iteration of the event loop. Blocks while the node is paused, but stops
    /// waiting once `is_ending` returns true. Then panics if a panic was injected.
    pub(crate) fn in_turn(&self, is_ending: impl Fn() -> bool) {
        block_while_set(&self.state.paused, &is_ending);
        assert!(!self.state.turn_panics.swap(false, Ordering::AcqRel), "by request");
    }

    /// Panics if a lookup panic was requested. Called whenever a replica looks up a key.
    pub(crate) fn in_lookup(&self) {
        assert!(!self.state.lookup_panics.swap(false, Ordering::AcqRel), "by request");
    }
}

fn block_while_set(is_asked: &AtomicBool, is_ending: &impl Fn() -> bool) {
    while is_asked.load(Ordering::Acquire) && !is_ending() {
        thread::sleep(POLL_INTERVAL);
    }
}
