//! Backpressure: the conditions under which a node rejects writes or transfers its leaderships away. These are a full
//! disk, a full or stalled WAL, full memtables, being slow, and shutting down.
//!
//! The node records its measurements here, and every replica checks them before it queues a write.

use std::cell::Cell;

use super::{
    batcher::Batcher,
    disk_space::{DiskSpace, DiskSpaceState},
    io::Notice,
    settings::Settings,
    write_stall::{StallCause, WriteStall},
};
use crate::{
    model::{
        error::{Error, ErrorKind, RETRY_LATER_MS, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        types::ShardId,
    },
    storage::log::record::LogReport,
};

/// Interval in ticks at which empty blocks are written to an otherwise idle WAL while it needs to shrink.
const LOG_FULL_TICKS: u64 = 20;

/// Tracks how close a node is to its resource limits, in order to apply backpressure to writes.
#[derive(Debug, Default)]
pub(crate) struct WritePressure {
    pub(crate) disk: DiskSpace,
    /// Whether the WAL's segments exceed `log_bytes_max`.
    is_log_full: bool,
    /// Whether another append would shrink the WAL on a full disk. See [`LogReport::can_shrink`].
    can_log_shrink: bool,
    /// Number of ticks since the WAL last reported its size, counted only while the WAL needs to shrink. At
    /// `LOG_FULL_TICKS`, an empty block is written, because the WAL only shrinks when it is written to.
    log_full_ticks: u64,
    /// Whether a WAL sync has been pending for at least an election timeout.
    is_log_stalled: bool,
    /// Whether the Raft log entries retained in memory have reached the node's limit. They can't be released until a
    /// majority of replicas confirms a checkpoint that covers them. Other nodes retain the same entries, so a
    /// leadership transfer would not help.
    is_retained_log_full: bool,
    /// Size in bytes of the Raft log entries that are not yet covered by a checkpoint that a majority has confirmed, as
    /// of the last tick. It is zero unless a stream of large writes is arriving.
    unconfirmed_bytes: usize,
    /// Number of bytes that this node's leaders have proposed since the node exceeded its memory limit for Raft log
    /// entries. `None` while the node is within that limit.
    overdrawn_bytes: Cell<Option<usize>>,
    is_stopping: bool,
    /// Whether the node can't serve clients properly, for example due to an expired certificate or lost files. It then
    /// transfers its leaderships away, but accepts writes until it has done so.
    declines_leadership: bool,
    /// Whether the node's peers consider it slow. It then transfers its leaderships away, but accepts writes until it
    /// has done so.
    is_slow: bool,
    /// Total size of all shards' memtables at the start of the turn, in bytes.
    tables_bytes: usize,
    /// Memory in bytes that is only kept alive by open read snapshots. It is subtracted from the memtable budget.
    pinned_bytes: usize,
    memtables: MemtableBudgetState,
    /// Half of the node's memtable budget (`tables_bytes_max`) divided by the number of replicas, in bytes. Under
    /// memory pressure, memtables of at least this size are checkpointed.
    table_share_bytes: usize,
    /// If the Raft logs have grown by half of the node's limit since their last checkpoints: each replica's equal share
    /// of that half, in bytes. Logs that have grown by at least this much are checkpointed.
    log_share_bytes: Option<usize>,
    /// The shard that needs the oldest WAL segment, while the WAL is too large.
    oldest_in_wal: ShardId,
    /// The shard with the largest Raft log, as of the last tick on which memory was scarce.
    largest_log: ShardId,
    /// The shard with the largest memtables, as of the last tick on which memory was scarce.
    largest_memtable: ShardId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum MemtableBudgetState {
    #[default]
    Enough,
    LessThanHalf,
    Exhausted,
}

/// Classifies a command by whether it may use the part of the disk reserve that is set aside for deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    /// The command stores a value, and is rejected when the disk is nearly full.
    Grows,
    /// The command frees space, or must keep working when the disk is nearly full. Examples are deletes, renewals, new
    /// sessions and cluster changes.
    Essential,
}

/// Classifies a write as ordinary or bulk. Only ordinary writes may fill the node's memory limits completely. The class
/// is assigned by the node's pacer, which throttles writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteClass {
    Ordinary,
    /// A large write that is part of a bulk load. It may not use the last part of any memory limit, which is reserved
    /// for ordinary writes.
    Bulk,
}

impl WriteClass {
    /// Returns how much of a memory limit of `bytes_max` bytes is available to writes of this class.
    #[inline]
    pub(crate) fn bound(self, bytes_max: usize) -> usize {
        match self {
            Self::Ordinary => bytes_max,
            Self::Bulk => bytes_max - bytes_max / 8,
        }
    }
}

/// The per-shard limits that one shard has reached, in addition to the node-wide limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPressure {
    pub(crate) id: ShardId,
    /// Whether too much of the shard's Raft log has accumulated since its last checkpoint.
    pub(crate) is_log_full: bool,
    /// Whether too much of the shard's Raft log is not yet covered by a checkpoint that a majority of replicas has
    /// confirmed.
    pub(crate) is_unconfirmed_full: bool,
    /// Whether too many commands are queued, waiting for a leadership transfer or a backup's write pause to finish.
    pub(crate) is_queue_full: bool,
}

impl WritePressure {
    /// Checks whether a leader on this node may queue another command.
    ///
    /// # Errors
    /// Returns the error with which to reject the command, which includes a retry delay.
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

        let is_shard_full = shard.is_log_full || shard.is_unconfirmed_full;
        let of_shard = is_shard_full.then_some(WriteStall { cause: StallCause::ShardLog, shard: shard.id });
        if let Some(stall) = self.write_stall().or(of_shard) {
            point!(RefusedForTables if self.are_memtables_full());
            point!(RefusedForLogFiles if self.is_log_full);
            point!(RefusedForLog if shard.is_log_full);
            point!(RefusedUnconfirmed if self.is_retained_log_full || shard.is_unconfirmed_full);
            return Err(Error::overloaded(format!("{stall}; if this persists, run `kv doctor`"), RETRY_LATER_MS));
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

    /// Returns the node-wide limit that rejects the writes of all shards, if one is reached.
    #[inline]
    pub(crate) fn write_stall(&self) -> Option<WriteStall> {
        let (cause, shard) = if self.is_log_full {
            (StallCause::Wal, self.oldest_in_wal)
        } else if self.is_retained_log_full {
            (StallCause::RaftLogs, self.largest_log)
        } else if self.are_memtables_full() {
            (StallCause::Memtables, self.largest_memtable)
        } else {
            return None;
        };
        Some(WriteStall { cause, shard })
    }

    /// Records which shards use the most memory, so that a [`WriteStall`] can name them.
    pub(crate) fn record_largest(&mut self, largest_log: ShardId, largest_memtable: ShardId) {
        self.largest_log = largest_log;
        self.largest_memtable = largest_memtable;
    }

    /// If the node's memory is [scarce](scarce_budget), returns the number of bytes that writes of this class may still
    /// add. Returns `None` if there is plenty of memory.
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        if self.is_retained_log_full {
            return Some(0);
        }
        scarce_budget(self.tables_bytes, class.bound(settings.tables_bytes_max.saturating_sub(self.pinned_bytes)))
    }

    /// Returns the number of bytes of bulk writes that the node's memory can absorb in this tick.
    pub(crate) fn bulk_bytes_per_tick(&self, settings: &Settings) -> usize {
        let allowed = |bytes: usize, bytes_max: usize| {
            if bytes <= bytes_max / 2 {
                usize::MAX
            } else if bytes <= WriteClass::Bulk.bound(bytes_max) {
                // Only allow part of the free memory, because leaders on other nodes are filling it at the same time.
                (bytes_max - bytes).div_ceil(4)
            } else {
                0
            }
        };
        let for_tables = allowed(self.tables_bytes, settings.tables_bytes_max.saturating_sub(self.pinned_bytes));
        for_tables.min(allowed(self.unconfirmed_bytes, settings.kept_node_bytes_max))
    }

    /// Records the total size of all memtables at the start of a turn. The value is used for the whole turn, so that
    /// all shards are treated equally.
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

    /// Returns the free disk space in bytes that the node needs in order to accept all writes and run any compaction.
    pub(crate) fn disk_bytes_wanted(&self, settings: &Settings) -> u64 {
        self.disk.bytes_wanted(self.tables_bytes, settings)
    }

    /// Records the free disk space. Returns a notice if this causes the node to stop or resume accepting puts.
    pub(crate) fn record_disk_free(&mut self, free_bytes: u64, settings: &Settings) -> Option<Notice> {
        let was_full = self.is_disk_full();
        self.disk.record_free_space(free_bytes, self.tables_bytes, settings);
        match (was_full, self.is_disk_full()) {
            (false, true) => Some(Notice::DiskLow { free_bytes }),
            (true, false) => Some(Notice::DiskEnough { free_bytes }),
            _ => None,
        }
    }

    /// Records the number of ticks for which a WAL sync has been pending. Returns a notice if a stall starts or ends.
    pub(crate) fn record_sync_wait(&mut self, ticks: u64, settings: &Settings) -> Option<Notice> {
        let is_stalled = ticks >= settings.election_ticks;
        let was_stalled = std::mem::replace(&mut self.is_log_stalled, is_stalled);
        (was_stalled != is_stalled).then_some(if is_stalled { Notice::LogStalled } else { Notice::LogResumed })
    }

    /// Records the WAL's size on disk, which the WAL reports after each sync.
    pub(crate) fn record_log_report(&mut self, report: &LogReport, settings: &Settings) {
        self.disk.record_log_report(report);
        self.is_log_full = report.bytes > settings.log_bytes_max;
        self.oldest_in_wal = report.pinned_by.first().copied().unwrap_or(self.oldest_in_wal);
        self.can_log_shrink = report.can_shrink;
        self.log_full_ticks = 0;
    }

    /// Periodically queues an empty WAL block while the WAL needs to shrink. That is the case if it exceeds its size
    /// limit, or could release space on a full disk. Called on every tick.
    ///
    /// The WAL only shrinks when it is written to, and there may be no other writes while clients are being rejected.
    /// An append is needed for two reasons: it records that a segment can be recycled, and it makes the WAL report
    /// which shards still need the oldest segment.
    pub(crate) fn tick_full_log(&mut self, batcher: &mut Batcher) {
        self.log_full_ticks += u64::from(self.is_log_full || (self.can_log_shrink && self.is_disk_full()));
        if self.log_full_ticks >= LOG_FULL_TICKS && batcher.is_idle() {
            point!(LogWrittenToShrink);
            self.log_full_ticks = 0;
            batcher.push(Vec::new());
        }
    }

    /// Records the total size of the Raft log entries that the node's replicas hold in memory. `unconfirmed_bytes` is
    /// only given during a bulk load. It is the size of the entries that no quorum-confirmed checkpoint covers yet.
    ///
    /// A bulk load on other nodes' leaders can push this node over its memory limit through replication alone. Small
    /// writes to this node's leaders are then still accepted, until they have used up the memory reserved for them.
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

    /// Records the total number of bytes by which the Raft logs of the node's replicas have grown since their last
    /// checkpoints.
    pub(crate) fn record_log_growth(&mut self, bytes: usize, replicas: usize, settings: &Settings) {
        let due_bytes = settings.kept_node_bytes_max / 2;
        self.log_share_bytes = (bytes > due_bytes).then_some(due_bytes / replicas.max(1));
    }

    /// Records that a leader on this node proposed an entry of `bytes` bytes. If the node is over its memory limit for
    /// Raft log entries, the entry counts against the reserve for small writes. Otherwise this does nothing.
    #[inline]
    pub(crate) fn record_proposed(&self, bytes: usize) {
        self.overdrawn_bytes.set(self.overdrawn_bytes.get().map(|overdrawn| overdrawn.saturating_add(bytes)));
    }

    /// Sets whether the node avoids leadership because it can't serve clients properly.
    pub(crate) fn set_declines_leadership(&mut self, declines_leadership: bool) {
        self.declines_leadership = declines_leadership;
    }

    /// Sets whether the node is considered slow. Returns whether the value changed.
    pub(crate) fn set_slow(&mut self, is_slow: bool) -> bool {
        std::mem::replace(&mut self.is_slow, is_slow) != is_slow
    }

    /// Records that the node is about to shut down.
    pub(crate) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Returns whether the node's replicas should avoid leadership whenever another replica can lead.
    pub(crate) fn is_ineligible_to_lead(&self) -> bool {
        self.is_degraded() || self.is_slow
    }

    /// Returns whether the node is unable to accept writes or new clients. This is more severe than being slow.
    pub(crate) fn is_degraded(&self) -> bool {
        self.must_transfer_immediately() || self.declines_leadership || self.is_disk_full() || self.is_log_full
    }

    /// Returns whether idle replicas may stay quiescent, which is the case unless they have to transfer leadership or
    /// take checkpoints. A node that is merely slow still allows quiescence, because it has no CPU time to spare. Only
    /// its leaders are kept awake.
    pub(crate) fn allows_quiescence(&self) -> bool {
        !self.is_degraded() && !self.needs_checkpoints() && self.log_share_bytes.is_none()
    }

    /// Returns whether the node must transfer its leaderships immediately, because it is shutting down or its WAL is
    /// stalled.
    pub(crate) fn must_transfer_immediately(&self) -> bool {
        self.is_stopping || self.is_log_stalled
    }

    /// Returns whether the memtables use at least half of their budget, in which case the larger ones should be
    /// checkpointed.
    pub(crate) fn needs_checkpoints(&self) -> bool {
        self.memtables != MemtableBudgetState::Enough
    }

    /// Returns whether a replica should take a checkpoint to relieve memory pressure, given the size of its memtable
    /// and the growth of its Raft log since its last checkpoint. Replicas that use little memory are skipped, because
    /// their checkpoints would free little for the fsyncs that they cost.
    pub(crate) fn needs_checkpoint_of(&self, table_bytes: usize, log_bytes: usize) -> bool {
        (self.needs_checkpoints() && table_bytes >= self.table_share_bytes)
            || self.log_share_bytes.is_some_and(|share| log_bytes >= share)
    }

    /// Returns whether the memtables have reached their limit. If so, no replica applies entries until a checkpoint
    /// frees a memtable.
    pub(crate) fn are_memtables_full(&self) -> bool {
        self.memtables == MemtableBudgetState::Exhausted
    }

    /// Returns whether the disk is too full to accept puts.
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
}

/// Returns the remaining part of a memory limit if it is low enough that writes must be throttled, or `None` otherwise.
/// Low means that at most a quarter of `bytes_max` is left after subtracting `bytes`.
pub(crate) fn scarce_budget(bytes: usize, bytes_max: usize) -> Option<usize> {
    Some(bytes_max.saturating_sub(bytes)).filter(|remaining| *remaining <= bytes_max / 4)
}

fn disk_full_error(message: &'static str) -> Error {
    point!(RefusedForDisk);
    Error::not_applied(ErrorKind::DiskFull, message).with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS))
}
