//! Quiescent replicas: most ticks and heartbeats change nothing, and a node may have a thousand replicas.
//!
//! A replica is *idle* when no request waits, all that is committed is applied and told to watched followers, no
//! checkpoint is due, and role, term and leader are those that were last told: a pass over it would do nothing. It is
//! *quiescent* when ticks, too, would only count. Then it leaves a [`Quiescence`] in its place, which takes its ticks and
//! heartbeats ([`crate::replica::consensus::heartbeats`]). An ordinary tick of the node reads nothing else of it.
//!
//! Invariant: the outputs of a turn, and their order, are the same as if no replica were quiescent. raft is given every
//! tick and every message. `node::tests::quiescence` runs the same cluster with all replicas woken before each turn,
//! and compares every turn.

use super::{Replica, consensus::heartbeats::HeartbeatProxy};
use crate::{state::ShardState, turn::Context};

/// Stands in for a quiescent replica: the little that a node needs of it.
#[derive(Clone, Debug)]
pub(crate) struct Quiescence {
    pub(crate) heartbeats: HeartbeatProxy,
    /// Checks for due checkpoints that were skipped while the replica is quiescent: one for each turn with ticks.
    skipped_checks: u64,
    /// The visit at which a checkpoint may be due.
    check_due: u64,
    /// Bytes of the replica's sessions.
    pub(crate) sessions_bytes: usize,
    /// Bytes of its log in memory.
    pub(crate) log_bytes: usize,
}

impl Quiescence {
    /// A visit for checkpoints; false if the replica must be woken for it.
    pub(crate) fn skip_checkpoint_check(&mut self) -> bool {
        let is_due = self.skipped_checks + 1 >= self.check_due;
        self.skipped_checks += u64::from(!is_due);
        !is_due
    }
}

impl Replica {
    /// Whether a pass over the replica in this turn could do anything.
    pub(crate) fn needs_pass(&self, cx: &Context<'_>) -> bool {
        !(self.has_no_work(cx) && self.consensus.is_idle())
    }

    /// Sends raft's messages if that is all there is to do, and they are heartbeats or answers to them. False if a pass
    /// is needed.
    pub(crate) fn pass_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        self.has_no_work(cx) && self.consensus.send_heartbeats(cx)
    }

    /// Whether only raft may have something to do.
    fn has_no_work(&self, cx: &Context<'_>) -> bool {
        self.backup.is_none()
            && !self.consensus.has_successor()
            && self.requests.is_idle()
            && !self.requests.has_message_for_watches(&self.consensus)
            && self.machine.is_idle(&self.consensus, cx)
    }

    /// Leaves a quiescence in place of the replica, if it has nothing to do but to count ticks. Called after
    /// [`Self::tick_checkpoints`], which may give it work.
    pub(crate) fn quiesce(&self, cx: &Context<'_>) -> Option<Quiescence> {
        // A leader that is unfit hands over in its ticks, which the stand-in can't do.
        let must_stay_awake = cx.pressure.is_degraded() || (cx.pressure.is_slow() && self.leads());
        if must_stay_awake || !self.has_no_work(cx) {
            return None;
        }
        let check_due = self.machine.quiesce(&self.consensus, cx)?;
        let sessions_bytes = self.state().map_or(0, ShardState::sessions_bytes);
        let heartbeats = HeartbeatProxy::for_quiescent(&self.consensus, cx)?;
        let log_bytes = self.log_bytes();
        Some(Quiescence { heartbeats, skipped_checks: 0, check_due, sessions_bytes, log_bytes })
    }

    /// Gives the replica the ticks and heartbeats that were taken in its place.
    pub(crate) fn wake(&mut self, missed: &Quiescence) {
        debug_assert!(self.requests.is_idle(), "a request wakes a quiescent replica before it waits there");
        missed.heartbeats.replay(&mut self.consensus);
        self.requests.advance_ticks(missed.heartbeats.ticks());
        self.machine.advance_ticks(missed.skipped_checks);
    }
}
