//! The simulated clients. They use the real router, sessions and retries, and record every response.
//!
//! A client keeps several operations open, and each proceeds independently. It gets the next step from the router,
//! sends a request or waits, and passes the response or connection failure back to the router, until the router has a
//! result or gives up. A write keeps its session sequence number across all retries. If its session expired and the
//! write definitely had no effect, it restarts in a new session. The history records the router's final result. The
//! production client's code decides how to resend a write with an uncertain outcome, when to renew a session, and which
//! sequence numbers are open. [`super::maps`] fetches shard maps, and [`crate::simulator::world::clients::sessions`]
//! manages the sessions.
//!
//! Two properties are checked here: a well-behaved client never has a request rejected as invalid, and in the quiet
//! phase every key accepts a write and serves a read.
//!
//! *Never produced here*: a write that changes between retries, or an operation that its caller abandons. In randomly
//! generated plans, a client's workload keeps at most eight operations open.

use std::collections::BTreeMap;

use fastrand::Rng;
use kv_core::{
    bootstrap::BootstrapRecord,
    command::SessionStamp,
    error::{Error, ErrorKind, Outcome},
    io::{Answer, Consistency, Operation, Request},
    router::{Attempt, Decision, LastResult, OperationKind, Router, SILENCE_TIMEOUT_MICROS, Window},
    types::{Durability, Key, NodeId, RequestId, SessionId, ShardId, Time, Token},
};
use kv_judge::history;

use super::{
    maps,
    operations::{routing, set_stamp, stamp_of, wait_micros, written_key},
    record,
    sessions::{Session, shard_of},
    workload::Workload,
};
use crate::simulator::{
    plan::Plan,
    world::{
        Event, World,
        cluster::{
            network::Delivery,
            requests::{DUPLICATE_BIT, WATCHES},
        },
        members::maps::zone_of,
        random,
    },
};

/// Percentage of writes that are sent without a session. Such a write is retried only if the earlier attempt definitely
/// had no effect.
const SESSIONLESS_PERCENT: u32 = 8;
/// Percentage of asynchronous writes whose durability the client later checks.
const DURABILITY_CHECK_PERCENT: u32 = 70;
/// After fault injection has stopped, at most this many writes to a key may end with an unknown outcome, which can
/// happen to writes sent without a session. The next write to that key must succeed.
const UNCERTAIN_MAX: u32 = 3;
/// Timeout of a sessionless write after fault injection has stopped, in microseconds. If the write goes to a node that
/// is still partitioned, it gets no response, so the timeout must leave time for another write.
const SESSIONLESS_TIMEOUT_MICROS: u64 = 10_000_000;
/// Size of the range of request ids that is reserved for each client.
const REQUESTS_PER_CLIENT: u64 = 1 << 32;

/// A simulated client, with its router, sessions and open operations.
#[derive(Debug)]
pub struct Client {
    pub(crate) router: Router,
    /// Zero-based index of the node whose address the client was configured with.
    pub(crate) endpoint: usize,
    /// Whether the client has a request for the shard map in flight.
    pub(crate) is_fetching_map: bool,
    pub(crate) workload: Workload,
    pub(crate) rng: Rng,
    pub(crate) sessions: BTreeMap<ShardId, Session>,
    /// The sequence numbers of the unanswered writes in each session. Sessions that the client has since replaced are
    /// included, because a write stays in its original session until it is answered. Until then, that session's lowest
    /// unanswered sequence number can't advance past the write.
    pub(crate) windows: BTreeMap<(ShardId, SessionId), Window>,
    pub(crate) open: BTreeMap<u64, PendingOperation>,
    /// The operation number and the target node of each in-flight request.
    pub(super) requests: BTreeMap<RequestId, (u64, usize)>,
    /// The time of the last response from each node.
    pub(super) last_contact: BTreeMap<usize, u64>,
    operations: u64,
    last_request: u64,
    /// Tokens of the asynchronous writes whose durability the client has yet to check.
    tokens: Vec<Token>,
}

/// A client operation that has no final result yet.
#[derive(Debug)]
pub(crate) struct PendingOperation {
    pub(crate) operation: Operation,
    /// The operation's number in the history, or `None` if it is not recorded there, as when it opens a session.
    pub(crate) recorded: Option<u64>,
    pub(crate) deadline: u64,
    pub(crate) attempt: Attempt,
    pub(crate) request: Option<RequestId>,
    pub(crate) wakes: u64,
    pub(crate) shard: Option<ShardId>,
    /// Whether the operation must run in a session. The session is chosen once the operation's shard is known.
    pub(crate) in_session: bool,
    /// `Some` if the operation is issued after fault injection has stopped, and therefore must succeed. The value is
    /// how many more times the write may be reissued after an unknown outcome.
    pub(crate) must_succeed: Option<u32>,
    /// If this operation is part of the [scan, transaction and topic workload](crate::simulator::world::data), its
    /// sequence number in that workload. Such operations are not recorded in the client history.
    pub(crate) data: Option<u64>,
}

impl Client {
    /// Creates a client that starts with the cluster's initial shard map, unless the plan gives it a stale map or none.
    #[must_use]
    pub fn new(index: usize, plan: &Plan, bootstrap_record: &BootstrapRecord) -> Self {
        let mut router = Router::new();
        // The last choice, one past the initial members, is a zone without a node.
        if plan.members.has_zones {
            let node = plan.stream(&format!("zone of client {index}")).u64(1..=plan.nodes + 1);
            router.set_zone(zone_of(NodeId(node)));
        }
        if plan.clients.old_map {
            router.update_map(&maps::stale_map(&bootstrap_record.layout())).expect("an old map is a map");
        } else if !plan.clients.one_endpoint {
            router.update_map(&bootstrap_record.layout()).expect("the layout of a bootstrap record is a map");
        }
        Self {
            router,
            endpoint: index % plan.nodes as usize,
            is_fetching_map: false,
            workload: Workload::new(index, plan),
            rng: plan.stream(&format!("client {index}")),
            sessions: BTreeMap::new(),
            windows: BTreeMap::new(),
            open: BTreeMap::new(),
            requests: BTreeMap::new(),
            last_contact: BTreeMap::new(),
            operations: 0,
            last_request: index as u64 * REQUESTS_PER_CLIENT,
            tokens: Vec::new(),
        }
    }

    /// Returns the ids of the client's in-flight requests to `node`.
    #[must_use]
    pub fn requests_at(&self, node: usize) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, (_, at))| *at == node).map(|(request, _)| *request).collect()
    }

    /// Checks whether the client has no open operations.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.open.is_empty()
    }
}

impl World {
    /// Makes all clients write minimal values from now on. After fault injection stops, all keys are written
    /// concurrently, and small values let the resulting Raft entry fit in a small WAL segment.
    pub(crate) fn shorten_values(&mut self) {
        self.clients.iter_mut().for_each(|client| client.workload.shorten_values());
    }

    /// Schedules a client's next operation after a random delay.
    pub(crate) fn schedule_work(&mut self, client: usize) {
        let work = self.plan.workload;
        let mean = 1e6 * work.clients as f64 / work.operations_per_second as f64;
        let after = random::exponential(&mut self.clients[client].rng, mean);
        self.queue.push(self.now + 1 + after as u64, Event::Work { client });
    }

    pub(crate) fn client_work(&mut self, client: usize) {
        if self.closing {
            return;
        }
        self.schedule_work(client);
        let work = self.plan.workload;
        let here = &mut self.clients[client];
        // Topic users spend most of their time waiting and would use up the limit, so their calls don't count.
        if here.open.len() >= work.open_max + self.data.topics.open_at(client) {
            return;
        }
        let token = if here.rng.bool() { here.tokens.pop() } else { None };
        let operation = match token {
            Some(token) => Operation::WaitDurable { token },
            None => here.workload.draw(&mut here.rng, self.keys.in_use()),
        };
        self.begin(client, operation, self.now + work.deadline_micros, None);
    }

    /// Starts a write to `key` after fault injection has stopped. The write must succeed.
    pub(crate) fn final_put(&mut self, client: usize, key: Key, deadline: u64) {
        self.retry_final_put(client, key, deadline, UNCERTAIN_MAX);
    }

    fn retry_final_put(&mut self, client: usize, key: Key, deadline: u64, uncertain_max: u32) {
        let here = &mut self.clients[client];
        let operation = here.workload.final_put(&mut here.rng, key);
        self.begin(client, operation, deadline, Some(uncertain_max));
    }

    /// Starts a linearizable read of `key` after fault injection has stopped. The read must succeed.
    pub(crate) fn final_get(&mut self, client: usize, key: Key, deadline: u64) {
        self.begin(client, Operation::Get { key, consistency: Consistency::Linearizable }, deadline, Some(0));
    }

    /// Starts a read or write that is recorded in the history, and returns its number there.
    pub(crate) fn begin(
        &mut self,
        client: usize,
        operation: Operation,
        deadline: u64,
        must_succeed: Option<u32>,
    ) -> u64 {
        let call = record::call(&operation, self.plan.slow_ppm_max(), self.plan.operated.async_by_default);
        let moment = self.observer.own_moment();
        let recorded = self.observer.history.invoke(client as u64, call, moment);
        self.trace.record([self.now, client as u64, recorded]);
        self.trace.log(self.now, || format!("c{client} asks {recorded}: {operation:?}"));
        self.open(client, operation, deadline, Some(recorded), None, must_succeed);
        recorded
    }

    /// Starts a client operation. For an ordinary read or write, `recorded` is its number in the client history. For an
    /// operation of the scan, transaction and topic workload, `data` is its sequence number in that workload.
    pub(crate) fn open(
        &mut self,
        client: usize,
        operation: Operation,
        deadline: u64,
        recorded: Option<u64>,
        data: Option<u64>,
        must_succeed: Option<u32>,
    ) {
        let here = &mut self.clients[client];
        let (kind, destination) = routing(&operation);
        let wants_session = kind == OperationKind::SessionWrite && here.rng.u32(..100) >= SESSIONLESS_PERCENT;
        let kind = if wants_session || kind != OperationKind::SessionWrite { kind } else { OperationKind::Write };
        let wants_session = wants_session && written_key(&operation).is_some();
        let shard = shard_of(&here.router, &operation).filter(|_| wants_session);

        let is_alone = must_succeed.is_some() && kind == OperationKind::Write;
        let attempt_ends = if is_alone { deadline.min(self.now + SESSIONLESS_TIMEOUT_MICROS) } else { deadline };
        let open = PendingOperation {
            attempt: Attempt::new(kind, destination, Time(attempt_ends)),
            operation,
            recorded,
            data,
            deadline,
            request: None,
            wakes: 0,
            shard,
            in_session: wants_session,
            must_succeed,
        };

        let number = here.add(open);
        match shard {
            Some(shard) => self.in_session(client, number, shard),
            None => self.advance_operation(client, number, LastResult::Nothing),
        }
    }

    /// Advances a pending client operation. Passes the last result to the client's router, which decides whether to
    /// send a request, wait or finish.
    pub(crate) fn advance_operation(&mut self, client: usize, number: u64, last: LastResult<'_>) {
        let now = Time(self.now);
        let here = &mut self.clients[client];
        let Some(open) = here.open.get_mut(&number) else { return };
        open.request = None;
        if open.in_session && open.shard.is_none() {
            return self.find_shard(client, number);
        }

        let random = here.rng.u64(..);
        match open.attempt.next(&mut here.router, last, now, random) {
            Decision::Send { shard, .. }
                if open.in_session && open.shard != Some(shard) && !open.attempt.is_uncertain() =>
            {
                // The key moved to another shard, so restart in that shard's session. A write that may have been
                // applied keeps its session stamp instead.
                let open = here.close(number);
                let number = here.add(open);
                return self.in_session(client, number, shard);
            }
            Decision::Send { node, shard, epoch, answer_micros_max } => {
                let mut operation = open.operation.clone();
                if let Operation::Write { durability, .. } = &mut operation
                    && open.attempt.must_be_sync()
                {
                    *durability = Some(Durability::Sync);
                }
                if let Some(stamp) = stamp_of(&operation) {
                    let window = open.shard.and_then(|shard| here.windows.get(&(shard, stamp.session)));
                    let floor = window.expect("its sequence is open in its session's window").floor();
                    set_stamp(&mut operation, Some(SessionStamp { floor, ..stamp }));
                }

                let may_be_sent_again = open.in_session || written_key(&open.operation).is_none();
                let ends_at_silence = open.attempt.aborts_on_silence() && wait_micros(&operation) == 0;
                here.last_request += 1;
                let id = RequestId(here.last_request);
                open.request = Some(id);
                let request = Request { id, shard, epoch: Some(epoch), deadline: Time(0), operation };
                let remaining_micros = open.deadline.saturating_sub(self.now);
                let node = node.0 as usize - 1;
                here.requests.insert(id, (number, node));
                self.counts.attempts += 1;

                // A sessionless write is not resent after a timeout, so a short timeout would gain nothing.
                let times_out_early = self.plan.clients.answer_micros_max > 0 && may_be_sent_again && !self.quiet;
                let timeout = if times_out_early { self.plan.clients.answer_micros_max } else { u64::MAX };
                let waits = answer_micros_max.min(timeout) + wait_micros(&request.operation);
                self.queue.push(self.now + waits, Event::NoAnswer { client, request: id });
                if ends_at_silence {
                    self.queue.push(self.now + SILENCE_TIMEOUT_MICROS, Event::Silence { client, request: id });
                }
                self.send_request(client, node, request, remaining_micros);
            }
            Decision::Wait { micros } => {
                open.wakes += 1;
                let wake = open.wakes;
                self.queue.push(self.now + micros, Event::Wake { client, operation: number, wake });
            }
            Decision::Renew => self.renew(client, number),
            Decision::GiveUp(error) => self.give_up(client, number, error),
        }

        self.ask_for_map_if_wanted(client);
    }

    pub(crate) fn send_request(&mut self, client: usize, node: usize, request: Request, remaining_micros: u64) {
        let id = request.id;
        self.trace.log(self.now, || format!("c{client} -> n{} request {id} for shard {}", node + 1, request.shard));
        let end = self.machines.len() + client;
        match self.network.send(self.now, end, node, 0) {
            Delivery::Arrives(at, _) => {
                let held = if self.quiet { 0 } else { self.plan.clients.held_micros_max };
                let rng = &mut self.clients[client].rng;
                let prompt = self.plan.clients.prompt_percent;
                let held = if held > 0 && prompt > 0 && rng.u32(..100) < prompt { 0 } else { held };
                let at = at + if held > 0 { rng.u64(..=held) } else { 0 };

                if Self::may_be_duplicated(&request.operation)
                    && let Some(later) = self.network.draw_duplicate_delay()
                {
                    let request = Box::new(Request { id: RequestId(id.0 | DUPLICATE_BIT), ..request.clone() });
                    self.queue.push(at + later, Event::Request { client, node, request, remaining_micros });
                }
                let request = Box::new(request);
                self.queue.push(at, Event::Request { client, node, request, remaining_micros });
            }
            Delivery::Lost(Some(at)) => self.queue.push(at, Event::Broken { client, request: id, sent: true }),
            Delivery::Lost(None) => {}
        }
    }

    pub(crate) fn client_wake(&mut self, client: usize, operation: u64, wake: u64) {
        if self.clients[client].open.get(&operation).is_some_and(|open| open.wakes == wake) {
            self.advance_operation(client, operation, LastResult::Nothing);
        }
    }

    /// Handles a broken connection or a response timeout. Does nothing if the operation is no longer waiting for
    /// `request`.
    pub(crate) fn client_unanswered(&mut self, client: usize, request: RequestId, last: LastResult<'_>) {
        if request.0 & WATCHES != 0 {
            return self.watch_answered(request, Err(Error::unknown(ErrorKind::Timeout, "no answer came")));
        }
        let here = &mut self.clients[client];
        let Some((number, _)) = here.requests.remove(&request) else { return };
        if here.open.get(&number).is_some_and(|open| open.request == Some(request)) {
            let is_gone = matches!(last, LastResult::NodeDown | LastResult::ConnectionLost);
            self.advance_operation(client, number, last);
            if is_gone && self.plan.members.has_changes() {
                // As in production, refresh the map: the node may have been replaced or removed.
                self.ask_for_map(client);
            }
        }
    }

    pub(crate) fn client_answer(&mut self, client: usize, request: RequestId, result: Result<Answer, Error>) {
        if request.0 & WATCHES != 0 {
            return self.watch_answered(request, result);
        }
        let now = Time(self.now);
        let here = &mut self.clients[client];
        let Some((number, node)) = here.requests.remove(&request) else { return };
        here.last_contact.insert(node, self.now);
        let Some(open) = here.open.get_mut(&number).filter(|open| open.request == Some(request)) else { return };
        match result {
            Ok(answer) => {
                open.attempt.succeeded(&mut here.router, now);
                let open = here.close(number);
                self.succeeded(client, open, answer);
            }
            Err(error) => self.advance_operation(client, number, LastResult::Refused(&error)),
        }
    }

    fn succeeded(&mut self, client: usize, open: PendingOperation, answer: Answer) {
        let here = &mut self.clients[client];
        if let (Answer::SessionOpened(id), Some(shard)) = (&answer, open.shard) {
            return self.session_opened(client, shard, *id);
        }
        if let Some(number) = open.data {
            return self.data_answered(number, &open.operation, Ok(answer));
        }

        match (&answer, &open.operation) {
            (Answer::Got { entry, .. }, Operation::Get { key, .. }) => {
                let revision = entry.as_ref().map_or_default(|entry| entry.revision);
                here.workload.record_revision(key, revision);
            }
            (Answer::Written { revision, .. }, Operation::Write { write, .. }) => {
                here.workload.record_revision(&write.key, *revision);
            }
            (Answer::Accepted { token }, _) if here.rng.u32(..100) < DURABILITY_CHECK_PERCENT => {
                here.tokens.push(*token);
            }
            _ => {}
        }

        let recorded_answer = record::answer(&answer);
        self.record_answer(client, &open, recorded_answer);
    }

    fn give_up(&mut self, client: usize, number: u64, error: Error) {
        let here = &mut self.clients[client];
        let open = here.close(number);
        match (open.shard, &open.operation) {
            (Some(shard), Operation::OpenSession(..)) => self.session_not_opened(client, shard),
            (Some(shard), operation) if error.kind() == ErrorKind::SessionExpired => {
                self.expired(client, shard, stamp_of(operation));
                self.failed(client, &open, &error);
            }
            _ => self.failed(client, &open, &error),
        }
    }

    pub(crate) fn failed(&mut self, client: usize, open: &PendingOperation, error: &Error) {
        if let Some(number) = open.data {
            return self.data_answered(number, &open.operation, Err(error.clone()));
        }

        if error.kind() == ErrorKind::Invalid {
            let what = format!("{:?} failed: {error}", open.operation);
            self.fail("who keeps to the rules is not told otherwise", what);
        }

        if let (Some(uncertain_max), Some(key)) = (open.must_succeed, written_key(&open.operation)) {
            // If a shard retains few sessions, the outcome may legitimately be unknown. The next write gets a known
            // outcome.
            let expired = error.kind() == ErrorKind::SessionExpired;
            // A leader steps down if it only now detects that the faults corrupted its files. A sessionless write is
            // never retried, so its outcome is then legitimately unknown, and the caller may write again.
            let uncertain = uncertain_max > 0 && !open.in_session && error.outcome() == Outcome::Unknown;
            // A sessionless write has its own short timeout. It is not the shard's fault if the write was not applied
            // in that time.
            let short =
                !open.in_session && error.outcome() == Outcome::NotApplied && error.kind() != ErrorKind::Invalid;
            let short = short && self.now < open.deadline.saturating_sub(SESSIONLESS_TIMEOUT_MICROS);

            if expired || uncertain || short {
                let uncertain_max = uncertain_max - u32::from(uncertain);
                let key = key.clone();
                let deadline = open.deadline;
                self.record_answer(client, open, record::failure(error));
                return self.retry_final_put(client, key, deadline, uncertain_max);
            }
        }

        if open.must_succeed.is_some() {
            let what = format!("{:?} failed: {error}", open.operation);
            self.fail("in quiet, every shard takes writes and answers reads", what);
        }
        self.record_answer(client, open, record::failure(error));
    }

    fn record_answer(&mut self, client: usize, open: &PendingOperation, recorded_answer: history::Answer) {
        let Some(recorded) = open.recorded else { return };
        self.record_latency(open, &recorded_answer);
        let key = (record::operation_label(&open.operation), record::result_label(&recorded_answer));
        if let Operation::Write { write, .. } = &open.operation {
            self.keys.record_write(&write.key, &recorded_answer);
        }
        *self.counts.operations.entry(key).or_default() += 1;
        self.trace.record([self.now, client as u64, recorded]);
        self.trace.log(self.now, || format!("c{client} is told {recorded}: {recorded_answer:?}"));
        let moment = self.observer.own_moment();
        self.observer.history.complete(recorded, recorded_answer, moment);
    }
}

impl Client {
    /// Describes the client's oldest open operation, for use in failure messages.
    pub(crate) fn first_open(&self) -> String {
        self.open.values().next().map_or_default(|open| format!("{:?}", open.operation))
    }

    pub(crate) fn add(&mut self, open: PendingOperation) -> u64 {
        self.operations += 1;
        self.open.insert(self.operations, open);
        self.operations
    }

    /// Removes a finished operation and releases its sequence number in its session.
    pub(crate) fn close(&mut self, number: u64) -> PendingOperation {
        let open = self.open.remove(&number).expect("an operation ends once");
        if let (Some(shard), Some(stamp)) = (open.shard, stamp_of(&open.operation))
            && let Some(window) = self.windows.get_mut(&(shard, stamp.session))
        {
            window.close(stamp.sequence);
        }
        open
    }
}
