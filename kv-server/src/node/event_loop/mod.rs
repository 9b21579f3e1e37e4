//! A node's event loop. It passes all pending events to the core as one turn, and executes the outputs that the core
//! returns.
//!
//! The outputs of a turn are batched: one envelope per peer, one WAL block, and one message per client stream. The
//! event loop leaves disk I/O to the WAL thread, the checkpoint thread and the reader threads, which handle cache
//! misses.
//!
//! A turn takes only a limited number of pending events and applies only a limited number of committed entries, since a
//! node can have hundreds of MiB to apply after a long absence. Between turns, the loop handles ticks and connections.

mod answers;
mod busy;
pub(super) mod description;
mod distance;
mod elections;
mod lost_files;
mod map_log;
mod notice_log;
mod pending_requests;
mod readiness;
mod slow_requests;
mod snapshot_log;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use kv_core::{
    bootstrap::accepted_copy_advice,
    io::{Input, Notice, Output, Request},
    level::Level,
    log::record::LogBatch,
    node::Node,
    shard_map::{ShardMap, Standing},
    types::{NodeId, Time},
};
use tokio::time::{MissedTickBehavior, interval};

use self::{
    answers::ResponseDispatcher, busy::BusyMeter, description::OwnDescription, elections::FailoverTracker,
    pending_requests::PendingRequest, readiness::Readiness,
};
use crate::{
    convert::FromPeer,
    disk::KeyIndex,
    net::replies::response_stream::ReplyTo,
    node::{
        entry::{
            ClusterEntry,
            known_cluster::{Membership, removed_failure},
        },
        threads::checkpoint_jobs::JobSender,
    },
    peers::Peers,
    shared::{Shared, identity::Cluster, inbox::Event, run_limits::RunLimits},
    support::{
        clock,
        slow_steps::SlowStepLogger,
        stop::{Failure, Trouble, stopping},
    },
    telemetry::status::Report,
};

/// The components from which the event loop is constructed.
pub(crate) struct EventLoopParts {
    pub(crate) shared: Arc<Shared>,
    pub(crate) entry: ClusterEntry,
    /// The callback that creates the kv-core `Node` once this server belongs to a cluster.
    pub(crate) open: Option<OpenNode>,
    pub(crate) batches: mpsc::Sender<LogBatch>,
    pub(crate) jobs: JobSender,
    pub(crate) index: KeyIndex,
    pub(crate) tick: Duration,
    pub(crate) description: OwnDescription,
    /// Startup inputs that tell the kv-core `Node` how much free disk space to reserve for compactions.
    pub(crate) headroom_inputs: Vec<Input>,
}

/// Event loop turns that take longer than this are logged, since they delay everything else, including heartbeats.
const SLOW_TURN: Duration = Duration::from_millis(200);

/// An event loop iteration with at most this many events counts as lightly loaded, in which case the loop doesn't yield
/// to other tasks. This is the most that a single request causes in one iteration: the responses of two followers.
const QUIET_EVENTS_MAX: usize = 2;

/// A callback that creates the kv-core `Node` once the server's cluster membership is known.
pub(crate) type OpenNode = Box<dyn FnOnce(Membership) -> Result<OpenedNode, Failure> + Send>;

/// A newly created kv-core `Node` that the event loop has not run yet.
pub(crate) struct OpenedNode {
    pub(crate) node: Node,
    /// The outputs produced while creating the node, which the event loop must execute.
    pub(crate) outputs: Vec<Output>,
    pub(crate) id: NodeId,
    pub(crate) cluster: Cluster,
}

/// The latest disk statistics reported by the WAL thread and the free space monitor.
#[derive(Default)]
struct DiskUse {
    free_bytes: Option<u64>,
    log_bytes: u64,
    log_syncs: u64,
    log_written_bytes: u64,
}

impl DiskUse {
    fn record(&mut self, input: &Input) {
        match input {
            Input::DiskFree { bytes } => self.free_bytes = Some(*bytes),
            Input::Synced(report) => {
                self.log_bytes = report.bytes;
                self.log_syncs += 1;
                self.log_written_bytes += report.block_bytes;
            }
            _ => {}
        }
    }
}

/// A node's event loop, which feeds events to the core and executes its outputs.
pub(crate) struct EventLoop {
    shared: Arc<Shared>,
    peers: Peers,
    entry: ClusterEntry,
    node: Option<Node>,
    open: Option<OpenNode>,
    batches: mpsc::Sender<LogBatch>,
    jobs: JobSender,
    index: KeyIndex,
    tick: Duration,
    description: OwnDescription,
    headroom_inputs: Vec<Input>,
    readiness: Readiness,
    responses: ResponseDispatcher,
    slow_turns: SlowStepLogger,
    busy: BusyMeter,
    elections: FailoverTracker,
    disk: DiskUse,
    /// The cached current time, which avoids a clock read per request. It is refreshed at the start of each event loop
    /// iteration, and again before the iteration's outputs are executed.
    now: Time,
    inputs: Vec<Input>,
    outputs: Vec<Output>,
}

impl EventLoop {
    /// Creates the event loop. Must be called from within its Tokio runtime. `node` is `Some` if the node is already a
    /// member of a cluster.
    pub(crate) fn new(parts: EventLoopParts, node: Option<OpenedNode>) -> Self {
        let EventLoopParts { shared, entry, open, batches, jobs, index, tick, description, headroom_inputs } = parts;
        let peers = Peers::start(&shared);
        let responses = ResponseDispatcher::new(&shared);

        let mut this = Self {
            shared,
            peers,
            entry,
            node: None,
            open,
            batches,
            jobs,
            index,
            tick,
            description,
            headroom_inputs,
            readiness: Readiness::new(clock::now()),
            responses,
            slow_turns: SlowStepLogger::new(SLOW_TURN),
            busy: BusyMeter::default(),
            elections: FailoverTracker::default(),
            disk: DiskUse::default(),
            now: clock::now(),
            inputs: Vec::new(),
            outputs: Vec::new(),
        };

        match node {
            Some(node) => this.begin_node(node),
            None => {
                let is_member = this.entry.start(&this.peers);
                this.open_node_if_member(is_member);
            }
        }
        this
    }

    /// Runs the event loop, returning only if the node is stopped abruptly. On a graceful shutdown, the caller drops
    /// this future instead.
    pub(crate) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut ticks = interval(self.tick);
        // After a stall, fire a single tick rather than all the missed ones.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut events = Vec::new();
        let mut is_closing = false;
        let mut is_quiet = false;
        let mut abrupt = std::pin::pin!(shared.stop.until_abrupt());
        let mut closing = std::pin::pin!(shared.lifecycle.closing.cancelled());

        // The first turn reports the level of the stored data, which peers must support. It must therefore run before
        // any connection's task.
        self.turn(&mut events);

        loop {
            tokio::select! {
                // Poll in priority order: stop requests and ticks must get through no matter how full the inbox is.
                biased;
                () = &mut abrupt => return,
                () = &mut closing, if !is_closing => {
                    is_closing = true;
                    self.responses.end_polls(self.now);
                }
                _ = ticks.tick() => {
                    // If turns take longer than a tick, the loop never sleeps, so it must yield to let other tasks run.
                    is_quiet = false;
                    shared.inbox.push(Event::Input(Input::Tick));
                }
                () = shared.inbox.wait_for_events() => {}
            }

            // Let other tasks run first, so that their events join the same turn. Yielding polls the sockets, which is
            // a wasted system call on a quiet node, where the other tasks already ran while the loop slept.
            if !is_quiet {
                tokio::task::yield_now().await;
            }
            if shared.stop.is_abrupt() {
                return;
            }

            // Run only one turn before checking for ticks again, so that load can't delay them.
            let is_last = shared.inbox.take(clock::now(), &mut events);
            let event_count = events.len();
            self.turn(&mut events);

            // If work remains in the inbox or in the core, the loop must wake up again even without a new event.
            let has_more = !is_last || self.node.as_ref().is_some_and(Node::has_more);
            if has_more {
                shared.inbox.notify_remaining();
            }
            is_quiet = event_count <= QUIET_EVENTS_MAX && !has_more && shared.inbox.len() == 0;
        }
    }

    /// Runs one turn: passes the events to the core and executes its outputs.
    fn turn(&mut self, events: &mut Vec<Event>) {
        let began = Instant::now();
        let count = events.len();
        self.index.begin_turn();
        self.now = clock::now();
        for event in events.drain(..) {
            self.handle_event(event);
        }

        // After a panic, the core's state can't be trusted, so the node stops instead of running another turn.
        if let Some(node) = &mut self.node {
            let turned = catch_unwind(AssertUnwindSafe(|| {
                self.shared.faults.in_turn(|| self.shared.stop.is_abrupt());
                node.turn(clock::now(), &mut self.inputs, &mut self.outputs);
            }));
            if let Err(panic) = turned {
                // None of the turn's outputs have been sent, and none will be.
                self.shared.stop.panicked("a turn", panic.as_ref());
                return;
            }
        }

        self.perform();
        self.shared.metrics.record_turn(count, self.slow_turns.measure("turn", began));
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Input(input) => {
                match &input {
                    Input::Tick => self.on_tick(),
                    other => self.disk.record(other),
                }
                if self.node.is_some() {
                    self.inputs.push(input);
                }
            }
            Event::Request(reply_to, request, since) => self.submit_request(reply_to, request, since),
            Event::Expired(reply_to, request, since) => {
                let pending = PendingRequest::new(reply_to, &request, since);
                self.responses.answer(
                    pending,
                    Err(self.shared.inbox.expired_error(request.deadline.micros_since(since))),
                    self.now,
                );
            }

            Event::Peer(from, FromPeer::Node(message)) => {
                if self.node.is_some() {
                    self.inputs.push(Input::Peer { from, message });
                }
            }
            Event::Peer(from, FromPeer::Bootstrap(message)) => {
                let is_member = self.entry.message(from, message, &mut self.peers);
                self.open_node_if_member(is_member);
            }
            Event::Admitted(admittance) => {
                let is_member = self.entry.on_admitted(*admittance);
                self.open_node_if_member(is_member);
            }
            Event::MemberHandshake(cluster) => self.entry.on_member_handshake(cluster),
            Event::Init(token, asked) => {
                // The receiver may have stopped waiting.
                let _gone = asked.send(self.entry.init_token());
                let is_member = token.is_some_and(|token| self.entry.init(token, &self.peers));
                self.open_node_if_member(is_member);
            }

            Event::Status(asked) => {
                // The receiver may have stopped waiting.
                let _gone = asked.send(self.report());
            }
        }
    }

    fn submit_request(&mut self, reply_to: ReplyTo, request: Request, since: Time) {
        let pending = PendingRequest::new(reply_to, &request, since);
        if self.node.is_none() {
            self.responses.answer(pending, Err(self.shared.lifecycle.not_bootstrapped()), self.now);
        } else if pending.method.is_poll() && self.shared.lifecycle.closing.is_cancelled() {
            // `end_polls` already failed the earlier polls. A new one would delay the shutdown again.
            self.responses.answer(pending, Err(stopping()), self.now);
        } else if let Err(error) = lost_files::admit(&request.operation, &self.shared.guard) {
            self.responses.answer(pending, Err(error), self.now);
        } else {
            self.inputs.push(Input::Request(self.responses.register(pending, request)));
        }
    }

    fn on_tick(&mut self) {
        match &self.node {
            None => {
                let is_member = self.entry.tick(&self.peers);
                self.open_node_if_member(is_member);
                // Without a core node, there are no leaderships to transfer and no requests to finish.
                self.shared.lifecycle.set_idle(self.node.is_none());
            }
            Some(node) => {
                // A node without peers can't transfer its leaderships, so its shutdown does not wait for that.
                let is_idle = node.is_idle() || (node.map().nodes.len() == 1 && !node.has_uncommitted_async());
                self.inputs.extend(self.readiness.tick(node, &self.shared, self.now));
                self.inputs.extend(self.busy.tick());
                self.shared.lifecycle.set_idle(is_idle);
                map_log::publish_settings(node.cluster_settings().of_cluster(), node.map(), &self.shared.settings);

                let limits =
                    RunLimits { budget_bytes: self.shared.memory.budget_bytes, headroom: node.reserved_headroom() };
                self.shared.limits.send_if_modified(|last| last.replace(limits) != Some(limits));
            }
        }
    }

    /// Creates and starts the kv-core `Node` if this server is now a cluster member (`is_member`) and has not created
    /// it yet.
    fn open_node_if_member(&mut self, is_member: bool) {
        if !is_member {
            return;
        }
        let Some(open) = self.open.take() else { return };
        match self.entry.membership().map(|membership| membership.map(open)) {
            Ok(Some(Ok(node))) => self.begin_node(node),
            Ok(None) => {}
            Ok(Some(Err(failure))) | Err(failure) => self.shared.stop.fail_with(failure),
        }
    }

    fn begin_node(&mut self, opened: OpenedNode) {
        let OpenedNode { node, outputs, id, cluster } = opened;
        self.open = None;
        self.shared.identity.set_node(id);
        self.shared.guard.claim(cluster.id, id);
        tracing::info!(cluster = %cluster.id, "starting the node");
        let life = self.shared.peering.starts.cluster_incarnation();
        if life.number > 0 {
            tracing::info!(
                %life,
                "the cluster was recovered by `kv-server recover`, and this node continues from the recovered state"
            );
        }
        // Set the cluster id before publishing the shard map, because the host's additional members need it as soon as
        // they see the map.
        self.shared.identity.set_cluster(cluster);
        self.apply_map(node.map().clone());
        self.shared.lifecycle.set_unready(Some("loading the replicas' state".to_owned()));
        self.node = Some(node);
        self.readiness = Readiness::new(clock::now());
        self.outputs.extend(outputs);

        self.inputs.append(&mut self.headroom_inputs);
        self.inputs.push(Input::MemoryBudget { bytes: self.shared.memory.budget_bytes });
        // Replay the free disk space, which was reported before the node existed.
        if let Some(bytes) = self.disk.free_bytes {
            self.inputs.push(Input::DiskFree { bytes });
        }
        self.perform();
    }

    /// Applies a new shard map: connects to the nodes in it, logs the changes, and pushes it to clients.
    fn apply_map(&mut self, map: ShardMap) {
        self.peers.apply_map(&map);
        let own = self.shared.identity.node();
        map_log::log_changes(own, self.shared.view.map().as_deref(), &map);

        if map.members.standing(own) == Standing::Removed {
            self.shared.stop.retire(removed_failure(own));
        }
        if let Some(recorded) = map.nodes.iter().find(|known| known.node == own) {
            self.inputs.extend(self.description.update(recorded, self.shared.identity.incarnation()));
        }

        let since = self.shared.view.map_version();
        if let Some(map) = self.shared.view.publish(map) {
            self.shared.clients.push_map(&map, since);
        }
    }

    /// Executes the outputs that the kv-core `Node` produced in this event loop iteration, in order.
    fn perform(&mut self) {
        self.now = clock::now();
        let mut outputs = std::mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message } => {
                    snapshot_log::log_snapshot(to, &message);
                    self.peers.send(to, message);
                }
                Output::LogBatch(batch) => {
                    if self.batches.send(batch).is_err() {
                        self.shared.stop.fail(Trouble::Internal, "the log thread is gone");
                    }
                }
                Output::Checkpoint(job) => {
                    if self.jobs.send(*job).is_err() {
                        self.shared.stop.fail(Trouble::Internal, "the checkpoint thread is gone");
                    }
                }
                Output::Fetch(fetch) => {
                    let inbox = Arc::clone(&self.shared.inbox);
                    self.index.fetch(fetch, move |fetch| inbox.push(Event::Input(Input::Fetched(fetch))));
                }
                Output::Reply { request, result } => {
                    let result = result.and_then(|answer| lost_files::acknowledge(answer, &self.shared.guard));
                    self.responses.reply(request, result, self.now);
                }
                Output::MapChanged(map) => self.apply_map(map),
                Output::EnforceUsers(users) => {
                    self.shared.security.enforce(users).unwrap_or_else(|failure| self.shared.stop.fail_with(failure))
                }
                Output::StoreUsers(users) => self.shared.security.users.store(users),
                Output::RequireLevel(level) => self.require_level(level),
                Output::Notice(notice) => {
                    let is_connected = |peer| self.shared.peering.starts.is_connected(peer);
                    if let Some((cause, text)) = self.elections.record(&notice, is_connected) {
                        self.shared.vitals.disruptions.record(cause, text, self.now);
                    }
                    notice_log::log_notice(&notice, &self.shared.view, &self.shared.peering, &self.shared.metrics);
                    if let Notice::RolledBack { leader, .. } = notice {
                        self.fail_as_stale_copy(leader);
                    }
                }
            }
        }

        // Put the drained vector back, so that the next turn reuses its allocation.
        self.outputs = outputs;
        self.responses.send();
    }

    /// Stops the node permanently because its disk is missing writes that the node acknowledged to `leader`. Marks the
    /// data directory as an outdated copy, so that the node can't be started from it again.
    fn fail_as_stale_copy(&self, leader: NodeId) {
        let node = self.shared.identity.node();
        self.shared.peering.starts.mark_as_copy(node);
        self.shared.stop.fail(
            Trouble::DataDirectory,
            format!(
                "node {leader} has writes that this disk has lost. Either the disk ignores syncs, or this data directory \
                 of node {node} is an older copy. {}",
                accepted_copy_advice(node)
            ),
        );
    }

    fn require_level(&self, level: Level) {
        tracing::info!(%level, "peers must run a version that supports this level");
        self.peers.require_level(level);
    }

    fn report(&self) -> Report {
        let status = self.node.as_ref().map(Node::status);
        let is_distant = match (&self.node, &status) {
            (Some(node), Some(status)) => distance::is_distant(node, status, &self.shared.peering.contacts),
            _ => false,
        };

        let ready = self.shared.lifecycle.is_ready();
        Report {
            node: status,
            is_distant,
            disruptions: self.shared.vitals.disruptions.causes(self.now),
            tolerance: self.node.as_ref().map_or_default(Node::tolerance),
            backups: self.node.as_ref().and_then(Node::backup_notes),
            snapshots: self.node.as_ref().map_or_default(Node::snapshot_status),
            user_store: self.node.as_ref().and_then(Node::user_store).cloned(),
            planner: self.node.as_ref().and_then(Node::planner_status),
            policy: self.node.as_ref().and_then(Node::policy).cloned(),
            settings: self.node.as_ref().map(|node| *node.cluster_settings()),
            members: self.node.as_ref().map_or_default(|node| node.map().members.clone()),
            map_shards: self.node.as_ref().map_or(0, |node| node.map().shards.len()),
            ready,
            unready_replica: self.node.as_ref().filter(|_| !ready).and_then(readiness::unready_replica),
            caught_up: self.node.as_ref().is_some_and(|node| node.lagging_shard().is_none()),
            loop_cores: self.busy.share_of_minute(),
            inbox_events: self.shared.inbox.len(),
            requests_outstanding: self.responses.outstanding(),
            unread_bytes: self.shared.clients.memory.bytes(),
            request_bytes: self.shared.clients.memory.request_bytes(),
            peer_queue_messages: self.peers.queued(),
            index_bytes: self.index.memory_bytes(),
            index_bytes_max: self.index.memory_bytes_max(),
            disk_free_bytes: self.disk.free_bytes.unwrap_or(0),
            log_bytes: self.disk.log_bytes,
            log_syncs: self.disk.log_syncs,
            log_written_bytes: self.disk.log_written_bytes,
        }
    }
}
