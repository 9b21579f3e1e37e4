//! When a checkpoint is made, and how much log it allows to give up.
//!
//! Log at or below a checkpoint is given up only after the checkpoint is synced and was read back. Behind it entries
//! are kept, up to a bound of bytes, for followers that lag; nothing is given up that a replica being sent a snapshot
//! needs next, and nothing above the newest *confirmed* checkpoint ([`super::consistency`]), the only kind that other
//! replicas are ever given.
//!
//! A checkpoint begins with a mark: the leader proposes one when a checkpoint is due, and every replica freezes its
//! table at that index. A checkpoint is due by the size of the active table or of the log, by the size of all tables of
//! the node, or by the time since the last one if there were writes. A replica at its own bounds makes a checkpoint
//! without a mark, so that it need not stop. No other replica may agree with it at that index, so it serves the
//! replica's own recovery alone.

use std::collections::BTreeMap;

use super::{Machine, Phase};
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        configuration::Configuration,
        types::{Digest, LogIndex, NodeId, ReplicaId},
    },
    replica::consensus::Consensus,
    state::{
        ShardState,
        memtable::FrozenMemtable,
        record::{Footer, StateHeader},
    },
    storage::{
        disk::StateStore,
        log::record::{Boundary, Install, Record, StagingId},
    },
    turn::Context,
};

/// A checkpoint for which there was no room is tried again after so many ticks.
const NO_ROOM_TICKS: u64 = 20;

/// A state that can't be loaded for now is asked for again after the first number of ticks, then twice as many each
/// time, up to the second.
const LOAD_AGAIN_TICKS: (u64, u64) = (20, 160);

/// Logs that are kept above an index for replicas that are being sent a snapshot, with the ticks for which they are
/// kept at most.
#[derive(Debug, Default)]
pub(super) struct RetainedLogs(BTreeMap<ReplicaId, (LogIndex, u64)>);

impl RetainedLogs {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn lowest(&self) -> Option<LogIndex> {
        self.0.values().map(|(index, _)| *index).min()
    }

    fn tick(&mut self) {
        self.0.retain(|_, (_, ticks_left)| {
            *ticks_left = ticks_left.saturating_sub(1);
            point!(LogKeptLongEnough if *ticks_left == 0);
            *ticks_left > 0
        });
    }
}

/// The counters by which checkpoints and loads begin.
#[derive(Debug, Default)]
pub(super) struct Checkpointing {
    install: Option<Install>,
    /// Loads that have not ended; only the last one counts.
    loads: u32,
    /// In how many ticks the state is to be loaded again, if that was put off; and how many there were the last time.
    load_again: Option<u64>,
    load_pause: u64,
    /// A checkpoint is being written.
    is_writing: bool,
    /// The checkpoint that is being written, while it waits for room on the disk, and for how many ticks more.
    waiting: Option<(FrozenMemtable, StateHeader, u64)>,
    /// The index of the newest durable checkpoint.
    newest: Option<LogIndex>,
    /// Ticks since the last checkpoint began.
    ticks: u64,
    /// Log bytes applied since the last checkpoint began.
    log_bytes: usize,
    /// A follower, a peer without state or the log's oldest segment needs a newer checkpoint.
    is_wanted: bool,
    /// At the last look something asked for a checkpoint. The next turn that touches the replica looks again.
    is_due: bool,
    /// The shard keeps the log's oldest segment, which is to be freed: no entries behind the checkpoint are kept.
    is_pinned: bool,
    /// Ticks without a readable checkpoint, by which peers are asked for one.
    ask_ticks: u64,
    /// Number of times that a peer was asked.
    asks: usize,
    digest: Option<Digest>,
    /// The entries that are decided and not confirmed have too many bytes: the leader takes no writes until a mark is
    /// confirmed.
    is_unconfirmed_full: bool,
}

impl Checkpointing {
    pub(super) fn new(install: Option<Install>) -> Self {
        Self { install, ..Self::default() }
    }

    pub(super) fn applied_bytes(&mut self, bytes: usize) {
        self.log_bytes += bytes;
    }

    pub(super) fn newest(&self) -> Option<LogIndex> {
        self.newest
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// Counts a load that begins, and gives the install whose files it may have to switch.
    pub(super) fn begin_load(&mut self) -> Option<Install> {
        self.loads += 1;
        self.load_again = None;
        self.install.clone()
    }

    /// Counts a load that has ended; true if no later one is under way.
    pub(super) fn end_load(&mut self) -> bool {
        self.loads = self.loads.saturating_sub(1);
        self.loads == 0
    }

    pub(super) fn load_succeeded(&mut self) {
        self.load_pause = 0;
    }

    pub(super) fn put_load_off(&mut self) {
        self.load_pause = (self.load_pause * 2).clamp(LOAD_AGAIN_TICKS.0, LOAD_AGAIN_TICKS.1);
        self.load_again = Some(self.load_pause);
    }

    /// Each tick: whether a load that was put off is to begin.
    pub(super) fn is_time_to_load(&mut self) -> bool {
        let Some(ticks) = self.load_again.take() else { return false };
        self.load_again = (ticks > 1).then(|| ticks - 1);
        ticks <= 1
    }

    /// The log above the checkpoint is applied again: it counts from here.
    pub(super) fn begin_replay(&mut self) {
        self.log_bytes = 0;
    }

    pub(super) fn begin_install(&mut self, install: Install) {
        self.install = Some(install);
    }

    pub(super) fn lose_state(&mut self) {
        self.is_writing = false;
        self.waiting = None;
        self.newest = None;
    }

    /// Whether the files of this staging directory are about to become the replica's own.
    pub(super) fn is_switching_to(&self, staging: StagingId) -> bool {
        self.loads > 0 && self.install.as_ref().is_some_and(|install| install.staging == staging)
    }

    /// Whether a tick would only count.
    pub(super) fn is_quiescent(&self) -> bool {
        !self.is_due()
            && self.waiting.is_none()
            && self.loads == 0
            && self.load_again.is_none()
            && !self.is_unconfirmed_full
    }

    /// Ticks until a changed state is due for a checkpoint by its age.
    pub(super) fn ticks_left(&self, checkpoint_ticks: u64) -> u64 {
        checkpoint_ticks.saturating_sub(self.ticks)
    }

    pub(super) fn pass(&mut self, ticks: u64) {
        self.ticks += ticks;
    }

    /// Whether a checkpoint is asked for, and may soon begin.
    pub(super) fn is_due(&self) -> bool {
        self.is_due || self.is_wanted
    }

    /// The next tick asks a peer for state.
    pub(super) fn ask_at_once(&mut self) {
        self.ask_ticks = 0;
    }

    /// Each tick without state: whether it is time to ask a peer for it, at once and then every `ticks`.
    pub(super) fn is_time_to_ask(&mut self, ticks: u64) -> bool {
        self.ask_ticks += 1;
        self.ask_ticks % ticks == 1
    }

    /// The next of these peers in turn. The count is the replica's own, so that other work can't make it skip a peer each time.
    pub(super) fn next_to_ask(&mut self, peers: &[NodeId]) -> Option<NodeId> {
        self.asks = self.asks.wrapping_add(1);
        peers.get(self.asks % peers.len().max(1)).copied()
    }

    pub(super) fn is_unconfirmed_full(&self) -> bool {
        self.is_unconfirmed_full
    }

    pub(super) fn set_unconfirmed_full(&mut self, is_full: bool) {
        self.is_unconfirmed_full = is_full;
    }
}

impl Machine {
    /// A checkpoint is synced and was read back. False if it is of a state that was given up: the next load tells which
    /// checkpoints there are.
    pub(crate) fn checkpoint_durable(&mut self, footer: &Footer, consensus: &Consensus) -> bool {
        if self.state().is_none() || footer.header.index < consensus.log().boundary().index {
            point!(CheckpointOfALostState);
            return false;
        }
        self.note_checkpoint(footer);
        self.hold_checkpoint(footer, consensus);
        true
    }

    pub(super) fn note_checkpoint(&mut self, footer: &Footer) {
        self.checkpointing.digest = Some(footer.digest);
        // The initial state has no files, and no snapshot can be made of it.
        if self.initial.as_ref().is_none_or(|initial| footer.header.index > initial.index) {
            self.checkpointing.newest = Some(footer.header.index);
        }
    }

    /// A checkpoint's records are in the key index: its table may go.
    pub(crate) fn checkpoint_inserted<S: StateStore>(&mut self, index: LogIndex, cx: &mut Context<'_, S>) {
        self.checkpointing.is_writing = false;
        if let Phase::Live(state) = &mut self.phase
            && let Some(table) = state.drop_frozen(index)
        {
            cx.start_job(CheckpointJob::Free { table });
        }
    }

    /// The disk is too full for the checkpoint that was being written. Its table stays frozen, and its log is kept,
    /// until a later attempt succeeds.
    pub(crate) fn checkpoint_has_no_room(&mut self, table: FrozenMemtable, header: StateHeader) {
        // Without a state this is of one that was given up.
        if self.checkpointing.is_writing && self.state().is_some() {
            point!(CheckpointHadNoRoom);
            self.checkpointing.waiting = Some((table, header, NO_ROOM_TICKS));
        }
    }

    fn try_again_for_room<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let Some((table, header, ticks)) = self.checkpointing.waiting.take() else { return };
        if ticks > 1 {
            self.checkpointing.waiting = Some((table, header, ticks - 1));
        } else {
            self.write_checkpoint(table, header, cx);
        }
    }

    fn write_checkpoint<S: StateStore>(&self, table: FrozenMemtable, header: StateHeader, cx: &mut Context<'_, S>) {
        let (shard, replica) = (self.shard, self.replica);
        cx.start_job(CheckpointJob::Write { shard, replica, table, header });
    }

    /// Each tick, and when something asks for a checkpoint: seeks a mark if one is due, and begins a checkpoint without
    /// a mark if the replica is at its bounds and no mark came. True if this leader must propose a mark.
    #[must_use]
    pub(crate) fn checkpoint_if_due<S: StateStore>(
        &mut self,
        is_tick: bool,
        consensus: &Consensus,
        cx: &mut Context<'_, S>,
    ) -> bool {
        self.checkpointing.ticks += u64::from(is_tick);
        if is_tick {
            self.try_again_for_room(cx);
            self.try_to_load_again(consensus, cx);
            self.tick_consistency(consensus, cx);
            self.retained.tick();
        }
        self.checkpointing.is_wanted |= consensus.log().take_snapshot_wanted();
        let settings = cx.settings;
        let holds_up_writes = self.holds_up_writes(consensus);
        let Phase::Live(state) = &mut self.phase else { return false };
        let (active, log_bytes) = (state.active_bytes(), self.checkpointing.log_bytes);
        let share = |bytes_max: usize| bytes_max * settings.checkpoint_percent / 100;
        let is_due = active >= share(settings.active_bytes_max)
            || cx.pressure.needs_checkpoints()
            || log_bytes >= share(settings.kept_bytes_max)
            || self.checkpointing.ticks >= settings.checkpoint_ticks;
        let is_changed = state.is_changed();
        let is_due = (is_due && is_changed) || self.checkpointing.is_wanted || holds_up_writes;
        let is_full = active >= settings.active_bytes_max || log_bytes >= settings.kept_bytes_max;
        // The replica applies nothing any more, so no mark would reach its state.
        let is_stopped = cx.pressure.are_memtables_full();
        let is_overdue = self.consistency.is_mark_overdue(is_full, is_tick);
        self.checkpointing.is_due = is_due || is_full;
        if self.is_busy() {
            point!(CheckpointWaited if is_due && is_changed);
            return false;
        }
        if is_changed && (is_stopped || is_overdue) {
            self.begin_checkpoint(cx);
            return false;
        }
        is_due && self.seek_mark(is_full, consensus, cx)
    }

    /// Whether a checkpoint is under way: a further one can't begin.
    pub(crate) fn is_busy(&self) -> bool {
        self.checkpointing.is_writing || self.state().is_none_or(ShardState::has_frozen)
    }

    /// Freezes the state as it is and has it written.
    pub(super) fn begin_checkpoint<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        let Phase::Live(state) = &mut self.phase else { return };
        let (table, header) = state.freeze();
        let checkpointing = &mut self.checkpointing;
        (checkpointing.is_writing, checkpointing.is_wanted) = (true, false);
        (checkpointing.ticks, checkpointing.log_bytes) = (0, 0);
        self.write_checkpoint(table, header, cx);
    }

    /// Another replica, or the log on disk, needs a newer checkpoint.
    pub(crate) fn want_checkpoint(&mut self) {
        self.checkpointing.is_wanted = true;
    }

    /// The shard keeps the log's oldest segment: all log behind the checkpoint is given up, and a newer checkpoint is
    /// made.
    pub(crate) fn unpin_log<S: StateStore>(&mut self, consensus: &mut Consensus, cx: &mut Context<'_, S>) {
        self.checkpointing.is_pinned = true;
        self.checkpointing.is_wanted = true;
        self.give_up_log(consensus, cx);
    }

    /// The node holds too much log. The replica gives up even the log that a replica being sent a snapshot needs next,
    /// which will need another snapshot.
    pub(crate) fn relieve_log<S: StateStore>(&mut self, consensus: &mut Consensus, cx: &mut Context<'_, S>) {
        point!(LogRelieved if !self.retained.is_empty());
        self.retained = RetainedLogs::default();
        self.unpin_log(consensus, cx);
    }

    /// Gives up entries behind the newest confirmed checkpoint, as far as bounds ask for it and followers allow it.
    pub(super) fn give_up_log<S: StateStore>(&mut self, consensus: &mut Consensus, cx: &mut Context<'_, S>) {
        let Some(checkpoint) = consensus.confirmed_checkpoint() else { return };
        let Phase::Live(state) = &mut self.phase else { return };
        let target = if self.checkpointing.is_pinned {
            checkpoint
        } else {
            consensus.log().index_with_bytes_above(cx.settings.kept_bytes_max, checkpoint)
        };
        // A replica that gets a snapshot needs the entries behind it next. Without them it would need another one.
        let retained = self.retained.lowest();
        point!(LogKeptForASnapshot if retained.is_some_and(|retained| retained < target));
        let target = retained.map_or(target, |retained| target.min(retained));
        let configuration = configuration_at(state.header(), target).unwrap_or(consensus.configuration()).clone();
        if let Some(boundary) = consensus.log_mut().compact(target, || configuration) {
            point!(LogPinned if self.checkpointing.is_pinned);
            self.checkpointing.is_pinned = false;
            state.forget_configurations_before(boundary.index);
            cx.outbox.batcher.push(vec![Record::Boundary { shard: self.shard, boundary }]);
        }
    }

    /// Keeps the log above an index for a replica that is being sent a snapshot.
    pub(crate) fn retain_log_for(&mut self, replica: ReplicaId, index: LogIndex, ticks: u64) {
        self.retained.0.insert(replica, (index, ticks));
    }

    /// A replica was not sent the snapshot that it needs: no log is kept for it.
    pub(crate) fn release_log_for(&mut self, replica: ReplicaId) {
        self.retained.0.remove(&replica);
    }

    /// Keeps no log any more for replicas that have caught up, nor at a replica that does not lead.
    pub(crate) fn release_log_of_caught_up(&mut self, consensus: &Consensus) {
        let is_behind =
            |replica: ReplicaId, index: LogIndex| consensus.matched(replica).is_some_and(|matched| matched < index);
        self.retained.0.retain(|replica, (index, _)| consensus.leads() && is_behind(*replica, *index));
    }

    /// Whether the log in memory is at its bound: checkpoints can't keep up, or there is no state to make one of. Only
    /// decided entries count. Undecided ones have a bound of their own at the leader, and to refuse them could keep
    /// them undecided for ever.
    pub(crate) fn is_log_full<S: StateStore>(&self, consensus: &Consensus, cx: &Context<'_, S>) -> bool {
        let kept = cx.settings.kept_bytes_max;
        match self.state() {
            Some(_) => self.checkpointing.log_bytes >= 2 * kept,
            None => consensus.log().bytes_up_to(consensus.handed_out()) >= 3 * kept,
        }
    }

    /// Whether the leader must take no writes until a mark is confirmed.
    pub(crate) fn is_unconfirmed_full(&self) -> bool {
        self.checkpointing.is_unconfirmed_full()
    }
}

/// The boundary that a checkpoint of this replica's would make of the log; `None` if the log does not tell its term.
pub(super) fn place_of(index: LogIndex, header: &StateHeader, consensus: &Consensus) -> Option<Boundary> {
    let term = if index == header.index { Some(header.term) } else { consensus.log().term_at(index) }?;
    let configuration = configuration_at(header, index).unwrap_or(consensus.configuration()).clone();
    Some(Boundary { index, term, configuration })
}

fn configuration_at(header: &StateHeader, index: LogIndex) -> Option<&Configuration> {
    header.configurations.iter().rev().find(|(from, _)| *from <= index).map(|(_, configuration)| configuration)
}
