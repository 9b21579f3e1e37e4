//! The event loop of a node. It passes everything that has happened to the core as one turn, and carries out the
//! returned effects.
//!
//! The output of a turn is sent together: one envelope to a peer, one block to the log, one message to a client's
//! stream. The event loop blocks only for reads of the key index; the log and the checkpoints have their own threads.
//!
//! A turn takes a limited part of the waiting events, and applies a limited part of the committed entries: after a long
//! absence there may be hundreds of MiB of them. Between two turns the loop handles ticks and connections.

pub(crate) mod map_log;
pub(crate) mod notice_log;
pub(crate) mod pending_requests;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering, mpsc},
    time::{Duration, Instant},
};

use kv_core::{
    error::Error,
    io::{Answer, Input, Output, Request},
    level::Level,
    log::record::LogBatch,
    node::{Node, ShardStatus},
    shard_map::{NodeDescription, ShardMap, Standing},
    types::{NodeId, ShardId, Time},
};
use tokio::time::{MissedTickBehavior, interval};

use crate::{
    convert::{FromPeer, answer_to_wire, method_of},
    disk::KeyIndex,
    net::replies::{
        call_backlog::CallBacklog,
        response_stream::{CallSender, ReplyTo, ResponseSender},
    },
    node::{
        entry::{Entry, Membership, removed},
        event_loop::pending_requests::{Pending, PendingRequests},
        slow_operations::{SlowRequests, SlowSteps},
        threads::checkpoint_jobs::JobSender,
    },
    peers::Peers,
    shared::{Cluster, LOG_LINES_LOST, Shared, inbox::Event},
    support::{
        clock,
        stop::{Failure, Trouble, stopping},
    },
    telemetry::{
        metrics::Method,
        status::{Readiness, Report},
    },
};

/// Parts that the event loop is built from.
pub(crate) struct EventLoopParts {
    pub(crate) shared: Arc<Shared>,
    pub(crate) entry: Entry,
    /// The node, if it has begun before.
    pub(crate) node: Option<OpenedNode>,
    /// Creates the node once it belongs to a cluster.
    pub(crate) open: Option<OpenNode>,
    pub(crate) batches: mpsc::Sender<LogBatch>,
    pub(crate) jobs: JobSender,
    pub(crate) tick: Duration,
    /// The node as it is configured. With an empty zone it keeps the one that the map has.
    pub(crate) description: NodeDescription,
    /// Whether it also keeps the weight that the map has.
    pub(crate) keeps_weight: bool,
}

/// A longer turn is logged, since it delays everything else, heartbeats included.
const SLOW_TURN: Duration = Duration::from_millis(200);
/// For so long a new node waits for the addresses of the others. Some of them may never tell theirs.
const ADDRESSES_MICROS: u64 = 10_000_000;
/// The readiness of a node that is ready is checked every so many ticks. One that is not ready is checked at every
/// tick.
const LOOK_TICKS: u32 = 10;

/// Creates the node from what it knows of its cluster.
pub(crate) type OpenNode = Box<dyn FnOnce(Membership) -> Result<OpenedNode, Failure> + Send>;

/// A node before its first turn.
pub(crate) struct OpenedNode {
    pub(crate) node: Node<KeyIndex>,
    /// Its first outputs.
    pub(crate) outputs: Vec<Output>,
    pub(crate) id: NodeId,
    pub(crate) cluster: Cluster,
}

/// The event loop.
pub(crate) struct EventLoop {
    shared: Arc<Shared>,
    peers: Peers,
    entry: Entry,
    node: Option<Node<KeyIndex>>,
    open: Option<OpenNode>,
    batches: mpsc::Sender<LogBatch>,
    jobs: JobSender,
    tick: Duration,
    description: NodeDescription,
    keeps_weight: bool,
    /// The description that the core has got last.
    described: Option<NodeDescription>,
    readiness: Readiness,
    /// Whether the core was told that no client can connect.
    stands_aside: bool,
    /// When the node began as a member.
    began: Time,
    /// Ticks for which the node has been ready.
    ticks_ready: u32,
    pending: PendingRequests,
    slow: SlowRequests,
    slow_turns: SlowSteps,
    log_bytes: u64,
    log_syncs: u64,
    log_written_bytes: u64,
    /// Time at the start of the turn, and later of its outputs. Reading the clock once serves all requests of a turn.
    now: Time,
    inputs: Vec<Input>,
    outputs: Vec<Output>,
    /// Streams with results that are not flushed yet.
    answered: Vec<Arc<ResponseSender>>,
    /// Results of single calls. They leave after all other outputs, so that a caller on another loop sees the turn's map.
    called: Vec<(CallSender, Result<Answer, Error>)>,
    /// Present if other loops serve the clients.
    call_backlog: Option<CallBacklog>,
}

impl EventLoop {
    /// Creates the event loop. Must be called inside its runtime.
    pub(crate) fn new(parts: EventLoopParts) -> Self {
        let EventLoopParts { shared, entry, node, open, batches, jobs, tick, description, keeps_weight } = parts;
        let peers = Peers::start(&shared);
        let has_client_loops = !shared.client_loops().is_empty();
        let call_backlog = has_client_loops.then(|| CallBacklog::new(shared.memory.settings.answer_bytes_max));
        let mut this = Self {
            shared,
            peers,
            entry,
            node: None,
            open,
            batches,
            jobs,
            tick,
            description,
            keeps_weight,
            described: None,
            readiness: Readiness::default(),
            stands_aside: false,
            began: clock::now(),
            ticks_ready: 0,
            pending: PendingRequests::default(),
            slow: SlowRequests::default(),
            slow_turns: SlowSteps::new(SLOW_TURN),
            log_bytes: 0,
            log_syncs: 0,
            log_written_bytes: 0,
            now: clock::now(),
            inputs: Vec::new(),
            outputs: Vec::new(),
            answered: Vec::new(),
            called: Vec::new(),
            call_backlog,
        };
        match node {
            Some(node) => this.begin_node(node),
            None => {
                let is_member = this.entry.first(&this.peers);
                this.entered(is_member);
            }
        }
        this
    }

    /// Runs until the node ends abruptly.
    pub(crate) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let mut ticks = interval(self.tick);
        // After a stall there is one tick, and not all that were missed.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut events = Vec::new();
        let (mut is_leaving, mut is_closing) = (false, false);
        let mut abrupt = std::pin::pin!(shared.stop.abrupt());
        let mut asked = std::pin::pin!(shared.stop.requested());
        let mut closing = std::pin::pin!(shared.closing.cancelled());
        loop {
            tokio::select! {
                biased;
                () = &mut abrupt => return,
                () = &mut asked, if !is_leaving => {
                    is_leaving = true;
                    shared.inbox.hand_over();
                }
                () = &mut closing, if !is_closing => {
                    is_closing = true;
                    // They would keep their streams open for seconds.
                    self.pending.take_polls().into_iter().for_each(|poll| self.answer(poll, Err(stopping())));
                    self.send_answers();
                }
                _ = ticks.tick() => shared.inbox.push(Event::Input(Input::Tick)),
                () = shared.inbox.filled() => {}
            }
            // Lets other tasks run first, so that their events belong to the same turn.
            tokio::task::yield_now().await;
            if shared.stop.is_abrupt() {
                return;
            }
            // After one turn the ticks are checked again, so that no load delays them.
            let is_last = shared.inbox.take(clock::now(), &mut events);
            self.turn(&mut events);
            if !is_last || self.node.as_ref().is_some_and(Node::has_more) {
                shared.inbox.more();
            }
        }
    }

    /// Runs one turn: passes the events to the core and carries out its outputs.
    fn turn(&mut self, events: &mut Vec<Event>) {
        let began = Instant::now();
        let count = events.len();
        self.now = clock::now();
        for event in events.drain(..) {
            self.take(event);
        }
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
        self.shared.metrics.turn(count, self.slow_turns.took("turn", began));
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Input(input) => {
                match &input {
                    Input::Tick => self.ticked(),
                    Input::Synced(report) => {
                        self.log_bytes = report.bytes;
                        self.log_syncs += 1;
                        self.log_written_bytes += report.block_bytes;
                    }
                    _ => {}
                }
                if self.node.is_some() {
                    self.inputs.push(input);
                }
            }
            Event::Ask(reply_to, request, since) => self.ask(reply_to, request, since),
            Event::Late(reply_to, request, since) => {
                let pending = pending(reply_to, &request, since);
                self.answer(pending, Err(self.shared.inbox.overloaded()));
            }
            Event::Peer(from, FromPeer::Node(message)) => {
                if self.node.is_some() {
                    self.inputs.push(Input::Peer { from, message });
                }
            }
            Event::Peer(from, FromPeer::Founding(message)) => {
                let is_member = self.entry.message(from, message, &self.peers);
                self.entered(is_member);
            }
            Event::Admitted(admittance) => {
                let is_member = self.entry.admitted(*admittance);
                self.entered(is_member);
            }
            Event::Status(asked) => {
                // The receiver may have stopped waiting.
                let _gone = asked.send(self.report());
            }
        }
    }

    fn ask(&mut self, reply_to: ReplyTo, mut request: Request, since: Time) {
        let pending = pending(reply_to, &request, since);
        if self.node.is_none() {
            return self.answer(pending, Err(self.shared.not_founded()));
        }
        if pending.method == Method::Changes && self.shared.closing.is_cancelled() {
            return self.answer(pending, Err(stopping()));
        }
        if let (ReplyTo::Call(_), Some(backlog)) = (&pending.reply_to, &self.call_backlog)
            && let Some(refusal) = backlog.refusal(&request.operation)
        {
            return self.answer(pending, Err(refusal));
        }
        request.id = self.pending.add(pending);
        self.inputs.push(Input::Request(request));
    }

    fn ticked(&mut self) {
        match &self.node {
            None => {
                let is_member = self.entry.tick(&self.peers);
                self.entered(is_member);
                // Without a node there is no leadership to hand over and no request to answer.
                self.shared.is_idle.send_replace(self.node.is_none());
            }
            Some(node) => {
                let is_idle = node.is_idle() || (node.map().nodes.len() == 1 && !node.has_undecided());
                // Checking a thousand replicas takes a while, so a ready node is checked less often.
                self.ticks_ready =
                    if self.shared.unready.borrow().is_none() { self.ticks_ready.wrapping_add(1) } else { 0 };
                if self.ticks_ready.is_multiple_of(LOOK_TICKS) {
                    let awaits_others = self.now.micros_since(self.began) < ADDRESSES_MICROS;
                    let is_on_map = is_on_map(node, awaits_others);
                    let shards = voting_shards(node);
                    let unready = self.readiness.check(&shards, lagging_shard(node), is_on_map);
                    let uncalled = why_uncalled(&self.shared, node, &shards, unready.is_some());
                    let uncertified = self.shared.tls.as_ref().and_then(|tls| tls.why_refused());
                    if std::mem::replace(&mut self.stands_aside, uncertified.is_some()) != self.stands_aside {
                        self.inputs.push(Input::StandAside(self.stands_aside));
                    }
                    self.shared.set_unready(uncertified.or(uncalled).or(unready));
                }
                self.shared.is_idle.send_replace(is_idle);
            }
        }
    }

    /// Creates the node once it belongs to a cluster.
    fn entered(&mut self, is_member: bool) {
        if !is_member {
            return;
        }
        let Some(open) = self.open.take() else { return };
        match self.entry.membership().map(|membership| membership.map(open)) {
            Ok(Some(Ok(node))) => self.begin_node(node),
            Ok(None) => {}
            Ok(Some(Err(failure))) | Err(failure) => self.shared.stop.failed(failure),
        }
    }

    fn begin_node(&mut self, opened: OpenedNode) {
        let OpenedNode { node, outputs, id, cluster } = opened;
        self.open = None;
        self.shared.set_node(id);
        tracing::info!(cluster = %cluster.id, "the node begins");
        let life = self.shared.starts.life();
        if life.number > 0 {
            tracing::info!(%life, "the cluster was recovered by `kv-server recover`, and this node goes on from that");
        }
        // A client's loop that sees the map needs the cluster's id.
        self.shared.set_cluster(cluster);
        self.take_map(node.map().clone());
        self.shared.set_unready(Some("the replicas load their state".to_owned()));
        (self.node, self.began) = (Some(node), clock::now());
        self.outputs.extend(outputs);
        // The free space was reported before the node existed.
        if let bytes @ 1.. = self.shared.disk_free() {
            self.inputs.push(Input::DiskFree { bytes });
        }
        self.perform();
    }

    /// Follows a new map: connects to its nodes, and tells it to clients.
    fn take_map(&mut self, map: ShardMap) {
        self.peers.follow(&map);
        let own = self.shared.node();
        map_log::log_changes(own, self.shared.map.borrow().as_deref(), &map);
        if map.members.standing(own) == Standing::Removed {
            self.shared.stop.retire(removed(own));
        }
        if let Some(recorded) = map.nodes.iter().find(|known| known.node == own) {
            self.describe(recorded);
        }
        self.shared.publish_map(map);
    }

    /// Tells the core how the map should describe this node. Settings that are left out follow the map, which may have
    /// been an old one at the start.
    fn describe(&mut self, recorded: &NodeDescription) {
        let configured = &self.description;
        let own = NodeDescription {
            node: recorded.node,
            incarnation: self.shared.incarnation(),
            zone: if configured.zone.is_empty() { &recorded.zone } else { &configured.zone }.clone(),
            weight: if self.keeps_weight { recorded.weight } else { configured.weight },
            ..configured.clone()
        };
        if self.described.as_ref() != Some(&own) {
            self.inputs.push(Input::Describe(self.described.insert(own).clone()));
        }
    }

    /// Carries out the outputs of a turn, in their order.
    fn perform(&mut self) {
        self.now = clock::now();
        let mut outputs = std::mem::take(&mut self.outputs);
        for output in outputs.drain(..) {
            match output {
                Output::Send { to, message } => self.peers.send(to, message),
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
                Output::Reply { request, result } => match self.pending.take(request) {
                    Some(pending) => self.answer(pending, result),
                    None => tracing::error!(%request, ?result, "a request was answered that nobody waits for"),
                },
                Output::MapChanged(map) => self.take_map(map),
                Output::EnforceUsers(users) => {
                    self.shared.enforce(users).unwrap_or_else(|failure| self.shared.stop.failed(failure))
                }
                Output::StoreUsers(users) => self.shared.users.store(users),
                Output::RequireLevel(level) => self.need_level(level),
                Output::Notice(notice) => notice_log::log_notice(&notice, &self.shared),
            }
        }
        self.outputs = outputs;
        self.send_answers();
    }

    fn send_answers(&mut self) {
        for sender in self.answered.drain(..) {
            sender.flush();
        }
        for (call, result) in self.called.drain(..) {
            // The receiver may have stopped waiting.
            let _gone = call.send(match &self.call_backlog {
                Some(backlog) => backlog.admit(result),
                None => (result, None),
            });
        }
    }

    fn answer(&mut self, pending: Pending, result: Result<Answer, Error>) {
        let result = result.map_err(|error| self.shared.inbox.for_caller(error));
        if pending.is_counted_here() {
            let took = Duration::from_micros(self.now.micros_since(pending.since));
            self.shared.metrics.requests.answered(pending.method, took, result.as_ref().err());
        }
        self.slow.answered(&pending, self.now, result.is_ok());
        match pending.reply_to {
            ReplyTo::Stream(sender, operation, charge) => {
                if let Some(charge) = charge {
                    charge.answered(&result.clone().and_then(answer_to_wire));
                }
                if sender.answer(operation, result) {
                    self.answered.push(sender);
                }
            }
            ReplyTo::Call(call) => self.called.push((call, result)),
            ReplyTo::Watch(poll) => poll.answer(result),
        }
    }

    fn need_level(&self, level: Level) {
        tracing::info!(%level, "peers need a build of this level");
        self.peers.need_level(level);
    }

    fn report(&self) -> Report {
        self.shared.log_lines_lost.absolute(LOG_LINES_LOST.load(Ordering::Relaxed));
        Report {
            node: self.node.as_ref().map(Node::status),
            tolerance: self.node.as_ref().map(Node::tolerance).unwrap_or_default(),
            ledger: self.node.as_ref().and_then(Node::ledger).cloned(),
            outlook: self.node.as_ref().and_then(Node::planner_status),
            members: self.node.as_ref().map(|node| node.map().members.clone()).unwrap_or_default(),
            ready: self.shared.unready.borrow().is_none(),
            caught_up: self.node.as_ref().is_some_and(|node| node.lagging_shard().is_none()),
            inbox_events: self.shared.inbox.len(),
            requests_outstanding: self.pending.len(),
            unread_bytes: self.shared.client_memory.bytes(),
            request_bytes: self.shared.client_memory.request_bytes(),
            peer_queue_messages: self.peers.queued(),
            disk_free_bytes: self.shared.disk_free(),
            log_bytes: self.log_bytes,
            log_syncs: self.log_syncs,
            log_written_bytes: self.log_written_bytes,
        }
    }
}

/// The record of a request that has been waiting since `since`.
fn pending(reply_to: ReplyTo, request: &Request, since: Time) -> Pending {
    Pending { reply_to, method: method_of(&request.operation), shard: request.shard, since }
}

/// Whether this node has a voting replica of the shard, as far as the map says. The others are not awaited: they are
/// being filled, or are about to go.
fn votes(node: &Node<KeyIndex>, shard: ShardId) -> bool {
    let rows = &node.map().shards;
    let index = rows.binary_search_by_key(&shard, |row| row.shard);
    index.is_ok_and(|index| rows[index].replica_on(node.id()).is_some())
}

fn voting_shards(node: &Node<KeyIndex>) -> Vec<ShardStatus> {
    let mut shards = node.status().shards;
    shards.retain(|shard| votes(node, shard.shard));
    shards
}

fn lagging_shard(node: &Node<KeyIndex>) -> Option<ShardId> {
    node.lagging_shard().filter(|shard| votes(node, *shard))
}

/// Why a node to which no peer has connected is not ready. Without replicas nothing else would show it. With them, it is the
/// cause of what else is missing if the peers are up.
fn why_uncalled(shared: &Shared, node: &Node<KeyIndex>, shards: &[ShardStatus], is_unready: bool) -> Option<String> {
    let matters =
        if shards.is_empty() { node.map().nodes.len() > 1 } else { is_unready && shared.starts.is_any_answering() };
    (matters && !shared.contacts.was_called()).then(|| shared.not_called())
}

/// Whether clients find this node on the map, and all others if those are awaited.
fn is_on_map(node: &Node<KeyIndex>, awaits_others: bool) -> bool {
    let mut nodes = node.map().nodes.iter().filter(|known| awaits_others || known.node == node.id());
    nodes.all(|known| !known.client_address.is_empty())
}
