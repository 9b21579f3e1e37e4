//! Limits on the work that one event loop turn may do across all shards. They keep turns short, so that ticks and
//! heartbeats are never delayed for long, and they bound the memory used by a turn's responses.
//!
//! A unit of work may start as long as any budget remains, and is charged afterwards. A turn can therefore exceed each
//! budget by one unit, and no unit is ever too large to run.

use super::{fetch::TURN_WAITS_MAX, settings::Settings};

/// The remaining work budget of the current event loop turn.
#[derive(Debug, Default)]
pub(crate) struct TurnBudget {
    /// Remaining bytes of log entries that this turn may apply.
    apply_bytes: usize,
    /// Remaining bytes of values that this turn may read for responses.
    answer_bytes: usize,
    /// Remaining bytes of records that this turn may sort or read for scans and watches.
    scan_bytes: usize,
    /// Number of lookups for client reads that blocked on the disk in this turn.
    read_waits: usize,
    /// Number of lookups for applying entries or expiring keys that blocked on the disk in this turn.
    shard_waits: usize,
    replicas: usize,
}

impl TurnBudget {
    /// Creates the full budget for a new event loop turn.
    pub(crate) fn new(settings: &Settings) -> Self {
        let Settings { apply_bytes_max, answer_bytes_max, .. } = *settings;
        Self {
            apply_bytes: apply_bytes_max,
            answer_bytes: answer_bytes_max,
            scan_bytes: apply_bytes_max,
            ..Self::default()
        }
    }

    /// Sets the number of replicas on this node that share the budget.
    pub(crate) fn share_among(&mut self, replicas: usize) {
        self.replicas = replicas;
    }

    /// Returns the number of replicas that share the budget, which is at least 1.
    pub(crate) fn replicas(&self) -> usize {
        self.replicas.max(1)
    }

    /// Returns whether another lookup for a client read may block on the disk in this turn, and counts it if so.
    pub(crate) fn take_read_wait(&mut self) -> bool {
        take_wait(&mut self.read_waits)
    }

    /// Returns whether another lookup for applying an entry or expiring keys may block on the disk in this turn, and
    /// counts it if so.
    pub(crate) fn take_shard_wait(&mut self) -> bool {
        take_wait(&mut self.shard_waits)
    }

    pub(crate) fn may_apply(&self) -> bool {
        self.apply_bytes > 0
    }

    pub(crate) fn take_apply_bytes(&mut self, bytes: usize) {
        self.apply_bytes = self.apply_bytes.saturating_sub(bytes);
    }

    /// Returns whether any commands were applied in this turn.
    pub(crate) fn has_applied(&self, settings: &Settings) -> bool {
        self.apply_bytes < settings.apply_bytes_max
    }

    pub(crate) fn may_answer(&self) -> bool {
        self.answer_bytes > 0
    }

    pub(crate) fn take_answer_bytes(&mut self, bytes: usize) {
        self.answer_bytes = self.answer_bytes.saturating_sub(bytes);
    }

    pub(crate) fn may_scan(&self) -> bool {
        self.scan_bytes > 0
    }

    pub(crate) fn take_scan_bytes(&mut self, bytes: usize) {
        self.scan_bytes = self.scan_bytes.saturating_sub(bytes);
    }

    /// Ensures that the scan budget of this event loop turn is nonzero, so that the caller can make progress even if
    /// other shards have used it up.
    pub(crate) fn allow_one_scan(&mut self) {
        self.scan_bytes = self.scan_bytes.max(1);
    }

    /// Returns a mutable reference to the remaining scan budget, for work that charges it incrementally.
    pub(crate) fn scan_bytes_mut(&mut self) -> &mut usize {
        &mut self.scan_bytes
    }
}

fn take_wait(waits: &mut usize) -> bool {
    let may_wait = *waits < TURN_WAITS_MAX / 2;
    point!(LookupWaitedForTheDisk if may_wait);
    point!(LookupFetchedOnceMore if !may_wait);
    *waits += usize::from(may_wait);
    may_wait
}
