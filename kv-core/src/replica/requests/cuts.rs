//! The operations on a leader's request queues that consistent cuts and read snapshots need.

use super::{
    ConfirmationId, Requests,
    backups::check_open,
    refusals::{check_leading, with_redirect},
};
use crate::{
    model::{
        error::{Error, ErrorKind},
        types::{LogIndex, Position},
    },
    replica::{consensus::Consensus, machine::Machine},
    turn::{Context, settings::Settings},
};

/// Checks that the replica is the leader, and that no restore has closed the shard to requests. If `position` is given,
/// also checks that the shard owns that hash ring position.
pub(crate) fn check_snapshot(
    position: Option<Position>,
    consensus: &Consensus,
    machine: &Machine,
    cx: &Context<'_>,
) -> Result<(), Error> {
    check_leading(consensus, machine, cx)?;
    check_open(machine)?;
    match machine.state().zip(position) {
        Some((state, position)) if !state.header().has_position(position) => {
            let error = Error::not_applied(ErrorKind::NotLeader, "the keys are not in this shard's arc");
            Err(with_redirect(error, state, position, consensus, cx))
        }
        _ => Ok(()),
    }
}

impl Requests {
    /// Makes all future linearizable reads on this leader wait until `index` is applied.
    pub(crate) fn make_reads_wait_for(&mut self, index: LogIndex) {
        self.proposals.acknowledge_up_to(index);
    }

    /// Returns whether the proposal queue is large enough that holding back its commands any longer could make the
    /// shard reject writes.
    pub(crate) fn has_long_queue(&self, settings: &Settings) -> bool {
        self.proposals.has_many_queued_bytes(settings)
            || (self.proposals.has_queued() && self.len() >= settings.waiting_requests_max / 2)
    }

    /// Proposes a mark (the log entry that makes all replicas take a checkpoint) ahead of the queued commands. Returns
    /// the mark's log index, or `None` if raft can't accept a proposal right now.
    pub(crate) fn propose_mark(
        &mut self,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Option<LogIndex> {
        self.proposals.propose_mark(consensus, machine, cx)
    }

    /// Requests a leadership confirmation from the next ReadIndex round, and returns an id to poll with
    /// `is_leadership_confirmed`.
    pub(crate) fn request_confirmation(&mut self) -> ConfirmationId {
        self.reads.request_confirmation()
    }

    /// Returns whether the ReadIndex round for `confirmation`, or a later round, has completed and its read index is
    /// applied.
    pub(crate) fn is_leadership_confirmed(&self, confirmation: ConfirmationId, machine: &Machine) -> bool {
        let (given, index) = self.reads.last_confirmed;
        given >= confirmation && machine.applied() >= Some(index)
    }
}
