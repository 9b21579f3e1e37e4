//! Enforces node-wide memory limits across all replicas, and periodically scrubs their files.
//!
//! Each shard limits its own Raft log, watch history and sessions, but a node has many shards. When the total is too
//! large, the shards that use the most are trimmed.

use std::collections::BTreeMap;

use super::Replicas;
use crate::{
    checkpoint::job::CheckpointJob,
    model::{command::Command, level::Level, types::ShardId},
    node::environment::{NodeEnvironment, view::NodeView},
    replica::Replica,
    state::ShardState,
    turn::{Context, disk_space::DiskSpace, io::Output, settings::Settings},
};

/// Number of ticks between scrub steps. Each step reads at most 1 MiB, or a few hundred records.
const SCRUB_TICKS: u64 = 20;
/// Limit on the bytes of client session memory that one call to `trim_sessions` frees. It bounds the work done in one
/// event loop turn. Each shard is trimmed in a single step, so the last shard may overshoot the limit.
const TRIMMED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Client sessions may use at most the node's memory budget divided by this number.
const SESSIONS_BUDGET_DIVISOR: usize = 4;

/// State for a node's background maintenance: scrubbing, and trimming watch histories and sessions.
#[derive(Debug, Default)]
pub(crate) struct Maintenance {
    /// The shard whose replica was scrubbed most recently.
    scrubbed: ShardId,
    ticks_since_scrub: u64,
    /// Whether any entries were applied since the watch histories were last checked against their size limit.
    has_applied: bool,
    /// The node's memory budget in bytes, as set by [`Input::MemoryBudget`](crate::turn::io::Input::MemoryBudget).
    budget_bytes: Option<usize>,
}

impl Maintenance {
    pub(crate) fn set_memory_budget(&mut self, bytes: usize) {
        self.budget_bytes = Some(bytes);
    }

    /// Returns the memory limit in bytes for all client sessions on the node: a quarter of the node's memory budget,
    /// and at most 256 MiB.
    pub(crate) fn sessions_memory_max(&self, settings: &Settings) -> usize {
        let share = self.budget_bytes.map_or(usize::MAX, |bytes| bytes / SESSIONS_BUDGET_DIVISOR);
        share.min(settings.node_sessions_bytes_max())
    }

    /// Advances the background scrub, which rereads stored data to detect corruption. Called on every tick. It
    /// periodically schedules a check of a small part of the next replica's files and key index, slowly enough that
    /// clients don't notice.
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

    /// Records that entries were applied in this event loop turn, so the watch histories may have grown.
    pub(crate) fn record_applied(&mut self) {
        self.has_applied = true;
    }

    /// Evicts the oldest changes from the largest watch histories if the total exceeds the node's limit.
    pub(crate) fn trim_histories(&mut self, replicas: &mut Replicas, settings: &Settings) {
        let mut left = settings.watch_history_bytes;
        if !std::mem::take(&mut self.has_applied) || replicas.history_bytes() <= left {
            return;
        }
        // Histories smaller than an equal share are kept whole, and the unused part of their share goes to the larger
        // ones.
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

/// Truncates the largest Raft logs up to their checkpoints, if the node retains more than `bound` bytes of entries.
/// `total` is the current size of all logs. Returns their size after truncation, which may exceed `bound` until a
/// quorum confirms newer checkpoints.
///
/// Entries that the receivers of Raft snapshots still need are discarded last.
pub(crate) fn trim_logs(mut total: usize, bound: usize, replicas: &mut Replicas, cx: &mut Context<'_>) -> usize {
    if total <= bound {
        return total;
    }

    let mut sizes: Vec<_> = replicas.iter().map(|replica| (replica.log_bytes(), replica.shard())).collect();
    sizes.sort_unstable_by(|a, b| b.cmp(a));
    // Truncating a shard's log may trigger a checkpoint. That isn't worthwhile for the small shards, which together
    // hold at most a quarter of the limit.
    let large = sizes.partition_point(|(bytes, _)| *bytes > bound / 4 / sizes.len());

    // First, the large shards discard entries that nobody needs. If that isn't enough, all shards also discard the
    // entries that snapshot receivers need.
    for (attempt, (_, shard)) in sizes[..large].iter().chain(&sizes).enumerate() {
        if total <= bound {
            break;
        }
        point!(NodeHeldTooMuchLog);
        replicas.work_on(*shard, cx, |replica, cx| {
            let before = replica.log_bytes();
            if attempt < large {
                replica.truncate_log_to_checkpoint(cx);
            } else {
                // The node is about to stall writes, so checkpoints can't be deferred.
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

/// Records how the replicas share the node's memory, which determines who takes a checkpoint early and which shard a
/// rejected write names. `log_bytes` is the total size of their Raft logs.
pub(in crate::node) fn measure_shares(log_bytes: usize, replicas: &Replicas, node: &mut NodeEnvironment) {
    let NodeEnvironment { pressure, settings, .. } = node;
    let mut growth_bytes = 0;

    // This visits the quiescent replicas too, so skip it while there is plenty of memory.
    if log_bytes > settings.kept_node_bytes_max / 2 || pressure.needs_checkpoints() {
        growth_bytes = replicas.iter().map(Replica::log_growth_bytes).sum();
        let largest = |size: fn(&Replica) -> usize| {
            replicas.iter().max_by_key(|replica| size(replica)).map_or_default(Replica::shard)
        };
        pressure.record_largest(largest(Replica::log_bytes), largest(Replica::table_bytes));
    }
    pressure.record_log_growth(growth_bytes, replicas.shards().len(), settings);
}

/// Evicts the least recently used client sessions from the shards that this node leads, if sessions use too much memory
/// on any node. Eviction is needed because clients don't close their sessions when they exit.
///
/// `bound` is this node's session memory limit in bytes. Eviction starts when the node with the most replicas is
/// estimated to use three quarters of that limit. Sessions are spread evenly across shards, so the estimate is this
/// node's average usage per replica times that replica count, and needs no message from that node.
///
/// Each shard is then trimmed to an equal share of half the limit. The share is part of the proposed command, so all
/// replicas evict the same sessions even if their limits differ.
pub(crate) fn trim_sessions(bound: usize, replicas: &mut Replicas, view: NodeView<'_>) {
    let memory = |replica: &Replica| replica.state().map_or(0, ShardState::sessions_memory);
    let own = replicas.iter().map(memory).sum::<usize>();
    let count = replicas.shards().len();
    let map = view.map.map();
    let is_under_pressure = |most: usize| own / count.max(1) * most > bound / 4 * 3;
    // No node has more replicas than the map has shards, so this check usually avoids counting replicas per node.
    if !is_under_pressure(map.shards.len()) {
        return;
    }

    let mut counts = BTreeMap::new();
    for place in map.shards.iter().flat_map(|row| &row.replicas) {
        *counts.entry(place.node).or_insert(0) += 1;
    }
    let most = counts.into_values().fold(count, usize::max);
    if !is_under_pressure(most) {
        return;
    }

    let share = bound / 2 / most;
    let can_trim = |replica: &&Replica| {
        replica.leads() && replica.state().is_some_and(|state| state.level() >= Level::SESSION_TRIMMING)
    };
    let surplus = |replica: &Replica| (memory(replica).saturating_sub(share), replica.shard());
    let mut over: Vec<(usize, ShardId)> = replicas.iter().filter(can_trim).map(surplus).collect();
    over.sort_unstable();

    // Trim the shards with the largest surplus first, and leave the rest for a later call.
    let mut trimmed = 0;
    while let Some((surplus, shard)) = over.pop().filter(|(surplus, _)| *surplus > 0 && trimmed < TRIMMED_BYTES_MAX) {
        trimmed += surplus;
        replicas.queue(shard, Command::TrimSessions(share as u64));
    }
}

/// Proposes the trims of deletion rows that are due in the shards that this node leads, including quiescent ones.
pub(crate) fn trim_deletions(replicas: &mut Replicas, cx: &Context<'_>) {
    let due: Vec<_> = replicas.iter().filter_map(|replica| Some((replica.shard(), replica.due_trim(cx)?))).collect();
    for (shard, command) in due {
        replicas.queue(shard, command);
    }
}
