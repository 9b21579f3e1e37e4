//! The plain faults of a run: their kinds, their times, and how long they last.
//!
//! Fault model. A *crash* is a loss of power. Writes that were not synced are lost, kept or torn sector by sector, as
//! the simulated disk draws it, and a write under way is cut at any point. A *kill* ends the process only. A *pause*
//! stops a node's threads, but not its clock. These three hit all members of a host.
//! Crashed nodes start again by themselves, as under a supervisor.
//!
//! An [`Atlas`] bounds the damage: every shard keeps a majority of whole replicas. A node whose log is damaged may
//! refuse to start, and then stays down. The key index may be lost or altered on any node at any time, since nothing
//! durable depends on it. More kinds of disk fault are in [`crate::simulator::world::faults::disks::disk_calls`].
//!
//! *Never produced here*: a node that stays down for good though its log is whole; a pause of only one of a node's
//! threads, or in the middle of a turn ([`crate::simulator::world::faults::bursts::stalls`] stops a node between a turn and its
//! outputs); a partition whose sides change while it lasts ([`crate::simulator::world::faults::bursts::links`] has some that flap);
//! damage that leaves a shard without a majority of whole replicas.

use fastrand::Rng;
use kv_core::types::{NodeId, ShardId};

use super::atlas::Atlas;
use crate::simulator::{
    plan::Plan,
    world::{World, random},
};

/// Draws the faults.
#[derive(Debug)]
pub struct Injector {
    pub(crate) rng: Rng,
    kinds: Vec<(FaultKind, f64)>,
    lasts_micros: u64,
    pub(crate) atlas: Atlas,
    /// The number of faults drawn whose time has come.
    drawn: u64,
}

/// The kinds of fault, in the order of [`crate::simulator::plan::Faults::kinds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// One node loses its power.
    Crash,
    /// All nodes lose their power at once.
    CrashAll,
    /// A node loses its power, and once more while it recovers.
    CrashInRecovery,
    /// A process is killed.
    Kill,
    /// A node's threads stand still.
    Pause,
    /// The network splits in two.
    Partition,
    /// One side of the network does not hear the other.
    PartitionOneWay,
    /// One link loses all messages in one direction.
    Link,
    /// A disk is slow.
    SlowDisk,
    /// The next sync of a disk fails.
    FailedSync,
    /// A disk becomes full.
    DiskFull,
    /// A bit flips or a sector is lost in the log of a node that is down.
    RotLog,
    /// A bit flips in a checkpoint file.
    RotFile,
    /// The key index of a node that is down is lost.
    StoreLost,
    /// A record in the key index of a node that is down is altered.
    StoreAltered,
    /// A leader is asked to transfer its leadership.
    Transfer,
    /// A leader stands still and is cut off from its peers.
    Zombie,
}

impl FaultKind {
    /// The node that was drawn, if this kind of fault concerns exactly that node.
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

/// The end of a fault that lasts.
#[derive(Clone, Debug)]
pub enum Fix {
    /// These links carry messages again.
    Links(Vec<(usize, usize)>),
    /// The node's disk is as fast as before.
    SlowDisk(usize),
    /// The node's disk has room again.
    DiskFull(usize),
    /// Not a repair: a fault goes on. The node stands still for this long, and is cut off for longer.
    BecomeZombie {
        /// The node.
        node: usize,
        /// How long it stands still, in microseconds.
        pause: u64,
    },
}

impl Injector {
    /// The faults of a plan.
    #[must_use]
    pub fn new(plan: &Plan) -> Self {
        let often = plan.faults.kinds().map(|(_, often)| often);
        Self {
            rng: plan.stream("faults"),
            kinds: KINDS.into_iter().zip(often).filter(|(_, often)| *often > 0.0).collect(),
            lasts_micros: plan.faults.lasts_micros,
            atlas: Atlas::new(plan),
            drawn: 0,
        }
    }

    /// Draws the next fault and the time until then, in microseconds; `None` if the plan has no faults.
    pub fn draw(&mut self) -> Option<(u64, FaultKind)> {
        random::draw_next_event(&mut self.rng, &self.kinds)
    }

    /// Whether a node's log may have been damaged.
    #[must_use]
    pub fn may_be_corrupt(&self, node: usize) -> bool {
        self.atlas.has_corrupt_log(node)
    }

    /// Draws how long a fault lasts, in microseconds, from an exponential distribution.
    fn draw_duration(&mut self) -> u64 {
        random::draw_duration(&mut self.rng, self.lasts_micros)
    }
}

impl World {
    /// Injects a fault at a random node, and schedules the next.
    pub(crate) fn inject(&mut self, kind: FaultKind) {
        self.injector.drawn += 1;
        if !self.plan.faults_kept.keeps(self.injector.drawn) {
            return self.schedule_fault();
        }
        let node = self.injector.rng.usize(..self.machines.len());
        self.inject_at(kind, node);
        self.schedule_fault();
    }

    /// Injects a fault, at this node if the kind concerns a single one.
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

    /// Ends a fault.
    pub(crate) fn fix(&mut self, fix: &Fix) {
        match fix {
            Fix::Links(links) => self.network.fix_all(links),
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

    /// Splits nodes and clients at random into two sides, and cuts the links between them.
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

    /// Makes a leader stand still, and cuts it off from the other nodes, but not from clients, for longer than that.
    /// Whatever it answers then must not be trusted. Just before, the answers to its last questions are held back, so
    /// that they arrive when it continues.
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
