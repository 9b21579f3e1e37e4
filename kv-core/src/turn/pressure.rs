//! The reasons for which a node refuses writes or gives leaderships away: a full disk, a full or stalled log, full
//! memtables, slowness, and a stop.
//!
//! The node notes what it measures, and every replica checks here before it queues a write.

use std::cell::Cell;

use super::{
    batcher::Batcher,
    disk_space::{DiskSpace, DiskSpaceState},
    io::Notice,
    settings::Settings,
};
use crate::{
    model::error::{Error, ErrorKind, RETRY_LATER_MS, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
    storage::log::record::LogReport,
};

/// An empty block is written so many ticks after the last one, while the log has to shrink.
const LOG_FULL_TICKS: u64 = 20;

/// How close a node is to its bounds.
#[derive(Debug, Default)]
pub(crate) struct WritePressure {
    pub(crate) disk: DiskSpace,
    /// The log's segments are past `log_bytes_max`.
    is_log_full: bool,
    /// See [`LogReport::can_shrink`].
    can_log_shrink: bool,
    /// Ticks since the log last said how large it is, while it has to shrink.
    log_full_ticks: u64,
    /// The log's disk has been silent for an election timeout.
    is_log_stalled: bool,
    /// The node keeps as many entries in memory as it may, until marks are confirmed. Other nodes keep as many, so a
    /// hand-over would not help.
    is_retained_log_full: bool,
    /// Bytes of the entries that no confirmed checkpoint covers, as of the last tick. Zero unless bulk writes come.
    unconfirmed_bytes: usize,
    /// Bytes that this node's leaders have proposed since its kept entries passed their bound.
    overdrawn_bytes: Cell<Option<usize>>,
    is_stopping: bool,
    /// No client can connect to the node: it gives leaderships away, but takes writes while it has them.
    declines_leadership: bool,
    /// Its partners find the node slow: it gives leaderships away, but takes writes while it has them.
    is_slow: bool,
    /// Bytes of the memtables of all shards, as of the start of the turn.
    tables_bytes: usize,
    /// Memory that only pins keep. The memtables have the rest of their budget.
    pinned_bytes: usize,
    memtables: MemtableBudgetState,
    /// The even share of a replica in half of `tables_bytes_max`.
    table_share_bytes: usize,
    /// Bytes of the sessions of all shards, as of the last tick.
    sessions_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MemtableBudgetState {
    #[default]
    Enough,
    LessThanHalf,
    Exhausted,
}

/// Whether a command may use the part of the disk's reserve that is kept for deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// It stores a value.
    Grows,
    /// It frees space, or must go on where space is short: a delete, a renewal, a new session, a change of the cluster.
    Essential,
}

/// Whether a write may use the last room below the bounds on memory. The node's pacer decides that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteClass {
    Ordinary,
    /// A long write among many.
    Bulk,
}

impl WriteClass {
    /// The part of a bound that writes of this class may fill.
    #[inline]
    pub(crate) fn bound(self, bytes_max: usize) -> usize {
        match self {
            Self::Ordinary => bytes_max,
            Self::Bulk => bytes_max - bytes_max / 8,
        }
    }
}

/// The bounds that one shard has reached, beside those of its node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPressure {
    /// Its checkpoints don't keep up with its log.
    pub(crate) is_log_full: bool,
    /// Too much of its log lies above the last confirmed checkpoint.
    pub(crate) is_unconfirmed_full: bool,
    /// Too many commands wait for the end of a hand-over, or of a backup's hold.
    pub(crate) is_queue_full: bool,
}

impl WritePressure {
    /// Decides whether a leader on this node may queue another command.
    ///
    /// # Errors
    /// The refusal, which says when to retry.
    #[inline]
    pub(crate) fn admit(&self, kind: WriteKind, shard: ShardPressure) -> Result<(), Error> {
        match (self.disk.state, kind) {
            (DiskSpaceState::Enough, _) | (DiskSpaceState::DeletesOnly, WriteKind::Essential) => {}
            (DiskSpaceState::DeletesOnly, WriteKind::Grows) if self.disk.has_only_headroom => {
                return Err(disk_full_error(
                    "the node's disk is nearly full: until space is freed it accepts only deletes. A restart with \
                     `--merge-room false` lets puts use the space reserved for compaction, but deletes may then free \
                     nothing",
                ));
            }
            (DiskSpaceState::DeletesOnly, WriteKind::Grows) => {
                return Err(disk_full_error(
                    "the node's disk is nearly full: until space is freed it accepts only deletes",
                ));
            }
            (DiskSpaceState::Exhausted, _) => {
                return Err(disk_full_error(
                    "the node's disk is full: it accepts no writes and no deletes until space is freed by other means",
                ));
            }
        }

        let is_unconfirmed_full = self.is_retained_log_full || shard.is_unconfirmed_full;
        if self.are_memtables_full() || self.is_log_full || shard.is_log_full || is_unconfirmed_full {
            point!(RefusedForTables if self.are_memtables_full());
            point!(RefusedForLogFiles if self.is_log_full);
            point!(RefusedForLog if shard.is_log_full);
            point!(RefusedUnconfirmed if is_unconfirmed_full);
            let message = "the node is waiting for checkpoints to free its memtables and its log";
            return Err(Error::overloaded(message, RETRY_LATER_MS));
        }

        if shard.is_queue_full {
            let message = "the shard's leadership is being transferred or a backup is starting, \
                           and too many writes are already waiting";
            return Err(Error::overloaded(message, RETRY_SOON_MS));
        }
        if self.must_transfer_immediately() {
            point!(RefusedForLeaving);
            return Err(Error::not_applied(ErrorKind::NoQuorum, "the node is transferring its leaderships")
                .with(|detail| detail.retry_after_ms = Some(RETRY_SOON_MS)));
        }
        Ok(())
    }

    /// The bytes that writes may still add to the node's memory, if they are [scarce](scarce_budget).
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        if self.is_retained_log_full {
            return Some(0);
        }
        scarce_budget(self.tables_bytes, class.bound(settings.tables_bytes_max.saturating_sub(self.pinned_bytes)))
    }

    /// The bytes of bulk writes that the node's memory can bear in this tick.
    pub(crate) fn bulk_bytes_per_tick(&self, settings: &Settings) -> usize {
        let allowed = |bytes: usize, bytes_max: usize| {
            if bytes <= bytes_max / 2 {
                usize::MAX
            } else if bytes <= WriteClass::Bulk.bound(bytes_max) {
                // The leaders on other nodes fill the same memory meanwhile.
                (bytes_max - bytes).div_ceil(4)
            } else {
                0
            }
        };
        let for_tables = allowed(self.tables_bytes, settings.tables_bytes_max.saturating_sub(self.pinned_bytes));
        for_tables.min(allowed(self.unconfirmed_bytes, settings.kept_node_bytes_max))
    }

    /// Notes the bytes of all memtables. They hold for the whole turn, so that all shards of a turn are treated alike.
    pub(crate) fn begin_turn(&mut self, tables_bytes: usize, replicas: usize, settings: &Settings) {
        self.tables_bytes = tables_bytes;
        let bytes_max = settings.tables_bytes_max.saturating_sub(self.pinned_bytes);
        let due_bytes = bytes_max / 2;
        self.table_share_bytes = due_bytes / replicas.max(1);
        self.memtables = match tables_bytes {
            bytes if bytes < due_bytes => MemtableBudgetState::Enough,
            bytes if bytes < bytes_max => MemtableBudgetState::LessThanHalf,
            _ => MemtableBudgetState::Exhausted,
        };
    }

    pub(crate) fn record_pinned_bytes(&mut self, bytes: usize) {
        self.pinned_bytes = bytes;
    }

    /// The free space on the disk with which the node takes all writes, and has room for any merge.
    pub(crate) fn disk_bytes_wanted(&self, settings: &Settings) -> u64 {
        self.disk.bytes_wanted(self.tables_bytes, settings)
    }

    /// Notes the free space on the disk. Returns a notice if that ends puts, or allows them again.
    pub(crate) fn record_disk_free(&mut self, free_bytes: u64, settings: &Settings) -> Option<Notice> {
        let was_full = self.is_disk_full();
        self.disk.record_free_space(free_bytes, self.tables_bytes, settings);
        match (was_full, self.is_disk_full()) {
            (false, true) => Some(Notice::DiskLow { free_bytes }),
            (true, false) => Some(Notice::DiskEnough { free_bytes }),
            _ => None,
        }
    }

    /// Notes for how many ticks the log has owed a sync. Returns a notice if a stall begins or ends.
    pub(crate) fn record_sync_wait(&mut self, ticks: u64, settings: &Settings) -> Option<Notice> {
        let is_stalled = ticks >= settings.election_ticks;
        let was_stalled = std::mem::replace(&mut self.is_log_stalled, is_stalled);
        (was_stalled != is_stalled).then_some(if is_stalled { Notice::LogStalled } else { Notice::LogResumed })
    }

    /// Notes the size of the log on disk, which the log reports with each sync.
    pub(crate) fn record_log_report(&mut self, report: &LogReport, settings: &Settings) {
        self.disk.record_log_report(report);
        self.is_log_full = report.bytes > settings.log_bytes_max;
        self.can_log_shrink = report.can_shrink;
        self.log_full_ticks = 0;
    }

    /// Each tick: has an empty block written now and then while the log is past its bound, or takes room on a full disk.
    ///
    /// A log must be written to in order to shrink: a segment goes when a later block has said so, and the shards that
    /// pin the oldest one are reported with a block. While writes are refused there may be nothing else to write.
    pub(crate) fn tick_full_log(&mut self, batcher: &mut Batcher) {
        self.log_full_ticks += u64::from(self.is_log_full || (self.can_log_shrink && self.is_disk_full()));
        if self.log_full_ticks >= LOG_FULL_TICKS && batcher.is_idle() {
            point!(LogWrittenToShrink);
            self.log_full_ticks = 0;
            batcher.push(Vec::new());
        }
    }

    /// Notes the bytes of the entries that all replicas keep in memory. While bulk writes come, the node also counts
    /// the unconfirmed ones among them.
    ///
    /// Bulk writes at other leaders can carry a node past its bound, whatever it refuses itself. Its short writes still
    /// get the room that was kept for them.
    pub(crate) fn record_retained_bytes(
        &mut self,
        bytes: usize,
        unconfirmed_bytes: Option<usize>,
        settings: &Settings,
    ) {
        self.unconfirmed_bytes = unconfirmed_bytes.unwrap_or(0);

        let bytes_max = settings.kept_node_bytes_max;
        let reserve = unconfirmed_bytes.map_or(0, |_| bytes_max - WriteClass::Bulk.bound(bytes_max));
        let overdrawn = self.overdrawn_bytes.get().unwrap_or(0);
        self.overdrawn_bytes.set((bytes > bytes_max).then_some(overdrawn));
        self.is_retained_log_full = bytes > bytes_max && overdrawn >= reserve;
    }

    /// Charges a leader's new entry to the room for short writes, if the kept entries are past their bound.
    #[inline]
    pub(crate) fn record_proposed(&self, bytes: usize) {
        self.overdrawn_bytes.set(self.overdrawn_bytes.get().map(|overdrawn| overdrawn.saturating_add(bytes)));
    }

    pub(crate) fn record_sessions_bytes(&mut self, bytes: usize) {
        self.sessions_bytes = bytes;
    }

    /// Notes whether clients are unable to connect to the node.
    pub(crate) fn set_declines_leadership(&mut self, declines_leadership: bool) {
        self.declines_leadership = declines_leadership;
    }

    /// Notes whether the node is slow. Returns whether that is new.
    pub(crate) fn set_slow(&mut self, is_slow: bool) -> bool {
        std::mem::replace(&mut self.is_slow, is_slow) != is_slow
    }

    /// Notes that the node is about to stop.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Whether no replica of the node should lead, if another can.
    pub(crate) fn is_ineligible_to_lead(&self) -> bool {
        self.is_degraded() || self.is_slow
    }

    /// Whether the node takes no writes, or no new clients. That is worse than being slow.
    pub(crate) fn is_degraded(&self) -> bool {
        self.must_transfer_immediately() || self.declines_leadership || self.is_disk_full() || self.is_log_full
    }

    /// Whether quiescent replicas may stay so: none has to hand its leadership over, or to make a checkpoint. A slow
    /// node has no CPU time to spare, and keeps only its leaders awake.
    pub(crate) fn allows_quiescence(&self) -> bool {
        !self.is_degraded() && !self.needs_checkpoints()
    }

    /// Whether the node gives its leaderships away without delay: it is about to stop, or its log is stalled.
    pub(crate) fn must_transfer_immediately(&self) -> bool {
        self.is_stopping || self.is_log_stalled
    }

    /// Whether the memtables take half of their bound, so that checkpoints are due for the larger ones.
    pub(crate) fn needs_checkpoints(&self) -> bool {
        self.memtables != MemtableBudgetState::Enough
    }

    /// Whether a memtable of this size is one of those. A checkpoint of a small one would free little for its syncs.
    pub(crate) fn needs_checkpoint_of(&self, table_bytes: usize) -> bool {
        self.needs_checkpoints() && table_bytes >= self.table_share_bytes
    }

    /// Whether the memtables are at their bound. No replica applies entries then, until a checkpoint has freed one.
    pub(crate) fn are_memtables_full(&self) -> bool {
        self.memtables == MemtableBudgetState::Exhausted
    }

    /// Whether the disk has no room for puts.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk.is_full()
    }

    pub(crate) fn is_log_full(&self) -> bool {
        self.is_log_full
    }

    pub(crate) fn is_log_stalled(&self) -> bool {
        self.is_log_stalled
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow
    }

    pub(crate) fn declines_leadership(&self) -> bool {
        self.declines_leadership
    }

    pub(crate) fn sessions_bytes(&self) -> usize {
        self.sessions_bytes
    }
}

/// The room below a bound, if at most a quarter is left. Writes are then paced.
pub(crate) fn scarce_budget(bytes: usize, bytes_max: usize) -> Option<usize> {
    Some(bytes_max.saturating_sub(bytes)).filter(|room| *room <= bytes_max / 4)
}

fn disk_full_error(message: &'static str) -> Error {
    point!(RefusedForDisk);
    Error::not_applied(ErrorKind::DiskFull, message).with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS))
}
