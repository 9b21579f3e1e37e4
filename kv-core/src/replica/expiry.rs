//! The leader's role in key expiry: on every tick, it proposes deleting the keys whose TTL has run out.
//!
//! Only one expiry batch is in flight at a time, and client requests never delay it. If more keys are due than fit in a
//! batch, the rest expire late, oldest first. A full batch is followed by the next as soon as it is applied, unless the
//! node is rejecting deletes.
//!
//! A delayed topic message is written a second time when it becomes due. It therefore waits while the leader, or a
//! quorum of the replicas, has no space for it.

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

/// Maximum total size in bytes of the delayed topic messages that one batch of key expirations may deliver. A delayed
/// message is written a second time when its timer key expires, and a single log entry may do that for the whole batch.
/// The batch ends with the message that reaches this limit.
const APPENDED_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Percentage of the node's memtable budget that all shards together may fill at one time by writing delayed topic
/// messages that have become due.
const APPENDED_TABLES_PERCENT: u64 = 25;

/// The state of a leader's search for expired keys, kept between expiry batches.
#[derive(Default)]
pub(super) struct ExpirySearch {
    pub(super) is_fetching: bool,
    misses: u8,
    /// Whether the last expiry batch was full, so that the next search shouldn't wait for a tick.
    pub(super) is_urgent: bool,
    /// The expiry time and key of each item in the last expiry batch.
    last_rows: Vec<(LogTime, Key)>,
}

/// Queues commands to delete the keys whose TTL has run out. Only an up-to-date leader does this (see `keeps_time`).
///
/// # Errors
/// Fails if the key index can't be read.
pub(super) fn queue_due(
    search: &mut ExpirySearch,
    requests: &mut Requests,
    consensus: &Consensus,
    machine: &mut Machine,
    cx: &mut Context<'_>,
) -> Result<(), StoreError> {
    // Allow only one batch at a time. Until it is applied, another search would find the same keys.
    if search.is_fetching || requests.is_expiring() {
        return Ok(());
    }
    search.is_urgent = false;

    let keeps_time = keeps_time(consensus, machine);
    let mut due = DueKeys::default();

    // A restore pauses expiry, but the shard's time is still recorded below.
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

    // A key that the last batch failed to expire may have been blocked by a lock that no search observed.
    let repeated = due.rows.iter().take_while(|row| Some(*row) <= search.last_rows.last());
    due.locked.extend(repeated.filter(|row| search.last_rows.binary_search(row).is_ok()).cloned());
    requests.reserve_overdue(&due, now);

    // If a batch expired none of its keys, don't retry it without a delay.
    search.is_urgent = due.is_full && due.rows != search.last_rows;

    // Each entry is applied in one step and reads every key's value, so split a large batch into several commands.
    for keys in due.rows.chunks(EXPIRY_KEYS_MAX) {
        requests.queue_expiry(Command::Expire(keys.to_vec()));
    }

    // An `Expire` command without keys only records the shard's time.
    if due.rows.is_empty() && keeps_time && state.is_time_record_due(now) {
        requests.queue_expiry(Command::Expire(Vec::new()));
    }
    search.last_rows = due.rows;
    Ok(())
}

/// Returns how many bytes one batch of key expirations may write for delayed topic messages that have become due.
///
/// Each shard on the node gets an equal share of the available space. All of them may have a batch in flight, even
/// those led by other nodes.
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

/// Returns whether the replica must write the shard's current time, by which TTLs expire, to the Raft log before the
/// node shuts down.
///
/// A stopping leader normally records the time as part of its leadership transfer. A sole voter makes no transfer, so
/// it must record the time explicitly, to resume from that time after its own restart.
pub(super) fn must_log_time_before_stop(consensus: &Consensus, machine: &Machine) -> bool {
    keeps_time(consensus, machine) && consensus.configuration().all_voters().count() == 1
}

/// Returns whether this replica is responsible for advancing the shard's TTL clock. It must be the leader, the shard
/// must have keys with TTLs, and the replica's estimate of the clock must be as up to date as possible.
pub(super) fn keeps_time(consensus: &Consensus, machine: &Machine) -> bool {
    let is_current = |state: &ShardState| state.has_deadlines() && state.applied().1 == consensus.term();
    machine.state().is_some_and(is_current)
        && consensus.leads()
        && !machine.is_disputed()
        && !machine.awaits_time_estimates()
}
