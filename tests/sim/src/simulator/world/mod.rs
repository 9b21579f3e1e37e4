//! The simulated world of one run: machines, network, clients and faults, driven by a single clock one event at a time.
//!
//! Each event occurs at a specific microsecond. An event handler schedules its consequences as further events instead
//! of executing them directly, so a run is a single sequence of events. A node's event loop turn takes its inputs when
//! it begins. Its outputs take effect immediately, and the node is then busy for the simulated duration of the turn. A
//! WAL batch is written and synced at the end of its simulated duration, so an earlier crash leaves it unwritten or
//! partially written. Steps of the checkpoint thread work the same way.
//!
//! This file holds the state of the run and dispatches its events. Each submodule handles the events of one subject,
//! and imports only the submodules listed above it:
//!
//! | module | contents |
//! |---|---|
//! | [`cluster`] | machines, processes, turns, disk threads, clocks and the network |
//! | [`clients`] | clients with their sessions, shard maps and workload |
//! | [`data`] | the clients' scans, watches, transactions, counters, topics and expiring keys |
//! | [`backups`] | operators who take backups |
//! | [`snapshots`] | snapshot readers |
//! | [`faults`] | faults in a bootstrapped cluster, one file per kind |
//! | [`bootstrap`] | nodes that bootstrap their cluster during the run, and faults during bootstrap |
//! | [`members`] | builds of different levels, nodes that join and leave, and replica moves |
//! | [`observer`] | facts about replicas, derived from node outputs and passed to the checkers |
//!
//! [`quiet_phase`] stops the faults and checks that the cluster recovers.

pub(crate) mod backups;
pub mod bootstrap;
pub mod clients;
pub mod cluster;
pub(crate) mod data;
pub mod event_queue;
pub mod faults;
pub(crate) mod members;
pub mod observer;
pub mod quiet_phase;
mod random;
pub(crate) mod snapshots;

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kv_core::{
    error::Error,
    io::{Answer, Input, Output, Request},
    level::Level,
    message::PeerMessage,
    node::{Role, ShardStatus},
    router::LastResult,
    types::{ClusterId, MapVersion, NodeId, RequestId, ShardId},
};
use kv_judge::consistency::Violation;

use self::{
    backups::{BackupEvent, Backups},
    bootstrap::{BootstrapEvent, steps::FaultPlacement},
    clients::{
        client::Client, direct_callers::DirectCallers, latencies::CompletedCall, maps::MapEvent, workload::Keys,
    },
    cluster::{
        clock::Clock,
        disturbances::Mute,
        machine::{LANES, Machine},
        network::{Connection, Endpoint, Network},
        tape::Tape,
    },
    data::{DataClients, DataEvent},
    event_queue::Queue,
    faults::{
        bursts::{BurstEvent, BurstInjector},
        deposed_leaders::{StaleLeaderEvent, StaleLeaderInjector},
        disks::{
            directories::DirectoryFaultInjector, disk_calls::DiskInjector, disk_full_in_compaction::DiskFullCompactions,
        },
        injector::{FaultKind, Fix, Injector},
        lost_leaders::{LeaderLossEvent, LeaderLossInjector},
        planned_stops::{Operator, PlannedStopEvent},
        states::{diverged_state::Divergence, refetched_files::Refetches},
    },
    members::{MemberEvent, Membership},
    observer::Observer,
    snapshots::{ReaderEvent, Readers},
};
use super::{
    plan::{Plan, disk_faults::DiskFault},
    report::{Counts, trace::Trace},
};
use crate::invariants::facts::Fact;

/// Free space, in bytes, that is reported for a simulated disk with no size limit.
const DISK_BYTES: u64 = 1 << 40;
/// Interval at which a node is notified of its free disk space and CPU usage, in microseconds.
const REPORT_MICROS: u64 = 500_000;

/// A scheduled simulator event. A `start` field identifies the run of the node's process that the event targets. The
/// event is ignored if the node has restarted since.
#[derive(Debug)]
pub(super) enum Event {
    /// A node's Raft tick timer fires.
    Tick { node: usize, start: u64 },
    /// A node begins a turn of its event loop.
    Turn { node: usize, start: u64 },
    /// The simulated duration of a node's WAL write elapses.
    LogWritten { node: usize, start: u64 },
    /// A node's checkpoint thread finishes one unit of work, after its simulated duration.
    Step { node: usize, start: u64 },
    /// The simulated duration of a node's background read from its checkpoint files elapses.
    Fetched { node: usize, start: u64, fetch: Box<kv_core::io::Fetch> },
    /// A node is notified of its free disk space and its thread's CPU usage.
    DiskFree { node: usize, start: u64 },
    /// A batch of peer messages arrives on one of the connections between two nodes. `build` identifies the software
    /// version that the receiver ran when the batch was sent, because connections don't carry over to a different
    /// version.
    Envelope { from: usize, to: usize, build: Level, messages: Vec<PeerMessage>, connection: Option<Connection> },
    /// A node is notified that messages it sent to the node `to` were lost.
    Undelivered { node: usize, start: u64, to: usize },
    /// A node that was paused in the middle of an event loop iteration resumes, and carries out the messages and disk
    /// writes that the iteration produced.
    Release { node: usize, start: u64 },
    /// A burst of faults begins, continues or ends.
    Burst { next: BurstEvent },
    /// A node's process starts.
    Start { node: usize, start: u64 },
    /// A client's request arrives at a node.
    Request { client: usize, node: usize, request: Box<Request>, remaining_micros: u64 },
    /// A node's response arrives at the client that sent the request.
    Reply { client: usize, request: RequestId, result: Box<Result<Answer, Error>> },
    /// The connection for a client's request breaks (`sent` is true), or couldn't be established (`sent` is false).
    Broken { client: usize, request: RequestId, sent: bool },
    /// A client starts its next operation.
    Work { client: usize },
    /// A client wakes up and resumes a waiting operation.
    Wake { client: usize, operation: u64, wake: u64 },
    /// A client's request times out without a response.
    NoAnswer { client: usize, request: RequestId },
    /// A client checks whether the node handling its request has been unresponsive for too long.
    Silence { client: usize, request: RequestId },
    /// The simulator corrupts a replica's state, so that it diverges from the other replicas.
    Diverge,
    /// The simulator compares the entire state of one replica with the reference model.
    CompareState,
    /// A step in an operator's planned stop of a node.
    PlannedStop(PlannedStopEvent),
    /// An event of the fault scenario in which a leader is lost, together with writes that it had acknowledged.
    LeaderLoss(LeaderLossEvent),
    /// A step of the stale leader fault, which keeps a deposed leader from learning that it was replaced.
    StaleLeader(StaleLeaderEvent),
    /// The simulator makes one of the next directory operations on a node's disk fail.
    DirectoryFault,
    /// The simulator looks for a node that is receiving a Raft snapshot, and partitions that node from its peers.
    StreamCut,
    /// The simulator injects a fault of the given kind.
    Fault { kind: FaultKind },
    /// The simulator clears a fault that it injected earlier.
    Fix { fix: Fix },
    /// The simulator injects a disk fault.
    DiskFault { kind: DiskFault, name: &'static str },
    /// An event related to cluster bootstrap.
    Bootstrap(BootstrapEvent),
    /// An event in the delivery of a shard map to a client.
    Map(MapEvent),
    /// An event related to membership changes.
    Members(MemberEvent),
    /// An event related to the clients' scans, watches and transactions.
    Data(DataEvent),
    /// An event related to a backup in progress.
    Backup(BackupEvent),
    /// An event of a simulated client that reads from snapshots.
    Reader(ReaderEvent),
    /// The simulator injects a fault on a node while that node is helping to establish the consistent cross-shard cut
    /// for a snapshot or backup.
    CutFault { node: usize },
}

/// The complete state of one simulation run: machines, network, clients, fault injectors and checkers.
pub struct World {
    pub(super) plan: Plan,
    pub(super) now: u64,
    pub(super) queue: Queue<Event>,
    pub(super) network: Network,
    pub(super) machines: Vec<Machine>,
    pub(super) clients: Vec<Client>,
    pub(super) keys: Keys,
    pub(super) data: DataClients,
    pub(super) backups: Backups,
    pub(super) readers: Readers,
    /// RNG for the faults that are injected while a snapshot or backup establishes its consistent cut across shards.
    pub(super) cut_faults_rng: Rng,
    pub(super) injector: Injector,
    pub(super) bursts: BurstInjector,
    pub(super) disk_injector: DiskInjector,
    pub(super) divergence: Divergence,
    pub(super) losses: LeaderLossInjector,
    pub(super) stale_leaders: StaleLeaderInjector,
    pub(super) direct_callers: DirectCallers,
    pub(super) disk_full_compactions: DiskFullCompactions,
    pub(super) refetches: Refetches,
    pub(super) directory_faults: DirectoryFaultInjector,
    pub(super) operator: Operator,
    /// State of the simulated upgrades and membership changes.
    pub(crate) membership: Membership,
    /// Nodes that stay unavailable after fault injection ends, until the other nodes have served the run's final reads
    /// and writes.
    pub(super) away: BTreeSet<usize>,
    pub(super) observer: Observer,
    pub(super) trace: Trace,
    pub(super) counts: Counts,
    /// The first property violation, which ends the run.
    pub(super) failure: Option<Violation>,
    /// Whether the fault phase is over and the quiet phase has begun.
    pub(super) quiet: bool,
    /// Whether clients have stopped starting new workload operations.
    pub(super) closing: bool,
    /// Number of requests that the simulator issued itself. Their responses are not recorded in the client history.
    pub(super) own_requests: u64,
    /// The simulator's internal requests whose responses are retained, each with its response once that arrives.
    pub(super) awaited: BTreeMap<RequestId, Option<Result<Answer, Error>>>,
    /// A recording of one machine's disk, or `None` if this run doesn't record a disk. It holds a series of disk
    /// images, and the events that determine what each image must contain.
    pub(super) tape: Option<Tape>,
    /// RNG for the extra latency of WAL syncs that include a Raft snapshot install.
    pub(super) installs_rng: Rng,
    /// The time at which each shard last acknowledged a write, in simulated microseconds.
    pub(super) written_at: BTreeMap<ShardId, u64>,
    /// The last error with which each node rejected a write to each shard as overloaded.
    pub(super) overloaded_writes: BTreeMap<(usize, ShardId), Error>,
    pub(super) facts: Vec<Fact>,
    pub(super) statuses: Vec<ShardStatus>,
    pub(super) outputs: Vec<Output>,
    pub(super) inputs: Vec<Input>,
    pub(super) envelopes: Vec<Vec<PeerMessage>>,
    /// Pool of empty message buffers, kept for reuse.
    pub(super) spare: Vec<Vec<PeerMessage>>,
    /// The newest shard map version that each node process pushed to each client.
    pub(super) maps_pushed: BTreeMap<(usize, usize, u64), MapVersion>,
    /// RNG for the start times and faults during cluster bootstrap.
    pub(super) bootstrap_rng: Rng,
    /// RNG that chooses when a node's disk is copied, and when the disk is rolled back to that copy.
    pub(super) copies_rng: Rng,
    /// The cluster id on which the nodes agreed during bootstrap. It is `None` until some node accepts an id that
    /// another node generated.
    pub(super) adopted: Option<ClusterId>,
    /// The operators' `kv init` commands.
    pub(super) init_commands: bootstrap::init::InitCommands,
    /// Checkpoint files that the simulator corrupted, as node index and path. A node is allowed to stop with a fatal
    /// error once for each of its corrupted files.
    pub(super) damaged_paths: BTreeSet<(usize, String)>,
    /// The time at which a misconfigured node's settings were last corrected to match the other nodes.
    pub(super) settings_corrected_at: Option<u64>,
    /// The fault to inject into a given node at a given step of cluster bootstrap, if any.
    pub(super) fault_placement: Option<FaultPlacement>,
    /// Filters that a test scenario installs to drop matching peer messages when they arrive.
    pub(super) mutes: Vec<Mute>,
    /// The client operations that have completed, or `None` unless a test scenario checks their timing.
    pub(super) completed_calls: Option<Vec<CompletedCall>>,
}

impl World {
    /// Creates a simulated world at time 0 and schedules the machines' startup, the workload and the first faults.
    #[must_use]
    pub fn new(plan: Plan, trace: Trace) -> Self {
        // Discard the coverage point counts left over from an earlier run on this thread.
        let _before = kv_core::points::take();

        let mut rng = plan.stream("machines");
        let machines: Vec<_> = (1..=plan.machines())
            .map(|id| {
                let drift = plan.drift_ppm_max as i64;
                let clock = Clock::new(rng.u64(..1 << 40), rng.i64(-drift..=drift));
                Machine::new(NodeId(id), clock, &plan)
            })
            .collect();
        let record = cluster::machine::bootstrap_record(&plan);
        let clients = (0..plan.workload.clients as usize).map(|index| Client::new(index, &plan, &record)).collect();

        let mut world = Self {
            now: 0,
            queue: Queue::default(),
            network: Network::new(&plan),
            clients,
            keys: Keys::new(&plan, record.layout()),
            injector: Injector::new(&plan),
            data: DataClients::new(&plan),
            backups: Backups::new(&plan),
            readers: Readers::new(&plan),
            cut_faults_rng: plan.stream("faults in cuts"),
            bursts: BurstInjector::new(&plan),
            disk_injector: DiskInjector::new(&plan),
            divergence: Divergence::new(&plan),
            losses: LeaderLossInjector::new(&plan),
            stale_leaders: StaleLeaderInjector::new(&plan),
            direct_callers: DirectCallers::default(),
            disk_full_compactions: DiskFullCompactions::new(&plan),
            refetches: Refetches::new(&plan),
            directory_faults: DirectoryFaultInjector::new(&plan),
            operator: Operator::new(&plan),
            membership: Membership::new(&plan),
            away: BTreeSet::new(),
            observer: Observer::new(&plan),
            trace,
            counts: Counts::default(),
            failure: None,
            quiet: false,
            closing: false,
            own_requests: 0,
            awaited: BTreeMap::new(),
            tape: None,
            installs_rng: plan.stream("slow installs"),
            written_at: BTreeMap::new(),
            overloaded_writes: BTreeMap::new(),
            facts: Vec::new(),
            statuses: Vec::new(),
            outputs: Vec::new(),
            inputs: Vec::new(),
            envelopes: (0..machines.len() * LANES).map(|_| Vec::new()).collect(),
            spare: Vec::new(),
            machines,
            bootstrap_rng: plan.stream("founding faults"),
            copies_rng: plan.stream("older copies"),
            adopted: None,
            init_commands: Default::default(),
            maps_pushed: BTreeMap::new(),
            damaged_paths: BTreeSet::new(),
            settings_corrected_at: None,
            fault_placement: None,
            mutes: Vec::new(),
            completed_calls: None,
            plan,
        };

        for node in 0..world.plan.nodes as usize {
            let bootstrap = world.plan.founding;
            let after =
                if bootstrap.from_empty { world.bootstrap_rng.u64(..=bootstrap.starts_within_micros) } else { 0 };
            world.schedule_start(node, after);
        }
        world.schedule_bootstrap_fault();
        world.schedule_copy();

        for client in 0..world.clients.len() {
            world.schedule_work(client);
        }

        world.schedule_fault();
        world.schedule_burst();
        world.schedule_disk_fault();
        world.schedule_divergence();
        world.schedule_loss();
        world.schedule_stale_leader();
        world.schedule_operator();
        world.schedule_state_comparison();
        world.schedule_directory_fault();
        world.schedule_stream_cut();
        world.schedule_members();
        world.schedule_data();
        (0..world.plan.backups.operators).for_each(|_| world.schedule_backup());
        (0..world.plan.snapshots.readers).for_each(|_| world.schedule_reader());

        if world.plan.names.trees_go_back {
            world.machines.iter().for_each(|machine| machine.store.keep_journal());
        }
        world
    }

    /// Processes all events up to the simulated time `until`, stopping early if a property is violated.
    pub fn run_until(&mut self, until: u64) {
        while self.failure.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            let (at, event) = self.queue.pop().expect("there is a next event");
            self.now = at;
            self.observer.advance(at);
            self.counts.events += 1;
            self.dispatch(event);
        }
        if self.failure.is_none() {
            self.now = until;
        }
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Tick { node, start } => self.tick(node, start),
            Event::Turn { node, start } => self.turn(node, start),
            Event::LogWritten { node, start } => self.log_written(node, start),
            Event::Fetched { node, start, fetch } => self.fetched(node, start, fetch),
            Event::Step { node, start } => self.step(node, start),
            Event::DiskFree { node, start } => self.disk_free(node, start),

            Event::Envelope { from, to, build, messages, connection } => {
                self.arrive(from, to, build, messages, connection);
            }
            Event::Undelivered { node, start, to } => {
                if self.is_current(node, start) {
                    self.enqueue_input(node, Input::Undelivered { to: NodeId(to as u64 + 1), shard: None });
                }
            }

            Event::Release { node, start } => self.release(node, start),
            Event::Burst { next } => self.burst_event(next),
            Event::Start { node, start } => self.start(node, start),

            Event::Request { client, node, request, remaining_micros } => {
                self.request(client, node, *request, remaining_micros);
            }
            Event::Reply { client, request, result } => self.client_answer(client, request, *result),
            Event::Broken { client, request, sent } => {
                let last = if sent { LastResult::ConnectionLost } else { LastResult::NodeDown };
                self.client_unanswered(client, request, last);
            }
            Event::NoAnswer { client, request } => self.client_unanswered(client, request, LastResult::NoAnswer),
            Event::Silence { client, request } => self.check_silence(client, request),
            Event::Work { client } => self.client_work(client),
            Event::Wake { client, operation, wake } => self.client_wake(client, operation, wake),

            Event::Diverge => self.diverge(),
            Event::CompareState => self.compare_next_state(),
            Event::PlannedStop(operating) => self.planned_stop_event(&operating),
            Event::LeaderLoss(loss) => self.loss_event(&loss),
            Event::StaleLeader(unaware) => self.stale_leader_event(&unaware),
            Event::DirectoryFault => self.inject_directory_fault(),
            Event::StreamCut => self.cut_a_stream(),
            Event::Fault { kind } => {
                if !self.quiet {
                    self.inject(kind);
                }
            }
            Event::Fix { fix } => {
                if !self.quiet {
                    self.fix(&fix);
                }
            }
            Event::DiskFault { kind, name } => {
                if !self.quiet {
                    self.inject_disk_fault(kind, name);
                }
            }

            Event::Bootstrap(event) => self.bootstrap_event(event),
            Event::Map(event) => self.map_event(event),
            Event::Members(event) => self.member_event(event),
            Event::Data(event) => self.data_event(event),
            Event::Backup(event) => self.backup_event(event),
            Event::Reader(event) => self.reader_event(event),
            Event::CutFault { node } => self.inject_cut_fault(node),
        }
    }

    pub(super) fn is_current(&self, node: usize, start: u64) -> bool {
        let machine = &self.machines[node];
        machine.start == start && machine.process.is_some()
    }

    /// Postpones an event until the node resumes, if the node's threads are currently paused. Returns whether the event
    /// was postponed.
    pub(super) fn defer_if_paused(&mut self, node: usize, event: Event) -> bool {
        let until = self.machines[node].frozen_until(self.now);
        let paused = until > self.now;
        if paused {
            self.queue.push(until, event);
            self.extend_grace_period(until);
        }
        paused
    }

    fn tick(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) || self.defer_if_paused(node, Event::Tick { node, start }) {
            return;
        }

        if self.plan.storage.prompt_reports
            && let Some(bytes) = self.machines[node].disk.bytes_free()
        {
            self.enqueue_input(node, Input::DiskFree { bytes });
        }

        // After a stall, deliver a single tick instead of all the missed ones.
        let process = self.machines[node].process.as_ref().expect("the process is current");
        if !process.inbox.own().any(|input| matches!(input, Input::Tick)) {
            self.enqueue_input(node, Input::Tick);
        }
        let after = self.machines[node].clock.to_simulated(self.plan.settings.tick_micros);
        self.queue.push(self.now + after, Event::Tick { node, start });
    }

    fn disk_free(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) {
            return;
        }
        let bytes = self.machines[node].disk.bytes_free().unwrap_or(DISK_BYTES);
        self.enqueue_input(node, Input::DiskFree { bytes });

        let busy_micros = self.machines[node].process.as_mut().map_or(0, |it| std::mem::take(&mut it.busy_micros));
        self.enqueue_input(node, Input::CpuUsage { thousandths: (busy_micros * 1_000 / REPORT_MICROS) as u32 });
        self.queue.push(self.now + REPORT_MICROS, Event::DiskFree { node, start });
    }

    /// Returns the index of a node that considers itself the shard's leader, even if it can no longer serve requests.
    /// If there are several, returns the lowest index.
    pub(super) fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let leads = |machine: &Machine| machine.shard_status(shard).is_some_and(|status| status.role == Role::Leader);
        self.machines.iter().position(leads)
    }

    /// Returns the network links between a node and all other nodes, in both directions.
    pub(super) fn peer_links_of(&self, node: usize) -> Vec<(Endpoint, Endpoint)> {
        let others = (0..self.machines.len()).filter(|other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    /// Returns the network links between a node and all other nodes and clients, in both directions.
    pub(super) fn links_of(&self, node: usize) -> Vec<(Endpoint, Endpoint)> {
        let clients = self.machines.len()..self.machines.len() + self.clients.len();
        let mut links = self.peer_links_of(node);
        links.extend(clients.flat_map(|client| [(node, client), (client, node)]));
        links
    }

    /// Returns the time at which a shard last acknowledged a write, or `None` if it never did.
    pub(super) fn written_at(&self, shard: ShardId) -> Option<u64> {
        self.written_at.get(&shard).copied()
    }

    /// Schedules the next fault, if the simulation plan includes faults.
    pub(super) fn schedule_fault(&mut self) {
        if let Some((after, kind)) = self.injector.draw() {
            self.queue.push(self.now + after, Event::Fault { kind });
        }
    }

    /// Schedules the next event of a fault burst to occur in `after` microseconds.
    pub(super) fn schedule_burst_event(&mut self, after: u64, next: BurstEvent) {
        self.queue.push(self.now + after, Event::Burst { next });
    }

    /// Schedules a fault to be cleared in `after` microseconds.
    pub(super) fn schedule_fix(&mut self, after: u64, fix: Fix) {
        self.queue.push(self.now + after, Event::Fix { fix });
    }

    /// Fails the run because `property` was violated. Only the first violation is recorded.
    pub(super) fn fail(&mut self, property: &'static str, what: String) {
        if self.failure.is_none() {
            self.failure = Some(Violation { property, what, at: self.observer.moment() });
        }
    }
}
