//! A replica's state machine. It applies committed entries, writes checkpoints, and replaces the state if it is lost.
//!
//! The state is *live* once a checkpoint has been loaded and verified. Only a live state applies entries and serves
//! requests. A replica without a live state still keeps its Raft log, votes and acknowledges entries, but it delays
//! campaigning, and transfers leadership away if elected.
//!
//! Invariant: raft's `applied` index only tracks which entries raft has handed out. The state has its own applied
//! index, and applies entries from the in-memory Raft log. A state that is lost (after a key index failure or a
//! snapshot install) can therefore be reloaded, and the log replayed on top of it, without involving raft.
//!
//! Three modules drive the [`Machine`]:
//!
//! - [`apply`] applies entries one at a time, once [`prefetch`] has loaded the existing records that an entry reads.
//! - [`checkpoints`] writes checkpoints and truncates the Raft log. **Start there**: it explains checkpoints and marks.
//! - [`load`] loads and verifies the state, and discards it.
//!
//! The other modules are its components. [`marks`] compares checkpoints with those of the other replicas. [`transfer`]
//! receives a checkpoint after a peer has sent an [`offer`], with the help of [`pieces`] and [`verification`], and
//! [`retained`] retains log entries and files until a snapshot receiver has caught up. [`clock`] estimates the shard's
//! time, and [`history`] keeps recent changes for watches.
//!
//! A function that finds the state or the log unusable returns a [`Fault`]. The replica handles the fault, because
//! requests may be waiting for the state.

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
    model::types::{Digest, LogIndex, LogTime, NodeId, ReplicaId, ShardId, Time},
    state::{DueKeys, ShardState, Tree, pin::Pin, record::StateHeader},
    storage::{disk::StoreError, log::record::Install},
    turn::{Context, message::TimeReport},
};

/// The bit that marks an LSM tree id as belonging to a point-in-time view (a pin). The key index identifies all other
/// trees by replica id, and this bit prevents collisions with those ids.
const PINNED_TREE: u64 = 1 << 63;

/// A replica's state machine, together with its checkpoints.
pub(crate) struct Machine {
    shard: ShardId,
    replica: ReplicaId,
    /// Seed for the hash function that the state's in-memory tables use to look up records.
    table_seed: u64,
    phase: Phase,
    /// The shard's initial state, before any entry is applied. Only usable while the Raft log has never been truncated.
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

/// The lifecycle phase of a replica's state machine, which determines whether the state can be used.
pub(crate) enum Phase {
    /// The state is being loaded from a checkpoint and verified.
    Loading,
    /// The replica has no readable checkpoint, and must fetch one from a peer.
    Stateless,
    /// The state is verified. The replica applies entries and serves requests.
    Live(Box<ShardState>),
    /// The replica is out of service until the node restarts. Holds the reason.
    Quarantined(String),
    /// The replica was removed from its Raft group and is about to be deleted.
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

/// A failure that makes a replica's state or Raft log unusable.
#[derive(Debug)]
pub(crate) enum Fault {
    /// The key index failed or returned wrong data, so the state must be reloaded.
    Distrusted(String),
    /// There is no usable checkpoint on this node, so the state must be fetched from a peer.
    NoCheckpoint(String),
    /// A quorum of replicas agrees on a different state, so the local state must be discarded.
    Outvoted,
    /// The Raft log has diverged from the group's log or has lost entries, so the replica must be quarantined.
    BadLog(&'static str),
}

impl From<StoreError> for Fault {
    fn from(error: StoreError) -> Self {
        Self::Distrusted(error.0)
    }
}

impl Machine {
    /// Creates a state machine whose state is not loaded yet. `install` is the last snapshot install recorded in the
    /// WAL, whose files may not have been moved into place yet.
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

    /// Returns the shard's state, or `None` if it is not live.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        self.phase.state()
    }

    /// Sorts the state's memtables for scans, deducting the work from `budget` (in bytes) and stopping when that runs
    /// out. Returns whether the memtables are fully sorted.
    pub(crate) fn sort_memtables(&mut self, budget: &mut usize) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.order(budget)
    }

    /// Creates a point-in-time view (a pin) of the current state, including its checkpointed data in the key index.
    /// Returns `None` if the state is not loaded or owns no keys, or if the key index fails.
    pub(crate) fn pin(&mut self, cx: &mut Context<'_>) -> Option<Pin> {
        let time = self.time(cx);
        let Phase::Live(state) = &mut self.phase else { return None };
        let arc = state.arc()?;

        // The checkpoint thread may already have added the frozen memtable to the tree, but nothing newer.
        let tree = ReplicaId(cx.unique.next_number() | PINNED_TREE);
        cx.store.pin(self.replica, tree).ok()?;
        let pin = state.pin(tree, arc, time);
        cx.budget.take_apply_bytes(pin.footprint().copied_bytes);
        Some(pin)
    }

    /// Returns a counter that increases every time the state is loaded.
    pub(crate) fn load_number(&self) -> u64 {
        self.loads.begun
    }

    pub(crate) fn phase(&self) -> &Phase {
        &self.phase
    }

    /// Returns the applied index, or `None` if the state is not live.
    pub(crate) fn applied(&self) -> Option<LogIndex> {
        self.state().map(|state| state.applied().0)
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        matches!(self.phase, Phase::Quarantined(_) | Phase::Removed)
    }

    /// Returns whether the replicas' states have diverged and no quorum agrees on any one of them. A replica does not
    /// serve clients during such a dispute.
    pub(crate) fn is_disputed(&self) -> bool {
        self.marks.is_disputed() && self.state().is_some()
    }

    /// Returns whether `voter` may have an incorrect state, either because the replicas' states are in dispute or
    /// because its last checkpoint report contradicts this replica.
    pub(crate) fn is_suspect(&self, voter: ReplicaId) -> bool {
        self.is_disputed() || self.marks.is_contradicted_by(voter)
    }

    /// Drops the state because the replica was removed from its Raft group.
    pub(crate) fn retire(&mut self) {
        self.phase = Phase::Removed;
        self.receiver.abandon();
    }

    /// Drops the state and takes the state machine out of service until the node restarts.
    pub(crate) fn quarantine(&mut self, reason: &str) {
        self.phase = Phase::Quarantined(reason.to_owned());
        self.receiver.abandon();
    }

    /// Returns the log index of the newest durable checkpoint.
    pub(crate) fn checkpoint_index(&self) -> Option<LogIndex> {
        self.checkpointing.newest()
    }

    /// Returns the digest of the newest checkpoint that this replica wrote or verified.
    pub(crate) fn digest(&self) -> Option<Digest> {
        self.checkpointing.digest()
    }

    /// Corrupts the state without going through the Raft log, for fault injection in the simulator. Returns false if
    /// the state is not live.
    pub(crate) fn corrupt(&mut self, random: u64) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.corrupt(random);
        true
    }

    /// Returns the size in bytes of the memtables, which hold the changes that are not in a checkpoint yet.
    pub(crate) fn table_bytes(&self) -> usize {
        self.state().map_or(0, |state| state.active_bytes() + state.frozen_bytes())
    }

    /// Returns whether the state machine has no work in this event loop turn: all committed entries are applied, no
    /// snapshot is being received, and no checkpoint is requested.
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

    /// Returns the number of ticks until a checkpoint may be due, or `None` unless the state machine is idle. It is
    /// idle if ticks would do nothing but advance its counters.
    ///
    /// Several ticks in the same event loop turn count as one, both here and in [`Self::advance_ticks`].
    pub(crate) fn quiesce(&self, consensus: &Consensus, cx: &Context<'_>) -> Option<u64> {
        let state = self.state()?;
        // If any keys have a TTL, the leader checks for expired keys on every tick.
        let is_quiescent = !(state.has_deadlines() && consensus.leads())
            && self.clock.is_quiescent(state)
            && !self.receiver.has_partial()
            && self.loads.is_idle()
            && self.retained.is_empty()
            && self.checkpointing.is_quiescent()
            && !self.is_checkpoint_in_progress()
            && self.marks.is_quiescent(consensus);
        let ticks_left = self.checkpointing.ticks_left(cx.settings.checkpoint_ticks);

        // An unchanged state never needs a time-based checkpoint.
        is_quiescent.then_some(if state.is_changed() { ticks_left } else { u64::MAX })
    }

    /// Advances the checkpoint timers by `ticks`, the number of ticks that passed while the replica was quiescent
    /// (idle).
    pub(crate) fn advance_ticks(&mut self, ticks: u64) {
        self.checkpointing.advance_ticks(ticks);
        self.marks.advance_ticks(ticks);
    }
}

/// The shard's clock, which drives key expiry.
impl Machine {
    /// Returns this replica's estimate of the shard's current time.
    pub(crate) fn time(&self, cx: &Context<'_>) -> LogTime {
        self.time_at(cx.steady)
    }

    /// Returns this replica's estimate of the shard's time when the node's steady clock shows `steady`.
    pub(crate) fn time_at(&self, steady: Time) -> LogTime {
        self.clock.time(steady)
    }

    /// Returns the first batch of keys whose TTL has run out, according to the shard's clock.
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

    /// Returns whether the replica is still waiting for the other replicas' time estimates. It must not write a time to
    /// the Raft log while it waits.
    pub(crate) fn awaits_time_estimates(&self) -> bool {
        self.clock.awaits_estimates(self.state())
    }

    /// Exchanges estimates of the shard's time with the other replicas. Called on every tick.
    pub(crate) fn tick_clock(&mut self, consensus: &Consensus, cx: &mut Context<'_>) {
        if let Some(state) = self.phase.state() {
            self.clock.tick(state, consensus, cx);
        }
    }

    /// Handles another replica's estimate of the shard's time.
    pub(crate) fn handle_time_report(
        &mut self,
        from: NodeId,
        report: TimeReport,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        if let Some(state) = self.phase.state() {
            self.clock.handle_report(from, report, state, consensus, cx);
        }
    }
}
