//! Keeps all replicas together within the bounds of their node, and has their files read again now and then.
//!
//! A shard bounds its own log, history and sessions, but a node has many shards. When the sum is too large, the shards
//! that hold the most give up some of it.

use std::collections::BTreeMap;

use super::Replicas;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{command::Command, level::Level, types::ShardId},
    node::environment::view::NodeView,
    replica::Replica,
    state::ShardState,
    turn::{Context, disk_space::DiskSpace, io::Output, settings::Settings},
};

/// A slice of the scrub is read so often: at most 1 MiB, or some hundred records.
const SCRUB_TICKS: u64 = 20;
/// Most memory of sessions that leaders free at once, unless one shard has more to give. It bounds the work of a turn.
const TRIMMED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Sessions may use the node's memory budget divided by this number.
const SESSIONS_BUDGET_DIVISOR: usize = 4;

/// The scrub's position, and the state that trimming of histories and sessions needs.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    /// The shard whose replica was scrubbed last.
    scrubbed: ShardId,
    ticks_since_scrub: u64,
    /// Whether entries were applied since the histories were last held to their bound.
    has_applied: bool,
    /// The node's memory budget, from [`Input::MemoryBudget`](crate::turn::io::Input::MemoryBudget).
    budget_bytes: Option<usize>,
}

impl Maintenance {
    pub(crate) fn set_memory_budget(&mut self, bytes: usize) {
        self.budget_bytes = Some(bytes);
    }

    /// Returns the memory limit for all sessions of the node: a quarter of its budget, and at most 256 MiB.
    pub(crate) fn sessions_memory_max(&self, settings: &Settings) -> usize {
        let share = self.budget_bytes.map_or(usize::MAX, |bytes| bytes / SESSIONS_BUDGET_DIVISOR);
        share.min(settings.node_sessions_bytes_max())
    }

    /// Each tick: has a slice of the next replica's files and key index read again, so slowly that callers don't
    /// notice.
    pub(crate) fn scrub(&mut self, replicas: &Replicas, disk: &DiskSpace, outputs: &mut Vec<Output>) {
        self.ticks_since_scrub += 1;
        if self.ticks_since_scrub < SCRUB_TICKS {
            return;
        }
        self.ticks_since_scrub = 0;
        let mut live = replicas.iter().filter(|replica| replica.state().is_some());
        if let Some(next) = live.clone().find(|replica| replica.shard() > self.scrubbed).or_else(|| live.next()) {
            self.scrubbed = next.shard();
            let job = CheckpointJob::Scrub {
                shard: next.shard(),
                replica: next.id(),
                is_disk_full: disk.is_full(),
                free_bytes: disk.free_bytes(),
            };
            outputs.push(Output::Checkpoint(Box::new(job)));
        }
    }

    /// A turn has applied entries.
    pub(crate) fn record_applied(&mut self) {
        self.has_applied = true;
    }

    /// Past the node's bound, the shards with the longest histories forget their oldest changes.
    pub(crate) fn trim_histories(&mut self, replicas: &mut Replicas, settings: &Settings) {
        let mut left = settings.watch_history_bytes;
        if !std::mem::take(&mut self.has_applied) || replicas.history_bytes() <= left {
            return;
        }
        // Histories below an even share stay whole, and leave the rest of their share to the others.
        let mut sizes: Vec<_> = replicas.iter().map(Replica::history_bytes).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        while let Some(bytes) = sizes.last().copied().filter(|bytes| *bytes <= left / sizes.len()) {
            left -= bytes;
            sizes.pop();
        }
        debug_assert!(!sizes.is_empty(), "past the bound, some history is longer than its share");
        let share = left / sizes.len().max(1);
        replicas.slots.all().for_each(|slot| slot.replica.trim_history_to(share));
    }
}

/// Past the node's bound of kept entries, of which it has `total` bytes, the shards with the most of them give up what
/// is behind their checkpoints. Returns the bytes that are left. Any above the bound wait for marks to be confirmed.
///
/// Entries that receivers of snapshots need go last.
pub(crate) fn trim_logs(mut total: usize, bound: usize, replicas: &mut Replicas, cx: &mut Context<'_>) -> usize {
    if total <= bound {
        return total;
    }

    let mut sizes: Vec<_> = replicas.iter().map(|replica| (replica.log_bytes(), replica.shard())).collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    // Each shard that gives up log may make a checkpoint. That is not worth it for the small shards, which together hold
    // at most a quarter of the bound.
    let large = sizes.partition_point(|(bytes, _)| *bytes > bound / 4 / sizes.len());

    // First the large shards give up the log that nobody needs. If that is not enough, all shards also give up the log
    // that receivers of snapshots need.
    for (attempt, (_, shard)) in sizes[..large].iter().chain(&sizes).enumerate() {
        if total <= bound {
            break;
        }
        point!(NodeHeldTooMuchLog);
        replicas.work_on(*shard, cx, |replica, cx| {
            let before = replica.log_bytes();
            if attempt < large {
                replica.unpin_log(cx);
            } else {
                // The node is about to stop its writers, so no checkpoint may be put off.
                if !replica.is_writing_checkpoint() {
                    replica.request_checkpoint();
                }
                replica.force_truncate_log(cx);
            }
            total -= before.saturating_sub(replica.log_bytes());
        });
    }
    total
}

/// Has the shards that this node leads drop their least recently used sessions, if nodes hold too many.
///
/// A client that ends closes no session. So once the fullest node would hold three quarters of its bound, leaders trim
/// their shards to an even share of one half. Sessions spread evenly over shards, as keys do. So a leader scales what
/// it holds by the number of replicas on the fullest node, and needs no message from it.
///
/// `bound` is the leader's own limit. The command carries the resulting share, so all replicas evict the same sessions
/// even if their budgets differ.
pub(crate) fn trim_sessions(bound: usize, replicas: &mut Replicas, view: NodeView<'_>) {
    let memory = |replica: &Replica| replica.state().map_or(0, ShardState::sessions_memory);
    let own = replicas.iter().map(memory).sum::<usize>();
    let count = replicas.shards().len();
    let map = view.map.map();
    let is_pressed = |most: usize| own / count.max(1) * most > bound / 4 * 3;
    // No node has more replicas than the map has shards, so this test saves counting them.
    if !is_pressed(map.shards.len()) {
        return;
    }

    let mut counts = BTreeMap::new();
    for place in map.shards.iter().flat_map(|row| &row.replicas) {
        *counts.entry(place.node).or_insert(0) += 1;
    }
    let most = counts.into_values().fold(count, usize::max);
    if !is_pressed(most) {
        return;
    }

    let share = bound / 2 / most;
    let can_trim = |replica: &&Replica| {
        replica.leads() && replica.state().is_some_and(|state| state.level() >= Level::SESSION_TRIMMING)
    };
    let surplus = |replica: &Replica| (memory(replica).saturating_sub(share), replica.shard());
    let mut over: Vec<(usize, ShardId)> = replicas.iter().filter(can_trim).map(surplus).collect();
    over.sort_unstable();

    // The shards with the largest surplus go first. The others follow at a later call.
    let mut trimmed = 0;
    while let Some((surplus, shard)) = over.pop().filter(|(surplus, _)| *surplus > 0 && trimmed < TRIMMED_BYTES_MAX) {
        trimmed += surplus;
        replicas.queue(shard, Command::TrimSessions(share as u64));
    }
}
