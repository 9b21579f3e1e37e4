//! A leader's part in a cut. `node::snapshots` explains the protocol.
//!
//! Invariant: safety rests on the checks of [`Replica::release_hold`] and on the proof that follows it, and never on
//! the length of a hold. So a hold may lapse at any time.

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

/// The cut in which a leader takes part.
pub(super) struct LeaderCut {
    term: Term,
    /// The leader's last index when the hold began.
    index: LogIndex,
    /// The backup whose mark is at that index.
    backup: Option<CutId>,
    is_holding: bool,
    /// The proof that the release has asked for.
    confirmation: Option<ConfirmationId>,
    /// The state at the index, until the node takes it.
    pin: Option<(PinOrigin, Pin)>,
}

/// The state from which a pin was made. A replica deletes or replaces its files only after it has lost its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PinOrigin {
    replica: ReplicaId,
    load: u64,
}

/// The steps, in their order.
impl Replica {
    /// Describes this replica, if it can take part in a cut for readers, or for this backup.
    pub(crate) fn ready_for_cut(&self, backup: Option<CutId>) -> Option<ReadyLeader> {
        let state = self.pinnable_state().ok()?;
        let is_ready = self.leads()
            && state.applied().1 == self.term()
            && !self.consensus.is_transferring_leadership()
            && backup.map_or(state.arc().is_some(), |id| self.awaits_cut_of(id));
        is_ready.then(|| ReadyLeader { shard: self.shard(), term: self.term(), arc: state.arc() })
    }

    /// Notes the cut index, and proposes nothing more. False if the replica can't take part.
    pub(crate) fn hold(&mut self, backup: Option<CutId>, cx: &mut Context<'_>) -> bool {
        self.end_cut(cx);
        if self.ready_for_cut(backup).is_none() || (backup.is_some() && !self.append_mark(cx)) {
            return false;
        }

        // The snapshot will contain entries that are not committed yet. A later get must not miss those.
        let index = self.consensus.last_index();
        self.requests.make_reads_wait_for(index);

        let cut = LeaderCut { term: self.term(), index, backup, is_holding: true, confirmation: None, pin: None };
        self.cut = Some(Box::new(cut));
        true
    }

    /// Whether commands must stay queued. A hold for readers lapses before its queue could make the shard refuse any.
    #[cold]
    pub(super) fn hold_or_lapse(&mut self, cx: &Context<'_>) -> bool {
        let Some(cut) = &mut self.cut else { return false };
        if cut.is_holding && cut.backup.is_none() && self.requests.has_long_queue(cx.settings) {
            point!(HoldYieldedToWrites);
            cut.is_holding = false;
        }
        cut.is_holding
    }

    /// Proposes again.
    pub(crate) fn stop_holding(&mut self) {
        if let Some(cut) = &mut self.cut {
            cut.is_holding = false;
        }
    }

    /// The moment of the cut has passed. Checks that the log has not changed since the hold, and asks for the proof
    /// that no other replica has led meanwhile.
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

    /// Pins the state if it stands at the cut index. Before the release no state can have passed that index.
    #[cold]
    pub(super) fn pin_if_at_cut(&mut self, cx: &mut Context<'_>) {
        let Some(mut cut) = self.cut.take() else { return };
        let is_at_cut = self.state().is_some_and(|state| state.applied() == (cut.index, cut.term));
        if is_at_cut && cut.confirmation.is_some() && cut.pin.is_none() {
            cut.pin = self.pin(cx);
        }
        self.cut = Some(cut);
    }

    /// The pin of the cut, once it is made.
    pub(crate) fn take_pin(&mut self) -> Option<(PinOrigin, Pin)> {
        self.cut.as_mut()?.pin.take()
    }

    /// Whether the leadership is proven. The cut index is applied by then, because proofs wait for it as reads do.
    pub(crate) fn is_cut_confirmed(&self) -> Result<bool, CutRefusal> {
        Ok(self.cut_of_this_term()?.confirmation.is_some_and(|confirmation| self.is_leadership_confirmed(confirmation)))
    }

    /// Forgets the cut. A backup that still waits for its release fails.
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

/// Pins and proofs, with or without a cut.
impl Replica {
    /// Checks that this replica leads an open shard, which has this position if one is given.
    pub(crate) fn check_snapshot(&self, position: Option<Position>, cx: &Context<'_>) -> Result<(), Error> {
        check_snapshot(position, &self.consensus, &self.machine, cx)
    }

    /// Has this leader prove by a new round that it still leads.
    pub(crate) fn request_confirmation(&mut self) -> ConfirmationId {
        self.requests.request_confirmation()
    }

    /// Whether the state is as new as the moment at which this proof was asked for.
    pub(crate) fn is_leadership_confirmed(&self, confirmation: ConfirmationId) -> bool {
        self.requests.is_leadership_confirmed(confirmation, &self.machine)
    }

    /// Pins the state as it is; `None` if there is none to show.
    pub(crate) fn pin(&mut self, cx: &mut Context<'_>) -> Option<(PinOrigin, Pin)> {
        self.pinnable_state().ok()?;
        Some((self.origin(), self.machine.pin(cx)?))
    }

    /// The origin of a pin that is made now.
    pub(crate) fn origin(&self) -> PinOrigin {
        PinOrigin { replica: self.id(), load: self.machine.load_number() }
    }

    /// The state, unless it is one whose pins must not be read.
    pub(crate) fn pinnable_state(&self) -> Result<&ShardState, Loss> {
        let state = self.state().filter(|_| !self.machine.is_disputed()).ok_or(Loss::Replica)?;
        if state.header().is_closed() { Err(Loss::Restore) } else { Ok(state) }
    }

    /// Orders the memtables as far as so many bytes of work allow. Later pins copy that order.
    pub(crate) fn sort_memtables(&mut self, mut budget: usize) {
        self.machine.sort_memtables(&mut budget);
    }
}
