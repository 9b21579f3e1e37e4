//! Quiescence for idle replicas. A node may have a thousand replicas, and most ticks and heartbeats change nothing.
//!
//! A replica is *idle* if a pass over it would do nothing: no request is pending, all committed entries are applied and
//! announced to followers with watches, no checkpoint is due, and its role, term and leader are unchanged since they
//! were last reported. It is *quiescent* if, in addition, ticks would only advance its counters. A [`Quiescence`] then
//! handles ticks and heartbeats on its behalf ([`crate::replica::consensus::heartbeats`]), and an ordinary node tick
//! touches no other part of the replica.
//!
//! Invariant: the outputs of an event loop turn, and their order, are the same as if no replica were quiescent. raft
//! eventually receives every tick and every message. `node::tests::quiescence` checks this by running a second copy of
//! a cluster that wakes all replicas before each turn, and comparing every turn.

use super::{Replica, consensus::heartbeats::HeartbeatProxy};
use crate::turn::Context;

/// A small proxy that stands in for a quiescent (idle) replica. It holds the few values that the node needs until the
/// replica wakes.
#[derive(Clone, Debug)]
pub(crate) struct Quiescence {
    pub(crate) heartbeats: HeartbeatProxy,
    /// Number of times that the periodic check for a due checkpoint was skipped while the replica was idle. The check
    /// normally runs once in each event loop turn that includes a tick.
    skipped_checks: u64,
    /// Limits how many periodic checks for a due checkpoint an idle replica may skip. When `skipped_checks` would reach
    /// this value, a checkpoint may be due, so the replica must be woken.
    check_due: u64,
    /// Size of the replica's in-memory Raft log, in bytes.
    pub(crate) log_bytes: usize,
}

impl Quiescence {
    /// Tries to skip an idle replica's periodic check for a due checkpoint. Returns false if a checkpoint may be due,
    /// in which case the replica must be woken.
    pub(crate) fn skip_checkpoint_check(&mut self) -> bool {
        let is_due = self.skipped_checks + 1 >= self.check_due;
        self.skipped_checks += u64::from(!is_due);
        !is_due
    }
}

impl Replica {
    /// Returns whether the replica may have work to do in this event loop turn.
    pub(crate) fn needs_pass(&self, cx: &Context<'_>) -> bool {
        !(self.has_no_work(cx) && self.consensus.is_idle())
    }

    /// A fast path for a replica whose only work is to send heartbeats or heartbeat responses. Sends them and returns
    /// true, or returns false if the replica has other work and must be processed normally.
    pub(crate) fn pass_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        self.has_no_work(cx) && self.consensus.send_heartbeats(cx)
    }

    /// Returns whether the replica has no pending work, apart from any work inside raft.
    fn has_no_work(&self, cx: &Context<'_>) -> bool {
        self.backup.is_none()
            && !self.consensus.has_successor()
            && self.requests.is_idle()
            && !self.requests.has_message_for_watches(&self.consensus)
            && self.machine.is_idle(&self.consensus, cx)
    }

    /// Returns a proxy that can stand in for the replica, if the replica has nothing to do except count ticks. Must be
    /// called after [`Self::tick_checkpoints`], which may create work.
    pub(crate) fn quiesce(&self, cx: &Context<'_>) -> Option<Quiescence> {
        // A leader on a degraded or slow node transfers leadership from its tick handler, which the proxy can't do.
        let must_stay_awake = cx.pressure.is_degraded() || (cx.pressure.is_slow() && self.leads());
        if must_stay_awake || !self.has_no_work(cx) {
            return None;
        }
        let check_due = self.machine.quiesce(&self.consensus, cx)?;
        let heartbeats = HeartbeatProxy::for_quiescent(&self.consensus, cx)?;
        let log_bytes = self.log_bytes();
        Some(Quiescence { heartbeats, skipped_checks: 0, check_due, log_bytes })
    }

    /// Wakes a quiescent replica by replaying the ticks and heartbeats that its proxy handled.
    pub(crate) fn wake(&mut self, missed: &Quiescence) {
        debug_assert!(self.requests.is_idle(), "a request wakes a quiescent replica before it waits there");
        missed.heartbeats.replay(&mut self.consensus);
        self.requests.advance_ticks(missed.heartbeats.ticks());
        self.machine.advance_ticks(missed.skipped_checks);
    }
}
