//! Liveness runs, which check that a cluster serves everyone that it could serve while some faults never end.
//!
//! An ordinary run requires progress only after all faults have ended, and first writes every key. That hides a stuck
//! shard that blocks healthy ones, a starving client, and any stall that a write would cure. A liveness run has four
//! phases:
//!
//! 1. The ordinary workload runs under random faults, which leaves replicas in different states.
//! 2. The random faults end. In half of the runs, a load on a few shards then *ages* the cluster: the WALs roll over,
//!    and the logs of idle shards are truncated.
//! 3. Some nodes and links fail [permanently](faults), so that shards may lose their quorum. A random sequence of loads,
//!    idle periods, restarts and [lock contention](contention) follows. Only at its end is every available shard written.
//! 4. The faults end, and every node must become ready without a write. The checks of an ordinary run follow.
//!
//! | requirement | bound |
//! |---|---|
//! | every shard with a quorum [serves](callers) each caller's reads and writes | 10 s |
//! | every caller's transaction commits, however its keys are contended | 10 s |
//! | a restarted node becomes [ready](readiness) without a write | 30 s |
//! | memtables and in-memory Raft logs stay within their [limits](resources) | a quarter above each |
//! | the WAL's files stay within their limit | plus the spare segments, and one more |
//! | no write is delayed or rejected for lack of memory or WAL space | none |
//!
//! Time bounds count from the last restart or change of faults, if that is later. All safety checks stay enabled.
//!
//! *Not covered*: moves, splits, repairs, older builds, corruption, full disks and heavy loads, some of which
//! [`super::sustained_faults`] and [`super::limits`] cover.

mod callers;
mod contention;
mod faults;
mod readiness;
mod resources;

use fastrand::Rng;
use kv_core::{io::Input, level::Level, types::ShardId};
use kv_judge::history::History;

use self::{
    callers::{Caller, Task},
    faults::PermanentFaults,
    resources::ResourceChecker,
};
use super::changes::stage::SECOND;
use crate::simulator::{
    report::{Report, failure::liveness::READY},
    world::World,
};

/// Maximum time until a call succeeds, in microseconds.
const STALL_MICROS_MAX: u64 = 10 * SECOND;
/// Maximum time until a node is ready, in microseconds. If the node stopped while it was receiving a Raft snapshot, the
/// leader first waits 20 s for that transfer to time out.
const READY_MICROS_MAX: u64 = STALL_MICROS_MAX + 20 * SECOND;
/// Interval at which callers check for responses and send their next calls, in microseconds.
const POLL_MICROS: u64 = 2_000;
/// Polling interval while there are no callers, in microseconds.
const IDLE_POLL_MICROS: u64 = 100_000;
/// Timeout for a graceful shutdown, in microseconds.
const STOP_MICROS_MAX: u64 = 5 * SECOND;

/// Continues a run whose phase of random faults is over as a liveness run. Returns its report and client history.
pub(crate) fn finish(mut world: World) -> (Report, History) {
    world.closing = true;
    world.begin_quiet_phase();
    Driver::new(&mut world).run();
    world.shorten_values();
    world.settle();
    world.finish()
}

/// Chooses the steps of a liveness run, and checks the requirements while they execute.
struct Driver<'a> {
    world: &'a mut World,
    rng: Rng,
    faults: PermanentFaults,
    resources: ResourceChecker,
    callers: Vec<Caller>,
    /// The data shards that loads may use. All others stay idle until the final probe.
    busy: Vec<ShardId>,
    /// The time of the last restart or change of faults. Time bounds start no earlier.
    disrupted_at: u64,
}

impl<'a> Driver<'a> {
    fn new(world: &'a mut World) -> Self {
        let mut rng = world.plan.stream("liveness");
        let mut busy = world.data_shards();
        rng.shuffle(&mut busy);
        busy.truncate(if rng.u32(..3) == 0 { busy.len() } else { rng.usize(1..=busy.len()) });
        Self {
            rng,
            faults: PermanentFaults::default(),
            resources: ResourceChecker::default(),
            callers: Vec::new(),
            busy,
            disrupted_at: world.now,
            world,
        }
    }

    fn run(&mut self) {
        // Skipping this wait lets the permanent faults strike while replicas still lag from the random ones.
        if self.rng.bool() {
            self.await_ready(&self.faults.healthy_nodes(self.world));
            self.start_load();
            self.run_for_secs(10, 40);
        }

        self.faults = PermanentFaults::draw(self.world, &mut self.rng);
        self.faults.inject(self.world);
        self.disrupted_at = self.world.now;
        self.run_for_secs(0, 2);
        self.stop_callers();

        let contention_step = self.world.plan.liveness.has_contention.then_some(self.rng.u32(..3));
        for step in 0..self.rng.u32(3..=6) {
            match self.rng.u32(..10) {
                _ if self.world.failure.is_some() => return,
                _ if Some(step) == contention_step => self.contend(),
                0..3 => {
                    self.start_load();
                    self.run_for_secs(10, 50);
                }
                3..6 => {
                    self.mark("the clients pause".to_owned());
                    self.run_for_secs(5, 300);
                }
                6 => self.crash_in_long_appends(),
                _ => self.restart_nodes(),
            }
            self.stop_callers();
        }
        self.probe_available_shards();
        self.resources.report_waits(self.world);

        std::mem::take(&mut self.faults).heal(self.world);
        self.disrupted_at = self.world.now;
        self.await_ready(&self.faults.healthy_nodes(self.world));
    }

    /// Starts callers that read and write the busy shards. Callers of unavailable shards share their clients, and must
    /// not hold the others up.
    fn start_load(&mut self) {
        const CALLERS: u64 = 6;

        let (mut available, unavailable): (Vec<_>, Vec<_>) =
            self.busy.iter().partition(|shard| self.faults.has_quorum(self.world, **shard));
        if available.is_empty() {
            available.extend(self.available_shards().first());
        }
        self.mark(format!("a load starts on the shards {available:?}, and in vain on {unavailable:?}"));

        let pause_micros = CALLERS * SECOND / self.world.plan.workload.operations_per_second;
        for shards in std::iter::repeat_n(available, CALLERS as usize).chain([unavailable]) {
            if !shards.is_empty() {
                self.add_caller(Task::Load(shards), pause_micros);
            }
        }
    }

    /// Runs transactions that contend for a few keys, for long enough that a starving caller exceeds its bound.
    fn contend(&mut self) {
        let mut shards = self.available_shards();
        shards.retain(|shard| self.world.observer.level(*shard) >= Some(Level::LOCK_QUEUES));
        if shards.is_empty() {
            return;
        }

        self.resources.pause_wait_checks();
        for (shape, pause_micros) in contention::draw_callers(self.world, &shards, &mut self.rng) {
            self.mark(format!("a caller repeats {shape}, with pauses of {pause_micros} us"));
            self.add_caller(Task::Transact(shape), pause_micros);
        }
        self.run_until(self.world.now + STALL_MICROS_MAX + SECOND, |_| false);
        self.stop_callers();
        self.resources.resume_wait_checks(self.world, &self.faults);
    }

    /// Restarts some healthy nodes one at a time, with or without a load. Each must become ready before the next stops.
    fn restart_nodes(&mut self) {
        if self.rng.bool() {
            self.start_load();
        }
        let mut nodes = self.faults.healthy_nodes(self.world);
        self.rng.shuffle(&mut nodes);
        nodes.truncate(self.rng.usize(1..=nodes.len()));

        for node in nodes {
            self.run_for_secs(0, 3);
            self.stop_node(node);
            let down_micros = self.rng.u64(..3 * SECOND);
            self.world.schedule_start(node, down_micros);
            self.disrupted_at = self.world.now + down_micros;
            self.await_ready(&[node]);
        }
    }

    /// Runs a load, and repeatedly cuts a node's power while its WAL starts a segment, copies entries or recycles
    /// segments.
    fn crash_in_long_appends(&mut self) {
        self.start_load();
        let mut nodes = self.faults.healthy_nodes(self.world);
        self.rng.shuffle(&mut nodes);

        // Only the nodes of a shard without a quorum have entries to copy.
        let has_stuck_shard = |node: &&usize| {
            let mut shards = self.world.shards().into_iter();
            shards.any(|shard| {
                !self.faults.has_quorum(self.world, shard) && self.world.machines[**node].shard_status(shard).is_some()
            })
        };
        let node = *nodes.iter().find(has_stuck_shard).unwrap_or(&nodes[0]);

        let end = self.world.now + self.rng.u64(20 * SECOND..50 * SECOND);
        while self.world.now < end && self.world.failure.is_none() {
            self.world.machines[node].crash_in_long_append = Some(self.rng.u64(5..14));
            self.run_until(end, |driver| driver.world.machines[node].process.is_none());
            if self.world.machines[node].crash_in_long_append.take().is_none() {
                self.disrupted_at = self.world.now;
                self.await_ready(&[node]);
            }
        }
    }

    /// Stops a node gracefully, kills it, or cuts its power.
    fn stop_node(&mut self, node: usize) {
        match self.rng.u32(..3) {
            0 => {
                self.world.enqueue_input(node, Input::PrepareToStop);
                self.disrupted_at = self.world.now + STOP_MICROS_MAX;
                self.run_until(self.disrupted_at, |driver| {
                    let process = driver.world.machines[node].process.as_ref();
                    process.is_none_or(|process| process.node.is_idle() && process.writing.is_none())
                });
                self.world.stop(node, false, "is stopped");
            }
            1 => self.world.stop(node, false, "is killed"),
            _ => self.world.stop(node, true, "crashed"),
        }
    }

    /// Reads and then writes one key of every available shard, including the idle ones.
    fn probe_available_shards(&mut self) {
        self.mark("every available shard is probed".to_owned());
        for task in [Task::Read, Task::Write] {
            for shard in self.available_shards() {
                self.add_caller(task(shard), 0);
            }
            self.poll_callers();
            self.stop_callers();
        }
    }

    /// Waits until each of `nodes` is ready, and fails the run if that takes too long.
    fn await_ready(&mut self, nodes: &[usize]) {
        let reason = |driver: &Self| {
            nodes.iter().find_map(|node| readiness::unready_reason(driver.world, &driver.faults, *node))
        };
        self.run_until(self.disrupted_at + READY_MICROS_MAX, |driver| reason(driver).is_none());
        if let Some(what) = reason(self) {
            self.world.fail(READY, format!("after {} s, {what}", READY_MICROS_MAX / SECOND));
        }
    }

    fn available_shards(&self) -> Vec<ShardId> {
        let mut shards = self.world.data_shards();
        shards.retain(|shard| self.faults.has_quorum(self.world, *shard));
        shards
    }

    fn add_caller(&mut self, task: Task, pause_micros: u64) {
        let client = self.callers.len() % self.world.clients.len();
        self.callers.push(Caller::new(client, task, pause_micros, self.rng.fork()));
    }

    /// Lets each caller finish the call that it must complete, and then removes all callers.
    fn stop_callers(&mut self) {
        self.callers.iter_mut().for_each(Caller::stop);
        self.run_until(u64::MAX, |driver| driver.callers.iter().all(Caller::is_done));
        self.callers.clear();
    }

    fn poll_callers(&mut self) {
        for caller in &mut self.callers {
            caller.poll(self.world, &self.faults, self.disrupted_at);
        }
    }

    /// Runs the simulation for a random time between `secs_min` and `secs_max` seconds.
    fn run_for_secs(&mut self, secs_min: u64, secs_max: u64) {
        let micros = self.rng.u64(secs_min * SECOND..=secs_max * SECOND);
        self.run_until(self.world.now + micros, |_| false);
    }

    /// Runs the simulation and its checks until the time `end`, until `is_done` holds, or until the run fails.
    fn run_until(&mut self, end: u64, is_done: impl Fn(&Self) -> bool) {
        while self.world.failure.is_none() && self.world.now < end && !is_done(self) {
            let step = if self.callers.is_empty() { IDLE_POLL_MICROS } else { POLL_MICROS };
            self.world.run_until(end.min(self.world.now + step));
            self.poll_callers();
            self.resources.check(self.world, &self.faults);
        }
    }

    fn mark(&mut self, what: String) {
        self.world.announce(None, &what);
    }
}

impl World {
    fn data_shards(&self) -> Vec<ShardId> {
        self.shards().into_iter().filter(|shard| *shard != kv_core::types::META_SHARD).collect()
    }

    /// Adds a step of the run to both its trace and its timeline.
    fn announce(&mut self, node: Option<usize>, what: &str) {
        let subject = node.map_or_default(|node| format!("n{} ", node + 1));
        self.trace.log(self.now, || format!("LIVENESS {subject}{what}"));
        self.trace.mark(self.now, node, || what.to_owned());
    }
}
