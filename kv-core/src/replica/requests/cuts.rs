//! Cuts and snapshots reach a leader's queues through these calls.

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

/// Checks that the replica leads an open shard, which has this position if one is given.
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
    /// From now on this leader answers no linearizable read before it has applied this index.
    pub(crate) fn make_reads_wait_for(&mut self, index: LogIndex) {
        self.proposals.acknowledge_up_to(index);
    }

    /// Whether so much is queued that further waiting could make the shard refuse writes.
    pub(crate) fn has_long_queue(&self, settings: &Settings) -> bool {
        self.proposals.has_many_queued_bytes(settings)
            || (self.proposals.has_queued() && self.len() >= settings.waiting_requests_max / 2)
    }

    /// Proposes a mark ahead of the queued commands. Returns its index, unless the log takes no entry now.
    pub(crate) fn propose_mark(
        &mut self,
        consensus: &mut Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Option<LogIndex> {
        self.proposals.propose_mark(consensus, machine, cx)
    }

    /// Has the next round prove that this replica still leads.
    pub(crate) fn request_confirmation(&mut self) -> ConfirmationId {
        self.reads.request_confirmation()
    }

    /// Whether that round or a later one has ended, and the state has applied its index.
    pub(crate) fn is_leadership_confirmed(&self, confirmation: ConfirmationId, machine: &Machine) -> bool {
        let (given, index) = self.reads.last_confirmed;
        given >= confirmation && machine.applied() >= Some(index)
    }
}
