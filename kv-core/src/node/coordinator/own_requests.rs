//! Requests that the node gives to its own replicas: steps, and the opening of its own sessions.
//!
//! They take the same way as the request of a client, under a number of the node's own. So their replies appear among
//! the outputs of a turn, and the node takes them out again before the turn ends.

use std::collections::BTreeMap;

use crate::{
    model::{
        error::Error,
        types::{NodeId, RequestId, ShardId},
    },
    node::local_shards::LocalShards,
    turn::{
        Context,
        io::{Answer, Operation, Output, Request},
    },
};

/// A replica has so many microseconds for the step of another node.
pub(super) const PEER_STEP_TIMEOUT_MICROS: u64 = 5_000_000;

/// The party that waits for the reply of a replica here.
#[derive(Clone, Copy)]
pub(super) enum Requester {
    /// The step that this node sends under this number.
    Step(u64),
    /// A peer, with its number for the step.
    Peer(NodeId, u64),
    /// The transactions that wait for the node's session in this shard.
    Session(ShardId),
}

/// The node's own requests, until their replies are handled.
#[derive(Default)]
pub(super) struct OwnRequests {
    waiting: BTreeMap<RequestId, Requester>,
    submitted: u64,
    replies: Vec<(Requester, Result<Answer, Error>)>,
}

impl OwnRequests {
    /// Gives a replica here a request, which it must answer within so many microseconds.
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
        match shards.peers.check_operation(&operation, cx.map.map()) {
            Ok(()) => {
                shards.submit(Request { id, shard, epoch: None, deadline: cx.now.plus_micros(micros), operation }, cx)
            }
            Err(error) => cx.reply(id, Err(error)),
        }
    }

    /// The number of requests since the start.
    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    /// Takes the replies out of the outputs, from the output `first` on.
    #[inline]
    pub(super) fn take_replies(&mut self, first: usize, outputs: &mut Vec<Output>) {
        if self.waiting.is_empty() {
            return;
        }
        let is_own = |output: &mut Output| matches!(output, Output::Reply { request, .. } if request.is_of_node());
        for output in outputs.extract_if(first.., is_own) {
            if let Output::Reply { request, result } = output {
                self.replies.extend(self.waiting.remove(&request).map(|requester| (requester, result)));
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
