//! The world of one run: machines, network, clients and faults under one clock, one event at a time.
//!
//! An event happens at a certain microsecond. It schedules its consequences and never carries them out on the side, so
//! that a run is one sequence. A turn takes its inputs when it begins. Its outputs take effect at once, and the node is
//! busy for the time that the turn costs. A log batch is written and synced at the end of its simulated time, so that a
//! crash before that finds it unwritten or half written. The steps of the checkpoint thread work in the same way.
//!
//! This file has the state of the run and the dispatch of its events. Each folder handles the events of one subject, and
//! imports only the folders above it:
//!
//! | folder | contents |
//! |---|---|
//! | [`cluster`] | machines, processes, turns, disk threads, clocks, the network |
//! | [`clients`] | clients with their sessions, maps and workload |
//! | [`data`] | the clients' scans, watches, transactions, counters, topics and keys with deadlines |
//! | [`backups`] | operators who take backups |
//! | [`snapshots`] | readers of snapshots |
//! | [`faults`] | all that goes wrong in a founded cluster, one file for each kind |
//! | [`founding`] | nodes that found their cluster in the run, and the faults of that time |
//! | [`members`] | builds of different levels, nodes that join and leave, replicas that move |
//! | [`observer`] | facts about replicas, taken from the outputs of nodes and given to the checkers |
//!
//! [`quiet_phase`] ends the faults, and checks that the cluster recovers.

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

/// Free bytes of a disk without a limit.
const DISK_BYTES: u64 = 1 << 40;
/// Time between two reports of a node's free bytes and CPU time.
const REPORT_MICROS: u64 = 500_000;

/// A scheduled event. `start` is the number of the process that it is for; it is ignored if the node has started again
/// since.
#[derive(Debug)]
pub(super) enum Event {
    /// A tick of a node's clock.
    Tick { node: usize, start: u64 },
    /// A node begins a turn.
    Turn { node: usize, start: u64 },
    /// The log write has taken its time.
    LogWritten { node: usize, start: u64 },
    /// The step of the checkpoint thread has taken its time.
    Step { node: usize, start: u64 },
    /// A fetch has taken its time.
    Fetched { node: usize, start: u64, fetch: Box<kv_core::io::Fetch> },
    /// The node hears how much room its disk has, and how busy its thread was.
    DiskFree { node: usize, start: u64 },
    /// Messages of one lane arrive. `build` is that of the receiver when they were sent: another one has other connections.
    Envelope { from: usize, to: usize, build: Level, messages: Vec<PeerMessage>, connection: Option<Connection> },
    /// A node hears that an envelope was lost.
    Undelivered { node: usize, start: u64, to: usize },
    /// A node that stood still after its last turn continues with the outputs of that turn.
    Release { node: usize, start: u64 },
    /// A burst begins, continues or ends.
    Burst { next: BurstEvent },
    /// A node's process starts.
    Start { node: usize, start: u64 },
    /// A client's request arrives at a node.
    Request { client: usize, node: usize, request: Box<Request>, remaining_micros: u64 },
    /// An answer arrives at its client.
    Reply { client: usize, request: RequestId, result: Box<Result<Answer, Error>> },
    /// The connection on which a client sent a request breaks, or could not be made.
    Broken { client: usize, request: RequestId, sent: bool },
    /// A client begins its next operation.
    Work { client: usize },
    /// A client continues with an operation.
    Wake { client: usize, operation: u64, wake: u64 },
    /// A client has waited long enough for the answer to a request.
    NoAnswer { client: usize, request: RequestId },
    /// A client looks whether the node of a request has been silent for too long.
    Silence { client: usize, request: RequestId },
    /// A replica's state is altered.
    Diverge,
    /// The whole state of one replica is compared with the model.
    CompareState,
    /// An operator's action on a node.
    PlannedStop(PlannedStopEvent),
    /// A leader is lost together with the writes that it has acknowledged.
    LeaderLoss(LeaderLossEvent),
    /// A leader is kept from hearing that it is deposed.
    StaleLeader(StaleLeaderEvent),
    /// Changes of names on a disk fail.
    DirectoryFault,
    /// A node that receives a stream of files may be cut off.
    StreamCut,
    /// A fault begins.
    Fault { kind: FaultKind },
    /// A fault ends.
    Fix { fix: Fix },
    /// A fault of a disk begins.
    DiskFault { kind: DiskFault, name: &'static str },
    /// An event of the founding.
    Bootstrap(BootstrapEvent),
    /// A map on its way to a client.
    Map(MapEvent),
    /// An event about members that change.
    Members(MemberEvent),
    /// An event of scans, watches and transactions.
    Data(DataEvent),
    /// An event of a backup.
    Backup(BackupEvent),
    /// An event of a reader of snapshots.
    Reader(ReaderEvent),
    /// A fault strikes a node that takes part in a cut.
    CutFault { node: usize },
}

/// Everything of one run.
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
    /// Draws the faults at the steps of cuts.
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
    /// Builds and members that change.
    pub(crate) membership: Membership,
    /// Nodes that stay away in the quiet phase until the other nodes have served everything.
    pub(super) away: BTreeSet<usize>,
    pub(super) observer: Observer,
    pub(super) trace: Trace,
    pub(super) counts: Counts,
    /// The first violation; it ends the run.
    pub(super) failure: Option<Violation>,
    /// Whether the phase with faults is over.
    pub(super) quiet: bool,
    /// Whether clients no longer begin operations of their own.
    pub(super) closing: bool,
    /// The number of requests that the simulator made itself, whose answers are not recorded.
    pub(super) own_requests: u64,
    /// Those of them whose answer is kept, with that answer.
    pub(super) awaited: BTreeMap<RequestId, Option<Result<Answer, Error>>>,
    /// The record of one machine's disk, if the run makes one.
    pub(super) tape: Option<Tape>,
    /// Draws how much longer a sync takes that contains an install.
    pub(super) installs_rng: Rng,
    /// The time at which each shard last acknowledged a write.
    pub(super) written_at: BTreeMap<ShardId, u64>,
    pub(super) facts: Vec<Fact>,
    pub(super) statuses: Vec<ShardStatus>,
    pub(super) outputs: Vec<Output>,
    pub(super) inputs: Vec<Input>,
    pub(super) envelopes: Vec<Vec<PeerMessage>>,
    /// Empty envelopes for reuse.
    pub(super) spare: Vec<Vec<PeerMessage>>,
    /// The newest map that each process of a node has pushed to each client.
    pub(super) maps_pushed: BTreeMap<(usize, usize, u64), MapVersion>,
    /// Draws the random choices of the founding.
    pub(super) bootstrap_rng: Rng,
    /// Draws when disks are copied and put back.
    pub(super) copies_rng: Rng,
    /// The cluster whose record was adopted by a member that did not create it.
    pub(super) adopted: Option<ClusterId>,
    /// Damaged checkpoint files, by node; each explains one stop.
    pub(super) damaged_paths: BTreeSet<(usize, String)>,
    /// The last time at which a node with other settings than the rest was corrected.
    pub(super) settings_corrected_at: Option<u64>,
    /// The step of the founding at which a fault is to happen.
    pub(super) fault_placement: Option<FaultPlacement>,
    /// The messages that a scenario has lost on their arrival.
    pub(super) mutes: Vec<Mute>,
    /// The operations that have ended, if a scenario judges their times.
    pub(super) completed_calls: Option<Vec<CompletedCall>>,
}

impl World {
    /// The world at time 0, with the starts of all machines scheduled.
    #[must_use]
    pub fn new(plan: Plan, trace: Trace) -> Self {
        // Drops the counts that an earlier run has left in this thread.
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

    /// Processes all events up to a time, or until a property does not hold.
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

    /// Postpones an event that needs the node's threads to the end of their pause; returns whether it did.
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

        // After a stall the node gets one tick, not all that were missed.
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

    /// A node that leads a shard, whether or not it still serves; the one with the lowest number, if there are several.
    pub(super) fn leader_of(&self, shard: ShardId) -> Option<usize> {
        let leads = |machine: &Machine| machine.shard_status(shard).is_some_and(|status| status.role == Role::Leader);
        self.machines.iter().position(leads)
    }

    /// The links between a node and the other nodes, in both directions.
    pub(super) fn peer_links_of(&self, node: usize) -> Vec<(Endpoint, Endpoint)> {
        let others = (0..self.machines.len()).filter(|other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    /// The links between a node and all other nodes and clients, in both directions.
    pub(super) fn links_of(&self, node: usize) -> Vec<(Endpoint, Endpoint)> {
        let clients = self.machines.len()..self.machines.len() + self.clients.len();
        let mut links = self.peer_links_of(node);
        links.extend(clients.flat_map(|client| [(node, client), (client, node)]));
        links
    }

    /// The time at which a shard last acknowledged a write.
    pub(super) fn written_at(&self, shard: ShardId) -> Option<u64> {
        self.written_at.get(&shard).copied()
    }

    /// Schedules the next fault, if the plan has any.
    pub(super) fn schedule_fault(&mut self) {
        if let Some((after, kind)) = self.injector.draw() {
            self.queue.push(self.now + after, Event::Fault { kind });
        }
    }

    /// Schedules the next event of a burst.
    pub(super) fn schedule_burst_event(&mut self, after: u64, next: BurstEvent) {
        self.queue.push(self.now + after, Event::Burst { next });
    }

    /// Schedules the end of a fault.
    pub(super) fn schedule_fix(&mut self, after: u64, fix: Fix) {
        self.queue.push(self.now + after, Event::Fix { fix });
    }

    /// Ends the run because a property does not hold. Only the first violation counts.
    pub(super) fn fail(&mut self, property: &'static str, what: String) {
        if self.failure.is_none() {
            self.failure = Some(Violation { property, what, at: self.observer.moment() });
        }
    }
}
