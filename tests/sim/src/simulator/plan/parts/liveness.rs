//! Plan parameters for [liveness runs](crate::simulator::scenarios::liveness).
//!
//! Timeouts are those of production. Memory and WAL limits keep their production ratios, but are about a thousandth of
//! the size, so that a light load fills them several times in a run.

use kv_core::settings::Settings;

use crate::simulator::plan::{Data, Faults, Options, Plan, Workload};

const KIB: usize = 1024;
/// The limit on a node's memtables, and also on its in-memory Raft logs, in bytes.
const NODE_BYTES: usize = 256 * KIB;
/// The limit on a shard's memtable, and also on its in-memory Raft log, in bytes.
const SHARD_BYTES: usize = NODE_BYTES / 16;

/// The parameters of a liveness run. The default describes an ordinary run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Liveness {
    /// Whether permanent faults follow the random ones, and progress is checked while they last.
    pub is_checked: bool,
    /// Whether a link between two healthy nodes may be among the permanent faults.
    pub cuts_links: bool,
    /// Whether the run has a period in which transactions contend for hot keys. That is expensive to simulate.
    pub has_contention: bool,
    /// Number of hot keys.
    pub hot_keys: usize,
    /// Number of callers per hot key that continuously write it and read the next hot key.
    pub cycle_writers: usize,
    /// Chance in percent that any other caller writes a hot key that it uses, instead of reading it.
    pub hot_writes_percent: u32,
}

impl Plan {
    /// Turns the plan into a liveness run. Its random faults only prepare the cluster's state, and permanent faults
    /// follow them.
    pub fn focus_on_liveness(&mut self) {
        let mut rng = self.stream("aimed at liveness");
        let mut plan = Self::draw(self.seed, Options { light: true, sim_secs: None });
        plan.nodes = [3, 3, 4, 5, 5, 5, 6, 7][rng.usize(..8)];
        plan.replication = if plan.nodes >= 5 && rng.u32(..5) == 0 { 5 } else { 3 };
        plan.shards = [2, 4, 6, 8, 12][rng.usize(..5)];

        // The quorum must be healthy once these faults end. That rules out corruption, and also pauses and slow disks,
        // whose delays are already scheduled by then.
        plan.faults_micros = self.faults_micros / 6;
        plan.faults = Faults {
            rot_log: 0.0,
            rot_file: 0.0,
            disk_full: 0.0,
            pause: 0.0,
            zombie: 0.0,
            slow_disk: 0.0,
            ..self.faults
        };
        plan.storage = self.storage;
        plan.links.reported_percent = [0, 100][rng.usize(..2)];
        plan.costs.sync_micros_max = [2_000, 8_000][rng.usize(..2)];
        plan.draw_leases();

        plan.segment_bytes = [64, 128][rng.usize(..2)] * KIB as u64;
        plan.log_bytes_max = [4, 6][rng.usize(..2)] * NODE_BYTES as u64;
        plan.settings = Settings {
            checkpoint_ticks: [400, 1_200, 72_000][rng.usize(..3)],
            // No run is long enough for a faulty node to be replaced.
            silence_ticks: 12_000,
            active_bytes_max: SHARD_BYTES,
            kept_bytes_max: SHARD_BYTES,
            // With a small memory budget, a busy shard may use a third of the node's limit.
            spare_bytes_max: [0, NODE_BYTES / 3 - SHARD_BYTES][rng.usize(..2)],
            tables_bytes_max: NODE_BYTES,
            kept_node_bytes_max: NODE_BYTES,
            block_bytes_max: plan.segment_bytes as usize / 4,
            log_bytes_max: plan.log_bytes_max,
            ..plan.settings
        };

        plan.workload = Workload {
            clients: rng.u64(2..=4),
            operations_per_second: [20, 40][rng.usize(..2)],
            keys: plan.shards * rng.u64(1..=3),
            value_bytes_max: [500, 2_000, 2_000][rng.usize(..3)],
            deadline_micros: 2_000_000,
            reads_percent: 20,
            old_reads_percent: [0, 30][rng.usize(..2)],
            async_percent: [0, 30][rng.usize(..2)],
            ..plan.workload
        };
        plan.data = Data { operations_per_second: 2, ttl_millis_max: 3_000, spread_percent: 50, ..Data::default() };

        plan.liveness = Liveness {
            is_checked: true,
            cuts_links: true,
            has_contention: rng.u32(..4) == 0,
            hot_keys: [2, 2, 3][rng.usize(..3)],
            cycle_writers: [0, 1, 2, 4][rng.usize(..4)],
            hot_writes_percent: [0, 33, 100][rng.usize(..3)],
        };
        *self = plan;
    }
}
