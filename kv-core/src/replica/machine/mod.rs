//! The state machine of one replica: it applies committed entries, makes checkpoints, and replaces a state that is
//! lost.
//!
//! The state is *live* once a checkpoint was read and proven. Only a live state applies and serves. Without one the
//! replica keeps its log, votes and acknowledges, but it campaigns late and hands leadership away.
//!
//! Invariant: raft's `applied` only says which entries were handed out. The state has an applied index of its own, and
//! applies entries from the log in memory. So a state that is lost (a failed key index, an install) is loaded again,
//! and the log replayed on it, without raft noticing.
//!
//! Three files drive the [`Machine`]:
//!
//! - [`apply`] applies one entry after the other, once [`gathering`] has the old records that it reads.
//! - [`checkpoints`] makes checkpoints and gives up log. **Start there**: it explains checkpoints and marks.
//! - [`load`] reads and proves the state, and gives it up.
//!
//! The other files are its parts. [`marks`] compares checkpoints with those of the other replicas. [`transfer`]
//! receives one that a peer has sent an [`offer`] of, with [`pieces`] and [`verification`], and [`retained`] keeps log
//! and files until a receiver has caught up. [`clock`] estimates the shard's time, and [`history`] keeps recent changes
//! for watches.
//!
//! A function that finds the state or the log unfit returns a [`Fault`]. The replica deals with it, since requests may
//! wait for the state.

mod apply;
mod checkpoints;
mod clock;
mod history;
mod load;
mod marks;
mod offer;
mod pieces;
mod prefetch;
mod retained;
mod transfer;
mod verification;

pub(crate) use self::{apply::Applied, history::History, load::LoadedState, offer::Offer};
use self::{
    checkpoints::CheckpointState, clock::ShardClock, load::Loads, marks::Marks, prefetch::Prefetcher,
    retained::SnapshotRetention, transfer::SnapshotReceiver,
};
use super::consensus::Consensus;
use crate::{
    model::types::{Digest, LogIndex, LogTime, NodeId, ReplicaId, ShardId},
    state::{DueKeys, ShardState, Tree, pin::Pin, record::StateHeader},
    storage::{disk::StoreError, log::record::Install},
    turn::{Context, message::TimeReport},
};

/// The bit that sets the ids of pinned trees apart from those of replicas.
const PINNED_TREE: u64 = 1 << 63;

/// The state of one replica, with its checkpoints.
pub(crate) struct Machine {
    shard: ShardId,
    replica: ReplicaId,
    /// For the hash that finds the records of the state.
    table_seed: u64,
    phase: Phase,
    /// The state of a shard without entries. It is of use while nothing of the log has been given up.
    initial: Option<StateHeader>,
    loads: Loads,
    prefetcher: Prefetcher,
    checkpointing: CheckpointState,
    pub(crate) marks: Marks,
    pub(crate) receiver: SnapshotReceiver,
    pub(crate) retained: SnapshotRetention,
    clock: ShardClock,
    pub(crate) history: History,
}

/// How far the state of a replica can be trusted.
pub(crate) enum Phase {
    /// It is being loaded and proven.
    Loading,
    /// There is no readable checkpoint: it must come from a peer.
    Stateless,
    /// It is proven: it applies and serves.
    Live(Box<ShardState>),
    /// The replica takes part in nothing until the node is started again, for this reason.
    Quarantined(String),
    /// The replica was removed from its group, and is about to be deleted.
    Removed,
}

impl Phase {
    fn state(&self) -> Option<&ShardState> {
        match self {
            Self::Live(state) => Some(state),
            _ => None,
        }
    }
}

/// The reason for which a replica can't go on with its state, or with its log.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The key index failed, or told something wrong: the state is loaded again.
    Distrusted(String),
    /// No readable checkpoint is of use: the state must come from a peer.
    NoCheckpoint(String),
    /// A majority of the replicas holds another state: this one is given up.
    Outvoted,
    /// The log is not the group's, or has lost entries: the replica is taken out of service.
    BadLog(&'static str),
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        Self::Distrusted(error.0)
    }
}

impl Machine {
    /// A replica's state before it is loaded. `install` is the last install in the log: its files may not be switched
    /// yet.
    pub(crate) fn new(
        shard: ShardId,
        replica: ReplicaId,
        table_seed: u64,
        initial: Option<StateHeader>,
        install: Option<Install>,
    ) -> Self {
        Self {
            shard,
            replica,
            table_seed,
            phase: Phase::Loading,
            initial,
            retained: SnapshotRetention::new(install.as_ref().map(|install| install.index)),
            loads: Loads::new(install),
            prefetcher: Prefetcher::default(),
            checkpointing: CheckpointState::default(),
            marks: Marks::default(),
            receiver: SnapshotReceiver::new(shard, replica),
            clock: ShardClock::default(),
            history: History::default(),
        }
    }

    /// The state, if it is live.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        self.phase.state()
    }

    /// Orders the state's memtables for scans, as far as the budget of bytes allows. Returns whether they are ordered.
    pub(crate) fn sort_memtables(&mut self, budget: &mut usize) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.order(budget)
    }

    /// Pins the state and its tree; `None` if there is no state with keys, or the key index fails.
    pub(crate) fn pin(&mut self, cx: &mut Context<'_>) -> Option<Pin> {
        let time = self.time(cx);
        let Phase::Live(state) = &mut self.phase else { return None };
        let arc = state.arc()?;

        // The checkpoint thread may have added the frozen memtable to the tree already, but nothing newer.
        let tree = ReplicaId(cx.unique.next_number() | PINNED_TREE);
        cx.store.pin(self.replica, tree).ok()?;
        let pin = state.pin(tree, arc, time);
        cx.budget.take_apply_bytes(pin.footprint().copied_bytes);
        Some(pin)
    }

    /// A number that grows with each load of the state.
    pub(crate) fn load_number(&self) -> u64 {
        self.loads.begun
    }

    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// The last index applied, if the state is live.
    pub(crate) fn applied(&self) -> Option<LogIndex> {
        self.state().map(|state| state.applied().0)
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        matches!(self.phase, Phase::Quarantined(_) | Phase::Removed)
    }

    /// Whether replicas hold different states and no majority agrees on one: this replica answers no client then.
    pub(crate) fn is_disputed(&self) -> bool {
        self.marks.is_disputed() && self.state().is_some()
    }

    /// Whether a voter's state may be wrong: there is a dispute, or its last report contradicts this replica.
    pub(crate) fn is_suspect(&self, voter: ReplicaId) -> bool {
        self.is_disputed() || self.marks.is_contradicted_by(voter)
    }

    /// Gives the state up, since the replica was removed from its group.
    pub(crate) fn retire(&mut self) {
        self.phase = Phase::Removed;
        self.receiver.abandon();
    }

    /// Gives the state up for good.
    pub(crate) fn quarantine(&mut self, reason: &str) {
        self.phase = Phase::Quarantined(reason.to_owned());
        self.receiver.abandon();
    }

    /// The index of the newest durable checkpoint.
    pub(crate) fn checkpoint_index(&self) -> Option<LogIndex> {
        self.checkpointing.newest()
    }

    /// The digest of the newest checkpoint that was made or proven here.
    pub(crate) fn digest(&self) -> Option<Digest> {
        self.checkpointing.digest()
    }

    /// Damages the state without an entry in the log, for the simulator.
    pub(crate) fn corrupt(&mut self, random: u64) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.corrupt(random);
        true
    }

    /// Bytes of changes in memory that no checkpoint has taken over.
    pub(crate) fn table_bytes(&self) -> usize {
        self.state().map_or(0, |state| state.active_bytes() + state.frozen_bytes())
    }

    /// Whether a turn has nothing to do here: all that is committed is applied, nothing is being received, and no
    /// checkpoint is requested.
    pub(crate) fn is_idle(&self, consensus: &Consensus, cx: &Context<'_>) -> bool {
        let has_applied_all = match &self.phase {
            Phase::Live(state) => state.applied().0 >= consensus.applicable_index(),
            Phase::Quarantined(_) | Phase::Removed => false,
            Phase::Loading | Phase::Stateless => true,
        };
        !cx.pressure.needs_checkpoints()
            && has_applied_all
            && !self.receiver.is_receiving()
            && !self.checkpointing.is_due()
            && !consensus.log().is_snapshot_wanted()
    }

    /// If ticks would only count here: the number of ticks after which a checkpoint may be due. A turn with several
    /// ticks counts as one, here and in [`Self::advance_ticks`].
    pub(crate) fn quiesce(&self, consensus: &Consensus, cx: &Context<'_>) -> Option<u64> {
        let state = self.state()?;
        // A leader whose keys have deadlines looks for due ones at every tick.
        let is_quiescent = !(state.has_deadlines() && consensus.leads())
            && self.clock.is_quiescent(state)
            && !self.receiver.has_partial()
            && self.loads.is_idle()
            && self.retained.is_empty()
            && self.checkpointing.is_quiescent()
            && !self.is_checkpoint_in_progress()
            && self.marks.is_quiescent(consensus);
        let ticks_left = self.checkpointing.ticks_left(cx.settings.checkpoint_ticks);

        // A state without changes is never due for a checkpoint by its age.
        is_quiescent.then_some(if state.is_changed() { ticks_left } else { u64::MAX })
    }

    /// Counts ticks that passed while this was quiescent.
    pub(crate) fn advance_ticks(&mut self, ticks: u64) {
        self.checkpointing.advance_ticks(ticks);
        self.marks.advance_ticks(ticks);
    }
}

/// The shard's time.
impl Machine {
    /// The shard's time now, by this replica's estimate.
    pub(crate) fn time(&self, cx: &Context<'_>) -> LogTime {
        self.clock.time(cx.steady)
    }

    /// The first keys that are due now.
    pub(crate) fn due(
        &mut self,
        tree: &Tree<'_>,
        appended_bytes_max: u64,
        cx: &Context<'_>,
    ) -> Result<DueKeys, StoreError> {
        let now = self.time(cx);
        let Phase::Live(state) = &mut self.phase else { return Ok(DueKeys::default()) };
        state.due_keys(tree, now, appended_bytes_max)
    }

    /// Whether the replica waits for the estimates of others, and must write no time meanwhile.
    pub(crate) fn awaits_time_estimates(&self) -> bool {
        self.clock.awaits_estimates(self.state())
    }

    /// Each tick: exchanges estimates with the other replicas.
    pub(crate) fn tick_clock(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        if let Some(state) = self.phase.state() {
            self.clock.tick(state, consensus, cx);
        }
    }

    /// Takes the estimate of another replica.
    pub(crate) fn handle_time_report(
        &mut self,
        from: NodeId,
        report: TimeReport,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        if let Some(state) = self.phase.state() {
            self.clock.take_report(from, report, state, consensus, cx);
        }
    }
}
