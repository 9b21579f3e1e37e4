//! Delivers client requests to nodes and sends the responses back.

use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Input, Operation, Request},
    types::{NodeId, RequestId, ShardId, Time},
};

use super::network::Delivery;
use crate::simulator::world::{Event, World};

/// Start of the id range for requests that the simulator itself issues.
const OWN_REQUESTS: u64 = 1 << 60;

/// Bit that is set in the request ids of watches.
pub(crate) const WATCHES: u64 = 1 << 57;
/// Bit that is set in the ids of requests that are sent directly to a node, bypassing the simulated network.
pub(crate) const DIRECT_CALLERS: u64 = 1 << 58;
/// Bit that is set in the id of a request's duplicate, so that the response to the duplicate can be dropped.
pub(crate) const DUPLICATE_BIT: u64 = 1 << 59;

impl World {
    pub(crate) fn request(&mut self, client: usize, node: usize, mut request: Request, remaining_micros: u64) {
        let machine = &mut self.machines[node];
        let Some(process) = &mut machine.process else {
            // The connection attempt fails, and the client is notified after a delay.
            let after = self.plan.links.delay_micros_min;
            self.queue.push(self.now + after, Event::Broken { client, request: request.id, sent: false });
            return;
        };
        request.deadline = Time(machine.clock.at(self.now).0 + remaining_micros);
        process.serving.insert(request.id, (client, request.shard, request.operation.clone(), self.now));
        self.trace.record([self.now, request.id.0, request.shard.0]);
        self.enqueue_input(node, Input::Request(request));
    }

    pub(crate) fn reply(&mut self, node: usize, request: RequestId, mut result: Result<Answer, Error>) {
        if let Some(answer) = self.awaited.get_mut(&request) {
            *answer = Some(result);
            return;
        }
        if self.backups.awaits(request) {
            return self.backup_answered(request, result);
        }
        if self.readers.awaits(request) {
            return self.reader_answered(request, result);
        }
        if request.0 >= OWN_REQUESTS {
            return self.operation_answered(node, request, result);
        }

        let process = self.machines[node].process.as_mut().expect("it just took a turn");
        let Some((client, shard, operation, _)) = process.serving.remove(&request) else {
            let what = format!("node {} answered request {request} twice, or without being asked", node + 1);
            self.fail("each request is answered once", what);
            return;
        };
        if self.divergence.is_altered(node, shard) {
            // This replica's state may be wrong, and no node can detect that yet, so drop its response.
            return;
        }

        if matches!(result, Ok(Answer::Written { .. })) {
            self.written_at.insert(shard, self.now);
        }
        if let (Operation::Write { .. }, Err(error)) = (&operation, &result)
            && error.kind() == ErrorKind::Overloaded
        {
            self.overloaded_writes.insert((node, shard), error.clone());
        }
        self.trace.record([self.now, request.0, u64::from(result.is_ok())]);
        self.trace.log(self.now, || format!("n{} answers {request}: {result:?}", node + 1));
        if request.0 & DUPLICATE_BIT != 0 {
            return;
        }

        if let Ok(Answer::Got { age_micros: Some(age), .. }) = &mut result {
            // Convert the age from the node's clock to simulated time.
            let machine = &self.machines[node];
            *age = if *age == 0 { 0 } else { machine.last_turn.0 - machine.micros_before_turn(*age) };
        }
        if request.0 & DIRECT_CALLERS != 0 {
            return self.answered_directly(request, result);
        }

        self.push_map(client, node);
        if let Delivery::Arrives(at, _) = self.network.send(self.now, node, self.machines.len() + client, 0) {
            if let Some(later) = self.network.draw_duplicate_delay() {
                self.queue.push(at + later, Event::Reply { client, request, result: Box::new(result.clone()) });
            }
            self.queue.push(at, Event::Reply { client, request, result: Box::new(result) });
        }
    }

    /// Sends `node` a request to transfer the leadership of `shard` to `to`, as an operator would.
    pub(crate) fn ask_for_transfer(&mut self, node: usize, shard: ShardId, to: NodeId) {
        self.ask_for(node, shard, Operation::TransferLeader { to });
    }

    /// Sends a request on behalf of the simulator itself. It is not recorded in the history.
    pub(crate) fn ask_for(&mut self, node: usize, shard: ShardId, operation: Operation) {
        let id = self.next_own_request();
        self.ask_as(id, node, shard, operation);
    }

    /// Sends a request on behalf of the simulator itself, and keeps the response for [`Self::take_answer`].
    pub(crate) fn ask_for_answer(&mut self, node: usize, shard: ShardId, operation: Operation) -> RequestId {
        let id = self.next_own_request();
        self.awaited.insert(id, None);
        self.ask_as(id, node, shard, operation);
        id
    }

    /// Removes and returns the response to one of the simulator's own requests, or `None` if it has not arrived yet.
    pub(crate) fn take_answer(&mut self, id: RequestId) -> Option<Result<Answer, Error>> {
        let answer = self.awaited.get_mut(&id)?.take()?;
        self.awaited.remove(&id);
        Some(answer)
    }

    /// Allocates an id for a request that the simulator itself issues.
    pub(crate) fn next_own_request(&mut self) -> RequestId {
        self.own_requests += 1;
        RequestId(OWN_REQUESTS + self.own_requests)
    }

    /// Sends a request with the given id on behalf of the simulator itself.
    pub(crate) fn ask_as(&mut self, id: RequestId, node: usize, shard: ShardId, operation: Operation) {
        let deadline = Time(self.machines[node].clock.at(self.now).0 + 1_000_000);
        self.enqueue_input(node, Input::Request(Request { id, shard, epoch: None, deadline, operation }));
    }
}
