//! A shard leader's role in a snapshot or backup cut. See `node::snapshots` for the protocol.
//!
//! Invariant: safety depends on the checks in [`Replica::release_hold`] and on the leadership confirmation that
//! follows, never on how long writes are held. A hold may therefore expire at any time.

use super::Replica;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{
        backup::CutId,
        error::Error,
        snapshot::Loss,
        types::{LogIndex, Position, ReplicaId, Term},
    },
    replica::requests::{ConfirmationId, cuts::check_snapshot},
    state::{ShardState, pin::Pin},
    turn::{
        Context,
        message::{CutRefusal, ReadyLeader},
    },
};

/// A shard leader's state for the snapshot or backup cut that it is taking part in.
pub(super) struct LeaderCut {
    term: Term,
    /// The cut index, which is the leader's last log index when it started holding back writes.
    index: LogIndex,
    /// For a backup cut, the id of the backup, whose checkpoint mark is at the cut index.
    backup: Option<CutId>,
    is_holding: bool,
    /// The leadership confirmation that was requested when the write hold was released.
    confirmation: Option<ConfirmationId>,
    /// The pinned state at the cut index, stored until the node collects it.
    pin: Option<(PinOrigin, Pin)>,
}

/// Identifies the loaded replica state from which a pin was made. A replica only deletes or replaces its files after
/// losing that state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PinOrigin {
    replica: ReplicaId,
    load: u64,
}

/// The steps of a cut, in protocol order.
impl Replica {
    /// Returns this leader's shard, term and arc (hash range) if it can take part in a cut, or `None` otherwise.
    /// `backup` is the backup's id, or `None` for a snapshot cut.
    pub(crate) fn ready_for_cut(&self, backup: Option<CutId>) -> Option<ReadyLeader> {
        let state = self.pinnable_state().ok()?;
        let is_ready = self.leads()
            && state.applied().1 == self.term()
            && !self.consensus.is_transferring_leadership()
            && backup.map_or(state.arc().is_some(), |id| self.awaits_cut_of(id));
        is_ready.then(|| ReadyLeader { shard: self.shard(), term: self.term(), arc: state.arc() })
    }

    /// Records the cut index and stops proposing writes. Returns `false` if the replica can't take part in the cut.
    pub(crate) fn hold(&mut self, backup: Option<CutId>, cx: &mut Context<'_>) -> bool {
        self.end_cut(cx);
        if self.ready_for_cut(backup).is_none() || (backup.is_some() && !self.append_mark(cx)) {
            return false;
        }

        // The snapshot will include entries that aren't committed yet, and a later get must not miss them.
        let index = self.consensus.last_index();
        self.requests.make_reads_wait_for(index);

        let cut = LeaderCut { term: self.term(), index, backup, is_holding: true, confirmation: None, pin: None };
        self.cut = Some(Box::new(cut));
        true
    }

    /// Returns whether a cut requires commands to stay queued. A hold for snapshot readers is ended early, before its
    /// queue grows enough to make the shard reject requests.
    #[cold]
    pub(super) fn check_write_hold(&mut self, cx: &Context<'_>) -> bool {
        let Some(cut) = &mut self.cut else { return false };
        if cut.is_holding && cut.backup.is_none() && self.requests.has_long_queue(cx.settings) {
            point!(HoldYieldedToWrites);
            cut.is_holding = false;
        }
        cut.is_holding
    }

    /// Ends a cut's write hold, so that the leader resumes proposing.
    pub(crate) fn stop_holding(&mut self) {
        if let Some(cut) = &mut self.cut {
            cut.is_holding = false;
        }
    }

    /// Handles the release of a cut, once its point in time has passed. Checks that the log hasn't grown since the hold
    /// began, and requests confirmation that no other replica became leader in the meantime.
    pub(crate) fn release_hold(&mut self, cx: &mut Context<'_>) -> Result<(), CutRefusal> {
        let cut = self.cut_of_this_term()?;
        if cut.index != self.consensus.last_index() {
            point!(CutMetAGrownLog);
            return Err(CutRefusal::Lapsed);
        }

        if let Some(id) = cut.backup {
            self.cut = None;
            self.confirm_backup_leadership(id);
        } else if let Some(cut) = &mut self.cut {
            cut.confirmation = Some(self.requests.request_confirmation());
            self.pin_if_at_cut(cx);
        }
        Ok(())
    }

    /// Pins the state if it is applied exactly up to the cut index. The state can't have passed that index before the
    /// hold is released.
    #[cold]
    pub(super) fn pin_if_at_cut(&mut self, cx: &mut Context<'_>) {
        let Some(mut cut) = self.cut.take() else { return };
        let is_at_cut = self.state().is_some_and(|state| state.applied() == (cut.index, cut.term));
        if is_at_cut && cut.confirmation.is_some() && cut.pin.is_none() {
            cut.pin = self.pin(cx);
        }
        self.cut = Some(cut);
    }

    /// Takes the cut's pin, or returns `None` if it hasn't been created yet.
    pub(crate) fn take_pin(&mut self) -> Option<(PinOrigin, Pin)> {
        self.cut.as_mut()?.pin.take()
    }

    /// Returns whether leadership is confirmed for the current cut. If so, the cut index is also applied, because
    /// confirmations wait for it just as reads do.
    pub(crate) fn is_cut_confirmed(&self) -> Result<bool, CutRefusal> {
        Ok(self.cut_of_this_term()?.confirmation.is_some_and(|confirmation| self.is_leadership_confirmed(confirmation)))
    }

    /// Discards the current cut. A backup that is still waiting for the cut's release fails.
    pub(crate) fn end_cut(&mut self, cx: &mut Context<'_>) {
        let Some(cut) = self.cut.take() else { return };
        if let Some((_, pin)) = cut.pin {
            cx.start_job(CheckpointJob::Unpin { pins: vec![pin] });
        }
        if let Some(id) = cut.backup {
            self.release_backup(id, cx);
        }
    }

    fn cut_of_this_term(&self) -> Result<&LeaderCut, CutRefusal> {
        let cut = self.cut.as_deref().filter(|cut| self.leads() && cut.term == self.term());
        point!(CutLostALeader if cut.is_none());
        cut.ok_or(CutRefusal::NoLeader)
    }
}

/// Pins and leadership confirmations, which are used both with and without a cut.
impl Replica {
    /// Checks that this replica leads a shard that is open for requests and, if `position` is given, owns that hash
    /// ring position.
    pub(crate) fn check_snapshot(&self, position: Option<Position>, cx: &Context<'_>) -> Result<(), Error> {
        check_snapshot(position, &self.consensus, &self.machine, cx)
    }

    /// Requests a new ReadIndex round to confirm that this replica is still the leader.
    pub(crate) fn request_confirmation(&mut self) -> ConfirmationId {
        self.requests.request_confirmation()
    }

    /// Returns whether the leadership confirmation completed, so that the state is at least as recent as when the
    /// confirmation was requested.
    pub(crate) fn is_leadership_confirmed(&self, confirmation: ConfirmationId) -> bool {
        self.requests.is_leadership_confirmed(confirmation, &self.machine)
    }

    /// Pins the replica's current state, or returns `None` if it has no readable state.
    pub(crate) fn pin(&mut self, cx: &mut Context<'_>) -> Option<(PinOrigin, Pin)> {
        self.pinnable_state().ok()?;
        Some((self.origin(), self.machine.pin(cx)?))
    }

    /// Returns the identity of the currently loaded state, which a pin made now would have as its origin.
    pub(crate) fn origin(&self) -> PinOrigin {
        PinOrigin { replica: self.id(), load: self.machine.load_number() }
    }

    /// Returns the replica's state if pins of it may be read. Fails if the state is missing or disputed, or the shard
    /// is closed for a restore.
    pub(crate) fn pinnable_state(&self) -> Result<&ShardState, Loss> {
        let state = self.state().filter(|_| !self.machine.is_disputed()).ok_or(Loss::Replica)?;
        if state.header().is_closed() { Err(Loss::Restore) } else { Ok(state) }
    }

    /// Sorts the memtables for scans, doing at most `budget` bytes of work. Pins created later copy the sorted order.
    pub(crate) fn sort_memtables(&mut self, mut budget: usize) {
        self.machine.sort_memtables(&mut budget);
    }
}
