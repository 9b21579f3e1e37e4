//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest
//! first.

use super::{consensus::Consensus, machine::Machine, requests::Requests};
use crate::{
    model::command::Command,
    state::ShardState,
    storage::disk::{StateStore, StoreError},
    turn::Context,
};

/// Queues the expiry of the keys that are due, if this replica is the one to decide that.
///
/// # Errors
/// If the key index fails.
pub(super) fn queue_due<S: StateStore>(
    requests: &mut Requests,
    consensus: &Consensus,
    machine: &mut Machine,
    cx: &Context<'_, S>,
) -> Result<(), StoreError> {
    if requests.is_expiring() {
        return Ok(());
    }
    let keeps_time = keeps_time(consensus, machine);
    let mut due = if keeps_time { machine.due(cx)? } else { Vec::new() };
    let Some(state) = machine.state() else { return Ok(()) };
    requests.spare_locked(&mut due, state);
    // An expiry without keys only notes the time.
    if !due.is_empty() || (keeps_time && state.is_note_due(machine.time(cx))) {
        requests.queue_expiry(Command::Expire(due));
    }
    Ok(())
}

/// Whether the replica must write the time to its log before its node stops. An only voter hands nothing over, so it
/// notes the time for its own next start.
pub(super) fn notes_time_before_stop(consensus: &Consensus, machine: &Machine) -> bool {
    keeps_time(consensus, machine) && consensus.configuration().all_voters().count() == 1
}

/// Whether the replica leads a shard whose keys have deadlines, and knows all that it can about the shard's time.
pub(super) fn keeps_time(consensus: &Consensus, machine: &Machine) -> bool {
    let is_current = |state: &ShardState| state.has_deadlines() && state.applied().1 == consensus.term();
    machine.state().is_some_and(is_current) && consensus.leads() && !machine.is_disputed() && !machine.asks_for_time()
}
