//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest
//! first. A full expiry with keys of topics is followed by the next at once, or a busy topic would outrun it.

use super::{
    consensus::Consensus,
    machine::{Applied, Machine},
    requests::Requests,
};
use crate::{
    model::{
        command::{Command, CommandOutcome},
        topic::{Expired, Partition},
        types::{Key, LogTime, Revision},
    },
    state::{EXPIRY_KEYS_MAX, ShardState, Tree},
    storage::disk::{StateStore, StoreError},
    turn::{
        Context,
        fetch::{Purpose, SPAN_MISSES_MAX},
    },
};

/// An expiry ends with the timer at which its delayed messages reach so many bytes, since one entry appends them all.
const APPENDED_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The search for due keys, as far as it has missed.
#[derive(Default)]
pub(super) struct Search {
    pub(super) is_fetching: bool,
    misses: u8,
    /// Whether the next search does not wait for a tick.
    pub(super) is_urgent: bool,
}

/// Queues the expiry of the keys that are due, if this replica is the one to decide that.
///
/// # Errors
/// If the key index fails.
pub(super) fn queue_due<S: StateStore>(
    search: &mut Search,
    requests: &mut Requests,
    consensus: &Consensus,
    machine: &mut Machine,
    cx: &mut Context<'_, S>,
) -> Result<(), StoreError> {
    if search.is_fetching || requests.is_expiring() {
        return Ok(());
    }
    let keeps_time = keeps_time(consensus, machine);
    let mut due = Vec::new();
    if keeps_time && machine.state().is_some_and(|state| !state.header().pauses_expiry()) {
        let may_wait = search.misses >= SPAN_MISSES_MAX && cx.budget.take_wait_of_shard();
        match Tree::attempt(cx.store, consensus.id(), may_wait, |tree| machine.due(tree, cx))? {
            Ok(found) => (due, search.misses) = (found, 0),
            Err(miss) => {
                point!(ExpiryWaitedForAFetch);
                *search = Search { is_fetching: true, misses: search.misses.saturating_add(1), is_urgent: false };
                cx.fetch(consensus.shard(), consensus.id(), miss.lookup, Purpose::Expiry);
                return Ok(());
            }
        }
    }
    let Some(state) = machine.state() else { return Ok(()) };
    requests.spare_locked(&mut due, state);
    due.truncate(full_length(&due).unwrap_or(due.len()));

    // An expiry without keys only notes the time.
    if !due.is_empty() || (keeps_time && state.is_note_due(machine.time(cx))) {
        requests.queue_expiry(Command::Expire(due));
    }
    Ok(())
}

/// The number of these keys that fill an expiry; `None` if it has room for more.
fn full_length(due: &[(LogTime, Key)]) -> Option<usize> {
    let mut bytes = 0_u64;
    let last = due.iter().position(|(_, key)| {
        bytes = bytes.saturating_add(Expired::appended_bytes(key));
        bytes >= APPENDED_BYTES_MAX
    });
    last.map(|last| last + 1).or((due.len() == EXPIRY_KEYS_MAX).then_some(EXPIRY_KEYS_MAX))
}

/// Whether an entry has expired keys of topics, and more are probably due.
#[inline]
pub(super) fn has_left_messages(applied: &Applied) -> bool {
    // Only an entry with a time can have an expiry.
    matches!(applied.commands.first(), Some(Command::Time(_)))
        && applied.commands.iter().zip(&applied.outcomes).any(|pair| {
            let (Command::Expire(due), CommandOutcome::Expired(revisions)) = pair else { return false };
            let mut gone = due.iter().zip(revisions).filter(|(_, revision)| **revision > Revision(0));
            full_length(due).is_some() && gone.any(|((_, key), _)| Partition::of_key(key.as_bytes()).is_some())
        })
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
