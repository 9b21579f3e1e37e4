//! Internal requests that a node submits to its own replicas, either to apply two-phase commit steps or to open the
//! node's own sessions.
//!
//! They follow the same path as client requests, but use ids from a range reserved for the node. Their replies
//! therefore appear in the outputs of an event loop turn, from which the node removes them before the turn ends.

use std::collections::BTreeMap;

use crate::{
    model::{
        command::two_phase::StepAnswer,
        error::Error,
        types::{NodeId, RequestId, ShardId},
    },
    node::local_shards::LocalShards,
    turn::{
        Context,
        io::{Answer, Operation, Output, Request},
    },
};

/// The timeout for handling a two-phase commit step from another node, in microseconds.
pub(super) const PEER_STEP_TIMEOUT_MICROS: u64 = 5_000_000;

/// The origin of an internal request, which determines where the local replica's reply is delivered.
#[derive(Clone, Copy)]
pub(super) enum Requester {
    /// The request is a two-phase commit step that this node sent, identified by the given number.
    Step(u64),
    /// The request is a two-phase commit step from the given peer, which identifies it by the given number.
    Peer(NodeId, u64),
    /// The transactions that are waiting for the node to open its session in the given shard.
    Session(ShardId),
}

/// Tracks a node's internal requests to its own replicas, from submission until their replies are handled.
#[derive(Default)]
pub(super) struct OwnRequests {
    waiting: BTreeMap<RequestId, Requester>,
    submitted: u64,
    replies: Vec<(Requester, Result<Answer, Error>)>,
}

impl OwnRequests {
    /// Submits `operation` to the local replica of `shard` on behalf of `requester`, with a timeout of `micros`
    /// microseconds.
    pub(super) fn submit(
        &mut self,
        requester: Requester,
        shard: ShardId,
        operation: Operation,
        micros: u64,
        shards: &mut LocalShards<'_>,
        cx: &mut Context<'_>,
    ) {
        self.submitted += 1;
        let id = RequestId::of_node(self.submitted);
        self.waiting.insert(id, requester);
        shards.submit(Request { id, shard, epoch: None, deadline: cx.now.plus_micros(micros), operation }, cx);
    }

    /// Returns the number of internal requests submitted since the node started.
    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    /// Moves the replies to internal requests from `outputs[first..]` into the reply queue.
    #[inline]
    pub(super) fn take_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        if self.waiting.is_empty() {
            return;
        }
        let is_own = |output: &mut Output| matches!(output, Output::Reply { request, .. } if request.is_of_node());
        for output in outputs.extract_if(first.., is_own) {
            if let Output::Reply { request, result } = output {
                let is_final = !matches!(&result, Ok(Answer::Stepped(answer)) if **answer == StepAnswer::Admitted);
                let requester =
                    if is_final { self.waiting.remove(&request) } else { self.waiting.get(&request).copied() };
                self.replies.extend(requester.map(|requester| (requester, result)));
            }
        }
    }

    pub(super) fn has_replies(&self) -> bool {
        !self.replies.is_empty()
    }

    pub(super) fn drain_replies(&mut self) -> Vec<(Requester, Result<Answer, Error>)> {
        std::mem::take(&mut self.replies)
    }
}
