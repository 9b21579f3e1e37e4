//! Runs the nodes' event loop turns, performs their outputs and delivers messages between nodes.

use kv_core::{
    checkpoint::job::CheckpointJob,
    error::Error,
    identity::Admission,
    io::{Input, Notice, Operation, Output, Request},
    level::Level,
    message::PeerMessage,
    types::NodeId,
};

use super::{
    machine::LANES,
    network::{Connection, Delivery},
    tape::TapeEvent,
};
use crate::simulator::world::{Event, World};

impl World {
    /// Queues an input for a node's next event loop turn. If the inbox is full, a request is rejected, and a peer
    /// message is lost as if the node had stopped reading the connection.
    pub(crate) fn enqueue_input(&mut self, node: usize, input: Input) {
        let machine = &mut self.machines[node];
        let start = machine.start;
        let local = machine.clock.at(self.now);
        let Some(process) = &mut machine.process else { return };

        match &input {
            Input::Peer { .. } if !process.inbox.has_capacity_for_peers() => return,
            Input::Peer { message, .. } => process.inbox.push_peer(message.estimated_bytes(), input),
            Input::Request(request) if !process.inbox.has_capacity_for_requests(1) => {
                process.busy_until = process.busy_until.max(self.now) + self.plan.refuse_micros;
                return self.reply(node, request.id, Err(overloaded()));
            }
            Input::Request(request) => {
                let deadline = request.deadline;
                let bytes = request_bytes(request);
                process.inbox.push_request(local, deadline, bytes, input);
            }
            _ => process.inbox.push(input),
        }

        if !process.turn_scheduled {
            process.turn_scheduled = true;
            let at = self.now.max(process.busy_until);
            self.queue.push(at, Event::Turn { node, start });
        }
    }

    pub(crate) fn turn(&mut self, node: usize, start: u64) {
        if !self.is_current(node, start) || self.defer_if_paused(node, Event::Turn { node, start }) {
            return;
        }

        let local = self.machines[node].clock.at(self.now);
        let process = self.machines[node].process.as_mut().expect("the process is current");
        if process.holds {
            return;
        }
        if process.busy_until > self.now {
            let at = process.busy_until;
            return self.queue.push(at, Event::Turn { node, start });
        }

        self.machines[node].last_turn = (self.now, local);
        let process = self.machines[node].process.as_mut().expect("the process is current");
        let mut inputs = std::mem::take(&mut self.inputs);
        let mut outputs = std::mem::take(&mut self.outputs);
        let mut late = Vec::new();
        process.inbox.take(local, &mut inputs, &mut late);
        self.watch_pins(node, &inputs);

        let process = self.machines[node].process.as_mut().expect("the process is current");
        let count = inputs.len();
        let refused = late.len() as u64 * self.plan.refuse_micros;
        let panicked = process.turn(local, &mut inputs, &mut outputs).err();
        let waited = process.store.end_turn();
        inputs.clear();
        self.inputs = inputs;

        // The inbox set aside the requests that waited too long. Reject them without passing them to the node.
        outputs.extend(late.into_iter().filter_map(|input| match input {
            Input::Request(request) => Some(Output::Reply { request: request.id, result: Err(overloaded()) }),
            _ => None,
        }));

        let costs = self.plan.costs;
        process.busy_until = self.now + costs.turn_micros + count as u64 * costs.input_micros + refused;
        process.busy_micros += process.busy_until - self.now;
        process.turn_scheduled = !process.inbox.is_empty() || process.node.has_more();
        if process.turn_scheduled {
            let at = process.busy_until;
            self.queue.push(at, Event::Turn { node, start });
        }

        self.counts.turns += 1;
        self.trace.record([self.now, node as u64, count as u64, outputs.len() as u64]);
        if let Some(message) = panicked {
            self.fail("no node panics", format!("node {} panicked in a turn: {message}", node + 1));
        }
        if let Err(what) = waited {
            self.fail("no turn waits for the disk", format!("node {} {what}", node + 1));
        }

        // A process can be paused between a turn and its outputs, which then take effect late.
        if self.pauses_in_turn(node, start) {
            let process = self.machines[node].process.as_mut().expect("it just took a turn");
            process.held = std::mem::take(&mut outputs);
            process.holds = true;
            return;
        }

        self.observe_turn(node, &outputs);
        if self.tape.is_some() {
            self.observe_digests(node);
        }
        self.perform(node, &mut outputs);
        self.outputs = outputs;
    }

    pub(crate) fn perform(&mut self, node: usize, outputs: &mut Vec<Output>) {
        let mut new_map = None;
        let mut new_users = None;
        let start = self.machines[node].start;
        for output in outputs.drain(..) {
            self.watch_cuts(node, &output);
            match output {
                Output::Send { to, message } => {
                    let slot = (to.0 as usize - 1) * LANES + message.lane() as usize;
                    self.envelopes[slot].push(message);
                }
                Output::LogBatch(batch) => {
                    let process = self.machines[node].process.as_mut().expect("it just took a turn");
                    process.writing = Some(batch);
                    process.writing_since = self.now;
                    self.schedule_log(node);
                }
                Output::Checkpoint(job) => {
                    if let CheckpointJob::Write { table, .. } = &*job {
                        self.data.frozen(table);
                    }
                    self.machines[node].process.as_mut().expect("it just took a turn").submit(*job);
                    self.schedule_step(node);
                }
                Output::Fetch(fetch) => self.schedule_fetch(node, fetch),
                Output::Reply { request, result } => self.reply(node, request, result),
                Output::MapChanged(map) => new_map = Some(map),
                Output::EnforceUsers(_) => self.check_users(node),
                Output::StoreUsers(users) => new_users = Some(users),
                Output::RequireLevel(level) => self.require_level(node, level),
                Output::Notice(notice) => self.notice(node, &notice),
            }
        }

        // A turn's messages for the same peer and lane travel in one envelope, and are delivered or lost together.
        for to in 0..self.machines.len() {
            for lane in 0..LANES {
                if !self.envelopes[to * LANES + lane].is_empty() {
                    let empty = self.spare.pop().unwrap_or_default();
                    let messages = std::mem::replace(&mut self.envelopes[to * LANES + lane], empty);
                    self.send(node, to, lane, messages);
                }
            }
        }

        if let Some(map) = new_map {
            self.store_new_map(node, &map);
        }
        if let Some(users) = new_users {
            self.store_users(node, start, users);
        }
    }

    pub(crate) fn notice(&mut self, node: usize, notice: &Notice) {
        self.trace.log(self.now, || format!("n{} {notice:?}", node + 1));
        match notice {
            Notice::StateLost { shard, .. } => {
                self.counts.states_lost += 1;
                self.trace.mark(self.now, Some(node), || format!("loses its state of s{shard}"));
                self.record_on_tape(node, || TapeEvent::StateLost(*shard));
            }
            Notice::Verified { shard, .. } => {
                self.machines[node].process.iter_mut().for_each(|process| process.unverified.push(*shard));
                self.record_verifications(node);
                self.record_on_tape(node, || TapeEvent::Verified(*shard));
            }

            Notice::Quarantined { shard, reason } => {
                self.counts.quarantines += 1;
                let what = format!("node {} took shard {shard} out of service: {reason}", node + 1);
                self.fail("no replica has to leave its group", what);
            }
            Notice::RolledBack { shard, .. } if !self.is_rolled_back(node) => {
                let what = format!("node {} takes its disk for an older copy, because of shard {shard}", node + 1);
                self.fail("a node ends only for a reason", what);
            }
            Notice::Slow(reason) => {
                self.counts.turned_slow += 1;
                self.trace.mark(self.now, Some(node), || format!("is slow: {reason}"));
            }

            Notice::ReplicaCreated { shard, .. } => {
                self.counts.replicas_created += 1;
                self.trace.mark(self.now, Some(node), || format!("gets a replica of s{shard}"));
            }
            Notice::ReplicaRemoved { shard, replica } => {
                self.counts.replicas_removed += 1;
                self.trace.mark(self.now, Some(node), || format!("gives up its replica of s{shard}"));
                self.divergence.forget(node, *shard);
                self.injector.atlas.forget_files(node, *shard, *replica);
            }
            _ => {}
        }
    }

    pub(crate) fn send(&mut self, from: usize, to: usize, lane: usize, mut messages: Vec<PeerMessage>) {
        self.filter_stale_leader_messages(from, to, &mut messages);
        self.network.drop_oversized(from, to, &mut messages);
        if messages.is_empty() {
            return self.spare.push(messages);
        }

        if self.trace.is_logging() {
            for message in &messages {
                self.trace.log(self.now, || {
                    format!("n{} -> n{} {}", from + 1, to + 1, crate::simulator::report::summarize_message(message))
                });
            }
        }
        self.counts.messages += messages.len() as u64;

        let build = self.machines[to].build;
        let delivery = self.network.send(self.now, from, to, lane);
        match delivery {
            Delivery::Arrives(at, again) => {
                self.trace.record([at, messages.len() as u64]);
                let connection = self.connection(from, to);
                if let Some(again) = again {
                    let messages = messages.clone();
                    let connection = connection.clone();
                    self.queue.push(again, Event::Envelope { from, to, build, messages, connection });
                }
                self.queue.push(at, Event::Envelope { from, to, build, messages, connection });
            }
            Delivery::Lost(Some(at)) => {
                let start = self.machines[from].start;
                self.queue.push(at, Event::Undelivered { node: from, start, to });
            }
            Delivery::Lost(None) => {}
        }
    }

    pub(crate) fn arrive(
        &mut self,
        from: usize,
        to: usize,
        build: Level,
        mut messages: Vec<PeerMessage>,
        on: Option<Connection>,
    ) {
        let has_handshake = on.is_none_or(|connection| {
            self.is_introduction_accepted(from, to) && self.admit(from, to, &connection) == Some(Admission::Member)
        });
        let is_accepted = has_handshake && self.machines[to].build == build && self.admits_peer(from, to);
        if self.machines[to].process.is_none() || !is_accepted {
            let start = self.machines[from].start;
            let at = self.now + self.plan.links.delay_micros_min;
            self.queue.push(at, Event::Undelivered { node: from, start, to });
            return;
        }

        for mute in &self.mutes {
            messages.retain(|message| !mute.drops(from, to, message));
        }
        for message in messages.drain(..) {
            self.check_readable(from, to, &message);
            self.schedule_cut_fault(from, to, &message);
            self.enqueue_input(to, Input::Peer { from: NodeId(from as u64 + 1), message });
        }
        self.spare.push(messages);
    }
}

/// Returns the error for a request that was rejected by a full inbox or waited in the inbox for too long.
fn overloaded() -> Error {
    Error::overloaded("the node has too many requests waiting", 50)
}

/// Estimates the size of a request in bytes, in the same way as the server.
fn request_bytes(request: &Request) -> usize {
    match &request.operation {
        operation @ (Operation::Write { .. } | Operation::Transact(_)) => 64 + operation.bytes(),
        _ => 64,
    }
}
