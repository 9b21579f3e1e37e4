//! Checkpoints and checkpoint marks: how a shard's state is written to disk, compared between replicas, and used to
//! truncate the Raft log.
//!
//! # Why marks are needed
//!
//! Applied commands modify a memtable. A *checkpoint* freezes the memtable and flushes it to a file, so that a restart
//! doesn't have to replay the whole log. In standard Raft, each replica does this independently. No two checkpoints
//! then have the same index, so nothing detects a replica whose state was corrupted by a bug or faulty memory. If that
//! replica becomes the leader, it spreads its state to the others through snapshots, and the log that could have
//! corrected it is gone.
//!
//! Here, the leader instead proposes a *mark*, a command that changes nothing. Every replica freezes its memtable at
//! the point where it applies the mark. Identical logs produce identical states, so these checkpoints must have
//! identical digests.
//!
//! # Checkpoint lifecycle
//!
//! ```text
//!  due         a memtable or the log is large, or time has passed       checkpoint_if_due
//!   |          the leader proposes a mark; a follower requests one
//!  frozen      the mark is applied; writes go to a new memtable         checkpoint_at_mark
//!   |          the checkpoint thread writes, syncs and reads back
//!  durable     a restart can load it; its digest is sent to the others  checkpoint_durable
//!   |     `--> inserted: the key index has it, the memtable is freed    checkpoint_inserted
//!  agreed      a quorum of the voters reports the same digest           compare
//!   |          the checkpoint thread records that on disk
//!  confirmed   usable as a snapshot; the log can be truncated up to it  confirmation_persisted
//! ```
//!
//! [`super::marks`] compares the digests, and describes what happens if they differ.
//!
//! # What the log retains
//!
//! ```text
//!       boundary              confirmed          durable        applied   commit
//! truncated |  kept for followers |  not confirmed  |  in memtables |        |
//!  ---------+---------------------+-----------------+---------------+--------+-----> index
//! ```
//!
//! Entries after the newest *confirmed* checkpoint are never truncated. A replica whose state is outvoted, or a
//! follower whose leader has a wrong state, can therefore always restart from a state that a quorum agreed on. Up to
//! `kept_bytes_max` of earlier entries are also retained, so that a slightly lagging follower doesn't need a snapshot.
//! If confirmation is delayed, the log grows, and the leader rejects writes before memory runs out.
//!
//! # Replicas never wait for a mark
//!
//! A replica writes one checkpoint at a time. If it is still busy when the next mark arrives, it skips that mark,
//! because waiting would let a slow disk stop it from applying entries. If a replica reaches its limits and no mark
//! arrives, for example because there is no leader, it takes a checkpoint without one. That frees its memtable and
//! speeds up its next restart. It doesn't free any log, because other replicas are unlikely to have a checkpoint at the
//! same index to confirm it.

use super::{
    Fault, Machine, Phase,
    marks::{self, Outvoted, ReportOutcome},
};
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        configuration::Configuration,
        types::{Digest, LogIndex, NodeId, ShardId, Time},
    },
    replica::consensus::Consensus,
    state::{
        ShardState,
        memtable::FrozenMemtable,
        record::{Footer, StateHeader},
    },
    storage::log::record::{Boundary, Record},
    turn::{Context, WriteClass, message::MarkReport, scarce_budget, settings::Settings},
};

/// Number of ticks after which a checkpoint that ran out of disk space is retried.
const NO_SPACE_RETRY_TICKS: u64 = 20;
/// Number of ticks that a replica at its memtable or log size limit waits for a checkpoint mark in the Raft log. If
/// none arrives, the replica takes a checkpoint on its own.
const OVERDUE_TICKS: u64 = 4;
/// Grace period in microseconds after a checkpoint or a Raft log truncation, during which no new checkpoint is
/// requested to free log space. This is about how long a quorum takes to confirm a checkpoint, or the WAL to record a
/// truncation.
const PROGRESS_GRACE_MICROS: u64 = 200_000;

/// Limit on the log bytes applied since the last checkpoint, as a multiple of `checkpoint_log_bytes_max`. At this
/// limit, a replica whose state machine is loaded stops accepting entries.
const LOG_FULL_FACTOR: usize = 2;
/// Limit on the committed Raft log that a replica accumulates while its state machine isn't loaded, as a multiple of
/// `checkpoint_log_bytes_max`. At this limit, the replica stops accepting entries.
const STATELESS_LOG_FULL_FACTOR: usize = 3;

/// Minimum checkpoint size in bytes at which shards stagger their checkpoints to avoid writing them simultaneously.
/// Smaller checkpoints finish too quickly to need staggering.
const STAGGERED_BYTES_MIN: usize = 4 * 1024 * 1024;

/// Tracks a replica's checkpoints, and the counters that determine when the next one is due.
#[derive(Debug, Default)]
pub(super) struct CheckpointState {
    /// Whether a checkpoint is currently being written.
    is_writing: bool,
    waiting: Option<DeferredCheckpoint>,
    /// The log index of the newest durable checkpoint.
    newest: Option<LogIndex>,
    /// Number of ticks since the last checkpoint started.
    ticks: u64,
    /// Bytes of log entries applied since the last checkpoint started.
    log_bytes: usize,
    /// Whether a new checkpoint was requested, either to free the oldest WAL segment or for another replica that is
    /// lagging or has lost its state.
    is_wanted: bool,
    /// Whether a checkpoint was due when the replica last checked. It checks again the next time that the event loop
    /// processes it.
    is_due: bool,
    /// Whether the node asked for the Raft log to be truncated right up to the newest quorum-confirmed checkpoint,
    /// without keeping earlier entries for lagging followers. The node does this to free its oldest WAL segment, for
    /// example.
    is_truncation_requested: bool,
    /// When a checkpoint last finished or the Raft log was last truncated, on the steady clock.
    progress_at: Option<Time>,
    /// Number of consecutive ticks for which the memtable or the log has been at its size limit.
    full_ticks: u64,

    /// The digest of the newest checkpoint that this replica wrote or loaded.
    digest: Option<Digest>,
}

/// A checkpoint that failed because the disk was full, and is waiting to be retried.
#[derive(Debug)]
struct DeferredCheckpoint {
    table: FrozenMemtable,
    header: StateHeader,
    ticks_left: u64,
}

impl CheckpointState {
    pub(super) fn add_applied_bytes(&mut self, bytes: usize) {
        self.log_bytes += bytes;
    }

    pub(super) fn newest(&self) -> Option<LogIndex> {
        self.newest
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// Resets the count of applied log bytes, before the entries after a loaded checkpoint are replayed.
    pub(super) fn begin_replay(&mut self) {
        self.log_bytes = 0;
    }

    pub(super) fn lose_state(&mut self) {
        self.is_writing = false;
        self.waiting = None;
        self.newest = None;
    }

    /// Returns whether the active memtable, or the log applied since the last checkpoint, has reached its size limit.
    fn is_full(&self, state: &ShardState, settings: &Settings) -> bool {
        state.active_bytes() >= settings.memtable_bytes_max() || self.log_bytes >= settings.checkpoint_log_bytes_max()
    }

    /// Returns whether no checkpoint is due or waiting to be retried, so that a tick would only advance counters.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_due() && self.waiting.is_none()
    }

    /// Returns the number of ticks until the next time-based checkpoint is due, provided that the state has changed.
    pub(super) fn ticks_left(&self, checkpoint_ticks: u64) -> u64 {
        checkpoint_ticks.saturating_sub(self.ticks)
    }

    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Returns whether a checkpoint is due or was requested, and so may start soon.
    pub(super) fn is_due(&self) -> bool {
        self.is_due || self.is_wanted
    }
}

/// The checkpoint lifecycle, in order.
impl Machine {
    /// Advances the checkpoint timers, and retries any deferred checkpoint or state load. Called on every tick, before
    /// [`Self::checkpoint_if_due`].
    pub(crate) fn tick_checkpoints(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.checkpointing.ticks += 1;
        self.retry_deferred_checkpoint(cx);
        self.retry_load(consensus, cx);
        self.checkpointing.is_wanted |= self.marks.tick(self.is_disputed(), consensus, cx);
        self.retained.tick(!self.receiver.is_receiving() && self.loads.is_idle());
        if self.state().is_some_and(|state| self.checkpointing.is_full(state, cx.settings)) {
            // A replica at its limits waits a few ticks for a mark. After that, `checkpoint_if_due` proceeds without
            // one.
            self.checkpointing.full_ticks += 1;
            point!(MarkOverdue if self.checkpointing.full_ticks == OVERDUE_TICKS);
        }
    }

    /// Requests a checkpoint if one is due. Returns `true` if this replica is the leader and must now propose a mark,
    /// the log entry that makes all replicas take a checkpoint.
    ///
    /// If the replica is at its size limits and no mark has arrived, it starts a checkpoint on its own instead.
    #[must_use]
    pub(crate) fn checkpoint_if_due(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        // Raft may have needed a snapshot for a follower and found no suitable checkpoint.
        self.checkpointing.is_wanted |= consensus.log().take_snapshot_wanted();
        let Some(state) = self.phase.state() else { return false };
        let settings = cx.settings;
        let active = state.active_bytes();
        let log_bytes = self.checkpointing.log_bytes;

        // A checkpoint becomes due well before the limits are reached, so that its mark has time to commit.
        let share = |bytes_max: usize| due_bytes(bytes_max, settings.checkpoint_percent, self.shard);
        let has_grown = active >= share(settings.memtable_bytes_max())
            || cx.pressure.needs_checkpoint_of(active, log_bytes)
            || log_bytes >= share(settings.checkpoint_log_bytes_max())
            || self.checkpointing.ticks >= due_ticks(settings.checkpoint_ticks, active, self.shard);
        let is_changed = state.is_changed();
        // Other replicas may need a newer checkpoint even if the state hasn't changed.
        let is_due = (has_grown && is_changed) || self.checkpointing.is_wanted || self.marks.blocks_writes(consensus);

        let is_full = self.checkpointing.is_full(state, settings);
        if !is_full {
            self.checkpointing.full_ticks = 0;
        }
        let is_overdue = self.checkpointing.full_ticks >= OVERDUE_TICKS;
        self.checkpointing.is_due = is_due || is_full;

        if self.is_checkpoint_in_progress() {
            point!(CheckpointWaited if is_due && is_changed);
            return false;
        }

        // A checkpoint without a mark is a last resort. It frees memory, but other replicas have no digest to compare
        // it with. With full memtables the replica applies nothing, so it could never apply a mark.
        if is_changed && (cx.pressure.are_memtables_full() || is_overdue) {
            self.begin_checkpoint(cx);
            return false;
        }

        is_due && self.marks.request_mark(is_full, consensus, cx)
    }

    /// Starts a checkpoint after applying a mark, the log entry at which all replicas take the same checkpoint. Skips
    /// the mark if the previous checkpoint is still in progress.
    pub(crate) fn checkpoint_at_mark(&mut self, index: LogIndex, consensus: &Consensus, cx: &mut Context<'_>) {
        debug_assert_eq!(self.applied(), Some(index), "all replicas freeze their state right behind the mark's entry");
        self.marks.record_applied();
        if self.is_checkpoint_in_progress() {
            self.marks.skip(index, consensus, cx);
        } else {
            self.begin_checkpoint(cx);
        }
    }

    /// Freezes the current memtable and starts writing it as a checkpoint.
    fn begin_checkpoint(&mut self, cx: &mut Context<'_>) {
        debug_assert!(!self.is_checkpoint_in_progress(), "a replica writes one checkpoint at a time");
        let Phase::Live(state) = &mut self.phase else { return };

        // Entries are applied to a new memtable while the frozen one is being written, so the counters for the next
        // checkpoint start now rather than when this one is durable.
        let (table, header) = state.freeze();
        let checkpointing = &mut self.checkpointing;
        debug_assert!(checkpointing.newest <= Some(header.index), "the checkpoints of a state ascend");
        checkpointing.is_writing = true;
        checkpointing.is_wanted = false;
        checkpointing.ticks = 0;
        checkpointing.log_bytes = 0;
        self.write_checkpoint(table, header, cx);
    }

    /// Records a checkpoint that was synced and read back. Returns `false` if it belongs to a state that has since been
    /// discarded, in which case the next load determines which checkpoints exist.
    pub(crate) fn checkpoint_durable(&mut self, footer: &Footer, consensus: &Consensus) -> bool {
        // The state may have been lost or replaced by a snapshot while the checkpoint thread was writing.
        if self.state().is_none() || footer.header.index < consensus.log().boundary().index {
            point!(CheckpointOfALostState);
            return false;
        }
        self.record_checkpoint(footer);
        if let Some(place) = boundary_of(footer.header.index, &footer.header, consensus) {
            self.marks.add_checkpoint(place, footer.digest, consensus);
        }
        true
    }

    pub(super) fn record_checkpoint(&mut self, footer: &Footer) {
        self.checkpointing.digest = Some(footer.digest);
        // The initial state has no files, so it can't be sent as a snapshot.
        if self.initial.as_ref().is_none_or(|initial| footer.header.index > initial.index) {
            self.checkpointing.newest = Some(footer.header.index);
        }
    }

    /// Frees the frozen memtable of the checkpoint at `index`, now that its records are in the key index.
    pub(crate) fn checkpoint_inserted(&mut self, index: LogIndex, cx: &mut Context<'_>) {
        self.checkpointing.is_writing = false;
        self.checkpointing.progress_at = Some(cx.steady);
        if let Phase::Live(state) = &mut self.phase
            && let Some(table) = state.drop_frozen(index)
        {
            cx.start_job(CheckpointJob::Free { table });
        }
    }

    /// Schedules a retry of a checkpoint that failed because the disk was full. The memtable stays frozen, and the log
    /// entries that it covers are retained, until a retry succeeds.
    pub(crate) fn checkpoint_out_of_space(&mut self, table: FrozenMemtable, header: StateHeader) {
        // If there is no state, the checkpoint belongs to a state that was discarded.
        if self.checkpointing.is_writing && self.state().is_some() {
            point!(CheckpointHadNoSpace);
            self.checkpointing.waiting = Some(DeferredCheckpoint { table, header, ticks_left: NO_SPACE_RETRY_TICKS });
        }
    }

    fn retry_deferred_checkpoint(&mut self, cx: &mut Context<'_>) {
        let Some(mut waiting) = self.checkpointing.waiting.take() else { return };
        waiting.ticks_left -= 1;
        if waiting.ticks_left > 0 {
            self.checkpointing.waiting = Some(waiting);
        } else {
            self.write_checkpoint(waiting.table, waiting.header, cx);
        }
    }

    fn write_checkpoint(&self, table: FrozenMemtable, header: StateHeader, cx: &mut Context<'_>) {
        debug_assert!(self.checkpointing.is_writing, "a replica knows of the checkpoint that is written for it");
        cx.start_job(CheckpointJob::Write { shard: self.shard, replica: self.replica, table, header });
    }

    /// Handles another replica's report of its checkpoint digests.
    ///
    /// # Errors
    /// Fails if a quorum of the voters has a different state than this replica.
    pub(crate) fn handle_mark_report(
        &mut self,
        from: NodeId,
        report: MarkReport,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        if self.is_quarantined() {
            return Ok(());
        }
        match self.marks.handle_report(from, report, self.is_disputed(), consensus, cx) {
            ReportOutcome::Ignored => return Ok(()),
            ReportOutcome::Digests => {}
            ReportOutcome::WantsMark => self.request_checkpoint(),
        }
        self.compare(consensus, cx)
    }

    /// Records that the replica on node `from` lost its state and requested a copy. A replica without a state can't
    /// help confirm a checkpoint, so the remaining replicas' digests are compared again.
    ///
    /// # Errors
    /// Fails if a quorum of the voters has a different state than this replica.
    pub(crate) fn handle_state_request(
        &mut self,
        from: NodeId,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<(), Fault> {
        let Some(asker) = consensus.replica_on(from) else { return Ok(()) };
        self.marks.record_state_request(asker, cx.steady);
        self.compare(consensus, cx)
    }

    /// Compares this replica's checkpoint digests with those reported by the other replicas.
    ///
    /// # Errors
    /// Fails if a quorum of the voters has a different state than this replica.
    pub(crate) fn compare(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> Result<(), Fault> {
        if self.state().is_none() {
            return Ok(());
        }
        self.marks.compare(consensus, cx).map_err(|Outvoted| Fault::Outvoted)
    }

    /// Marks the checkpoint at `index` as confirmed and truncates the log. Called once it is recorded on disk that a
    /// quorum agrees on the checkpoint's digest.
    ///
    /// Truncating any earlier would be unsafe. A restart could lose the agreement, leaving the replica with neither log
    /// entries nor a snapshot to send to a lagging follower.
    pub(crate) fn confirmation_persisted(&mut self, index: LogIndex, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let Some(state) = self.phase.state() else { return };
        // `Marks` only keeps the newest few checkpoints. For an older one, rebuild the boundary from the log and the
        // state.
        let place = self.marks.finish_persisting(index).or_else(|| boundary_of(index, state.header(), consensus));
        if let Some(place) = place.filter(|place| consensus.confirmed_checkpoint() < Some(place.index)) {
            consensus.log_mut().set_checkpoint(place);
            self.truncate_log(consensus, cx);
        }
    }

    /// Returns whether a new checkpoint can't start yet, because one is in progress or the replica has no state.
    pub(crate) fn is_checkpoint_in_progress(&self) -> bool {
        self.checkpointing.is_writing || self.state().is_none_or(ShardState::has_frozen)
    }

    /// Returns the size in bytes of the log entries that were applied since the last checkpoint started.
    pub(crate) fn log_growth_bytes(&self) -> usize {
        self.checkpointing.log_bytes
    }

    /// Requests a new checkpoint, for example because another replica needs one or to free WAL space.
    pub(crate) fn request_checkpoint(&mut self) {
        self.checkpointing.is_wanted = true;
    }

    /// Truncates the Raft log up to the newest quorum-confirmed checkpoint, except for entries that a snapshot receiver
    /// still needs.
    ///
    /// Also requests a new checkpoint, so that more can be truncated. That is skipped if the log was just truncated or
    /// is about to be, which may free enough space. If it doesn't, the node calls this method again.
    pub(crate) fn truncate_log_to_checkpoint(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let was_requested = std::mem::replace(&mut self.checkpointing.is_truncation_requested, true);
        self.truncate_log(consensus, cx);

        let checkpointing = &mut self.checkpointing;
        let is_recent = checkpointing.progress_at.is_some_and(|at| cx.steady.micros_since(at) < PROGRESS_GRACE_MICROS);
        let is_shrinking = checkpointing.is_writing || is_recent;

        // A node that rejects writes may never write another WAL block, and so may never call this again.
        checkpointing.is_wanted |= !is_shrinking || cx.pressure.is_degraded();
        // A regular checkpoint must still retain some log for a follower that is slightly behind.
        checkpointing.is_truncation_requested &= was_requested || checkpointing.is_wanted;
    }

    /// Truncates the Raft log as far as possible, because the node retains too much log in memory or on disk. This also
    /// discards the entries that a snapshot receiver needs to catch up, so that receiver will need another snapshot.
    pub(crate) fn force_truncate_log(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        self.retained.release_logs_below(consensus.confirmed_checkpoint());
        self.truncate_log_to_checkpoint(consensus, cx);
    }

    /// Truncates the Raft log, at most up to the newest quorum-confirmed checkpoint. Keeps some earlier entries for
    /// lagging followers if the size limits allow, and always keeps those that a snapshot receiver needs.
    fn truncate_log(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let Some(checkpoint) = consensus.confirmed_checkpoint() else { return };
        let Phase::Live(state) = &mut self.phase else { return };

        // Retain some entries before the checkpoint, so that a slightly lagging follower doesn't need a snapshot. After
        // `truncate_log_to_checkpoint`, those are truncated too.
        let target = if self.checkpointing.is_truncation_requested {
            checkpoint
        } else {
            consensus.log().index_with_bytes_above(cx.settings.kept_bytes_max, checkpoint)
        };
        // A replica that is receiving a snapshot needs the entries that follow it. Without them, it would need another
        // snapshot.
        let retained = self.retained.lowest();
        point!(LogKeptForASnapshot if retained.is_some_and(|retained| retained < target));
        let target = retained.map_or(target, |retained| target.min(retained));

        // A restart that finds no checkpoint takes its configuration from the boundary, so this must be the
        // configuration at that index rather than the current one.
        let configuration = configuration_at(state.header(), target).unwrap_or(consensus.configuration()).clone();
        if let Some(boundary) = consensus.log_mut().compact(target, || configuration) {
            assert!(boundary.index <= checkpoint, "only log that a confirmed checkpoint covers is given up");
            assert!(boundary.index <= state.applied().0, "no entry is given up before it is applied");
            point!(LogPinned if self.checkpointing.is_truncation_requested);
            self.checkpointing.is_truncation_requested = false;
            self.checkpointing.progress_at = Some(cx.steady);
            state.discard_configurations_before(boundary.index);
            // Nothing waits for this record. Until it is synced, a restart merely recovers more log than it needs.
            cx.outbox.batcher.push(vec![Record::Boundary { shard: self.shard, boundary }]);
        }
    }

    /// Returns the number of bytes that writes of this class may still add to the in-memory Raft log. Returns `None`
    /// while [more than a quarter](scarce_budget) of the log's budget is free, since writes then don't need to be
    /// throttled.
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        if self.marks.is_unconfirmed_full() {
            return Some(0);
        }
        scarce_budget(self.checkpointing.log_bytes, class.bound(LOG_FULL_FACTOR * settings.checkpoint_log_bytes_max()))
    }

    /// Returns whether the Raft log has capacity for a bulk write of `bytes` bytes. Entries that aren't applied yet
    /// count as used space, because even a few large ones can fill the log.
    pub(crate) fn has_budget_for_bulk(
        &self,
        unproposed: usize,
        bytes: usize,
        consensus: &Consensus,
        settings: &Settings,
    ) -> bool {
        let log = consensus.log();
        let unapplied = self.applied().map_or(0, |applied| log.bytes() - log.bytes_up_to(applied));
        let used = self.checkpointing.log_bytes + unapplied + unproposed;

        // Until a checkpoint is due, waiting wouldn't free any capacity, so admit a write of any size.
        let due_bytes = settings.checkpoint_log_bytes_max();
        let fits = used < due_bytes || used + bytes <= WriteClass::Bulk.bound(LOG_FULL_FACTOR * due_bytes);
        fits && marks::has_budget_for_bulk(unproposed, consensus, settings)
    }

    /// Returns whether the in-memory Raft log has reached its size limit, because checkpoints can't keep up or there is
    /// no state to checkpoint.
    ///
    /// Only committed entries count. The leader limits uncommitted entries separately, and rejecting entries because of
    /// them could keep them uncommitted forever.
    pub(crate) fn is_log_full(&self, consensus: &Consensus, cx: &Context<'_>) -> bool {
        let kept = cx.settings.checkpoint_log_bytes_max();
        match self.state() {
            Some(_) => self.checkpointing.log_bytes >= LOG_FULL_FACTOR * kept,
            // All of a node's replicas can be without a state at once, so there is no spare memory for them.
            None => {
                let bytes_max = STATELESS_LOG_FULL_FACTOR * (kept - cx.settings.spare_bytes_max);
                consensus.log().bytes_up_to(consensus.applicable_index()) >= bytes_max
            }
        }
    }
}

/// Returns the size in bytes at which a checkpoint of `shard` becomes due, which is about `percent` percent of
/// `bytes_max`.
///
/// The threshold varies between shards by up to 20% in either direction, so that evenly loaded shards don't all write
/// their checkpoints simultaneously. That would saturate the disk for seconds, and free more WAL segments than can be
/// kept for reuse.
fn due_bytes(bytes_max: usize, percent: usize, shard: ShardId) -> usize {
    let bytes = bytes_max * percent / 100;
    if bytes < STAGGERED_BYTES_MIN {
        return bytes;
    }
    (bytes / 100 * stagger_percent(shard)).min(bytes_max)
}

/// Returns the number of ticks after which a checkpoint of `shard` becomes due, if its memtable has `active_bytes`.
/// Large checkpoints are due up to a third earlier than `ticks_max`, for the same reason as in [`due_bytes`].
fn due_ticks(ticks_max: u64, active_bytes: usize, shard: ShardId) -> u64 {
    if active_bytes < STAGGERED_BYTES_MIN {
        return ticks_max;
    }
    ticks_max.saturating_mul(stagger_percent(shard) as u64) / 120
}

/// Returns a number from 80 to 120 for each shard. Stepping by the golden ratio spreads any range of consecutive shards
/// evenly.
fn stagger_percent(shard: ShardId) -> usize {
    80 + (shard.0 % 41) as usize * 25 % 41
}

/// Returns the log boundary (index, term and configuration) for this replica's checkpoint at `index`, or `None` if the
/// term at that index is unknown.
pub(super) fn boundary_of(index: LogIndex, header: &StateHeader, consensus: &Consensus) -> Option<Boundary> {
    let term = if index == header.index { Some(header.term) } else { consensus.log().term_at(index) }?;
    let configuration = configuration_at(header, index).unwrap_or(consensus.configuration()).clone();
    Some(Boundary { index, term, configuration })
}

fn configuration_at(header: &StateHeader, index: LogIndex) -> Option<&Configuration> {
    header.configurations.iter().rev().find(|(from, _)| *from <= index).map(|(_, configuration)| configuration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checkpoints_of_twelve_shards_are_due_at_different_sizes_within_the_bound() {
        let mut due: Vec<_> = (1..=12).map(|shard| due_bytes(20_000_000, 50, ShardId(shard))).collect();
        due.sort_unstable();

        assert!(due.is_sorted_by(|smaller, larger| smaller + 200_000 <= *larger), "{due:?}");
        assert!(due.iter().all(|bytes| (8_000_000..=12_000_000).contains(bytes)), "{due:?}");
        assert!((1..=12).all(|shard| due_bytes(20_000_000, 100, ShardId(shard)) <= 20_000_000));
    }

    #[test]
    fn large_checkpoints_of_twelve_shards_are_due_at_different_times_within_the_bound() {
        let mut due: Vec<_> = (1..=12).map(|shard| due_ticks(1_200, STAGGERED_BYTES_MIN, ShardId(shard))).collect();
        due.sort_unstable();

        assert!(due.is_sorted_by(|earlier, later| earlier + 20 <= *later), "{due:?}");
        assert!(due.iter().all(|ticks| (800..=1_200).contains(ticks)), "{due:?}");
        assert_eq!(due_ticks(1_200, STAGGERED_BYTES_MIN - 1, ShardId(1)), 1_200);
    }
}
