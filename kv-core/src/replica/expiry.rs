//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest
//! first. A full expiry is followed by the next as soon as it is applied, unless the node refuses deletes.

use super::{consensus::Consensus, machine::Machine, requests::Requests};
use crate::{
    model::{
        command::Command,
        types::{Key, LogTime},
    },
    state::{EXPIRY_KEYS_MAX, ShardState, Tree},
    storage::disk::StoreError,
    topics::Expired,
    turn::{
        Context,
        fetch::{Purpose, SPAN_MISSES_MAX},
    },
};

/// An expiry ends with the timer at which its delayed messages reach so many bytes, since one entry may append them all.
const APPENDED_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// An expiry also ends with the key at which its keys reach so many bytes.
const DUE_KEY_BYTES_MAX: usize = 512 * 1024;

/// The search for due keys, from one expiry to the next.
#[derive(Default)]
pub(super) struct Search {
    pub(super) is_fetching: bool,
    misses: u8,
    /// Whether the last expiry was full, so that the next search does not wait for a tick.
    pub(super) is_urgent: bool,
    /// The last row of that expiry.
    last_row: Option<(LogTime, Key)>,
}

/// Queues the expiry of the keys that are due, if this replica is the one to decide that.
///
/// # Errors
/// If the key index fails.
pub(super) fn queue_due(
    search: &mut Search,
    requests: &mut Requests,
    consensus: &Consensus,
    machine: &mut Machine,
    cx: &mut Context<'_>,
) -> Result<(), StoreError> {
    // One expiry at a time: until it is applied, a search would find the same keys again.
    if search.is_fetching || requests.is_expiring() {
        return Ok(());
    }
    search.is_urgent = false;

    let keeps_time = keeps_time(consensus, machine);
    let mut due = Vec::new();

    // A restore pauses expiry, but the time is still noted below.
    if keeps_time && machine.state().is_some_and(|state| !state.header().pauses_expiry()) {
        let may_wait = search.misses >= SPAN_MISSES_MAX && cx.budget.take_wait_of_shard();
        match Tree::attempt(cx.store, consensus.id(), may_wait, |tree| machine.due(tree, cx))? {
            Ok(found) => (due, search.misses) = (found, 0),
            Err(miss) => {
                point!(ExpiryWaitedForAFetch);
                search.is_fetching = true;
                search.misses = search.misses.saturating_add(1);
                cx.fetch(consensus.shard(), consensus.id(), miss.lookup, Purpose::Expiry);
                return Ok(());
            }
        }
    }

    let Some(state) = machine.state() else { return Ok(()) };
    let has_found_many = due.len() >= EXPIRY_KEYS_MAX;

    // A transaction may have committed a write to a locked key, so the key expires only after its lock is gone.
    requests.spare_locked(&mut due, state);
    let length = fitting_length(&due);
    let is_full = has_found_many || length < due.len();
    due.truncate(length);

    // An expiry that leaves its rows in place must not be repeated without a pause.
    let last_row = due.last().filter(|_| is_full).cloned();
    search.is_urgent = last_row.is_some() && last_row != search.last_row;
    search.last_row = last_row;

    // An entry is applied at once and reads the value of each key, so a large expiry becomes several.
    for keys in due.chunks(EXPIRY_KEYS_MAX) {
        requests.queue_expiry(Command::Expire(keys.to_vec()));
    }

    // An expiry without keys only notes the time.
    if due.is_empty() && keeps_time && state.is_note_due(machine.time(cx)) {
        requests.queue_expiry(Command::Expire(due));
    }
    Ok(())
}

/// The number of these keys that one expiry can take.
fn fitting_length(due: &[(LogTime, Key)]) -> usize {
    let mut key_bytes = 0;
    let mut appended_bytes = 0_u64;
    let last = due.iter().position(|(_, key)| {
        key_bytes += key.as_bytes().len();
        appended_bytes = appended_bytes.saturating_add(Expired::appended_bytes(key));
        key_bytes >= DUE_KEY_BYTES_MAX || appended_bytes >= APPENDED_BYTES_MAX
    });
    last.map_or(due.len(), |last| last + 1)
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
