//! Divides the memory that a node may use among its limits.
//!
//! A node holds changes that are in no checkpoint yet, log entries for lagging followers, recent changes for watches,
//! the indexes of its checkpoint files, unread responses, and queues for turns and connections. Each has a limit, and all
//! limits follow from one budget. A large budget gives the default limits; a smaller one shrinks all by the same factor.
//! When a limit is reached, the node refuses writes as overloaded. The indexes grow with the data, so they get at least a
//! fifth of any budget, and most of what is more than ample. The rest of that raises the limits of tables and log.
//! Up to half of what the indexes leave unused caches rows and decompressed sections. While the data are smaller than
//! the indexes' limit, up to a sixth of it caches the hashes of long records.
//!
//! A leader estimates the node's sessions from its own shards. So a node that only follows very busy shards can hold up
//! to 32 MiB of sessions for each.
//!
//! Invariant: all memory limits follow from this budget, except a shard's limits of sessions and locks, which must be
//! equal on all replicas. A new limit needs a row in [`PARTS`].
//!
//! A limit counts less than the memory that is really used: tables have an index, and the allocator keeps freed memory.
//! [`PARTS`] contains these factors, measured as resident memory under a
//! load of new keys.
//!
//! *Not included*: sessions, which leaders trim to stay below a quarter of their own budget and 256 MiB, and the locks of
//! transactions, up to 16 MiB a replica, because both are part of the replicated state; writes that wait for locks, up to 8 MiB a shard, or for checkpoints, up to 8 MiB
//! a node and less in a small budget; the one key for each 64 KiB that
//! the index of a checkpoint file keeps even above its limit; and
//! incomplete messages of peers, which have a limit of their own so that clients can't cost a peer its connection. The
//! limits of watches and of coordinated transactions shrink too, but have no part: a node without them would lose that memory.

#[cfg(target_os = "linux")]
mod system_limit;

use kv_core::{
    inbox::Limits,
    settings::{Settings, shrunk_bytes},
};

use crate::{
    disk::SLED_CACHE_BYTES,
    net::limits::memory::{UNREAD_BYTES_MAX, UNREAD_BYTES_MIN},
    telemetry::metrics::Metrics,
};

const MIB: usize = 1024 * 1024;
/// Smallest budget: the program itself and the smallest useful limits.
pub(crate) const MEMORY_BYTES_MIN: usize = 128 * MIB;
/// Memory of an empty node, which no limit counts: threads, and buffers of the log and of checkpoints.
const BASE_BYTES: usize = 64 * MIB;
/// A budget that is enough for all default limits.
const FULL_BUDGET_BYTES: usize = 2_048 * MIB;
/// The share of the indexes in a budget that is less than ample, beyond [`BASE_BYTES`].
const INDEX_PERCENT: usize = 30;
/// The limits of tables and log each grow by one of so many bytes by which a budget is more than ample.
const GROWTH_DIVISOR: usize = 16;
/// They grow by at most so much. Checkpoints are due at half of the tables' limit, and at 512 MiB of log in any case.
const GROWTH_BYTES_MAX: usize = 768 * MIB;
/// A shard's memtable may take one of so many bytes of its node's limit.
const SHARD_DIVISOR: usize = 16;
/// It takes at most so much. Twelve shards then checkpoint just before the log on disk would force them to.
const MEMTABLE_BYTES_MAX: usize = 48 * MIB;

/// Default limits, and the memory that each byte of them costs, in percent.
const PARTS: [(usize, usize); 8] = [
    (256 * MIB, 150), // tables
    (256 * MIB, 120), // log entries kept for followers
    (UNREAD_BYTES_MAX, 100),
    (64 * MIB, 100), // values read in a turn
    (64 * MIB, 100), // requests that wait for a turn
    (32 * MIB, 100), // peer messages that wait for a turn
    (288 * MIB, 50), // queues to two peers, which share most of their memory with the log
    (64 * MIB, 100), // history for watches, which may outlive the log entries that it shares its values with
];

/// Memory limits of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MemoryBudget {
    /// The budget that the others follow from.
    pub(crate) budget_bytes: usize,
    /// Indexes of checkpoint files, with their filters. The caches of rows and sections borrow from their unused part.
    pub(crate) index_bytes: usize,
    /// Unread responses of clients.
    pub(crate) unread_bytes_max: usize,
    /// Events that wait for a turn.
    pub(crate) inbox: Limits,
    /// Factor for the queues to peers and for watches, in thousandths of their default limits.
    pub(crate) scale_permille: usize,
    /// Settings of the core, with its memory limits.
    pub(crate) settings: Settings,
}

impl MemoryBudget {
    /// Divides `memory_bytes`, or the default budget if that is `None`. `unread_bytes_max` and limits in `settings`
    /// that were set explicitly keep their values; 0 means that `unread_bytes_max` follows from the budget.
    pub(crate) fn new(memory_bytes: Option<usize>, unread_bytes_max: usize, settings: &Settings) -> Self {
        let budget_bytes = memory_bytes.unwrap_or_else(|| budget_bytes(1));
        let thousandths = scale_permille(budget_bytes);
        let shrunk = |bytes| shrunk_bytes(bytes, thousandths);
        let usual = Limits::default();

        let unread_bytes_max = match unread_bytes_max {
            0 => shrunk(UNREAD_BYTES_MAX).max(UNREAD_BYTES_MIN),
            set => set,
        };

        // A large budget lets these two limits grow, but only while they have their usual values.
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

        // A shard's limit follows those of its node, or the memory would lie idle. A larger memtable absorbs more
        // overwrites, and makes fewer deltas to merge.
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

    /// Publishes the budget and its parts as metrics.
    pub(crate) fn publish(&self, metrics: &Metrics) {
        let tell = |name, text, bytes: usize| metrics.custom_gauge(name, text).set(bytes as f64);
        let settings = &self.settings;
        if self.scale_permille < 1_000 {
            tracing::info!(
                budget_bytes = self.budget_bytes,
                "the node's memory limits are below the defaults; they follow from memory_bytes"
            );
        }

        tell(
            "kv_memory_budget_bytes",
            "Memory that the node may use; its memory limits follow from it.",
            self.budget_bytes,
        );
        tell(
            "kv_memory_tables_max_bytes",
            "Limit of the changes in memory that are in no checkpoint yet: above it writes are refused.",
            settings.tables_bytes_max,
        );
        tell(
            "kv_memory_log_max_bytes",
            "Limit of the log entries kept in memory for followers.",
            settings.kept_node_bytes_max,
        );
        tell(
            "kv_memory_watch_history_max_bytes",
            "Limit of the recent changes kept for watches: a watch that falls further behind loses its history.",
            settings.watch_history_bytes,
        );
        tell("kv_memory_index_cache_max_bytes", "Cache of sled, which stores small indexes.", SLED_CACHE_BYTES);
        tell(
            "kv_memory_index_filter_max_bytes",
            "Limit of the indexes of checkpoint files with their filters: near it they get sparser.",
            self.index_bytes,
        );
        tell(
            "kv_memory_unread_max_bytes",
            "Limit of the responses that clients have not read: above it the client with the most unread bytes is \
             closed.",
            self.unread_bytes_max,
        );
        tell(
            "kv_memory_answers_max_bytes",
            "Limit of the values that one turn reads: above it reads are refused.",
            settings.answer_bytes_max,
        );
        tell(
            "kv_memory_inbox_max_bytes",
            "Limit of the requests and peer messages that wait for a turn.",
            self.inbox.requests_bytes_max + self.inbox.peer_bytes_max,
        );
    }
}

/// Default budget of each of `nodes` nodes in this process. Together they get half of what the process may use. The
/// rest is for the page cache, the kernel's buffers, and other programs.
pub(crate) fn budget_bytes(nodes: usize) -> usize {
    #[cfg(target_os = "linux")]
    let usable = system_limit::usable_bytes();
    #[cfg(not(target_os = "linux"))]
    let usable = None;
    let usable = usable.map_or(usize::MAX, |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX));
    (usable / 2 / nodes.max(1)).max(MEMORY_BYTES_MIN)
}

/// Factor for the limits, in thousandths of their defaults.
fn scale_permille(budget_bytes: usize) -> usize {
    let free = budget_bytes.saturating_sub(BASE_BYTES);
    let index_bytes = (free / 100 * INDEX_PERCENT).max(budget_bytes / 5);
    (free.saturating_sub(index_bytes) / (parts_bytes() / 1_000)).min(1_000)
}

/// The memory that the default limits cost.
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
