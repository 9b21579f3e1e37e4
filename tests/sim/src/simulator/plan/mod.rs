//! The plan of a run: all choices that are drawn from its seed before it begins.
//!
//! A [`Plan`] is the whole difference between two runs. It says how large the cluster is, how fast its machines are,
//! what the workload is, and which faults happen how often. Each seed leaves out most kinds of fault, so that the
//! others are also seen alone (swarm testing). All limits are small, so that minutes of simulated time are enough for
//! recycled segments, checkpoints, merges and snapshots. Choices *during* a run are drawn from [`Plan::stream`]s. Each
//! part of the simulator has a stream of its own, so that a change in one part leaves the choices of the others as they
//! are.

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
    deposed_leaders::StaleLeaders, directories::DirectoryFaults, diverged_state::Divergences,
    lost_leaders::LeaderLosses, members::Members, operations::OperationsPlan, snapshots::Snapshots, storage::Storage,
};

/// The options of a run besides its seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Length of the phase with faults in simulated seconds; `None` draws it.
    pub sim_secs: Option<u64>,
    /// The profile for measurements of the simulator's speed: no faults, three nodes, four shards, ten operations a
    /// second.
    pub light: bool,
}

/// All choices of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed from which all choices are drawn.
    pub seed: u64,
    /// The faults that take place, among those that a run draws.
    pub faults_kept: FaultSelection,
    /// Number of nodes.
    pub nodes: u64,
    /// Number of shards, without the meta shard.
    pub shards: u64,
    /// Replicas of a shard.
    pub replication: u64,
    /// Length of the phase with faults, in microseconds.
    pub faults_micros: u64,
    /// The longest time after which all promises must hold again in the quiet phase, in microseconds.
    pub quiet_micros_max: u64,
    /// The nodes' settings.
    pub settings: Settings,
    /// Bytes of a log segment.
    pub segment_bytes: u64,
    /// The size limit of a node's log. Beyond half of it the log asks for checkpoints, so that it can recycle segments.
    pub log_bytes_max: u64,
    /// The most unused segments that a log keeps. With 0 the seed decides.
    pub spares_max: usize,
    /// The most bytes of a checkpoint file that are sent in one piece.
    pub chunk_bytes_max: usize,
    /// The most records that the checkpoint thread handles in one step.
    pub slice_records_max: usize,
    /// The number of deltas that starts a merge whatever their sizes.
    pub merge_deltas: usize,
    /// Compression, and the room that nodes keep for merges.
    pub storage: Storage,
    /// The simulated time that work takes on a node.
    pub costs: Costs,
    /// The behaviour of the network.
    pub links: Links,
    /// The load that clients produce.
    pub workload: Workload,
    /// How often each kind of fault happens.
    pub faults: Faults,
    /// The bounds of a node's inbox.
    pub inbox: Limits,
    /// The time that a node needs to refuse a request that finds its inbox full, in microseconds.
    pub refuse_micros: u64,
    /// How often each kind of burst happens.
    pub bursts: Bursts,
    /// The ways in which clients are awkward.
    pub clients: Clients,
    /// The founding of the cluster, if the run does not begin with a founded one.
    pub founding: BootstrapPlan,
    /// How often the state of replicas is altered.
    pub divergences: Divergences,
    /// How often leaders are lost together with the writes that they have just acknowledged.
    pub losses: LeaderLosses,
    /// How often leaders are kept from hearing that they are deposed.
    pub unaware: StaleLeaders,
    /// How often changes of names fail, and whether key indexes lose writes.
    pub names: DirectoryFaults,
    /// How many streams of files are cut off until the receiver deletes what has arrived.
    pub streams_cut: u64,
    /// How many merges find a full disk.
    pub full_merges: u64,
    /// How many checkpoints from peers rot as soon as they have arrived, and are fetched again while their node is
    /// killed.
    pub refetched: u64,
    /// Lookups that miss.
    pub cold: ColdReads,
    /// How the cluster is operated.
    pub operated: OperationsPlan,
    /// How its members change.
    pub members: Members,
    /// Scans, watches, expiry, counters and transactions.
    pub data: Data,
    /// Backups.
    pub backups: Backups,
    /// Snapshots.
    pub snapshots: Snapshots,
    /// The largest drift of a clock, in parts per million too fast or too slow.
    pub drift_ppm_max: u64,
}

/// The faults that take place, among those that a run draws. Shrinking reduces a failing run to those that it needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum FaultSelection {
    /// All faults.
    #[default]
    All,
    /// The faults with these numbers, counted from 1 in the order of drawing.
    Only(Vec<u64>),
}

/// The time that work takes on a node, in simulated microseconds.
#[derive(Clone, Copy, Debug)]
pub struct Costs {
    /// A turn.
    pub turn_micros: u64,
    /// Each input of a turn.
    pub input_micros: u64,
    /// The shortest write and sync of the log.
    pub sync_micros_min: u64,
    /// The longest write and sync of the log; the times are drawn evenly between the two.
    pub sync_micros_max: u64,
    /// The longest additional time for a block that holds an install, while there are faults.
    pub install_micros_max: u64,
    /// A step of the checkpoint thread.
    pub step_micros: u64,
    /// The start of a process, until it serves.
    pub start_micros: u64,
}

/// The behaviour of the network between nodes, and between clients and nodes.
#[derive(Clone, Copy, Debug)]
pub struct Links {
    /// The shortest delay, in microseconds.
    pub delay_micros_min: u64,
    /// The mean of the additional, exponentially distributed delay, in microseconds.
    pub jitter_micros: u64,
    /// Whether messages of one lane keep their order, as on a connection.
    pub ordered: bool,
    /// Messages lost, in millionths.
    pub drop_ppm: u32,
    /// Envelopes delivered twice, in millionths.
    pub duplicate_ppm: u32,
    /// Envelopes delivered very late, in millionths.
    pub late_ppm: u32,
    /// The longest such delay, in microseconds.
    pub late_micros_max: u64,
    /// Percentage of lost messages whose sender hears of the loss.
    pub reported_percent: u32,
}

/// The load that clients produce.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Number of clients.
    pub clients: u64,
    /// Operations in a second, of all clients together.
    pub operations_per_second: u64,
    /// The most operations that one client has open at once.
    pub open_max: usize,
    /// Number of keys.
    pub keys: u64,
    /// The most bytes of a value.
    pub value_bytes_max: usize,
    /// How long a client waits for the final answer to an operation, in microseconds.
    pub deadline_micros: u64,
    /// Percentage of reads.
    pub reads_percent: u32,
    /// Percentage of reads that may return old data.
    pub old_reads_percent: u32,
    /// Percentage of writes that delete the key.
    pub deletes_percent: u32,
    /// Percentage of writes with a condition.
    pub conditions_percent: u32,
    /// Percentage of writes that ask for the previous entry.
    pub previous_percent: u32,
    /// Percentage of asynchronous writes, among those that can be asynchronous.
    pub async_percent: u32,
}

/// How often each kind of fault happens: the average number in a simulated minute, for the whole cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// A node loses its power, and with it all or part of the unsynced data.
    pub crash: f64,
    /// All nodes lose their power at once.
    pub crash_all: f64,
    /// A node loses its power, and again while it recovers.
    pub crash_in_recovery: f64,
    /// A process is killed; its unsynced writes are still in the page cache.
    pub kill: f64,
    /// A process stands still, often longer than an election.
    pub pause: f64,
    /// The network splits in two, in both directions.
    pub partition: f64,
    /// All messages from one side of the network to the other are lost, but not those in the other direction.
    pub partition_one_way: f64,
    /// A link loses all messages in one direction.
    pub link: f64,
    /// A disk is slow for a while.
    pub slow_disk: f64,
    /// A sync fails.
    pub failed_sync: f64,
    /// A disk becomes full, or has less room than the reserve.
    pub disk_full: f64,
    /// A bit flips in the log of a node that is down.
    pub rot_log: f64,
    /// A bit flips in a checkpoint file.
    pub rot_file: f64,
    /// The key index of a node that is down is lost.
    pub store_lost: f64,
    /// A record in the key index of a node that is down is altered, removed or restored.
    pub store_altered: f64,
    /// An operator asks a shard's leader to transfer its leadership.
    pub transfer: f64,
    /// A leader stands still, and is cut off from the other nodes when it continues, so that it still believes that it
    /// leads.
    pub zombie: f64,
    /// The average length of a fault, in microseconds.
    pub lasts_micros: u64,
}

impl Plan {
    /// The number of a shard's voters at the founding.
    #[must_use]
    pub fn voters(&self, shard: ShardId) -> usize {
        let most = if shard == META_SHARD { 5 } else { self.replication };
        most.min(self.nodes) as usize
    }

    /// The settings of the logs.
    #[must_use]
    pub fn log_settings(&self) -> LogSettings {
        let drawn_spares = [2, 1, 8][(self.seed % 3) as usize];
        LogSettings {
            segment_bytes: self.segment_bytes as usize,
            log_bytes_max: self.log_bytes_max,
            spares_max: if self.spares_max > 0 { self.spares_max } else { drawn_spares },
            level_max: self.members.newest(),
            ..LogSettings::default()
        }
    }

    /// The random stream of one part of the simulator.
    #[must_use]
    pub fn stream(&self, part: &str) -> Rng {
        Rng::with_seed(mix(self.seed, part))
    }

    /// The shortest election timeout, in microseconds.
    #[must_use]
    pub fn election_micros(&self) -> u64 {
        self.settings.tick_micros * self.settings.election_ticks
    }

    /// How much too slow a clock may run at most, in parts per million.
    #[must_use]
    pub fn slow_ppm_max(&self) -> u64 {
        let bursts = if self.bursts.change_rates() { TRUE_RATE_PPM - RATE_PPM_MIN } else { 0 };
        self.drift_ppm_max.max(bursts)
    }
}

impl FaultSelection {
    /// Whether the fault with this number takes place.
    #[must_use]
    pub fn keeps(&self, number: u64) -> bool {
        match self {
            Self::All => true,
            Self::Only(numbers) => numbers.contains(&number),
        }
    }
}

impl Faults {
    /// Whether any of these faults happen.
    #[must_use]
    pub fn happen(&self) -> bool {
        self.kinds().iter().any(|(_, often)| *often > 0.0)
    }

    /// The name of each kind, with its average number in a simulated minute.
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

/// A number that depends only on the seed and on the name of a part.
#[must_use]
pub fn mix(seed: u64, part: &str) -> u64 {
    xxh3_64_with_seed(part.as_bytes(), seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_draws_the_same_plan_each_time() {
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
