//! Callers that are connected directly to one node, so that requests and responses arrive instantly.
//!
//! Ordinary clients reach a shard through the network, a shard map and a router, so they rarely contact a node
//! immediately after another node acknowledged a write. Direct callers do. Nothing is delayed or lost between them and
//! the node, so a read starts at the earliest time at which a consistency guarantee applies to it.
//!
//! *Never produced*: retried or duplicated requests; session writes, conditional writes or asynchronous writes
//! (ordinary clients produce all of these). If the node's process exits, its direct callers get no response.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::{
    command::{Action, Condition, Write},
    error::Error,
    io::{Answer, Consistency, Input, Operation, Request},
    types::{Durability, Key, RequestId, ShardId, Time, Value},
};

use super::record;
use crate::simulator::world::{World, cluster::requests::DIRECT_CALLERS};

/// Timeout for a request that is sent directly to a node, bypassing the simulated network, in microseconds.
const DEADLINE_MICROS: u64 = 1_000_000;

/// The pending requests that the simulator sent directly to a node, bypassing the simulated network.
#[derive(Debug, Default)]
pub(crate) struct DirectCallers {
    request_count: u64,
    pending: BTreeMap<RequestId, PendingCall>,
}

#[derive(Debug)]
struct PendingCall {
    episode: u64,
    recorded: u64,
    operation: Operation,
}

impl World {
    /// Sends a linearizable read of `key` directly to a possibly stale leader, bypassing the network. Used by
    /// [`crate::simulator::world::faults::deposed_leaders`].
    pub(crate) fn read_directly(&mut self, node: usize, shard: ShardId, key: Key, episode: u64) {
        self.ask_directly(node, shard, Operation::Get { key, consistency: Consistency::Linearizable }, episode);
    }

    /// Sends a write of a unique value to `key` directly to the node, bypassing the network.
    pub(crate) fn write_directly(&mut self, node: usize, shard: ShardId, key: Key, episode: u64) {
        let value = Bytes::from(format!("b{}.", self.direct_callers.request_count));
        let action = Action::Put(Value::new(value).expect("a short value is a value"));
        let write = Write { key, action, condition: Condition::Always, return_previous: false, session: None };
        self.ask_directly(node, shard, Operation::Write { write, durability: Some(Durability::Sync) }, episode);
    }

    fn ask_directly(&mut self, node: usize, shard: ShardId, operation: Operation, episode: u64) {
        let now = self.now;
        let client = self.clients.len() + usize::from(matches!(operation, Operation::Write { .. }));
        let machine = &mut self.machines[node];
        let Some(process) = &mut machine.process else { return };
        self.direct_callers.request_count += 1;
        let id = RequestId(DIRECT_CALLERS | self.direct_callers.request_count);
        let deadline = Time(machine.clock.at(now).0 + DEADLINE_MICROS);
        process.serving.insert(id, (client, shard, operation.clone(), now));
        let call = record::call(&operation, self.plan.slow_ppm_max(), self.plan.operated.async_by_default);
        let moment = self.observer.own_moment();
        let recorded = self.observer.history.invoke(client as u64, call, moment);
        self.trace.record([now, id.0, recorded]);
        self.trace.log(now, || format!("beside n{} {recorded} is asked as {id}: {operation:?}", node + 1));
        self.direct_callers.pending.insert(id, PendingCall { episode, recorded, operation: operation.clone() });
        self.enqueue_input(node, Input::Request(Request { id, shard, epoch: None, deadline, operation }));
    }

    /// Records in the client history the response to a request that was sent directly to a node, bypassing the
    /// simulated network.
    pub(crate) fn answered_directly(&mut self, request: RequestId, result: Result<Answer, Error>) {
        let pending = self.direct_callers.pending.remove(&request);
        let PendingCall { episode, recorded, operation } = pending.expect("a direct caller's request is answered once");
        let recorded_answer = match &result {
            Ok(answer) => record::answer(answer),
            Err(error) => record::failure(error),
        };
        *self
            .counts
            .operations
            .entry((record::operation_label(&operation), record::result_label(&recorded_answer)))
            .or_default() += 1;
        self.record_episode_answer(episode, &operation, &recorded_answer);
        let moment = self.observer.own_moment();
        self.observer.history.complete(recorded, recorded_answer, moment);
    }
}
