//! Decides from the free space on the disk which writes a node takes.
//!
//! Only a base merge frees deleted keys, and it writes the rest of its shard before it frees anything. So puts end
//! while the disk still has room for that merge, beside the reserve.
//!
//! If the operator has switched that off, puts leave the merge only room that belongs to the log. Puts could never
//! count on that room, and a full node shrinks its log for the merge.
//!
//! The server stores the [`SavedHeadroom`], so that a restart does not hand that room to puts.

use std::cell::Cell;

use super::{io::SavedHeadroom, settings::Settings};
use crate::storage::log::record::LogReport;

/// One part in so many of `disk_reserve_bytes` is for deletes and for the sessions that they need. Other writes are
/// refused when the reserve is reached, so that a store that has filled its disk can still be emptied.
const RESERVE_PARTS_FOR_DELETES: u64 = 2;

/// Delayed messages that are due may use this share of the reserve. If they ended with the puts, a disk full of them
/// would give consumers nothing to delete, and merges nothing to free.
const TIMER_RESERVE_PERCENT: u64 = 25;

/// The content of memtables goes to the disk twice for a while: to a delta, and to the file into which that is merged.
const MEMTABLE_COPIES: u64 = 2;

/// The writes for which the disk has room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DiskSpaceState {
    #[default]
    Enough,
    DeletesOnly,
    Exhausted,
}

/// Whether puts leave room for a base merge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CompactionHeadroom {
    /// The operator has switched it off.
    #[default]
    Off,
    /// They will, once the disk has had that room. An upgrade of a nearly full node must not stop its puts.
    Pending,
    Reserved,
}

#[derive(Debug, Default)]
pub(crate) struct DiskSpace {
    pub(super) state: DiskSpaceState,
    /// Whether puts would go on if the operator switched the room for a merge off.
    pub(super) has_only_headroom: bool,
    /// `None` until the first report.
    free_bytes: Option<u64>,
    /// The room that the largest base merge needs; `None` or an estimate until all replicas are loaded.
    compaction_bytes: Option<u64>,
    headroom: CompactionHeadroom,
    /// The size of the log's segments, with its spares; `None` until its first report.
    log_bytes: Option<u64>,
    /// The bytes that the log has given up while the disk was full, and has not taken back.
    lent_bytes: u64,
    /// The bytes by which the log is below its usual size; `None` until its first report.
    unused_log_bytes: Option<u64>,
    /// Whether puts leave those bytes free. They do under a chosen reserve, once the disk has had that room.
    keeps_unused_log_bytes: bool,
    /// The bytes of delayed messages that leaders may append until the next report; `None` before the first.
    timer_bytes: Cell<Option<u64>>,
}

impl DiskSpace {
    /// Whether the disk has no room for puts.
    pub(crate) fn is_full(&self) -> bool {
        self.state != DiskSpaceState::Enough
    }

    /// The free space; unlimited until it was reported.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.unwrap_or(u64::MAX)
    }

    /// The free bytes that puts may take.
    pub(crate) fn bytes_for_puts(&self, settings: &Settings) -> u64 {
        let left_bytes = settings.disk_reserve_bytes.saturating_add(self.headroom_bytes(settings));
        if self.is_full() { 0 } else { self.free_bytes().saturating_sub(left_bytes) }
    }

    /// The bytes of delayed messages that may still be appended.
    pub(crate) fn bytes_for_timers(&self) -> u64 {
        self.timer_bytes.get().unwrap_or(u64::MAX)
    }

    /// Counts the delayed messages of an expiry. No network slows them down, so they could fill the disk between two
    /// reports.
    pub(crate) fn take_for_timers(&self, bytes: u64) {
        self.timer_bytes.set(self.timer_bytes.get().map(|left| left.saturating_sub(bytes)));
    }

    /// The bytes that puts leave for a merge.
    fn headroom_bytes(&self, settings: &Settings) -> u64 {
        let compaction_bytes = self.compaction_bytes.unwrap_or(0);
        if self.headroom == CompactionHeadroom::Reserved {
            return compaction_bytes;
        }

        // The log shrinks for the sake of merges. If puts took that room, deletes would again free nothing. Slow writes
        // never make the log large, so the room that it has not taken yet counts too.
        let unused_log_bytes = self.needed_log_bytes(settings).filter(|_| self.keeps_unused_log_bytes);
        compaction_bytes.min(self.lent_bytes).max(unused_log_bytes.unwrap_or(0))
    }

    /// The part of `unused_log_bytes` that a merge needs, if it also takes the reserve down to where deletes end.
    /// So a small shard leaves the operator's threshold as it is.
    fn needed_log_bytes(&self, settings: &Settings) -> Option<u64> {
        let beyond_reserve =
            self.compaction_bytes?.saturating_sub(settings.disk_reserve_bytes / RESERVE_PARTS_FOR_DELETES);
        Some(beyond_reserve.min(self.unused_log_bytes?))
    }

    /// Whether puts go on although a base merge of the largest replica would eat into the reserve.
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
            lent_bytes: self.lent_bytes,
        }
    }

    /// Goes on from the last run, unless the operator has switched the room for a merge on or off since.
    pub(crate) fn resume(&mut self, kept: SavedHeadroom, compaction_bytes: u64) {
        if kept.wants_compaction_headroom != self.saved_headroom().wants_compaction_headroom {
            return;
        }

        self.compaction_bytes = Some(compaction_bytes);
        self.lent_bytes = kept.lent_bytes;
        if !kept.wants_compaction_headroom {
            self.keeps_unused_log_bytes = kept.has_had_headroom;
        } else if kept.has_had_headroom {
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
            self.lent_bytes = self.lent_bytes.saturating_sub(bytes - before);
        } else if self.is_full() {
            self.lent_bytes = self.lent_bytes.saturating_add(before - bytes);
        }
    }

    pub(super) fn record_free_space(&mut self, free_bytes: u64, tables_bytes: usize, settings: &Settings) {
        self.free_bytes = Some(free_bytes);

        let reserve_bytes = reserve_bytes(tables_bytes, settings);
        let has_space_for = |bytes: u64| free_bytes >= reserve_bytes.saturating_add(bytes);

        // The room for a merge is kept only from the time at which the disk first has it. Otherwise an upgrade would
        // stop the puts of a nearly full node.
        if self.headroom == CompactionHeadroom::Pending && self.compaction_bytes.is_some_and(has_space_for) {
            self.headroom = CompactionHeadroom::Reserved;
        }
        if self.headroom == CompactionHeadroom::Off && self.needed_log_bytes(settings).is_some_and(has_space_for) {
            self.keeps_unused_log_bytes = true;
        }

        let lent_to_timers = settings.disk_reserve_bytes / 100 * TIMER_RESERVE_PERCENT;
        let spare_bytes = free_bytes.saturating_sub(reserve_bytes - lent_to_timers);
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

/// The reserve, with the room that accepted writes must still find.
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
        let note_log = |disk: &mut DiskSpace, bytes| {
            disk.record_log_report(&LogReport { bytes, usual_bytes: 400, ..LogReport::default() });
        };
        let mut disk = DiskSpace::default();
        disk.record_compaction_bytes(500);
        note_log(&mut disk, 100);
        assert_eq!(state_at(&mut disk, 399), DiskSpaceState::Enough, "an upgrade stops no puts");

        assert_eq!(state_at(&mut disk, 400), DiskSpaceState::Enough);
        assert_eq!(state_at(&mut disk, 399), DiskSpaceState::DeletesOnly);

        disk.record_compaction_bytes(RESERVE / 2);
        assert_eq!(state_at(&mut disk, RESERVE), DiskSpaceState::Enough, "the reserve has room for this merge");

        disk.record_compaction_bytes(500);
        note_log(&mut disk, 400);
        assert_eq!(state_at(&mut disk, RESERVE), DiskSpaceState::Enough);
    }
}
