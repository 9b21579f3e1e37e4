//! The plan of a run: all parameters that are generated from its seed before it starts.
//!
//! A [`Plan`] fully determines a run. It specifies the cluster size, the speed of the machines, the workload, and how
//! often each fault occurs. Each seed disables most kinds of faults, so that the remaining ones are also tested in
//! isolation (swarm testing). All limits are small, so that a few minutes of simulated time exercise WAL segment
//! recycling, checkpoints, compactions and snapshots. Random choices *during* a run come from [`Plan::stream`]s. Each
//! simulator component has its own stream, so that a change to one component doesn't affect the choices of the others.

pub mod bursts;
pub mod disk_faults;
mod draw;
mod fields;
mod parts;
mod show;

use fastrand::Rng;
use kv_core::{
    inbox::Limits,
    log::LogSettings,
    settings::Settings,
    types::{META_SHARD, ShardId},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::bursts::{Bursts, RATE_PPM_MIN, TRUE_RATE_PPM};

pub use self::parts::{
    backups::Backups, bootstrap::BootstrapPlan, clients::Clients, cold_reads::ColdReads, data::Data,
    deposed_leaders::StaleLeaders, directories::DirectoryFaults, diverged_state::Divergences, liveness::Liveness,
    lost_leaders::LeaderLosses, members::Members, operations::OperationsPlan, snapshots::Snapshots, storage::Storage,
};

/// Options that control how a simulation plan is generated from its seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Duration of the fault phase in simulated seconds, or `None` to choose it at random.
    pub sim_secs: Option<u64>,
    /// Whether to use the light profile for benchmarking the simulator: no faults, three nodes, four shards and ten
    /// operations per second.
    pub light: bool,
}

/// All parameters of one simulation run, including the cluster size, the workload and the fault rates.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which all of the run's random choices derive.
    pub seed: u64,
    /// Which of the randomly generated faults are actually injected.
    pub faults_kept: FaultSelection,
    /// Whether this is a [liveness run](crate::simulator::scenarios::liveness), and its parameters.
    pub liveness: Liveness,
    /// Number of nodes at bootstrap.
    pub nodes: u64,
    /// Number of shards at bootstrap, excluding the meta shard.
    pub shards: u64,
    /// Number of replicas per shard.
    pub replication: u64,
    /// Duration of the fault phase, in microseconds.
    pub faults_micros: u64,
    /// Maximum time that the cluster may take to recover fully once faults stop, in microseconds.
    pub quiet_micros_max: u64,
    /// The settings that the simulated nodes run with.
    pub settings: Settings,
    /// Size of a WAL segment, in bytes.
    pub segment_bytes: u64,
    /// Maximum size of a node's WAL, in bytes. Above half this size, the WAL requests checkpoints so that it can
    /// recycle segments.
    pub log_bytes_max: u64,
    /// Maximum number of spare segments that a WAL keeps for reuse. If 0, the number is derived from the seed.
    pub spares_max: usize,
    /// Maximum size of one chunk when a checkpoint file is sent to a peer, in bytes.
    pub chunk_bytes_max: usize,
    /// Maximum number of records that the checkpoint thread processes in one step.
    pub slice_records_max: usize,
    /// Number of delta files (incremental checkpoint files) that triggers a compaction, regardless of their size.
    pub merge_deltas: usize,
    /// Parameters for file compression and for the disk headroom that nodes reserve for compactions.
    pub storage: Storage,
    /// The simulated duration of each kind of work on a node.
    pub costs: Costs,
    /// The latency and reliability of the simulated network.
    pub links: Links,
    /// The load that the simulated clients generate.
    pub workload: Workload,
    /// How often each kind of fault is injected.
    pub faults: Faults,
    /// The capacity limits of each node's inbox.
    pub inbox: Limits,
    /// Time that a node takes to reject a request when its inbox is full, in microseconds.
    pub refuse_micros: u64,
    /// How often each kind of fault burst is injected.
    pub bursts: Bursts,
    /// Unusual client behaviours, such as starting with an outdated shard map or timing out early.
    pub clients: Clients,
    /// How the cluster bootstraps, if the run starts from empty data directories.
    pub founding: BootstrapPlan,
    /// How often a replica's state is corrupted so that it diverges from the other replicas.
    pub divergences: Divergences,
    /// How often a leader fails and loses the async writes that it just acknowledged.
    pub losses: LeaderLosses,
    /// How often a leader is prevented from learning that it was deposed.
    pub unaware: StaleLeaders,
    /// How often directory operations such as renames fail, and whether a node's key index can lose its most recent
    /// writes when the process exits.
    pub names: DirectoryFaults,
    /// Number of Raft snapshot transfers to interrupt for long enough that the receiver deletes its partial files.
    pub streams_cut: u64,
    /// Number of compactions during which the simulator fills up the disk.
    pub full_merges: u64,
    /// Number of times to inject this sequence of faults: corrupt a checkpoint right after a node receives it from a
    /// peer, then kill the node while it fetches the checkpoint again.
    pub refetched: u64,
    /// Parameters for simulated cache misses in key lookups.
    pub cold: ColdReads,
    /// Operational parameters, such as the default durability and planned node stops.
    pub operated: OperationsPlan,
    /// How cluster membership and node builds change during the run.
    pub members: Members,
    /// The workload of scans, watches, expiring keys, counters and transactions.
    pub data: Data,
    /// How many backups run concurrently, and their timing.
    pub backups: Backups,
    /// The workload of clients that open and read snapshots.
    pub snapshots: Snapshots,
    /// Maximum clock drift in either direction, in parts per million.
    pub drift_ppm_max: u64,
}

/// Selects which of a run's randomly generated faults are actually injected. The simulator uses this to minimize a
/// failing run, by keeping only the faults needed to reproduce the failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FaultSelection {
    /// Every generated fault is injected.
    #[default]
    All,
    /// Only the faults with these numbers are injected. Faults are numbered from 1 in the order they are generated.
    Only(Vec<u64>),
}

/// The duration of each kind of work on a node, in simulated microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// Fixed cost of one event loop turn, in microseconds.
    pub turn_micros: u64,
    /// Additional cost of each input in an event loop turn, in microseconds.
    pub input_micros: u64,
    /// Minimum time to write and sync a WAL block, in microseconds.
    pub sync_micros_min: u64,
    /// Maximum time to write and sync a WAL block, in microseconds. Actual times are uniformly distributed between
    /// `sync_micros_min` and this value.
    pub sync_micros_max: u64,
    /// Maximum extra latency of a WAL write that records the installation of a Raft snapshot, in microseconds. Only
    /// applies while faults are being injected.
    pub install_micros_max: u64,
    /// Time that the checkpoint thread takes for one step (a bounded unit of its work), in microseconds.
    pub step_micros: u64,
    /// Time from the start of a process until it serves requests, in microseconds.
    pub start_micros: u64,
}

/// The latency and reliability of the simulated network, both between nodes and between clients and nodes.
#[derive(Clone, Copy, Debug)]
pub struct Links {
    /// Minimum one-way message delay, in microseconds.
    pub delay_micros_min: u64,
    /// Mean of the exponentially distributed extra delay of each message, in microseconds.
    pub jitter_micros: u64,
    /// Whether messages on the same connection are delivered in order, as with TCP.
    pub ordered: bool,
    /// Probability that a message is dropped, in parts per million.
    pub drop_ppm: u32,
    /// Probability that a network message is delivered twice, in parts per million.
    pub duplicate_ppm: u32,
    /// Probability that a network message is delivered very late, in parts per million.
    pub late_ppm: u32,
    /// Maximum extra delay of a message that is delivered very late, in microseconds.
    pub late_micros_max: u64,
    /// Percentage of dropped messages whose sender is notified of the loss.
    pub reported_percent: u32,
}

/// The read and write load that the simulated clients generate.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Number of simulated clients.
    pub clients: u64,
    /// Total number of operations per second, across all clients.
    pub operations_per_second: u64,
    /// Maximum number of operations in flight per client.
    pub open_max: usize,
    /// Number of distinct keys that the clients use.
    pub keys: u64,
    /// Maximum size of a written value, in bytes.
    pub value_bytes_max: usize,
    /// Timeout for a whole operation, including retries, in microseconds.
    pub deadline_micros: u64,
    /// Percentage of operations that are reads.
    pub reads_percent: u32,
    /// Percentage of reads that are allowed to return stale data.
    pub old_reads_percent: u32,
    /// Percentage of writes that are deletes.
    pub deletes_percent: u32,
    /// Percentage of writes that are conditional.
    pub conditions_percent: u32,
    /// Percentage of writes that request the key's previous entry.
    pub previous_percent: u32,
    /// Percentage of eligible writes that are asynchronous. A write is eligible if it is unconditional and doesn't
    /// request the key's previous entry.
    pub async_percent: u32,
}

/// The rate of each kind of fault, as the average number of occurrences per simulated minute across the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Rate per minute of power failures on one node, which lose some or all of its unsynced data.
    pub crash: f64,
    /// Rate per minute of simultaneous power failures on all nodes.
    pub crash_all: f64,
    /// Rate per minute of double crashes, in which a node loses power and then loses it again during recovery.
    pub crash_in_recovery: f64,
    /// Rate per minute of process kills. Unsynced writes survive in the page cache.
    pub kill: f64,
    /// Rate per minute of process pauses, which often last longer than an election.
    pub pause: f64,
    /// Rate per minute of symmetric network partitions, which split the network in two.
    pub partition: f64,
    /// Rate per minute of asymmetric network partitions, which drop all messages from one side to the other but none in
    /// the opposite direction.
    pub partition_one_way: f64,
    /// Rate per minute of single-link failures, which drop all of the link's messages in one direction.
    pub link: f64,
    /// Rate per minute at which a disk becomes temporarily slow.
    pub slow_disk: f64,
    /// Rate per minute of fsync failures.
    pub failed_sync: f64,
    /// Rate per minute at which a disk fills up, or its free space falls below the reserve.
    pub disk_full: f64,
    /// Rate per minute of bit flips in the WAL of a node that is down.
    pub rot_log: f64,
    /// Rate per minute of bit flips in checkpoint files.
    pub rot_file: f64,
    /// Rate per minute at which a node loses its key index while it is down.
    pub store_lost: f64,
    /// Rate per minute at which the on-disk index of a checkpoint file is deleted or has a bit flipped while its node
    /// is down.
    pub store_altered: f64,
    /// Rate per minute of leadership transfers requested by an operator.
    pub transfer: f64,
    /// Rate per minute of zombie leaders. A leader is paused, and is partitioned from the other nodes when it resumes,
    /// so it still considers itself the leader.
    pub zombie: f64,
    /// Average duration of a fault, in microseconds.
    pub lasts_micros: u64,
}

impl Plan {
    /// Returns the number of voters that the shard has at bootstrap.
    #[must_use]
    pub fn voters(&self, shard: ShardId) -> usize {
        let most = if shard == META_SHARD { 5 } else { self.replication };
        most.min(self.nodes) as usize
    }

    /// Returns the WAL settings for the simulated nodes.
    #[must_use]
    pub fn log_settings(&self) -> LogSettings {
        let drawn_spares = [2, 1, 8][(self.seed % 3) as usize];
        LogSettings {
            segment_bytes: self.segment_bytes as usize,
            log_bytes_max: self.log_bytes_max,
            spares_max: if self.spares_max > 0 { self.spares_max } else { drawn_spares },
            ..LogSettings::default()
        }
    }

    /// Returns an independent random number generator for the named simulator component, derived from the plan's seed.
    #[must_use]
    pub fn stream(&self, part: &str) -> Rng {
        Rng::with_seed(mix(self.seed, part))
    }

    /// Returns the minimum election timeout, in microseconds.
    #[must_use]
    pub fn election_micros(&self) -> u64 {
        self.settings.tick_micros * self.settings.election_ticks
    }

    /// Returns the maximum amount by which a clock can run slow in this run, in parts per million.
    #[must_use]
    pub fn slow_ppm_max(&self) -> u64 {
        let bursts = if self.bursts.change_rates() { TRUE_RATE_PPM - RATE_PPM_MIN } else { 0 };
        self.drift_ppm_max.max(bursts)
    }
}

impl FaultSelection {
    /// Returns whether the fault with the given number should be injected.
    #[must_use]
    pub fn keeps(&self, number: u64) -> bool {
        match self {
            Self::All => true,
            Self::Only(numbers) => numbers.contains(&number),
        }
    }
}

impl Faults {
    /// Returns whether any kind of fault has a nonzero rate.
    #[must_use]
    pub fn any_enabled(&self) -> bool {
        self.kinds().iter().any(|(_, often)| *often > 0.0)
    }

    /// Returns the name of each kind of fault, with its average number of occurrences per simulated minute.
    #[must_use]
    pub fn kinds(&self) -> [(&'static str, f64); 17] {
        [
            ("crash", self.crash),
            ("crash-all", self.crash_all),
            ("crash-in-recovery", self.crash_in_recovery),
            ("kill", self.kill),
            ("pause", self.pause),
            ("partition", self.partition),
            ("partition-one-way", self.partition_one_way),
            ("link", self.link),
            ("slow-disk", self.slow_disk),
            ("failed-sync", self.failed_sync),
            ("disk-full", self.disk_full),
            ("rot-log", self.rot_log),
            ("rot-file", self.rot_file),
            ("store-lost", self.store_lost),
            ("store-altered", self.store_altered),
            ("transfer", self.transfer),
            ("zombie", self.zombie),
        ]
    }
}

/// Derives a seed for the named simulator component by hashing its name with the run's seed.
#[must_use]
pub fn mix(seed: u64, part: &str) -> u64 {
    xxh3_64_with_seed(part.as_bytes(), seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_always_generates_the_same_plan() {
        for seed in 0..50 {
            let draw = || format!("{:?}", Plan::draw(seed, Options::default()));
            assert_eq!(draw(), draw());
        }
        assert_ne!(
            format!("{}", Plan::draw(1, Options::default())),
            format!("{}", Plan::draw(2, Options::default())).replace("seed 2", "seed 1")
        );
    }
}
