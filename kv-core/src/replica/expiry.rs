//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest
//! first. A full expiry is followed by the next as soon as it is applied, unless the node refuses deletes.
//!
//! A delayed message is written a second time when it is due. So it waits while the leader, or a majority of the
//! replicas, has no room for it.

use super::{consensus::Consensus, machine::Machine, requests::Requests};
use crate::{
    model::{
        command::Command,
        types::{Key, LogTime, NodeId},
    },
    state::{DueKeys, EXPIRY_KEYS_MAX, ShardState, Tree},
    storage::disk::StoreError,
    turn::{
        Context,
        fetch::{FetchPurpose, SPAN_MISSES_MAX},
    },
};

/// An expiry ends with the timer at which its delayed messages reach so many bytes, since one entry may append them all.
const APPENDED_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The expiries of all shards together append at most this share of the bound on memtables.
const APPENDED_TABLES_PERCENT: u64 = 25;

/// The search for due keys, from one expiry to the next.
#[derive(Default)]
pub(super) struct ExpirySearch {
    pub(super) is_fetching: bool,
    misses: u8,
    /// Whether the last expiry was full, so that the next search does not wait for a tick.
    pub(super) is_urgent: bool,
    /// The rows of the last expiry.
    last_rows: Vec<(LogTime, Key)>,
}

/// Queues the expiry of the keys that are due, if this replica is the one to decide that.
///
/// # Errors
/// If the key index fails.
pub(super) fn queue_due(
    search: &mut ExpirySearch,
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
    let mut due = DueKeys::default();

    // A restore pauses expiry, but the time is still noted below.
    if keeps_time && machine.state().is_some_and(|state| !state.header().pauses_expiry()) {
        let may_wait = search.misses >= SPAN_MISSES_MAX && cx.budget.take_shard_wait();
        let bytes_max = appended_bytes_max(consensus, cx);
        match Tree::attempt(cx.store, consensus.id(), may_wait, |tree| machine.due(tree, bytes_max, cx))? {
            Ok(found) => (due, search.misses) = (found, 0),
            Err(miss) => {
                point!(ExpiryWaitedForAFetch);
                search.is_fetching = true;
                search.misses = search.misses.saturating_add(1);
                cx.fetch(consensus.shard(), consensus.id(), miss.lookup, FetchPurpose::Expiry);
                return Ok(());
            }
        }
    }

    let Some(state) = machine.state() else { return Ok(()) };
    let now = machine.time(cx);
    if due.appended_bytes > 0 {
        cx.pressure.disk.take_for_timers(due.appended_bytes);
        voting_nodes(consensus).for_each(|node| cx.health.space.take(node, due.appended_bytes));
    }

    // A row that the last expiry has left in place may have met a lock that no search has seen.
    let repeated = due.rows.iter().take_while(|row| Some(*row) <= search.last_rows.last());
    due.locked.extend(repeated.filter(|row| search.last_rows.binary_search(row).is_ok()).cloned());
    requests.reserve_overdue(&due, now);

    // An expiry that leaves all its rows in place must not be repeated without a pause.
    search.is_urgent = due.is_full && due.rows != search.last_rows;

    // An entry is applied at once and reads the value of each key, so a large expiry becomes several.
    for keys in due.rows.chunks(EXPIRY_KEYS_MAX) {
        requests.queue_expiry(Command::Expire(keys.to_vec()));
    }

    // An expiry without keys only notes the time.
    if due.rows.is_empty() && keeps_time && state.is_time_record_due(now) {
        requests.queue_expiry(Command::Expire(Vec::new()));
    }
    search.last_rows = due.rows;
    Ok(())
}

/// The bytes of delayed messages at which an expiry ends. All shards of the node may have one under way, also those
/// that other nodes lead. So each gets an equal part of the room.
fn appended_bytes_max(consensus: &Consensus, cx: &Context<'_>) -> u64 {
    let peers = &cx.health.space;
    let has_space = |replica| consensus.node_of(replica).is_none_or(|node| !peers.is_full(node));
    if !consensus.configuration().is_majority(has_space) {
        return 0;
    }

    let granted_bytes = voting_nodes(consensus).map(|node| peers.bytes(node)).min().unwrap_or(u64::MAX);
    let memory_bytes = cx.settings.tables_bytes_max as u64 / 100 * APPENDED_TABLES_PERCENT;
    let free_bytes = cx.pressure.disk.bytes_for_timers().min(granted_bytes).min(memory_bytes);
    free_bytes.div_ceil(cx.budget.replicas() as u64).min(APPENDED_BYTES_MAX)
}

fn voting_nodes(consensus: &Consensus) -> impl Iterator<Item = NodeId> {
    consensus.configuration().all_voters().filter_map(|replica| consensus.node_of(replica))
}

/// Whether the replica must write the time to its log before its node stops. An only voter hands nothing over, so it
/// notes the time for its own next start.
pub(super) fn must_log_time_before_stop(consensus: &Consensus, machine: &Machine) -> bool {
    keeps_time(consensus, machine) && consensus.configuration().all_voters().count() == 1
}

/// Whether the replica leads a shard whose keys have deadlines, and knows all that it can about the shard's time.
pub(super) fn keeps_time(consensus: &Consensus, machine: &Machine) -> bool {
    let is_current = |state: &ShardState| state.has_deadlines() && state.applied().1 == consensus.term();
    machine.state().is_some_and(is_current)
        && consensus.leads()
        && !machine.is_disputed()
        && !machine.awaits_time_estimates()
}
