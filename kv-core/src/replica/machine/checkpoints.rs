//! Checkpoints and marks: how a shard's state reaches the disk, is compared between replicas, and frees the log.
//!
//! # Why there are marks
//!
//! Applied commands change a memtable. A *checkpoint* freezes it and writes it to a file, so that a start need not
//! replay the whole log. In plain Raft each replica does that whenever it likes. But then no two checkpoints are of the
//! same index, and nobody notices a replica whose state a bug or a bad memory cell has changed. If that replica leads,
//! it copies its state to the others as a snapshot, and the log that could have corrected it is gone.
//!
//! So here the leader proposes a *mark*, a command that changes nothing. Every replica that applies it freezes its
//! memtable right there. Equal logs give equal states, so the digests of these checkpoints must be equal.
//!
//! # The life of a checkpoint
//!
//! ```text
//!  due         a memtable or the log is large, or time has passed       checkpoint_if_due
//!   |          the leader proposes a mark; a follower requests one
//!  frozen      the mark is applied; writes go on in a new memtable      pass_mark
//!   |          the checkpoint thread writes, syncs and reads back
//!  durable     a start can load it; its digest goes to the others       checkpoint_durable
//!   |     `--> inserted: the key index has it, the memtable is freed    checkpoint_inserted
//!  agreed      a majority of the voters reports the same digest         compare
//!   |          the checkpoint thread notes that on the disk
//!  confirmed   it may be sent as a snapshot, and the log below may go   confirmation_noted
//! ```
//!
//! [`super::marks`] compares the digests, and says what happens if they differ.
//!
//! # What the log keeps
//!
//! ```text
//!       boundary              confirmed          durable        applied   commit
//!  given up |  kept for followers |  not confirmed  |  in memtables |        |
//!  ---------+---------------------+-----------------+---------------+--------+-----> index
//! ```
//!
//! Nothing above the newest *confirmed* checkpoint is given up. So a replica whose state is outvoted, or a follower of
//! a leader whose state is wrong, can always begin again from a state that a majority has vouched for. Below it, up to
//! `kept_bytes_max` stay, so that a follower that lags a little needs no snapshot. If confirmation is late, the log
//! grows, and the leader refuses writes before memory runs out.
//!
//! # No replica waits for a mark
//!
//! A replica writes one checkpoint at a time. If it is still busy when the next mark comes, it skips that mark: to wait
//! would let one slow disk stop it from applying. And a replica that is at its bounds while no mark comes, perhaps
//! since there is no leader, makes a checkpoint without one. That frees its memtable and shortens its next start. It
//! frees no log, since hardly any other replica has a checkpoint at that index to agree with.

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

/// A checkpoint for which there was no room is tried again after so many ticks.
const NO_SPACE_RETRY_TICKS: u64 = 20;
/// Ticks at its bounds after which a replica makes a checkpoint without a mark.
const OVERDUE_TICKS: u64 = 4;
/// The time in which a new checkpoint is usually confirmed, or the log on disk learns of entries that were given up.
const PROGRESS_GRACE_MICROS: u64 = 200_000;

/// A replica with a state takes no more entries once so many times `checkpoint_log_bytes_max` are applied since
/// its last checkpoint.
const LOG_FULL_FACTOR: usize = 2;
/// The same for a replica without a state, which counts all committed entries that it keeps.
const STATELESS_LOG_FULL_FACTOR: usize = 3;

/// Smaller checkpoints end too soon to be worth staggering.
const STAGGERED_BYTES_MIN: usize = 4 * 1024 * 1024;

/// A replica's own checkpoints, and the counters by which the next one becomes due.
#[derive(Debug, Default)]
pub(super) struct CheckpointState {
    /// A checkpoint is being written.
    is_writing: bool,
    waiting: Option<DeferredCheckpoint>,
    /// The index of the newest durable checkpoint.
    newest: Option<LogIndex>,
    /// Ticks since the last checkpoint began.
    ticks: u64,
    /// Log bytes applied since the last checkpoint began.
    log_bytes: usize,
    /// A follower, a peer without state or the log's oldest segment needs a newer checkpoint.
    is_wanted: bool,
    /// At the last look a checkpoint was due. The next turn that touches the replica looks again.
    is_due: bool,
    /// The shard keeps the log's oldest segment, which is to be freed: no entries behind the checkpoint are kept.
    is_pinned: bool,
    /// When a checkpoint last ended, or the log last shrank, on the steady clock.
    progress_at: Option<Time>,
    /// Ticks in a row at its bounds.
    full_ticks: u64,

    /// The digest of the newest checkpoint that was made or loaded here.
    digest: Option<Digest>,
}

/// A checkpoint that has found the disk full.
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

    /// The log above the checkpoint is applied again: it counts from here.
    pub(super) fn begin_replay(&mut self) {
        self.log_bytes = 0;
    }

    pub(super) fn lose_state(&mut self) {
        self.is_writing = false;
        self.waiting = None;
        self.newest = None;
    }

    /// Whether the active memtable, or the log since the last checkpoint, is at its bound.
    fn is_full(&self, state: &ShardState, settings: &Settings) -> bool {
        state.active_bytes() >= settings.active_bytes_max || self.log_bytes >= settings.checkpoint_log_bytes_max()
    }

    /// Whether a tick would only count.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_due() && self.waiting.is_none()
    }

    /// Ticks until a changed state is due for a checkpoint by its age.
    pub(super) fn ticks_left(&self, checkpoint_ticks: u64) -> u64 {
        checkpoint_ticks.saturating_sub(self.ticks)
    }

    pub(super) fn advance_ticks(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Whether a checkpoint is due, and may soon begin.
    pub(super) fn is_due(&self) -> bool {
        self.is_due || self.is_wanted
    }
}

/// The life of a checkpoint, in its order.
impl Machine {
    /// Each tick, before [`Self::checkpoint_if_due`]: counts it, and retries what was put off.
    pub(crate) fn tick_checkpoints(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        self.checkpointing.ticks += 1;
        self.retry_deferred_checkpoint(cx);
        self.retry_load(consensus, cx);
        self.checkpointing.is_wanted |= self.marks.tick(self.is_disputed(), consensus, cx);
        self.retained.tick(!self.receiver.is_receiving() && self.loads.is_idle());
        if self.state().is_some_and(|state| self.checkpointing.is_full(state, cx.settings)) {
            // A replica at its bounds waits a few ticks for a mark. Then `checkpoint_if_due` goes on without one.
            self.checkpointing.full_ticks += 1;
            point!(MarkOverdue if self.checkpointing.full_ticks == OVERDUE_TICKS);
        }
    }

    /// Seeks a mark if a checkpoint is due, and begins one without a mark if the replica is at its bounds and no mark
    /// came. True if this leader must propose a mark.
    #[must_use]
    pub(crate) fn checkpoint_if_due(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> bool {
        // raft may have found no checkpoint that it could send to a follower.
        self.checkpointing.is_wanted |= consensus.log().take_snapshot_wanted();
        let Some(state) = self.phase.state() else { return false };
        let settings = cx.settings;
        let active = state.active_bytes();
        let log_bytes = self.checkpointing.log_bytes;

        // A checkpoint is due well before the bounds, so that its mark has time to commit.
        let share = |bytes_max: usize| due_bytes(bytes_max, settings.checkpoint_percent, self.shard);
        let has_grown = active >= share(settings.active_bytes_max)
            || cx.pressure.needs_checkpoint_of(active)
            || log_bytes >= share(settings.checkpoint_log_bytes_max())
            || self.checkpointing.ticks >= settings.checkpoint_ticks;
        let is_changed = state.is_changed();
        // Others may need a newer checkpoint even of a state that has not changed.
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

        // A checkpoint without a mark is the last resort: it frees memory, but other replicas have no digest to compare
        // it with. With full memtables the replica applies nothing, so no mark could ever reach its state.
        if is_changed && (cx.pressure.are_memtables_full() || is_overdue) {
            self.begin_checkpoint(cx);
            return false;
        }

        is_due && self.marks.request_mark(is_full, consensus, cx)
    }

    /// A mark was just applied: freezes the state here, unless the last checkpoint is still being written.
    pub(crate) fn checkpoint_at_mark(&mut self, index: LogIndex, consensus: &Consensus, cx: &mut Context<'_>) {
        debug_assert_eq!(self.applied(), Some(index), "all replicas freeze their state right behind the mark's entry");
        self.marks.record_applied();
        if self.is_checkpoint_in_progress() {
            self.marks.skip(index, consensus, cx);
        } else {
            self.begin_checkpoint(cx);
        }
    }

    /// Freezes the state as it is and has it written.
    fn begin_checkpoint(&mut self, cx: &mut Context<'_>) {
        debug_assert!(!self.is_checkpoint_in_progress(), "a replica writes one checkpoint at a time");
        let Phase::Live(state) = &mut self.phase else { return };

        // Entries are applied to a new memtable while the frozen one is written. So the counters for the next
        // checkpoint start here, and not when this one is durable.
        let (table, header) = state.freeze();
        let checkpointing = &mut self.checkpointing;
        debug_assert!(checkpointing.newest <= Some(header.index), "the checkpoints of a state ascend");
        checkpointing.is_writing = true;
        checkpointing.is_wanted = false;
        checkpointing.ticks = 0;
        checkpointing.log_bytes = 0;
        self.write_checkpoint(table, header, cx);
    }

    /// A checkpoint is synced and was read back. False if it is of a state that was given up: the next load tells which
    /// checkpoints there are.
    pub(crate) fn checkpoint_durable(&mut self, footer: &Footer, consensus: &Consensus) -> bool {
        // The state may have been lost, or replaced by a snapshot, while the checkpoint thread was writing.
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
        // The initial state has no files, and no snapshot can be made of it.
        if self.initial.as_ref().is_none_or(|initial| footer.header.index > initial.index) {
            self.checkpointing.newest = Some(footer.header.index);
        }
    }

    /// A checkpoint's records are in the key index: its memtable may go.
    pub(crate) fn checkpoint_inserted(&mut self, index: LogIndex, cx: &mut Context<'_>) {
        self.checkpointing.is_writing = false;
        self.checkpointing.progress_at = Some(cx.steady);
        if let Phase::Live(state) = &mut self.phase
            && let Some(table) = state.drop_frozen(index)
        {
            cx.start_job(CheckpointJob::Free { table });
        }
    }

    /// The disk is too full for the checkpoint that was being written. Its memtable stays frozen, and its log is kept,
    /// until a later attempt succeeds.
    pub(crate) fn checkpoint_out_of_space(&mut self, table: FrozenMemtable, header: StateHeader) {
        // Without a state this is of one that was given up.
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

    /// Takes another replica's report on its checkpoints.
    ///
    /// # Errors
    /// If a majority holds another state than this replica.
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
        match self.marks.take_report(from, report, self.is_disputed(), consensus, cx) {
            ReportOutcome::Ignored => return Ok(()),
            ReportOutcome::Digests => {}
            ReportOutcome::WantsMark => self.request_checkpoint(),
        }
        self.compare(consensus, cx)
    }

    /// Notes that another replica requests a state. It can't agree with any checkpoint, so the verdicts may change.
    ///
    /// # Errors
    /// If a majority holds another state than this replica.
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

    /// Compares this replica's checkpoints with all reports.
    ///
    /// # Errors
    /// If a majority holds another state.
    pub(crate) fn compare(&mut self, consensus: &Consensus, cx: &mut Context<'_>) -> Result<(), Fault> {
        if self.state().is_none() {
            return Ok(());
        }
        self.marks.compare(consensus, cx).map_err(|Outvoted| Fault::Outvoted)
    }

    /// The disk has noted that a majority agrees with a checkpoint. Only now is it confirmed: a replica that forgot the
    /// agreement in a restart would have neither the log nor a snapshot for one that lags.
    pub(crate) fn confirmation_persisted(&mut self, index: LogIndex, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let Some(state) = self.phase.state() else { return };
        // The marks keep only the newest few checkpoints. The place of an older one is rebuilt from the log and the
        // state.
        let place = self.marks.finish_persisting(index).or_else(|| boundary_of(index, state.header(), consensus));
        if let Some(place) = place.filter(|place| consensus.confirmed_checkpoint() < Some(place.index)) {
            consensus.log_mut().set_checkpoint(place);
            self.truncate_log(consensus, cx);
        }
    }

    /// Whether a checkpoint is under way: a further one can't begin.
    pub(crate) fn is_checkpoint_in_progress(&self) -> bool {
        self.checkpointing.is_writing || self.state().is_none_or(ShardState::has_frozen)
    }

    /// Another replica, or the log on disk, needs a newer checkpoint.
    pub(crate) fn request_checkpoint(&mut self) {
        self.checkpointing.is_wanted = true;
    }

    /// Gives up all log behind the checkpoint that no receiver of a snapshot needs. Has a newer checkpoint made, unless
    /// the log has just shrunk or is about to: that may be enough, and a node that needs more calls this again.
    pub(crate) fn unpin_log(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let was_pinned = std::mem::replace(&mut self.checkpointing.is_pinned, true);
        self.truncate_log(consensus, cx);

        let checkpointing = &mut self.checkpointing;
        let is_recent = checkpointing.progress_at.is_some_and(|at| cx.steady.micros_since(at) < PROGRESS_GRACE_MICROS);
        let is_shrinking = checkpointing.is_writing || is_recent;

        // A node that takes no writes may write no further block, and so may not call again.
        checkpointing.is_wanted |= !is_shrinking || cx.pressure.is_degraded();
        // An ordinary checkpoint must leave some log for a follower that is just behind it.
        checkpointing.is_pinned &= was_pinned || checkpointing.is_wanted;
    }

    /// The node holds too much log, in memory or on disk. The replica gives up even the log that a replica being sent a
    /// snapshot needs next, which will need a further round.
    pub(crate) fn force_truncate_log(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        self.retained.release_logs_below(consensus.confirmed_checkpoint());
        self.unpin_log(consensus, cx);
    }

    /// Gives up entries behind the newest confirmed checkpoint, as far as bounds require it and followers allow it.
    fn truncate_log(&mut self, consensus: &mut Consensus, cx: &mut Context<'_>) {
        let Some(checkpoint) = consensus.confirmed_checkpoint() else { return };
        let Phase::Live(state) = &mut self.phase else { return };

        // Some log stays below the checkpoint, so that a follower that lags a little needs no snapshot. After
        // `unpin_log` that goes too.
        let target = if self.checkpointing.is_pinned {
            checkpoint
        } else {
            consensus.log().index_with_bytes_above(cx.settings.kept_bytes_max, checkpoint)
        };
        // A replica that gets a snapshot needs the entries behind it next. Without them it would need another one.
        let retained = self.retained.lowest();
        point!(LogKeptForASnapshot if retained.is_some_and(|retained| retained < target));
        let target = retained.map_or(target, |retained| target.min(retained));

        // A start that finds no checkpoint takes its configuration from the boundary. That must be the configuration at
        // this index, not the present one.
        let configuration = configuration_at(state.header(), target).unwrap_or(consensus.configuration()).clone();
        if let Some(boundary) = consensus.log_mut().compact(target, || configuration) {
            assert!(boundary.index <= checkpoint, "only log that a confirmed checkpoint covers is given up");
            assert!(boundary.index <= state.applied().0, "no entry is given up before it is applied");
            point!(LogPinned if self.checkpointing.is_pinned);
            self.checkpointing.is_pinned = false;
            self.checkpointing.progress_at = Some(cx.steady);
            state.forget_configurations_before(boundary.index);
            // Nothing waits for this record. Until it is synced, a start only finds more log than it needs.
            cx.outbox.batcher.push(vec![Record::Boundary { shard: self.shard, boundary }]);
        }
    }

    /// The bytes that writes may still add to the log in memory, if they are [scarce](scarce_budget).
    pub(crate) fn scarce_budget(&self, class: WriteClass, settings: &Settings) -> Option<usize> {
        if self.marks.is_unconfirmed_full() {
            return Some(0);
        }
        scarce_budget(self.checkpointing.log_bytes, class.bound(LOG_FULL_FACTOR * settings.checkpoint_log_bytes_max()))
    }

    /// Whether the log has room for a bulk write. Entries that are not applied count too: a few of them can be as large
    /// as all the room that is left.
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

        // Until a checkpoint is due, no wait would bring more room, however long the write is.
        let due_bytes = settings.checkpoint_log_bytes_max();
        let fits = used < due_bytes || used + bytes <= WriteClass::Bulk.bound(LOG_FULL_FACTOR * due_bytes);
        fits && marks::has_budget_for_bulk(unproposed, consensus, settings)
    }

    /// Whether the log in memory is at its bound: checkpoints can't keep up, or there is no state to make one of. Only
    /// committed entries count. Uncommitted ones have a bound of their own at the leader, and to refuse them could keep
    /// them uncommitted for ever.
    pub(crate) fn is_log_full(&self, consensus: &Consensus, cx: &Context<'_>) -> bool {
        let kept = cx.settings.checkpoint_log_bytes_max();
        match self.state() {
            Some(_) => self.checkpointing.log_bytes >= LOG_FULL_FACTOR * kept,
            None => consensus.log().bytes_up_to(consensus.applicable_index()) >= STATELESS_LOG_FULL_FACTOR * kept,
        }
    }
}

/// The part of a bound at which a checkpoint of this shard is due.
///
/// Shards differ by up to a fifth either way. Under an even load they would otherwise all write their checkpoints at
/// once, which saturates the disk for seconds, and frees more log segments than the log can keep for reuse.
fn due_bytes(bytes_max: usize, percent: usize, shard: ShardId) -> usize {
    let bytes = bytes_max * percent / 100;
    if bytes < STAGGERED_BYTES_MIN {
        return bytes;
    }

    // Steps of the golden ratio spread any run of shards evenly.
    let own_percent = 80 + (shard.0 % 41) as usize * 25 % 41;
    (bytes / 100 * own_percent).min(bytes_max)
}

/// The boundary that a checkpoint of this replica's would make of the log; `None` if the log does not tell its term.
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
}
