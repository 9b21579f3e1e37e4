//! The state shared by all nemeses in a run: the cluster, the nodes that currently have a fault, and the results so
//! far.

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

use futures_util::future::join_all;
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
use tokio::time::{sleep, timeout};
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

/// Deadline for a probe, a write that measures how long a shard takes to accept writes again.
const PROBE_DEADLINE: Duration = Duration::from_secs(20);
/// Maximum time to wait for the cluster to become healthy before injecting a fault. If it stays unhealthy, later
/// failures can't be attributed to that fault, so the checks that depend on this are skipped.
const SOLE_FAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for one request to a node's `/ready` endpoint.
const READY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of replicas that every shard must have.
pub(crate) const REPLICAS: usize = 3;
/// The base for the client numbers of probe writes, which measure failover times. It is high enough that they don't
/// collide with the workloads' client numbers in the history.
const PROBES_FROM: u64 = 100_000;
/// Interval at which a waiting nemesis checks whether the run is stopping.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The shared state of a chaos run, through which the nemeses control the cluster and record their faults.
pub(crate) struct World {
    /// The user's application, once it has started. It is declared first so that it is dropped before the cluster.
    pub(crate) application: OnceCell<Application>,
    /// The copies of the user's application that are currently paused, each identified by its number.
    pub(crate) paused_copies: RefCell<Vec<usize>>,
    /// The start time and duration of the fault that is currently pausing copies of the user's application, if any.
    pub(crate) pause: Cell<Option<(Instant, Duration)>>,
    pub(crate) cluster: RefCell<Cluster>,
    pub(crate) links: Links,
    pub(crate) network: Option<Network>,
    pub(crate) recorder: Recorder,
    /// The admin client, used for probe writes and for querying the cluster status.
    pub(crate) client: Client,
    pub(crate) load: RefCell<Option<Load>>,
    /// The running workloads that check invariants, such as those enabled by `--data`. When they finish, their results
    /// are stored in `findings`.
    pub(crate) data: RefCell<Option<DataLoad>>,
    pub(crate) findings: RefCell<Vec<Finding>>,
    /// The shards and their ranges on the hash ring, as of the most recent status query.
    pub(crate) arcs: RefCell<Arcs>,
    pub(crate) changes: Changes,
    /// Whether the run is stopping, in which case no new faults may start.
    pub(crate) is_stopping: Cell<bool>,
    /// Nodes that a nemesis has reserved for a process or disk fault. A node can only have one such fault at a time.
    reserved: RefCell<BTreeSet<usize>>,
    /// Nodes that are currently allowed to exit without that being a violation.
    pub(crate) may_exit: RefCell<BTreeSet<usize>>,
    /// Nodes that stay down for the rest of the run.
    pub(crate) permanently_down: RefCell<BTreeSet<usize>>,
    /// Number of faults injected so far, by fault name.
    pub(crate) faults: RefCell<BTreeMap<String, u64>>,
    /// Start time of the earliest recorded fault, in microseconds since the start of the run.
    pub(crate) first_fault_micros: Cell<Option<u64>>,
    pub(crate) failovers: RefCell<Failovers>,
    pub(crate) outcome: RefCell<Outcome>,
    /// Whether the run was interrupted. Ctrl-C also reaches the nodes, so any failures after it are ignored.
    pub(crate) is_interrupted: Cell<bool>,
    /// Number of times that each node exited unexpectedly.
    pub(crate) unexpected_exits: RefCell<BTreeMap<usize, u32>>,
    /// Peak resident memory of each node, in bytes.
    pub(crate) resident_bytes_max: RefCell<BTreeMap<usize, u64>>,
    probes: Cell<u64>,
    /// The number of fault injection attempts that were started, and the number that are still in progress.
    fault_rounds: Cell<(u64, u64)>,
}

/// A set of active network blocks. Pass it to `World::unblock` to remove them.
pub(crate) struct BlockedTraffic {
    rules: Vec<Rule>,
    links: Vec<(usize, usize)>,
    /// The value of `Links::touched`, which counts how often the network proxies disrupted traffic, at the time this
    /// traffic was blocked. Any later increase shows that blocking had an effect.
    touched: u64,
}

/// A guard that reserves a node for one nemesis. Dropping it releases the node.
pub(crate) struct NodeReservation<'a> {
    world: &'a World,
    pub(crate) node: usize,
}

/// Tracks whether a fault is the only one affecting the cluster, so that failures can be attributed to it.
///
/// Holds the number of fault injection attempts that had started when this fault began, or `None` if the cluster was
/// already unhealthy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SoleFault(Option<u64>);

impl SoleFault {
    /// Returns whether the fault hit a healthy cluster and no other fault has been active since. Only then can a
    /// failure be attributed to this fault.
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

    /// Reserves `node` for a fault. Returns `None` if it is already reserved or isn't running.
    pub(crate) fn reserve(&self, node: usize) -> Option<NodeReservation<'_>> {
        let free = self.cluster.borrow().is_running(node) && !self.permanently_down.borrow().contains(&node);
        // Only construct the guard on success, because dropping it releases the node.
        (free && self.reserved.borrow_mut().insert(node)).then(|| NodeReservation { world: self, node })
    }

    /// Reserves a random running node. Returns `None` if none is available.
    pub(crate) fn reserve_any(&self, random: &mut fastrand::Rng) -> Option<NodeReservation<'_>> {
        let mut nodes = self.nodes();
        random.shuffle(&mut nodes);
        nodes.into_iter().find_map(|node| self.reserve(node))
    }

    /// Reserves every running node that isn't already reserved.
    pub(crate) fn reserve_all(&self) -> Vec<NodeReservation<'_>> {
        self.nodes().into_iter().filter_map(|node| self.reserve(node)).collect()
    }

    /// Records that a nemesis started an attempt to inject a fault.
    pub(crate) fn begin_round(&self) {
        let (begun, now) = self.fault_rounds.get();
        self.fault_rounds.set((begun + 1, now + 1));
    }

    /// Records that a nemesis finished an attempt to inject a fault.
    pub(crate) fn end_round(&self) {
        let (begun, now) = self.fault_rounds.get();
        self.fault_rounds.set((begun, now.saturating_sub(1)));
    }

    /// Returns the number of fault injection attempts started so far, including those that had no effect.
    pub(crate) fn faults_begun(&self) -> u64 {
        self.fault_rounds.get().0
    }

    /// Returns the total number of faults recorded so far.
    pub(crate) fn faults_recorded(&self) -> u64 {
        self.faults.borrow().values().sum()
    }

    /// Returns the number of fault injection attempts that are in progress.
    pub(crate) fn active_faults(&self) -> u64 {
        self.fault_rounds.get().1
    }

    /// Starts tracking whether the fault that is about to be injected is the only problem in the cluster. If no other
    /// fault is active, first waits for the cluster to become healthy. Call `SoleFault::still_holds` on the result
    /// before attributing a failure to this fault.
    pub(crate) async fn sole_fault(&self) -> SoleFault {
        let wait = if self.active_faults() == 1 { SOLE_FAULT_TIMEOUT } else { Duration::ZERO };
        SoleFault(self.wait_healthy(wait).await.is_ok().then(|| self.faults_begun()))
    }

    /// Counts a fault that just ended, and records it in the history.
    pub(crate) fn record(&self, name: &str, from_micros: u64, nodes: &[usize], detail: String) {
        self.record_until(name, from_micros, Some(self.recorder.micros()), nodes, detail);
    }

    /// Counts a fault and records it in the history. `until_micros` is the time at which the fault ended, or `None` if
    /// it is permanent.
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

    /// Sleeps for `time`, but returns early if the run is stopping.
    pub(crate) async fn hold(&self, time: Duration) {
        let began = Instant::now();
        while began.elapsed() < time && !self.is_stopping.get() {
            sleep(POLL_INTERVAL.min(time.saturating_sub(began.elapsed()))).await;
        }
    }

    /// Blocks traffic in one direction for each `(from, to)` pair of nodes. `None` stands for the clients, which can
    /// only be blocked when network namespaces are used.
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

    /// Installs firewall rules that drop packets. Fails if the run doesn't use network namespaces.
    pub(crate) async fn add_rules(&self, rules: Vec<Rule>) -> Result<BlockedTraffic, String> {
        let network = self.network.clone().ok_or("there are no network namespaces")?;
        run_blocking(move || {
            rules.iter().try_for_each(|rule| network.add_rule(rule))?;
            Ok(BlockedTraffic { rules, links: Vec::new(), touched: 0 })
        })
        .await
    }

    /// Unblocks the given network traffic, and returns a measure of the effect that blocking had. With firewall rules,
    /// this is the number of dropped packets. With proxies, it is the number of times that they held back data.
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

    /// Kills the given nodes simultaneously. Records a violation for any that had already exited unexpectedly, since
    /// nothing else would detect that afterwards.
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

    /// Opens a raw gRPC channel to one specific node, for calls that must not be rerouted or retried by kv-client.
    pub(crate) async fn channel(&self, node: usize) -> Result<Channel, String> {
        let address = self.cluster.borrow().addresses(node).client;
        let access = self.cluster.borrow().access.clone();
        access.channel(address).await
    }

    /// Fetches the current cluster status.
    pub(crate) async fn status(&self) -> Result<ClusterStatus, String> {
        Ok(self.detail().await?.status)
    }

    /// Fetches the cluster layout, which lists the members, the shards and any changes in progress.
    pub(crate) async fn layout(&self) -> Result<Layout, String> {
        Ok(self.detail().await?.layout)
    }

    /// Fetches the cluster's status and layout, and the details that each node reports.
    pub(crate) async fn detail(&self) -> Result<ClusterDetail, String> {
        let detail = self.client.detailed_status().await.map_err(|error| error.to_string())?;
        self.arcs.borrow_mut().update(&detail.layout);
        Ok(detail)
    }

    /// Returns the reason the cluster is unhealthy, or `None` if it is healthy.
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

    /// Waits up to `time` for the cluster to become healthy. On timeout, the error says what is still wrong.
    pub(crate) async fn wait_healthy(&self, time: Duration) -> Result<(), String> {
        until(time, async || self.unhealthy_reason().await.map_or(Ok(()), Err)).await
    }

    /// Queries a node's `/ready` endpoint. If the node is not ready, the error is its reason, such as `not ready: …`.
    pub(crate) async fn check_ready(&self, node: usize) -> Result<(), String> {
        let address = self.cluster.borrow().addresses(node).http;
        let access = self.cluster.borrow().access.clone();
        let response = timeout(READY_REQUEST_TIMEOUT, access.get(address, "/ready")).await.ok().flatten();

        let response = String::from_utf8_lossy_owned(response.unwrap_or_default());
        let (head, body) = response.split_once("\r\n\r\n").ok_or("unreachable")?;
        if head.split(' ').nth(1) == Some("200") { Ok(()) } else { Err(body.trim().to_owned()) }
    }

    /// Waits up to `time` for a node to exit, and returns its exit status. Returns `None` on timeout.
    pub(crate) async fn wait_for_exit(&self, node: usize, time: Duration) -> Option<ExitStatus> {
        until(time, async || self.cluster.borrow_mut().take_exit_status(node).ok_or(())).await.ok()
    }

    /// Creates a client that records its calls in the history under a new client number. Used for calls that aren't
    /// part of a workload.
    pub(crate) fn caller(&self) -> Caller {
        self.probes.set(self.probes.get() + 1);
        Caller::new(self.client.clone(), self.recorder.clone(), self.probes.get(), PROBE_DEADLINE)
    }

    /// Probes those of `shards` that the run doesn't leave idle, concurrently. Returns each of them with the result of
    /// [`Self::probe`].
    pub(crate) async fn probe_busy(&self, shards: &[ShardId]) -> Vec<(ShardId, Option<Duration>)> {
        let busy = shards.iter().copied().filter(|shard| !self.arcs.borrow().is_idle(*shard));
        join_all(busy.map(async |shard| (shard, self.probe(shard).await))).await
    }

    /// Writes a key in `shard`, and returns how long the write took. Returns `None` if it failed.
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

    /// Records a violation of kv's guarantees in the run's outcome.
    pub(crate) fn record_violation(&self, what: String) {
        self.record_problem(Kind::Violation, what);
    }

    /// Records that the cluster missed a deadline. This counts as a violation unless the machine is overloaded.
    pub(crate) fn record_missed_deadline(&self, what: String) {
        let (kind, what) = pressure::blame(what);
        self.record_problem(kind, what);
    }

    /// Adds a problem to the run's outcome and prints it to stderr. Does nothing once the run is interrupted.
    pub(crate) fn record_problem(&self, kind: Kind, what: String) {
        if !self.is_interrupted.get() {
            self.outcome.borrow_mut().add(kind, what.clone());
            // For a failed command, print only the first line. The rest repeats output that was just shown.
            let shown = if kind == Kind::Application { what.lines().next().unwrap_or_default() } else { &what };
            // Ignore write errors: the terminal may be gone, but the report must still be written.
            let _shown = writeln!(io::stderr(), "chaos: {shown}");
        }
    }
}
