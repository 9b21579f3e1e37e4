//! The basic faults of a run: their kinds, timing and duration.
//!
//! Fault model: a *crash* is a power loss. Unsynced writes are lost, kept or torn sector by sector, as the simulated
//! disk chooses at random, and a write in progress is interrupted at an arbitrary point. A *kill* terminates only the
//! process. A *pause* stops a node's threads, but not its clock. These three faults hit all nodes on the same host.
//! Crashed nodes restart automatically, as under a supervisor.
//!
//! An [`Atlas`] limits corruption so that every shard keeps a quorum of intact replicas. A node with a corrupt WAL may
//! refuse to start, and then stays down. The key index may be lost or altered on any node at any time, since nothing
//! durable depends on it. [`crate::simulator::world::faults::disks::disk_calls`] has more kinds of disk fault.
//!
//! *Never produced here*: a node that stays down permanently although its WAL is intact; a pause of only one of a
//! node's threads, or in the middle of an event loop turn ([`crate::simulator::world::faults::bursts::stalls`] pauses a
//! node between a turn and its outputs); a partition whose sides change while it lasts
//! ([`crate::simulator::world::faults::bursts::links`] has flapping partitions); corruption that leaves a shard without
//! a quorum of intact replicas.

use fastrand::Rng;
use kv_core::types::{NodeId, ShardId};

use super::atlas::Atlas;
use crate::simulator::{
    plan::Plan,
    world::{World, random},
};

/// Randomly chooses the kind, timing and duration of a run's basic faults, such as crashes and partitions.
#[derive(Debug)]
pub struct Injector {
    pub(crate) rng: Rng,
    kinds: Vec<(FaultKind, f64)>,
    lasts_micros: u64,
    pub(crate) atlas: Atlas,
    /// Number of randomly generated faults whose time has come, including those that the run's plan says to skip.
    drawn: u64,
}

/// A kind of basic fault. The variants are in the same order as [`crate::simulator::plan::Faults::kinds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A node loses power, along with any other nodes on the same host.
    Crash,
    /// All nodes lose power at the same time.
    CrashAll,
    /// A node loses power, and loses it again during startup recovery.
    CrashInRecovery,
    /// A node's process is killed, without a power loss.
    Kill,
    /// A node's threads are paused for a while, but its clock keeps running.
    Pause,
    /// The network is partitioned into two sides.
    Partition,
    /// The network is partitioned into two sides in one direction only.
    PartitionOneWay,
    /// One link between two nodes drops all messages in one direction.
    Link,
    /// A node's disk becomes slow for a while: WAL syncs take 10 to 1,000 times as long, and checkpoint work 10 times
    /// as long.
    SlowDisk,
    /// The next fsync on a node's disk fails.
    FailedSync,
    /// A node's disk becomes full or nearly full for a while.
    DiskFull,
    /// A bit is flipped or a sector is zeroed in the WAL of a stopped node.
    RotLog,
    /// A bit is flipped or a sector is zeroed in a checkpoint file of a stopped node.
    RotFile,
    /// The key index of a stopped node is lost.
    StoreLost,
    /// While a node is stopped, the on-disk index of one of its checkpoint files has a bit flipped or is deleted.
    StoreAltered,
    /// A node receives a request to transfer the leadership of a random shard.
    Transfer,
    /// A leader is paused and partitioned from its peers, but not from clients. When it resumes, it may serve requests
    /// without knowing that it was deposed.
    Zombie,
}

impl FaultKind {
    /// Returns the randomly chosen node `drawn` if this kind of fault applies to that node. Returns `None` for faults
    /// that affect several nodes or pick their own target, such as partitions.
    fn node(self, drawn: usize) -> Option<usize> {
        let others = [Self::CrashAll, Self::Partition, Self::PartitionOneWay, Self::Transfer, Self::Zombie];
        (!others.contains(&self)).then_some(drawn)
    }
}

const KINDS: [FaultKind; 17] = [
    FaultKind::Crash,
    FaultKind::CrashAll,
    FaultKind::CrashInRecovery,
    FaultKind::Kill,
    FaultKind::Pause,
    FaultKind::Partition,
    FaultKind::PartitionOneWay,
    FaultKind::Link,
    FaultKind::SlowDisk,
    FaultKind::FailedSync,
    FaultKind::DiskFull,
    FaultKind::RotLog,
    FaultKind::RotFile,
    FaultKind::StoreLost,
    FaultKind::StoreAltered,
    FaultKind::Transfer,
    FaultKind::Zombie,
];

/// A scheduled event that ends a temporary fault, or moves it to its next stage.
#[derive(Clone, Debug)]
pub enum Fix {
    /// The given cut links are restored.
    Links(Vec<(usize, usize)>),
    /// The given node's disk returns to normal speed.
    SlowDisk(usize),
    /// The given node's disk has free space again.
    DiskFull(usize),
    /// Starts the second stage of a zombie leader fault, in which a deposed leader still considers itself the leader.
    /// The node is paused for `pause` microseconds, and partitioned from its peers for longer than that.
    BecomeZombie {
        /// Index of the node to pause and partition.
        node: usize,
        /// Duration of the node's pause, in microseconds.
        pause: u64,
    },
}

impl Injector {
    /// Creates an injector for the kinds of basic fault that `plan` enables.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let per_minute = plan.faults.kinds().map(|(_, per_minute)| per_minute);
        Self {
            rng: plan.stream("faults"),
            kinds: KINDS.into_iter().zip(per_minute).filter(|(_, per_minute)| *per_minute > 0.0).collect(),
            lasts_micros: plan.faults.lasts_micros,
            atlas: Atlas::new(plan),
            drawn: 0,
        }
    }

    /// Randomly chooses the next fault, and returns the delay until it occurs (in microseconds) and its kind. Returns
    /// `None` if the plan has no faults.
    pub fn draw(&mut self) -> Option<(u64, FaultKind)> {
        random::draw_next_event(&mut self.rng, &self.kinds)
    }

    /// Checks whether a node's WAL may have been corrupted.
    #[must_use]
    pub fn may_be_corrupt(&self, node: usize) -> bool {
        self.atlas.has_corrupt_log(node)
    }

    /// Returns a random, exponentially distributed fault duration in microseconds.
    fn draw_duration(&mut self) -> u64 {
        random::draw_duration(&mut self.rng, self.lasts_micros)
    }
}

impl World {
    /// Injects a fault on a random node, unless the plan skips this fault, and schedules the next one.
    pub(crate) fn inject(&mut self, kind: FaultKind) {
        self.injector.drawn += 1;
        if !self.plan.faults_kept.keeps(self.injector.drawn) {
            return self.schedule_fault();
        }
        let node = self.injector.rng.usize(..self.machines.len());
        self.inject_at(kind, node);
        self.schedule_fault();
    }

    /// Injects a fault of the given kind. If the kind targets a single node, it hits `node`.
    pub(crate) fn inject_at(&mut self, kind: FaultKind, node: usize) {
        self.counts.faults[kind as usize] += 1;
        self.trace.log(self.now, || format!("FAULT {kind:?} (node {})", node + 1));
        let number = self.injector.drawn;
        self.trace.mark(self.now, kind.node(node), || format!("fault {number}: {kind:?}"));

        match kind {
            FaultKind::Crash => self.host_with(node).into_iter().for_each(|node| self.crash_for_a_while(node, false)),
            FaultKind::CrashInRecovery => self.crash_for_a_while(node, true),
            FaultKind::CrashAll => {
                for node in 0..self.machines.len() {
                    self.crash_for_a_while(node, false);
                }
            }
            FaultKind::Kill => {
                for node in self.host_with(node) {
                    self.stop(node, false, "killed");
                    let after = self.restart_delay();
                    self.schedule_start(node, after);
                }
            }
            FaultKind::Pause => {
                let lasts = self.injector.draw_duration();
                self.host_with(node).into_iter().for_each(|node| self.machines[node].paused_until = self.now + lasts);
            }

            FaultKind::Partition => self.partition(true),
            FaultKind::PartitionOneWay => self.partition(false),
            FaultKind::Link => {
                let other = self.injector.rng.usize(..self.machines.len());
                if other != node {
                    self.cut_for_a_while(vec![(node, other)]);
                }
            }

            FaultKind::SlowDisk => {
                let factor = [10, 100, 1_000][self.injector.rng.usize(..3)];
                self.machines[node].slow_factor = factor;
                self.fix_later(Fix::SlowDisk(node));
            }
            FaultKind::FailedSync => self.machines[node].disk.fail_next_sync(),
            FaultKind::DiskFull => {
                let wholly = self.injector.rng.bool();
                let free = if wholly { 0 } else { self.plan.settings.disk_reserve_bytes / 2 };
                self.machines[node].bound_free_bytes(Some(free));
                self.fix_later(Fix::DiskFull(node));
            }
            FaultKind::RotLog | FaultKind::RotFile => self.inject_corruption(node, kind),
            FaultKind::StoreLost | FaultKind::StoreAltered => self.corrupt_store(node, kind),

            FaultKind::Transfer => {
                let shard = ShardId(self.injector.rng.u64(..=self.plan.shards));
                let to = NodeId(self.injector.rng.u64(1..=self.plan.machines()));
                self.ask_for_transfer(node, shard, to);
            }
            FaultKind::Zombie => self.make_zombie(node),
        }
    }

    /// Ends a temporary fault, or moves it to its next stage.
    pub(crate) fn fix(&mut self, fix: &Fix) {
        match fix {
            Fix::Links(links) => self.network.uncut_all(links),
            Fix::SlowDisk(node) => self.machines[*node].slow_factor = 1,
            Fix::DiskFull(node) => self.machines[*node].bound_free_bytes(None),
            Fix::BecomeZombie { node, pause } => self.pause_and_cut_off(*node, *pause),
        }
    }

    fn crash_for_a_while(&mut self, node: usize, again_in_recovery: bool) {
        self.stop(node, true, "crashed");
        if again_in_recovery {
            let operations = self.injector.rng.u64(1..40);
            self.machines[node].crash_after_operations = Some(operations);
        }
        let after = self.restart_delay();
        self.schedule_start(node, after);
    }

    pub(crate) fn restart_delay(&mut self) -> u64 {
        match self.injector.rng.u32(..3) {
            0 => self.injector.rng.u64(1_000..50_000),
            _ => self.injector.draw_duration(),
        }
    }

    /// Randomly divides the nodes and clients into two sides, and cuts the links between the sides for a while.
    fn partition(&mut self, both_ways: bool) {
        let nodes = self.machines.len();
        let ends = nodes + self.clients.len();
        let mut side: Vec<bool> = (0..ends).map(|_| self.injector.rng.bool()).collect();
        if side[..nodes].iter().all(|here| *here == side[0]) {
            let alone = self.injector.rng.usize(..nodes);
            side[alone] = !side[alone];
        }
        let mut links = Vec::new();
        for from in 0..ends {
            for to in 0..ends {
                if side[from] != side[to] && (both_ways || side[from]) && (from < nodes || to < nodes) {
                    links.push((from, to));
                }
            }
        }
        self.cut_for_a_while(links);
    }

    pub(super) fn cut_for_a_while(&mut self, links: Vec<(usize, usize)>) {
        self.network.cut_all(&links);
        self.fix_later(Fix::Links(links));
    }

    fn fix_later(&mut self, fix: Fix) {
        let after = self.injector.draw_duration();
        self.schedule_fix(after, fix);
    }

    /// Turns a random shard's leader into a zombie: pauses the leader, and partitions it from its peers (but not from
    /// clients) for longer than the pause. When the leader resumes, its state is stale, so its responses cannot be
    /// trusted. The replies to its last messages before the pause are held back, so that they arrive when it resumes.
    fn make_zombie(&mut self, fallback_node: usize) {
        let shard = ShardId(self.injector.rng.u64(..=self.plan.shards));
        let node = self.leader_of(shard).unwrap_or(fallback_node);
        let election_micros = self.plan.election_micros();
        let rng = &mut self.injector.rng;
        let before = rng.u64(..200_000);
        let pause = election_micros + rng.u64(..2_000_000);
        let held = before + pause + rng.u64(..election_micros);
        for other in (0..self.machines.len()).filter(|other| *other != node) {
            self.network.hold(other, node, self.now + held);
        }
        self.schedule_fix(before, Fix::BecomeZombie { node, pause });
    }

    fn pause_and_cut_off(&mut self, node: usize, pause: u64) {
        let election_micros = self.plan.election_micros();
        self.machines[node].paused_until = self.now + pause;
        let links = self.peer_links_of(node);
        links.iter().filter(|(_, to)| *to == node).for_each(|(from, to)| self.network.hold(*from, *to, 0));
        self.network.cut_all(&links);
        self.schedule_fix(pause + 2 * election_micros, Fix::Links(links));
    }
}
