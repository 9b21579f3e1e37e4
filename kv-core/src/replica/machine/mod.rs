//! The state of one replica: applying entries to it, checkpoints of it, and files taken from other replicas.
//!
//! The state is *live* once a checkpoint was read and proven. Only a live state applies and serves. Without one the
//! replica keeps its log, votes and acknowledges, but it campaigns late and hands leadership away.
//!
//! Invariant: raft's `applied` only says which entries were handed out. The state has an applied index of its own, and
//! applies entries from the log in memory. So a state that is lost (a failed key index, an install) is loaded again,
//! and the log applied to it, without raft noticing.
//!
//! - [`apply`]: one entry after the other.
//! - [`clock`]: the shard's time. [`history`]: the recent changes, for watches.
//! - [`load`]: reading and proving the state, and losing it.
//! - [`checkpoints`]: when one is made, and how much log it allows to give up.
//! - [`consistency`]: comparing checkpoints with those of the other replicas.
//! - [`transfer`]: receiving a checkpoint from another replica.
//!
//! A function that finds the state or the log unfit returns a [`Fault`]. The replica deals with it, since requests may
//! wait for the state.

mod apply;
mod checkpoints;
mod clock;
mod consistency;
mod history;
mod load;
mod transfer;

pub(crate) use self::{apply::Applied, history::History, load::LoadedState};
use self::{
    checkpoints::{Checkpointing, RetainedLogs},
    clock::ShardClock,
    consistency::Consistency,
    transfer::{PartialTransfer, Transfer},
};
use super::consensus::Consensus;
use crate::{
    model::types::{Digest, LogIndex, ReplicaId, ShardId},
    state::{ShardState, record::StateHeader},
    storage::{
        disk::{StateStore, StoreError},
        log::record::Install,
    },
    turn::Context,
};

/// The state of one replica, with its checkpoints.
pub(crate) struct Machine {
    shard: ShardId,
    replica: ReplicaId,
    /// For the hash that finds the records of the state.
    table_seed: u64,
    phase: Phase,
    /// The state of a shard without entries. It is of use while nothing of the log has been given up.
    initial: Option<StateHeader>,
    checkpointing: Checkpointing,
    consistency: Consistency,
    /// The transfer under way to this replica.
    transfer: Option<Transfer>,
    /// The files of a transfer that broke off.
    partial: Option<PartialTransfer>,
    /// Log that is kept for replicas that are being sent a snapshot.
    retained: RetainedLogs,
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
            checkpointing: Checkpointing::new(install),
            consistency: Consistency::default(),
            transfer: None,
            partial: None,
            retained: RetainedLogs::default(),
            clock: ShardClock::default(),
            history: History::default(),
        }
    }

    /// The state, if it is live.
    pub(crate) fn state(&self) -> Option<&ShardState> {
        match &self.phase {
            Phase::Live(state) => Some(state),
            _ => None,
        }
    }

    /// Orders the state's tables for scans, as far as the budget of bytes allows. Returns whether they are ordered.
    pub(crate) fn order(&mut self, budget: &mut usize) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.order(budget)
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

    /// Gives the state up, since the replica was removed from its group.
    pub(crate) fn retire(&mut self) {
        self.phase = Phase::Removed;
        self.transfer = None;
    }

    /// Gives the state up for good.
    pub(crate) fn quarantine(&mut self, reason: &str) {
        self.phase = Phase::Quarantined(reason.to_owned());
        self.transfer = None;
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
    pub(crate) fn damage(&mut self, random: u64) -> bool {
        let Phase::Live(state) = &mut self.phase else { return false };
        state.damage(random);
        true
    }

    /// Bytes of changes in memory that no checkpoint has taken over.
    pub(crate) fn table_bytes(&self) -> usize {
        self.state().map_or(0, |state| state.active_bytes() + state.frozen_bytes())
    }

    /// Whether a turn has nothing to do here: all that is decided is applied, nothing is being received, and no
    /// checkpoint is asked for.
    pub(crate) fn is_idle<S: StateStore>(&self, consensus: &Consensus, cx: &Context<'_, S>) -> bool {
        // The node's tables make checkpoints due by their size together.
        let is_table_due = cx.pressure.needs_checkpoints();
        let has_applied_all = match &self.phase {
            Phase::Live(state) => state.applied().0 >= consensus.handed_out(),
            Phase::Quarantined(_) | Phase::Removed => false,
            Phase::Loading | Phase::Stateless => true,
        };
        !is_table_due
            && has_applied_all
            && self.transfer.is_none()
            && !self.checkpointing.is_due()
            && !consensus.log().is_snapshot_wanted()
    }

    /// If ticks would only count here: the number of ticks after which a checkpoint may be due. A turn with several
    /// ticks counts as one, here and in [`Self::pass`].
    pub(crate) fn quiesce<S: StateStore>(&self, consensus: &Consensus, cx: &Context<'_, S>) -> Option<u64> {
        let state = self.state()?;
        let is_quiescent = !(state.has_deadlines() && consensus.leads())
            && self.is_clock_quiescent()
            && self.partial.is_none()
            && self.retained.is_empty()
            && self.checkpointing.is_quiescent()
            && !self.is_busy()
            && self.consistency_is_quiescent(consensus);
        let ticks_left = self.checkpointing.ticks_left(cx.settings.checkpoint_ticks);
        is_quiescent.then_some(if state.is_changed() { ticks_left } else { u64::MAX })
    }

    /// Counts ticks that passed while this was quiescent.
    pub(crate) fn pass(&mut self, ticks: u64) {
        self.checkpointing.pass(ticks);
        self.consistency.pass(ticks);
    }
}
