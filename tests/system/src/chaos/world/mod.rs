//! The state that the nemeses of a run share: the cluster, the nodes under a fault, and the results.

pub(crate) mod arcs;
pub(crate) mod changes;
pub(crate) mod failovers;
mod pressure;
pub(crate) mod watch;

use std::{
    cell::{Cell, OnceCell, RefCell},
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
    process::ExitStatus,
    time::{Duration, Instant},
};

use kv_client::{Client, ClusterDetail, ClusterStatus, admin::Layout};
use kv_core::types::ShardId;
use kv_judge::{
    checkers::outcome::{Kind, Outcome},
    history::{
        Mode,
        recorder::Recorder,
        run::{RunEvent, RunEventData},
    },
};
use tokio::time::sleep;
use tonic::transport::Channel;

use self::{arcs::Arcs, changes::Changes, failovers::Failovers};
use crate::{
    chaos::{
        application::Application,
        machines::{
            cluster::Cluster,
            links::Links,
            namespaces::{Network, Rule},
            tools::run_blocking,
        },
    },
    harness::until,
    workloads::{
        Caller, Change, Load, WriteResult,
        data::{DataLoad, Finding},
    },
};

/// Deadline of a write that tests when a shard takes writes again.
const PROBE_DEADLINE: Duration = Duration::from_secs(20);
/// A fault is checked by itself only if the cluster is whole before it. This is the longest wait for that.
const SOLE_FAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// Replicas that each shard must have.
pub(crate) const REPLICAS: usize = 3;
/// Callers that do not belong to the load have numbers from here on.
const PROBES_FROM: u64 = 100_000;
/// Pause between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A run as nemeses see it.
pub(crate) struct World {
    /// The user's command, once it is started. It is dropped before the cluster.
    pub(crate) application: OnceCell<Application>,
    /// The copies of it that stand still.
    pub(crate) paused_copies: RefCell<Vec<usize>>,
    /// The start and the length of their pause.
    pub(crate) pause: Cell<Option<(Instant, Duration)>>,
    pub(crate) cluster: RefCell<Cluster>,
    pub(crate) links: Links,
    pub(crate) network: Option<Network>,
    pub(crate) recorder: Recorder,
    /// For probes, and for the status of the cluster.
    pub(crate) client: Client,
    pub(crate) load: RefCell<Option<Load>>,
    /// The workloads of `--data` while they run, and their findings afterwards.
    pub(crate) data: RefCell<Option<DataLoad>>,
    pub(crate) findings: RefCell<Vec<Finding>>,
    /// The shards, as of the last status.
    pub(crate) arcs: RefCell<Arcs>,
    pub(crate) changes: Changes,
    /// Set when no more faults may begin.
    pub(crate) is_stopping: Cell<bool>,
    /// Nodes under a fault of their process or disk. A node has only one such fault at a time.
    reserved: RefCell<BTreeSet<usize>>,
    /// Nodes that may end by themselves now.
    pub(crate) may_exit: RefCell<BTreeSet<usize>>,
    /// Nodes that stay out for the rest of the run.
    pub(crate) permanently_down: RefCell<BTreeSet<usize>>,
    /// How many faults of each name were made.
    pub(crate) faults: RefCell<BTreeMap<String, u64>>,
    /// When the earliest of these faults began.
    pub(crate) first_fault_micros: Cell<Option<u64>>,
    pub(crate) failovers: RefCell<Failovers>,
    pub(crate) outcome: RefCell<Outcome>,
    /// Ctrl-C reaches the nodes too, so their failures after it mean nothing.
    pub(crate) is_interrupted: Cell<bool>,
    /// How often each node has ended by itself.
    pub(crate) unexpected_exits: RefCell<BTreeMap<usize, u32>>,
    /// The maximum memory of each node.
    pub(crate) resident_bytes_max: RefCell<BTreeMap<usize, u64>>,
    probes: Cell<u64>,
    /// The number of faults that were begun, and of those that are not over.
    fault_rounds: Cell<(u64, u64)>,
}

/// Blocked traffic, to be unblocked.
pub(crate) struct BlockedTraffic {
    rules: Vec<Rule>,
    links: Vec<(usize, usize)>,
    /// The counter of the links before.
    touched: u64,
}

/// A node that is reserved for one nemesis.
pub(crate) struct NodeReservation<'a> {
    world: &'a World,
    pub(crate) node: usize,
}

/// Whether a fault met a whole cluster, and how many faults had been begun by then.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SoleFault(Option<u64>);

impl SoleFault {
    /// Whether no other fault has been active since. Only then did this fault cause a failure.
    pub(crate) fn still_holds(self, world: &World) -> bool {
        self.0 == Some(world.faults_begun()) && world.active_faults() == 1
    }
}

impl Drop for NodeReservation<'_> {
    fn drop(&mut self) {
        self.world.reserved.borrow_mut().remove(&self.node);
    }
}

impl World {
    pub(crate) fn new(cluster: Cluster, links: Links, recorder: Recorder, client: Client) -> Self {
        let network = cluster.network();
        Self {
            application: OnceCell::new(),
            paused_copies: RefCell::default(),
            pause: Cell::default(),
            cluster: RefCell::new(cluster),
            links,
            network,
            recorder,
            client,
            load: RefCell::default(),
            data: RefCell::default(),
            findings: RefCell::default(),
            arcs: RefCell::default(),
            changes: Changes::default(),
            is_stopping: Cell::new(false),
            reserved: RefCell::default(),
            may_exit: RefCell::default(),
            permanently_down: RefCell::default(),
            faults: RefCell::default(),
            first_fault_micros: Cell::default(),
            failovers: RefCell::default(),
            outcome: RefCell::default(),
            is_interrupted: Cell::new(false),
            unexpected_exits: RefCell::default(),
            resident_bytes_max: RefCell::default(),
            probes: Cell::new(PROBES_FROM),
            fault_rounds: Cell::default(),
        }
    }

    pub(crate) fn nodes(&self) -> Vec<usize> {
        self.cluster.borrow().numbers()
    }

    /// Reserves a node, if it is free and runs.
    pub(crate) fn reserve(&self, node: usize) -> Option<NodeReservation<'_>> {
        let free = self.cluster.borrow().is_running(node) && !self.permanently_down.borrow().contains(&node);
        // Made only if the node was free, since dropping it frees the node.
        (free && self.reserved.borrow_mut().insert(node)).then(|| NodeReservation { world: self, node })
    }

    /// Reserves any node.
    pub(crate) fn reserve_any(&self, random: &mut fastrand::Rng) -> Option<NodeReservation<'_>> {
        let mut nodes = self.nodes();
        random.shuffle(&mut nodes);
        nodes.into_iter().find_map(|node| self.reserve(node))
    }

    /// Reserves all nodes that run.
    pub(crate) fn reserve_all(&self) -> Vec<NodeReservation<'_>> {
        self.nodes().into_iter().filter_map(|node| self.reserve(node)).collect()
    }

    /// A nemesis begins a round.
    pub(crate) fn begin_round(&self) {
        let (begun, now) = self.fault_rounds.get();
        self.fault_rounds.set((begun + 1, now + 1));
    }

    /// A nemesis has ended a round.
    pub(crate) fn end_round(&self) {
        let (begun, now) = self.fault_rounds.get();
        self.fault_rounds.set((begun, now.saturating_sub(1)));
    }

    /// The number of rounds that were begun.
    pub(crate) fn faults_begun(&self) -> u64 {
        self.fault_rounds.get().0
    }

    /// The number of faults that were recorded.
    pub(crate) fn faults_made(&self) -> u64 {
        self.faults.borrow().values().sum()
    }

    /// The number of rounds that are not over.
    pub(crate) fn active_faults(&self) -> u64 {
        self.fault_rounds.get().1
    }

    /// Waits for a whole cluster if no other fault is at work, and notes whether it is whole.
    pub(crate) async fn sole_fault(&self) -> SoleFault {
        let wait = if self.active_faults() == 1 { SOLE_FAULT_TIMEOUT } else { Duration::ZERO };
        SoleFault(self.wait_healthy(wait).await.is_ok().then(|| self.faults_begun()))
    }

    /// Counts and records a fault that has ended just now.
    pub(crate) fn record(&self, name: &str, from_micros: u64, nodes: &[usize], detail: String) {
        self.record_until(name, from_micros, Some(self.recorder.micros()), nodes, detail);
    }

    /// The same for a fault that has ended earlier, or will never end.
    pub(crate) fn record_until(
        &self,
        name: &str,
        from_micros: u64,
        until_micros: Option<u64>,
        nodes: &[usize],
        detail: String,
    ) {
        *self.faults.borrow_mut().entry(name.to_owned()).or_default() += 1;
        let first_micros = self.first_fault_micros.get().map_or(from_micros, |first| first.min(from_micros));
        self.first_fault_micros.set(Some(first_micros));

        let nodes = nodes.iter().map(|node| *node as u64).collect();
        let what = RunEventData::Fault { name: name.to_owned(), nodes, detail };
        self.recorder.event(&RunEvent { from_micros, until_micros, what });
    }

    /// Waits for this time, or until the run ends.
    pub(crate) async fn hold(&self, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time && !self.is_stopping.get() {
            sleep(POLL_INTERVAL.min(time.saturating_sub(began.elapsed()))).await;
        }
    }

    /// Blocks traffic between nodes, for each pair in one direction. `None` stands for the clients, which only
    /// namespaces can cut off.
    pub(crate) async fn block(&self, pairs: &[(Option<usize>, Option<usize>)]) -> Result<BlockedTraffic, String> {
        let Some(network) = self.network.clone() else {
            let links: Vec<_> = pairs.iter().filter_map(|(from, to)| Some(((*from)?, (*to)?))).collect();
            let touched = self.links.touched();
            links.iter().for_each(|(from, to)| self.links.block(*from, *to));
            return Ok(BlockedTraffic { rules: Vec::new(), links, touched });
        };
        let rules = pairs.iter().filter_map(|(from, to)| network.block_rule(*from, *to)).collect();
        self.add_rules(rules).await
    }

    /// Adds rules by which packets are dropped.
    pub(crate) async fn add_rules(&self, rules: Vec<Rule>) -> Result<BlockedTraffic, String> {
        let network = self.network.clone().ok_or("there are no network namespaces")?;
        run_blocking(move || {
            rules.iter().try_for_each(|rule| network.add_rule(rule))?;
            Ok(BlockedTraffic { rules, links: Vec::new(), touched: 0 })
        })
        .await
    }

    /// Unblocks it, and returns how many packets were dropped, or how often bytes were held back.
    pub(crate) async fn unblock(&self, blocked: BlockedTraffic) -> Result<u64, String> {
        blocked.links.iter().for_each(|(from, to)| self.links.unblock(*from, *to));
        let Some(network) = self.network.clone() else { return Ok(self.links.touched() - blocked.touched) };
        run_blocking(move || {
            let dropped = blocked.rules.iter().map(|rule| network.dropped(rule)).sum::<Result<u64, String>>()?;
            blocked.rules.iter().try_for_each(|rule| network.remove_rule(rule))?;
            Ok(dropped)
        })
        .await
    }

    /// Kills nodes at once. If one had ended by itself before, that is recorded as a violation here, since nothing else
    /// would notice it.
    pub(crate) fn kill(&self, nodes: &[usize]) {
        let ended = self.cluster.borrow_mut().kill(nodes);
        for (node, status) in ended {
            if !self.may_exit.borrow().contains(&node) {
                let words = self.cluster.borrow().log_tail(node);
                self.record_violation(format!(
                    "node {node} had ended by itself with {status} when it was to be killed: {words}"
                ));
            }
        }
    }

    /// A connection to one node, for calls that kv-client would send elsewhere or repeat.
    pub(crate) async fn channel(&self, node: usize) -> Result<Channel, String> {
        let address = self.cluster.borrow().addresses(node).client;
        let access = self.cluster.borrow().access.clone();
        access.channel(address).await
    }

    /// The status of the cluster.
    pub(crate) async fn status(&self) -> Result<ClusterStatus, String> {
        Ok(self.detail().await?.status)
    }

    /// Its members, and the changes that are under way.
    pub(crate) async fn layout(&self) -> Result<Layout, String> {
        Ok(self.detail().await?.layout)
    }

    async fn detail(&self) -> Result<ClusterDetail, String> {
        let detail = self.client.detailed_status().await.map_err(|error| error.to_string())?;
        self.arcs.borrow_mut().update(&detail.layout);
        Ok(detail)
    }

    /// The reason why the cluster is not whole; `None` if it is.
    pub(crate) async fn unhealthy_reason(&self) -> Option<String> {
        let status = match self.status().await {
            Ok(status) => status,
            Err(error) => return Some(error),
        };

        for node in &status.nodes {
            let number = self.cluster.borrow().node_of(node.node.0);
            if number.is_some_and(|number| self.permanently_down.borrow().contains(&number)) {
                continue;
            }
            match &node.report {
                Err(error) => return Some(format!("node {}: {error}", node.node)),
                Ok(report) if !report.ready => return Some(format!("node {} is not ready", node.node)),
                Ok(_) => {}
            }
        }

        let without = status.shards.iter().find(|shard| shard.leader.is_none());
        if let Some(shard) = without {
            return Some(format!("shard {} has no leader", shard.shard));
        }
        let few = status.shards.iter().find(|shard| shard.replicas.len() < REPLICAS);
        if let Some(shard) = few {
            return Some(format!("shard {} has only {} replicas", shard.shard, shard.replicas.len()));
        }

        status.shards.iter().find_map(|shard| {
            shard.replicas.iter().find_map(|replica| {
                let report = replica.report.as_ref()?;
                (!report.trouble.is_empty())
                    .then(|| format!("shard {} on node {}: {}", shard.shard, replica.node, report.trouble))
            })
        })
    }

    /// Waits until the cluster is whole. The error says what is missing.
    pub(crate) async fn wait_healthy(&self, time: Duration) -> Result<(), String> {
        until(time, async || self.unhealthy_reason().await.map_or(Ok(()), Err)).await
    }

    /// Waits until a node has ended by itself; `None` if it has not within this time.
    pub(crate) async fn wait_for_exit(&self, node: usize, time: Duration) -> Option<ExitStatus> {
        until(time, async || self.cluster.borrow_mut().take_exit_status(node).ok_or(())).await.ok()
    }

    /// A new caller for a probe.
    pub(crate) fn caller(&self) -> Caller {
        self.probes.set(self.probes.get() + 1);
        Caller::new(self.client.clone(), self.recorder.clone(), self.probes.get(), PROBE_DEADLINE)
    }

    /// Writes to a shard, and returns how long that took; `None` if it did not succeed.
    pub(crate) async fn probe(&self, shard: ShardId) -> Option<Duration> {
        let mut caller = self.caller();
        let key = self.key_in(shard);
        if let Some(load) = &*self.load.borrow() {
            load.also_written(&key);
        }
        let change = Change {
            key,
            value: Some(caller.unique()),
            condition: kv_core::command::Condition::Always,
            return_previous: false,
            mode: Mode::Sync,
        };
        let began = Instant::now();
        (caller.write(&change).await == WriteResult::Done).then(|| began.elapsed())
    }

    fn key_in(&self, shard: ShardId) -> String {
        let arcs = self.arcs.borrow();
        let mut number = 0_u64;
        loop {
            let key = format!("probe/{}", number);
            if arcs.shard_of(&key) == shard {
                return key;
            }
            number += 1;
        }
    }

    /// Records a violation.
    pub(crate) fn record_violation(&self, what: String) {
        self.record_problem(Kind::Violation, what);
    }

    /// Records that the cluster has missed a deadline. That is a violation unless the machine is overloaded.
    pub(crate) fn record_missed_deadline(&self, what: String) {
        let (kind, what) = pressure::blame(what);
        self.record_problem(kind, what);
    }

    /// Records a reason why the run has not passed.
    pub(crate) fn record_problem(&self, kind: Kind, what: String) {
        if !self.is_interrupted.get() {
            self.outcome.borrow_mut().add(kind, what.clone());
            // The other lines of a command's failure repeat output that was just shown.
            let shown = if kind == Kind::Application { what.lines().next().unwrap_or_default() } else { &what };
            // The terminal may be gone, and the report must still be written.
            let _shown = writeln!(io::stderr(), "chaos: {shown}");
        }
    }
}
