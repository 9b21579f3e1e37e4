//! The work that one turn may do, for all shards together. It keeps turns short, so that ticks and heartbeats never
//! wait long, and bounds the memory of a turn's answers.
//!
//! A piece of work begins while anything is left, and is charged afterwards. So a turn may exceed each budget by one
//! piece, and no piece is too large to be done.

use super::{fetch::TURN_WAITS_MAX, settings::Settings};

/// The work that the present turn has left.
#[derive(Debug, Default)]
pub(crate) struct TurnBudget {
    /// Bytes of entries to apply.
    apply_bytes: usize,
    /// Of values to read for answers.
    answer_bytes: usize,
    /// Of records to order and to read for scans and watches.
    scan_bytes: usize,
    /// Lookups for clients' reads that have waited for the disk.
    read_waits: usize,
    /// The same for entries and expiry.
    shard_waits: usize,
    replicas: usize,
}

impl TurnBudget {
    /// The budget at the start of a turn.
    pub(crate) fn new(settings: &Settings) -> Self {
        let Settings { apply_bytes_max, answer_bytes_max, .. } = *settings;
        Self {
            apply_bytes: apply_bytes_max,
            answer_bytes: answer_bytes_max,
            scan_bytes: apply_bytes_max,
            ..Self::default()
        }
    }

    /// Notes how many replicas share the node.
    pub(crate) fn share_among(&mut self, replicas: usize) {
        self.replicas = replicas;
    }

    /// That number, and at least 1.
    pub(crate) fn replicas(&self) -> usize {
        self.replicas.max(1)
    }

    /// Whether a further lookup for a client's read may wait for the disk.
    pub(crate) fn take_read_wait(&mut self) -> bool {
        take_wait(&mut self.read_waits)
    }

    /// The same for an entry or for expiry.
    pub(crate) fn take_shard_wait(&mut self) -> bool {
        take_wait(&mut self.shard_waits)
    }

    pub(crate) fn may_apply(&self) -> bool {
        self.apply_bytes > 0
    }

    pub(crate) fn take_apply_bytes(&mut self, bytes: usize) {
        self.apply_bytes = self.apply_bytes.saturating_sub(bytes);
    }

    /// Whether this turn has applied any commands.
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

    /// Allows one more piece of work for scans, even if other shards have spent the budget.
    pub(crate) fn allow_one_scan(&mut self) {
        self.scan_bytes = self.scan_bytes.max(1);
    }

    /// The budget for scans, for work that charges it as it goes.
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
