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

/// A shard leader's progress in a cut: a consistent point in time across shards, taken for a snapshot or a backup.
pub(super) struct LeaderCut {
    term: Term,
    /// The log index at which the cross-shard snapshot or backup captures this shard. It is the leader's last index at
    /// the time it paused writes.
    index: LogIndex,
    /// The backup's id if the shards are being captured for a backup, or `None` for a snapshot. A backup also takes a
    /// checkpoint at `index`.
    backup: Option<CutId>,
    is_holding: bool,
    /// The id of the ReadIndex request that confirms that this replica stayed the leader while the cross-shard snapshot
    /// was taken. Set in the protocol step that resumes writes.
    confirmation: Option<ConfirmationId>,
    /// A point-in-time view of the shard at the consistent cut's log index. Stored here until the node retrieves it
    /// with `take_pin`.
    pin: Option<(PinOrigin, Pin)>,
}

/// Identifies the source of a point-in-time view (a pin): the replica, and a number that distinguishes each time the
/// replica loaded its state. The replica only deletes or replaces its files after it has lost the state that it loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PinOrigin {
    replica: ReplicaId,
    load: u64,
}

/// A leader's steps in taking a consistent cut across shards, in protocol order.
impl Replica {
    /// Returns this leader's shard, term and hash range if it is ready to take part in a cross-shard snapshot or
    /// backup, or `None` otherwise. `backup` is the backup's id, or `None` for a snapshot.
    pub(crate) fn ready_for_cut(&self, backup: Option<CutId>) -> Option<ReadyLeader> {
        let state = self.pinnable_state().ok()?;
        let is_ready = self.leads()
            && state.applied().1 == self.term()
            && !self.consensus.is_transferring_leadership()
            && backup.map_or(state.arc().is_some(), |id| self.awaits_cut_of(id));
        is_ready.then(|| ReadyLeader { shard: self.shard(), term: self.term(), arc: state.arc() })
    }

    /// Starts this shard's part of a consistent cut across shards: records the last log index and stops proposing
    /// writes. Returns `false` if the replica can't take part.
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

    /// Returns whether commands must stay queued because writes are paused for a cross-shard snapshot or backup. For a
    /// snapshot, resumes writes early if the queue grows too long, so that the shard doesn't have to reject requests.
    #[cold]
    pub(super) fn check_write_hold(&mut self, cx: &Context<'_>) -> bool {
        let Some(cut) = &mut self.cut else { return false };
        if cut.is_holding && cut.backup.is_none() && self.requests.has_long_queue(cx.settings) {
            point!(HoldYieldedToWrites);
            cut.is_holding = false;
        }
        cut.is_holding
    }

    /// Lets the leader resume proposing writes, which it paused for a cross-shard snapshot or backup.
    pub(crate) fn stop_holding(&mut self) {
        if let Some(cut) = &mut self.cut {
            cut.is_holding = false;
        }
    }

    /// Validates this shard's part of a cross-shard snapshot or backup, once the instant to capture has passed. Checks
    /// that the log didn't grow while writes were paused, and requests confirmation that no other replica became leader
    /// in the meantime.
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

    /// Creates this shard's point-in-time view (pin) for a cross-shard snapshot, if the log is applied exactly up to
    /// the index that the snapshot captures. No later entry can be applied while writes are paused for the snapshot.
    #[cold]
    pub(super) fn pin_if_at_cut(&mut self, cx: &mut Context<'_>) {
        let Some(mut cut) = self.cut.take() else { return };
        let is_at_cut = self.state().is_some_and(|state| state.applied() == (cut.index, cut.term));
        if is_at_cut && cut.confirmation.is_some() && cut.pin.is_none() {
            cut.pin = self.pin(cx);
        }
        self.cut = Some(cut);
    }

    /// Removes and returns the point-in-time view (pin) for the current consistent cut, or returns `None` if the view
    /// hasn't been created yet.
    pub(crate) fn take_pin(&mut self) -> Option<(PinOrigin, Pin)> {
        self.cut.as_mut()?.pin.take()
    }

    /// Returns whether a quorum has confirmed that this replica was the leader when the current cross-shard snapshot
    /// was taken. If so, the log is also applied up to the snapshot's index, because the confirmation waits for that
    /// just as a read does.
    pub(crate) fn is_cut_confirmed(&self) -> Result<bool, CutRefusal> {
        Ok(self.cut_of_this_term()?.confirmation.is_some_and(|confirmation| self.is_leadership_confirmed(confirmation)))
    }

    /// Ends this leader's part in the current cross-shard snapshot or backup. A backup fails if this is called before
    /// [`Self::release_hold`].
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

/// Point-in-time views (pins) and leadership confirmations. Both are also used outside of consistent cuts across
/// shards.
impl Replica {
    /// Checks that this replica is the leader, and that the shard isn't closed to requests while a backup is being
    /// restored. If `position` is given, also checks that the shard owns that position on the hash ring.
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

    /// Creates a point-in-time view (a pin) of the replica's current state, or returns `None` if the state isn't
    /// readable.
    pub(crate) fn pin(&mut self, cx: &mut Context<'_>) -> Option<(PinOrigin, Pin)> {
        self.pinnable_state().ok()?;
        Some((self.origin(), self.machine.pin(cx)?))
    }

    /// Returns an id for the replica's currently loaded state. Each pin (point-in-time view) carries the id of the
    /// state that it was created from.
    pub(crate) fn origin(&self) -> PinOrigin {
        PinOrigin { replica: self.id(), load: self.machine.load_number() }
    }

    /// Returns the replica's state if point-in-time views (pins) of that state may be read. Fails if no state is
    /// loaded, the replicas' states have diverged, or the shard is closed for a restore.
    pub(crate) fn pinnable_state(&self) -> Result<&ShardState, Loss> {
        let state = self.state().filter(|_| !self.machine.is_disputed()).ok_or(Loss::Replica)?;
        if state.header().is_closed() { Err(Loss::Restore) } else { Ok(state) }
    }

    /// Sorts the memtables' keys in preparation for scans, processing at most `budget` bytes. Point-in-time views that
    /// are created later reuse the sorted order.
    pub(crate) fn sort_memtables(&mut self, mut budget: usize) {
        self.machine.sort_memtables(&mut budget);
    }
}
