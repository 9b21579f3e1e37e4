//! Decides which writes a node accepts, based on its free disk space.
//!
//! Only a major compaction frees the space of deleted keys, and it has to rewrite the rest of its shard before it frees
//! anything. Puts are therefore rejected while the disk still has enough headroom for that compaction, in addition to
//! the configured reserve.
//!
//! If the operator disabled this headroom, puts only leave free the space that belongs to the WAL. Puts could never
//! rely on that space anyway, and a full node shrinks its WAL to make it available to compaction.
//!
//! The server persists the [`SavedHeadroom`], so that a restart does not release this space to puts.

use std::cell::Cell;

use super::{io::SavedHeadroom, settings::Settings};
use crate::storage::log::record::LogReport;

/// Divisor that gives the part of the disk reserve (`disk_reserve_bytes`) that deletes may use, along with the client
/// sessions that they need. Ordinary writes may not use the reserve, so that a store with a full disk can still be
/// emptied.
const RESERVE_PARTS_FOR_DELETES: u64 = 2;

/// Percentage of the disk reserve that may be used to append delayed topic messages when they become due.
///
/// These appends must continue after puts are rejected. Otherwise a disk full of delayed messages would stay full,
/// because consumers could never receive and delete them, and compactions would have nothing to free.
const TIMER_RESERVE_PERCENT: u64 = 25;

/// Number of copies of a memtable's contents that are temporarily on disk: one in a delta file, and one in the output
/// of the compaction that consumes that delta.
const MEMTABLE_COPIES: u64 = 2;

/// Which kinds of writes a node accepts, given its free disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DiskSpaceState {
    #[default]
    Enough,
    DeletesOnly,
    Exhausted,
}

/// Whether puts must leave enough free disk space for a major compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CompactionHeadroom {
    /// The operator disabled the compaction headroom.
    #[default]
    Off,
    /// The compaction headroom is enabled but not yet enforced, because the disk has never had enough free space for
    /// it. This keeps an upgrade from blocking puts on a nearly full node.
    Pending,
    Reserved,
}

#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    pub(super) state: DiskSpaceState,
    /// Whether puts are being rejected only to keep disk space free for compaction. They would be accepted if the
    /// operator disabled that headroom.
    pub(super) has_only_headroom: bool,
    /// The most recently reported free disk space in bytes, or `None` before the first report.
    free_bytes: Option<u64>,
    /// Disk space in bytes that the largest major compaction needs. Until all replicas are loaded, this is `None` or an
    /// estimate.
    compaction_bytes: Option<u64>,
    headroom: CompactionHeadroom,
    /// Total size of the WAL's segments in bytes, including spares, or `None` before the WAL's first report.
    log_bytes: Option<u64>,
    /// Bytes of disk space that the WAL released while the disk was full, minus the amount by which the WAL has grown
    /// since.
    released_wal_bytes: u64,
    /// Number of bytes by which the WAL is smaller than its usual size, or `None` before the WAL's first report.
    unused_log_bytes: Option<u64>,
    /// Whether puts must leave enough free disk space for the WAL to grow to its usual size (see `unused_log_bytes`).
    ///
    /// This rule is only used if the usual headroom for compaction is turned off, for example because the operator
    /// lowered the disk reserve. It takes effect once the disk has had enough free space to satisfy it.
    keeps_unused_log_bytes: bool,
    /// Remaining disk space allowance, in bytes, for the delayed topic messages that this node's leaders append. Each
    /// report of the free disk space renews it. `None` before the first report.
    timer_bytes: Cell<Option<u64>>,
}

impl DiskSpace {
    /// Returns whether the disk is too full to accept puts.
    pub(crate) fn is_full(&self) -> bool {
        self.state != DiskSpaceState::Enough
    }

    /// Returns the free disk space in bytes, or `u64::MAX` if it has not been reported yet.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.unwrap_or(u64::MAX)
    }

    /// Returns the number of free bytes that puts may use, after subtracting the reserve and the compaction headroom.
    pub(crate) fn bytes_for_puts(&self, settings: &Settings) -> u64 {
        let left_bytes = settings.disk_reserve_bytes.saturating_add(self.headroom_bytes(settings));
        if self.is_full() { 0 } else { self.free_bytes().saturating_sub(left_bytes) }
    }

    /// Returns the number of bytes of delayed messages that may still be appended before the next free space report.
    pub(crate) fn bytes_for_timers(&self) -> u64 {
        self.timer_bytes.get().unwrap_or(u64::MAX)
    }

    /// Subtracts `bytes` from the disk space allowance for delayed topic messages that have become due. The network
    /// doesn't throttle these appends, so without the allowance they could fill the disk between two free space
    /// reports.
    pub(crate) fn take_for_timers(&self, bytes: u64) {
        self.timer_bytes.set(self.timer_bytes.get().map(|left| left.saturating_sub(bytes)));
    }

    /// Returns the number of bytes that puts must leave free for compaction.
    fn headroom_bytes(&self, settings: &Settings) -> u64 {
        let compaction_bytes = self.compaction_bytes.unwrap_or(0);
        if self.headroom == CompactionHeadroom::Reserved {
            return compaction_bytes;
        }

        // The WAL shrinks in order to free space for compactions. If puts used that space, deletes would again be
        // unable to free anything. At low write rates the WAL never grows large, so the space that it has not used yet
        // counts too.
        let unused_log_bytes = self.needed_log_bytes(settings).filter(|_| self.keeps_unused_log_bytes);
        compaction_bytes.min(self.released_wal_bytes).max(unused_log_bytes.unwrap_or(0))
    }

    /// Returns how many bytes a compaction needs from the disk space that the WAL is not currently using
    /// (`unused_log_bytes`).
    ///
    /// The compaction is assumed to first use the part of the disk reserve that is available to deletes. That is enough
    /// for a small shard, so the result is then zero, and puts only have to leave the configured reserve free.
    fn needed_log_bytes(&self, settings: &Settings) -> Option<u64> {
        let beyond_reserve =
            self.compaction_bytes?.saturating_sub(settings.disk_reserve_bytes / RESERVE_PARTS_FOR_DELETES);
        Some(beyond_reserve.min(self.unused_log_bytes?))
    }

    /// Returns whether the node still accepts puts, although it has too little free space to compact its largest
    /// replica without using the disk reserve.
    pub(crate) fn is_short_of_headroom(&self, settings: &Settings) -> bool {
        let needed_bytes = settings.disk_reserve_bytes.saturating_add(self.compaction_bytes.unwrap_or(0));
        !self.is_full() && self.headroom != CompactionHeadroom::Reserved && self.free_bytes() < needed_bytes
    }

    pub(super) fn bytes_wanted(&self, tables_bytes: usize, settings: &Settings) -> u64 {
        reserve_bytes(tables_bytes, settings).saturating_add(self.compaction_bytes.unwrap_or(0))
    }

    pub(crate) fn enable_headroom(&mut self) {
        if self.headroom == CompactionHeadroom::Off {
            self.headroom = CompactionHeadroom::Pending;
        }
    }

    pub(crate) fn saved_headroom(&self) -> SavedHeadroom {
        SavedHeadroom {
            wants_compaction_headroom: self.headroom != CompactionHeadroom::Off,
            has_had_headroom: self.headroom == CompactionHeadroom::Reserved || self.keeps_unused_log_bytes,
            lent_bytes: self.released_wal_bytes,
        }
    }

    /// Restores the compaction headroom state that was saved before the node restarted. Does nothing if the operator
    /// has enabled or disabled the headroom in the meantime.
    pub(crate) fn resume(&mut self, saved: SavedHeadroom, compaction_bytes: u64) {
        if saved.wants_compaction_headroom != self.saved_headroom().wants_compaction_headroom {
            return;
        }

        self.compaction_bytes = Some(compaction_bytes);
        self.released_wal_bytes = saved.lent_bytes;
        if !saved.wants_compaction_headroom {
            self.keeps_unused_log_bytes = saved.has_had_headroom;
        } else if saved.has_had_headroom {
            self.headroom = CompactionHeadroom::Reserved;
        }
    }

    pub(crate) fn record_compaction_bytes(&mut self, bytes: u64) {
        self.compaction_bytes = Some(bytes);
    }

    pub(super) fn record_log_report(&mut self, report: &LogReport) {
        let bytes = report.bytes + report.spare_bytes;
        self.unused_log_bytes = Some(report.usual_bytes.saturating_sub(bytes));

        let before = self.log_bytes.replace(bytes).unwrap_or(bytes);
        if bytes > before {
            self.released_wal_bytes = self.released_wal_bytes.saturating_sub(bytes - before);
        } else if self.is_full() {
            self.released_wal_bytes = self.released_wal_bytes.saturating_add(before - bytes);
        }
    }

    pub(super) fn record_free_space(&mut self, free_bytes: u64, tables_bytes: usize, settings: &Settings) {
        self.free_bytes = Some(free_bytes);

        let reserve_bytes = reserve_bytes(tables_bytes, settings);
        let has_space_for = |bytes: u64| free_bytes >= reserve_bytes.saturating_add(bytes);

        // Only start enforcing the compaction headroom once the disk has had that much free space. Otherwise an upgrade
        // would block puts on a nearly full node.
        if self.headroom == CompactionHeadroom::Pending && self.compaction_bytes.is_some_and(has_space_for) {
            self.headroom = CompactionHeadroom::Reserved;
        }
        if self.headroom == CompactionHeadroom::Off && self.needed_log_bytes(settings).is_some_and(has_space_for) {
            self.keeps_unused_log_bytes = true;
        }

        let timer_reserve = settings.disk_reserve_bytes / 100 * TIMER_RESERVE_PERCENT;
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes - timer_reserve);
        self.timer_bytes.set(Some(spare_bytes.saturating_sub(self.headroom_bytes(settings)) / MEMTABLE_COPIES));

        self.state = if free_bytes < settings.disk_reserve_bytes / RESERVE_PARTS_FOR_DELETES {
            DiskSpaceState::Exhausted
        } else if has_space_for(self.headroom_bytes(settings)) {
            DiskSpaceState::Enough
        } else {
            DiskSpaceState::DeletesOnly
        };
        self.has_only_headroom = self.is_full() && self.headroom != CompactionHeadroom::Off && has_space_for(0);
    }
}

/// Returns the configured disk reserve plus the space needed to flush and compact the current memtables, in bytes.
fn reserve_bytes(tables_bytes: usize, settings: &Settings) -> u64 {
    settings.disk_reserve_bytes.saturating_add((tables_bytes as u64).saturating_mul(MEMTABLE_COPIES))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESERVE: u64 = 100;

    fn settings() -> Settings {
        Settings { disk_reserve_bytes: RESERVE, ..Settings::default() }
    }

    fn state_at(disk: &mut DiskSpace, free_bytes: u64) -> DiskSpaceState {
        disk.record_free_space(free_bytes, 0, &settings());
        disk.state
    }

    fn record_log_size(disk: &mut DiskSpace, bytes: u64) {
        disk.record_log_report(&LogReport { bytes, ..LogReport::default() });
    }

    #[test]
    fn puts_leave_headroom_for_the_largest_compaction() {
        let mut disk = DiskSpace::default();
        disk.enable_headroom();
        disk.record_compaction_bytes(500);

        let states = [600, 599, 50, 49, 600].map(|free_bytes| state_at(&mut disk, free_bytes));
        assert_eq!(
            states,
            [
                DiskSpaceState::Enough,
                DiskSpaceState::DeletesOnly,
                DiskSpaceState::DeletesOnly,
                DiskSpaceState::Exhausted,
                DiskSpaceState::Enough
            ]
        );

        state_at(&mut disk, 700);
        assert_eq!(disk.bytes_for_puts(&settings()), 100);
    }

    #[test]
    fn a_node_that_starts_without_headroom_accepts_puts_until_it_has_had_it() {
        let mut disk = DiskSpace::default();
        disk.enable_headroom();
        assert_eq!(state_at(&mut disk, 300), DiskSpaceState::Enough);

        disk.record_compaction_bytes(500);
        assert_eq!(state_at(&mut disk, 300), DiskSpaceState::Enough);
        assert!(disk.is_short_of_headroom(&settings()));

        assert_eq!(state_at(&mut disk, 600), DiskSpaceState::Enough);
        assert!(!disk.is_short_of_headroom(&settings()));
        assert_eq!(state_at(&mut disk, 300), DiskSpaceState::DeletesOnly);
    }

    fn restarted(disk: &DiskSpace, wants_compaction_headroom: bool) -> DiskSpace {
        let mut next = DiskSpace::default();
        if wants_compaction_headroom {
            next.enable_headroom();
        }
        next.resume(disk.saved_headroom(), 500);
        next
    }

    #[test]
    fn a_restart_keeps_the_headroom_unless_it_is_disabled() {
        let mut disk = DiskSpace::default();
        disk.enable_headroom();
        disk.record_compaction_bytes(500);
        assert_eq!(state_at(&mut restarted(&disk, true), 300), DiskSpaceState::Enough);

        state_at(&mut disk, 600);
        assert_eq!(state_at(&mut restarted(&disk, true), 300), DiskSpaceState::DeletesOnly);
        assert_eq!(state_at(&mut restarted(&disk, false), 300), DiskSpaceState::Enough);
    }

    #[test]
    fn a_restart_keeps_the_space_reserved_for_the_log() {
        for (first_log_bytes, usual_bytes) in [(400, 0), (100, 400)] {
            let report = |bytes| LogReport { bytes, usual_bytes, ..LogReport::default() };
            let mut disk = DiskSpace::default();
            disk.record_compaction_bytes(500);
            disk.record_log_report(&report(first_log_bytes));
            state_at(&mut disk, 400);
            state_at(&mut disk, 99);
            disk.record_log_report(&report(100));

            let mut disk = restarted(&disk, false);
            disk.record_log_report(&report(100));
            assert_eq!(state_at(&mut disk, 399), DiskSpaceState::DeletesOnly);
            assert_eq!(state_at(&mut disk, 400), DiskSpaceState::Enough);
        }
    }

    #[test]
    fn an_explicit_reserve_replaces_the_compaction_headroom() {
        let mut disk = DiskSpace::default();
        disk.record_compaction_bytes(500);

        let states = [600, RESERVE, RESERVE - 1].map(|free_bytes| state_at(&mut disk, free_bytes));
        assert_eq!(states, [DiskSpaceState::Enough, DiskSpaceState::Enough, DiskSpaceState::DeletesOnly]);
    }

    #[test]
    fn space_that_the_log_frees_is_for_compactions() {
        let mut disk = DiskSpace::default();
        disk.record_compaction_bytes(500);
        record_log_size(&mut disk, 400);
        assert_eq!(state_at(&mut disk, 99), DiskSpaceState::DeletesOnly);

        record_log_size(&mut disk, 100);
        assert_eq!(state_at(&mut disk, 399), DiskSpaceState::DeletesOnly);
        assert_eq!(state_at(&mut disk, 400), DiskSpaceState::Enough);

        record_log_size(&mut disk, 400);
        assert_eq!(state_at(&mut disk, RESERVE), DiskSpaceState::Enough);
    }

    #[test]
    fn space_that_the_log_has_not_used_yet_is_for_compactions() {
        let report_log_size = |disk: &mut DiskSpace, bytes| {
            disk.record_log_report(&LogReport { bytes, usual_bytes: 400, ..LogReport::default() });
        };
        let mut disk = DiskSpace::default();
        disk.record_compaction_bytes(500);
        report_log_size(&mut disk, 100);
        assert_eq!(state_at(&mut disk, 399), DiskSpaceState::Enough, "an upgrade stops no puts");

        assert_eq!(state_at(&mut disk, 400), DiskSpaceState::Enough);
        assert_eq!(state_at(&mut disk, 399), DiskSpaceState::DeletesOnly);

        disk.record_compaction_bytes(RESERVE / 2);
        assert_eq!(state_at(&mut disk, RESERVE), DiskSpaceState::Enough, "the reserve has room for this merge");

        disk.record_compaction_bytes(500);
        report_log_size(&mut disk, 400);
        assert_eq!(state_at(&mut disk, RESERVE), DiskSpaceState::Enough);
    }
}
