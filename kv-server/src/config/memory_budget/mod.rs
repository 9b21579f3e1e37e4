//! Divides a node's memory budget among its individual memory limits.
//!
//! A node uses memory for memtables, Raft log entries for lagging followers, recent changes for watches, the indexes of
//! its checkpoint files, unread responses, and the queues of the event loop and of connections. Each has a limit, and
//! all limits are derived from one budget. A large budget yields the default limits, and a smaller one scales them all
//! down by the same factor. When a limit is reached, the node rejects writes as overloaded.
//!
//! The indexes grow with the data, so they get at least a fifth of any budget, plus most of any surplus beyond what the
//! default limits need. The rest of the surplus raises the memtable and Raft log limits. Up to half of the unused index
//! memory is used to cache rows and decompressed sections. While the data is smaller than the index limit, up to a
//! sixth of that limit is used to cache the hashes of large records.
//!
//! A leader estimates the node's session memory from its own shards. A node that is only a follower of very busy shards
//! can therefore hold up to 32 MiB of sessions per shard.
//!
//! Invariant: all memory limits are derived from this budget, except a shard's session and lock limits, which must be
//! equal on all replicas. A new limit needs a row in [`PARTS`].
//!
//! Actual memory use is higher than the bytes that a limit counts, because memtables have an index and the allocator
//! retains freed memory. [`PARTS`] contains these overhead factors, measured as resident memory under a workload that
//! writes new keys.
//!
//! The budget does *not* include:
//!
//! - Sessions and transaction locks, because both are part of the replicated state. Leaders trim sessions to stay below
//!   both a quarter of their own budget and 256 MiB. Locks take up to 16 MiB per replica.
//! - Writes that are waiting for locks (up to 8 MiB per shard) or for checkpoints (up to 8 MiB per node, less with a
//!   small budget).
//! - The one key per 64 KiB that the index of a checkpoint file keeps even when it is over its limit.
//! - Partially received peer messages. They have a separate limit so that client load can't cause a peer connection to
//!   be closed.
//!
//! The limits for watches and coordinated transactions also scale down, but no share of the budget is reserved for
//! them, because it would be wasted on a node that has neither.

#[cfg(target_os = "linux")]
mod system_limit;

use kv_core::{
    inbox::Limits,
    settings::{Settings, shrunk_bytes},
};

use crate::{
    disk::SLED_CACHE_BYTES,
    net::admission::{UNREAD_BYTES_MAX, UNREAD_BYTES_MIN},
    telemetry::metrics::Metrics,
};

const MIB: usize = 1024 * 1024;
/// Minimum memory budget: enough for the process itself and the smallest useful limits.
pub(crate) const MEMORY_BYTES_MIN: usize = 128 * MIB;
/// Memory used by an empty node and not covered by any limit: threads, and WAL and checkpoint buffers.
const BASE_BYTES: usize = 64 * MIB;
/// The memory budget at which all default limits fit. A larger budget raises the memtable and Raft log limits.
const FULL_BUDGET_BYTES: usize = 2_048 * MIB;
/// Percentage of the memory budget that goes to the key indexes, if the budget is too small for the default limits.
/// [`BASE_BYTES`] is subtracted from the budget first.
const INDEX_PERCENT: usize = 30;
/// Controls how a large memory budget raises the memtable and Raft log limits. Each limit grows by
/// `(budget - FULL_BUDGET_BYTES) / GROWTH_DIVISOR`.
const GROWTH_DIVISOR: usize = 16;
/// Maximum number of bytes by which a large memory budget raises each of the memtable and Raft log limits. Checkpoints
/// are triggered when the memtables reach half of their limit, and in any case when the log reaches 512 MiB.
const GROWTH_BYTES_MAX: usize = 768 * MIB;
/// With a large memory budget, one shard's memtable limit is the node-wide limit divided by this number.
const SHARD_DIVISOR: usize = 16;
/// Upper bound on the memtable limit of one shard. With twelve shards (the default), memtables of this size fill up
/// just before the WAL's size would force a checkpoint anyway.
const MEMTABLE_BYTES_MAX: usize = 48 * MIB;

/// The default memory limits in bytes, each paired with its actual memory use as a percentage. For example, 150 means
/// that a component at its limit uses 1.5 times that much memory.
const PARTS: [(usize, usize); 8] = [
    (256 * MIB, 150), // memtables
    (256 * MIB, 120), // Raft log entries kept for followers
    (UNREAD_BYTES_MAX, 100),
    (64 * MIB, 100), // values read in one event loop turn
    (64 * MIB, 100), // requests queued for the event loop
    (32 * MIB, 100), // peer messages queued for the event loop
    (288 * MIB, 50), // send queues to two peers, which share most of their memory with the Raft log
    (64 * MIB, 100), // watch history, which shares values with Raft log entries but may outlive them
];

/// A node's memory budget and the individual limits derived from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The node's total memory budget, from which the other limits are derived.
    pub(crate) budget_bytes: usize,
    /// Memory limit for the indexes of checkpoint files, including their Bloom filters. Memory that the indexes don't
    /// use is lent to the row cache and the section (file block) cache.
    pub(crate) index_bytes: usize,
    /// Maximum total size of the responses that clients have not read yet.
    pub(crate) unread_bytes_max: usize,
    /// Limits on the requests and peer messages queued for the event loop.
    pub(crate) inbox: Limits,
    /// Factor by which the limits on peer send queues and on watches are scaled from their defaults, in thousandths.
    pub(crate) scale_permille: usize,
    /// The core's settings, with their memory limits adjusted to the budget.
    pub(crate) settings: Settings,
}

impl MemoryBudget {
    /// Derives the memory limits from the budget `memory_bytes`, or from the default budget if none is given. Limits
    /// that were set explicitly in `settings` keep their values. `unread_bytes_max` is used as given, or derived from
    /// the budget if it is 0.
    pub(crate) fn new(memory_bytes: Option<usize>, unread_bytes_max: usize, settings: &Settings) -> Self {
        let budget_bytes = memory_bytes.unwrap_or_else(|| budget_bytes(1));
        let thousandths = scale_permille(budget_bytes);
        let shrunk = |bytes| shrunk_bytes(bytes, thousandths);
        let usual = Limits::default();

        let unread_bytes_max = match unread_bytes_max {
            0 => shrunk(UNREAD_BYTES_MAX).max(UNREAD_BYTES_MIN),
            set => set,
        };

        // A large budget raises these two limits, but only if they still have their default values.
        let growth = (budget_bytes.saturating_sub(FULL_BUDGET_BYTES) / GROWTH_DIVISOR).min(GROWTH_BYTES_MAX);
        let mut settings = settings.clone().shrunk_to(thousandths);
        let mut others = BASE_BYTES + shrunk(parts_bytes());
        for (limit, (usual, percent)) in
            [&mut settings.tables_bytes_max, &mut settings.kept_node_bytes_max].into_iter().zip(PARTS)
        {
            if *limit == usual {
                *limit += growth;
                others += growth / 100 * percent;
            }
        }

        // Raise the per-shard memtable limit along with the node-wide limits, or the extra memory would go unused. A
        // larger memtable absorbs more overwrites and produces fewer deltas to compact.
        if settings.active_bytes_max == Settings::default().active_bytes_max && growth > 0 {
            let node_bytes = settings.tables_bytes_max.min(settings.kept_node_bytes_max);
            settings.active_bytes_max =
                (node_bytes / SHARD_DIVISOR).clamp(settings.active_bytes_max, MEMTABLE_BYTES_MAX);
        }

        Self {
            budget_bytes,
            index_bytes: budget_bytes.saturating_sub(others).max(budget_bytes / 5),
            unread_bytes_max,
            inbox: Limits {
                requests_bytes_max: shrunk(usual.requests_bytes_max),
                peer_bytes_max: shrunk(usual.peer_bytes_max),
                ..usual
            },
            scale_permille: thousandths,
            settings,
        }
    }

    /// Publishes the memory budget and the limits derived from it as metrics.
    pub(crate) fn publish(&self, metrics: &Metrics) {
        let set_gauge = |name, text, bytes: usize| metrics.custom_gauge(name, text).set(bytes as f64);
        let settings = &self.settings;
        if self.scale_permille < 1_000 {
            tracing::info!(
                budget_bytes = self.budget_bytes,
                "the node's memory limits are below the defaults; they are derived from memory_bytes"
            );
        }

        set_gauge(
            "kv_memory_budget_bytes",
            "Memory budget of the node, from which its memory limits are derived.",
            self.budget_bytes,
        );
        set_gauge(
            "kv_memory_tables_max_bytes",
            "Limit on in-memory changes that are not checkpointed yet. Above it, writes are rejected.",
            settings.tables_bytes_max,
        );
        set_gauge(
            "kv_memory_log_max_bytes",
            "Limit on log entries kept in memory for followers.",
            settings.kept_node_bytes_max,
        );
        set_gauge(
            "kv_memory_watch_history_max_bytes",
            "Limit on recent changes kept for watches. A watch that falls further behind loses its history.",
            settings.watch_history_bytes,
        );
        set_gauge(
            "kv_memory_index_cache_max_bytes",
            "Cache size of sled, which stores small indexes.",
            SLED_CACHE_BYTES,
        );
        set_gauge(
            "kv_memory_index_filter_max_bytes",
            "Limit on checkpoint file indexes, including filters. Near the limit, indexes get sparser.",
            self.index_bytes,
        );
        set_gauge(
            "kv_memory_unread_max_bytes",
            "Limit on unread responses. Above it, a client that has stopped reading is disconnected.",
            self.unread_bytes_max,
        );
        set_gauge(
            "kv_memory_answers_max_bytes",
            "Limit on the value bytes read in one event loop turn. Above it, reads are rejected.",
            settings.answer_bytes_max,
        );
        set_gauge(
            "kv_memory_inbox_max_bytes",
            "Limit on requests and peer messages queued for the event loop.",
            self.inbox.requests_bytes_max + self.inbox.peer_bytes_max,
        );
    }
}

/// Returns the default memory budget per node for a process that runs `nodes` nodes. The nodes share half of the memory
/// available to the process. The other half is left for the page cache, kernel buffers and other programs.
pub(crate) fn budget_bytes(nodes: usize) -> usize {
    #[cfg(target_os = "linux")]
    let usable = system_limit::usable_bytes();
    #[cfg(not(target_os = "linux"))]
    let usable = None;
    let usable = usable.map_or(usize::MAX, |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX));
    (usable / 2 / nodes.max(1)).max(MEMORY_BYTES_MIN)
}

/// Returns the factor by which the default memory limits are scaled to fit the budget, in thousandths.
fn scale_permille(budget_bytes: usize) -> usize {
    let free = budget_bytes.saturating_sub(BASE_BYTES);
    let index_bytes = (free / 100 * INDEX_PERCENT).max(budget_bytes / 5);
    (free.saturating_sub(index_bytes) / (parts_bytes() / 1_000)).min(1_000)
}

/// Returns the memory that a node uses when all its default memory limits are reached, including their overhead.
fn parts_bytes() -> usize {
    PARTS.iter().map(|(bytes, percent)| bytes / 100 * percent).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memory(memory_mib: usize) -> MemoryBudget {
        MemoryBudget::new(Some(memory_mib * MIB), 0, &Settings::default())
    }

    #[test]
    fn a_large_budget_gives_the_default_limits() {
        let memory = memory(2_048);
        assert_eq!((&memory.settings, memory.inbox), (&Settings::default(), Limits::default()));
        assert_eq!(memory.unread_bytes_max, UNREAD_BYTES_MAX);
        assert_eq!((PARTS[0].0, PARTS[1].0), (memory.settings.tables_bytes_max, memory.settings.kept_node_bytes_max));
        let waiting = (memory.inbox.requests_bytes_max, memory.inbox.peer_bytes_max);
        assert_eq!((PARTS[3].0, (PARTS[4].0, PARTS[5].0)), (memory.settings.answer_bytes_max, waiting));
        assert_eq!(PARTS[7].0, memory.settings.watch_history_bytes);
    }

    #[test]
    fn the_cost_of_all_limits_stays_within_the_budget() {
        for budget_mib in [MEMORY_BYTES_MIN / MIB, 192, 256, 384, 512, 1_024, 2_047, 4_096, 65_536] {
            let MemoryBudget { settings, inbox, index_bytes, unread_bytes_max, .. } = memory(budget_mib);
            let tables = settings.tables_bytes_max;
            let log = settings.kept_node_bytes_max;
            let waiting = [inbox.requests_bytes_max, inbox.peer_bytes_max];
            let bounds = [tables, log, unread_bytes_max, settings.answer_bytes_max];
            let queues = shrunk_bytes(PARTS[6].0, scale_permille(budget_mib * MIB));
            let rest = [queues, settings.watch_history_bytes];
            let bounds = bounds.into_iter().chain(waiting).chain(rest).zip(PARTS);
            let cost = index_bytes + bounds.map(|(bytes, (_, percent))| bytes / 100 * percent).sum::<usize>();
            assert!(BASE_BYTES + cost <= (budget_mib + 1) * MIB, "{} MiB of {budget_mib}", (BASE_BYTES + cost) / MIB);
            assert!(BASE_BYTES + cost >= (budget_mib - 2) * MIB, "{} MiB of {budget_mib}", (BASE_BYTES + cost) / MIB);
        }
    }

    #[test]
    fn indexes_get_a_fifth_of_any_budget_and_most_of_a_large_one() {
        assert!((128..2_000).all(|budget_mib| memory(budget_mib).index_bytes >= budget_mib * MIB / 5));
        let large = memory(32_768);
        assert!(large.index_bytes > 28_000 * MIB);
        assert_eq!(large.settings.tables_bytes_max, 1_024 * MIB);
    }

    #[test]
    fn a_memtable_grows_with_a_large_budget_unless_its_limit_is_set() {
        for (budget_mib, shard_mib) in [(2_048, 16), (4_096, 24), (8_192, 40), (65_536, 48)] {
            let settings = memory(budget_mib).settings;
            assert_eq!([settings.active_bytes_max, settings.kept_bytes_max], [shard_mib * MIB, 16 * MIB]);
        }

        let set = Settings { active_bytes_max: 4_000, ..Settings::default() };
        assert_eq!(MemoryBudget::new(Some(8_192 * MIB), 0, &set).settings.active_bytes_max, 4_000);
    }

    #[test]
    fn explicit_settings_are_kept() {
        let settings = Settings { tables_bytes_max: 100 * MIB, ..Settings::default() };
        let memory = MemoryBudget::new(Some(256 * MIB), UNREAD_BYTES_MAX, &settings);
        assert_eq!((memory.unread_bytes_max, memory.settings.tables_bytes_max), (UNREAD_BYTES_MAX, 100 * MIB));
        assert!(memory.settings.kept_node_bytes_max < 100 * MIB);
    }

    #[test]
    fn nodes_of_one_process_share_its_memory() {
        let (one, three) = (budget_bytes(1), budget_bytes(3));
        assert!(three == one / 3 || three == MEMORY_BYTES_MIN, "{three} of {one}");
    }
}
