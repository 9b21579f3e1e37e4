//! Routes a snapshot request to a specific node. Only that node can serve the request, so there is no failover.

use std::time::Duration;

use kv_core::{
    error::{Error, ErrorKind, Outcome, RETRY_SOON_MS},
    io::{Answer, Operation, Request, SnapshotRequest},
    snapshot::{Loss, SnapshotAnswer},
    types::{Epoch, NodeId, RequestId, ShardId, Time, UserId},
};
use kv_proto::{convert::snapshot_answer_from_wire, limits::DEADLINE_MAX, v1};
use tokio::time::sleep;

use crate::{
    api::gateway::{Gateway, relay::RemoteOperation, route::Reply},
    convert::snapshot_request_to_wire,
    support::clock,
};

/// A snapshot counts as lost if one of its nodes stays unreachable for this many microseconds.
const UNREACHABLE_MICROS_MAX: u64 = 3_000_000;
/// Minimum time in microseconds that a call must have tried to reach a snapshot's node before it may report the
/// snapshot as lost. A call with a shorter deadline can't distinguish a dead node from one that is still connecting.
const UNREACHABLE_MICROS_MIN: u64 = 1_000_000;

/// Sends a user's snapshot requests to specific nodes, retrying until a deadline. The requests must already be
/// authorized and rate-limited.
#[derive(Clone)]
pub(crate) struct SnapshotRoute {
    pub(super) gateway: Gateway,
    pub(super) user: UserId,
    pub(super) deadline: Time,
}

/// A node's response to a snapshot request: either the snapshot's state or the result of a read.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
pub(super) enum SnapshotReply {
    State(SnapshotAnswer),
    Read(Reply),
}

impl SnapshotRoute {
    /// Creates a route whose deadline is `timeout` from now, capped at [`DEADLINE_MAX`].
    pub(crate) fn new(gateway: &Gateway, user: UserId, timeout: Duration) -> Self {
        let deadline = clock::now().plus_micros(timeout.min(DEADLINE_MAX).as_micros() as u64);
        Self { gateway: gateway.clone(), user, deadline }
    }

    /// Sends a request to `node`, which either coordinates a snapshot or holds the snapshot's data for one shard.
    /// Retries until the deadline. Reports the snapshot as lost if the node was removed from the cluster or stays
    /// unreachable.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        shard: ShardId,
        request: SnapshotRequest,
    ) -> Result<SnapshotReply, Error> {
        let shared = &self.gateway.shared;
        let is_remote = node != shared.identity.node();
        if shared.view.known_map()?.node(node).is_none() {
            return Ok(SnapshotReply::State(SnapshotAnswer::Lost(Loss::Unknown)));
        }
        if is_remote && self.gateway.is_local_only {
            let message = format!("the snapshot needs node {node}; leave kv-here-only out");
            return Err(Error::not_applied(ErrorKind::NotLeader, message));
        }

        let began = clock::now();
        let mut unreachable_since = None;
        loop {
            let error = match self.ask_once(node, shard, None, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error.with_outcome(Outcome::NotApplied),
            };
            let is_unreachable = match error.kind() {
                ErrorKind::NoQuorum | ErrorKind::Timeout => is_remote && !shared.peering.starts.is_connected(node),
                ErrorKind::Overloaded => false,
                _ => return Err(error),
            };

            let now = clock::now();
            let backoff_micros = error.retry_after_ms().unwrap_or(RETRY_SOON_MS).clamp(1, 1_000) * 1_000;
            let is_last = now.plus_micros(backoff_micros) >= self.deadline;
            unreachable_since = is_unreachable.then(|| unreachable_since.unwrap_or(now));
            let is_gone = |since| {
                now.micros_since(since) >= UNREACHABLE_MICROS_MAX
                    || (is_last && now.micros_since(began) >= UNREACHABLE_MICROS_MIN)
            };
            if unreachable_since.is_some_and(is_gone) {
                return Ok(SnapshotReply::State(SnapshotAnswer::Lost(Loss::Silence)));
            }
            if is_last {
                return Err(error);
            }
            sleep(Duration::from_micros(backoff_micros)).await;
        }
    }

    /// Sends the request to `node` once, relaying it through a third node if `node` is unreachable.
    pub(super) async fn ask_once(
        &self,
        node: NodeId,
        shard: ShardId,
        epoch: Option<Epoch>,
        request: SnapshotRequest,
    ) -> Result<SnapshotReply, Error> {
        let shared = &self.gateway.shared;
        if node == shared.identity.node() {
            let operation = Operation::Snapshot(Box::new(request));
            let request = Request { id: RequestId(0), shard, epoch, deadline: self.deadline, operation };
            return Ok(match shared.inbox.call(request).await? {
                Answer::Snapshot(answer) => SnapshotReply::State(*answer),
                read => SnapshotReply::Read(Reply::Local(read)),
            });
        }

        let call = snapshot_request_to_wire(&request);
        let forwarder = self.gateway.forwarder(&call);
        let timeout = Duration::from_micros(self.deadline.micros_since(clock::now()));
        let remote = RemoteOperation { to: node, shard, user: self.user, call, timeout, fails_if_unresponsive: false };
        match remote.send(epoch.unwrap_or(Epoch(0)), shared, forwarder).await? {
            v1::result::Result::Snapshot(state) => snapshot_answer_from_wire(state).map(SnapshotReply::State),
            read => Ok(SnapshotReply::Read(Reply::Remote(read))),
        }
    }
}
