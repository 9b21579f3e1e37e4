//! Sends admin operations as unary calls to a shard's leader, with the same retry logic as key operations.
//!
//! These operations are rare, so each call opens its own connection.

use std::sync::Arc;

use kv_core::{
    router::{Destination, OperationKind},
    shard_map::Standing,
    types::{Epoch, META_SHARD, NodeId, ShardId},
};
use kv_proto::{
    convert::standing_to_wire,
    v1::{self, cluster_client::ClusterClient},
};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Status, transport::Channel};

use super::{Execution, Failure, Next, PlannedAttempt, RESPONSE_TIMEOUT_MIN};
use crate::{
    model::error::{Error, ErrorKind, Result},
    net::{cluster::Cluster, convert, dial::dialer::Dialer},
};

/// An admin operation, such as a shard split or a leadership transfer.
#[derive(Clone, Debug)]
pub(crate) enum AdminOperation {
    /// Changes a node's member state.
    SetMemberState { node: NodeId, standing: Standing },
    /// Sets the nodes that should hold a shard's replicas, the first of which is the preferred leader. `epoch` is the
    /// version of the shard's entry in the shard map that this plan is based on.
    Plan { shard: ShardId, epoch: Epoch, nodes: Vec<NodeId> },
    /// Splits a shard, provided that its entry in the shard map is still at version `epoch`.
    Split { shard: ShardId, epoch: Epoch },
    /// Enables automatic node replacement and shard splitting in a cluster that was upgraded from release 0.1.0.
    Accept,
    /// Transfers a shard's leadership to the node `to`.
    TransferLeadership { shard: ShardId, to: NodeId },
}

impl AdminOperation {
    /// Returns the shard whose leader handles the operation.
    fn shard(&self) -> ShardId {
        match self {
            Self::SetMemberState { .. } | Self::Plan { .. } | Self::Split { .. } | Self::Accept => META_SHARD,
            Self::TransferLeadership { shard, .. } => *shard,
        }
    }

    /// Returns the kind that tells the router whether it may resend the operation after an unknown outcome.
    fn kind(&self) -> OperationKind {
        match self {
            // If a retry reported success, the first attempt could still arrive and override a later change.
            Self::SetMemberState { .. } | Self::Plan { .. } => OperationKind::Write,
            // A late duplicate is harmless. The router resends a `SessionWrite`, although no session is used here.
            Self::Split { .. } | Self::Accept | Self::TransferLeadership { .. } => OperationKind::SessionWrite,
        }
    }

    /// Sends the operation with `until` as its gRPC deadline, so that the node doesn't execute it after the caller has
    /// given up.
    async fn send(&self, dialer: &Dialer, channel: Channel, until: Instant) -> std::result::Result<(), Status> {
        fn request<M>(dialer: &Dialer, message: M, until: Instant) -> Request<M> {
            let mut request = dialer.request(message);
            request.set_timeout(until.saturating_duration_since(Instant::now()));
            request
        }

        let mut client = ClusterClient::new(channel);
        match self {
            Self::SetMemberState { node, standing } => {
                let standing = standing_to_wire(*standing).into();
                let message = v1::ChangeNodeRequest { node: node.0, standing, forwarded: false };
                client.change_node(request(dialer, message, until)).await.map(drop)
            }
            Self::Plan { shard, epoch, nodes } => {
                let nodes = nodes.iter().map(|node| node.0).collect();
                let message = v1::PlanReplicasRequest { shard: shard.0, epoch: epoch.0, nodes, forwarded: false };
                client.plan_replicas(request(dialer, message, until)).await.map(drop)
            }
            Self::Split { shard, epoch } => {
                let message = v1::SplitShardRequest { shard: shard.0, epoch: epoch.0, forwarded: false };
                client.split_shard(request(dialer, message, until)).await.map(drop)
            }
            Self::Accept => {
                client.accept_plan(request(dialer, v1::AcceptPlanRequest::default(), until)).await.map(drop)
            }
            Self::TransferLeadership { shard, to } => {
                let message = v1::TransferLeaderRequest { shard: shard.0, to: to.0 };
                client.transfer_leader(request(dialer, message, until)).await.map(drop)
            }
        }
    }
}

impl Cluster {
    /// Submits an admin operation, retrying until it is accepted, it is permanently rejected, or the deadline expires.
    /// An operation that is [not safe to resend](AdminOperation::kind) also fails once an attempt's outcome is unknown.
    ///
    /// # Errors
    /// Returns the last attempt's error, with an outcome that covers all attempts. Returns `Unsupported` if the node
    /// runs a version that doesn't implement the operation.
    pub(crate) async fn administer(self: &Arc<Self>, operation: &AdminOperation, deadline: Instant) -> Result<()> {
        let destination = Destination::Shard(operation.shard());
        let mut execution = Execution::new(self, operation.kind(), destination, deadline);
        let mut refusal = None;
        loop {
            let next = execution.next().await.map_err(|error| with_refusal(error, refusal.as_deref()))?;
            let Next::Send(sending) = next else {
                return Err(execution
                    .failure(ErrorKind::Internal, "the node asks for a session, and admin operations have none"));
            };

            execution.expects_answer = true;
            let answer = execution.submit(operation, &sending).await;
            execution.expects_answer = false;
            if let Some(answer) = answer {
                return answer;
            }
            if let Some(Failure::Refused(error)) = &execution.last {
                refusal = Some(error.message().to_owned());
            }
        }
    }
}

/// Appends `refusal`, the message with which a node last rejected the operation, to a transient error such as a
/// timeout. This keeps the error informative when the final attempt merely ran out of time.
pub(super) fn with_refusal(error: Error, refusal: Option<&str>) -> Error {
    match refusal {
        Some(refusal) if error.is_transient() && !error.message().contains(refusal) => {
            let message = format!("{}; before that: {refusal}", error.message());
            Error::not_applied(error.kind(), message).with_outcome(error.outcome())
        }
        _ => error,
    }
}

impl Execution {
    /// Makes one attempt at an admin operation. Returns `None` if there is no final result yet, in which case
    /// [`next`](Self::next) decides how to proceed.
    async fn submit(&mut self, operation: &AdminOperation, sending: &PlannedAttempt) -> Option<Result<()>> {
        let node = sending.node;
        // Leave time to try another node if this one hangs before the operation is sent.
        let connect_until = Instant::now() + (sending.response_timeout / 2).max(RESPONSE_TIMEOUT_MIN);
        let Some(address) = self.cluster.routing.address(node) else {
            self.record_unreachable("it has not announced an address for clients yet".into());
            return None;
        };
        let channel = match timeout_at(connect_until.min(self.deadline), self.cluster.dialer.channel(&address)).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(reason)) => {
                let reason = format!("{address}: {reason}").into();
                self.record_unreachable(self.cluster.record_unreachable(node, &address, reason));
                return None;
            }
            // A timeout doesn't show that the node is unreachable, since the attempt may have had too little time left.
            Err(_) => {
                self.last = Some(Failure::NotSent);
                return None;
            }
        };

        // Give the last attempt time to finish, even past the deadline. Interrupting it would make the outcome unknown.
        let until = (Instant::now() + sending.response_timeout).min(self.deadline);
        let until = until.max(Instant::now() + RESPONSE_TIMEOUT_MIN);
        self.unreachable = None;
        self.leaderless = None;
        match timeout_at(until, operation.send(&self.cluster.dialer, channel, until)).await {
            Ok(Ok(())) => {
                self.record_success();
                return Some(Ok(()));
            }
            Ok(Err(status)) if status.code() == Code::Unimplemented => {
                let message = format!("node {node} runs an older version, which can't do this; upgrade it first");
                return Some(Err(self.failure(ErrorKind::Unsupported, message)));
            }
            Ok(Err(status)) if convert::is_denial(&status) => {
                return Some(Err(self.failure(ErrorKind::Denied, format!("{address}: {}", status.message()))));
            }
            Ok(Err(status)) if kv_proto::status::from_details(status.details()).is_some() => {
                self.record_rejection(convert::status(&status));
            }
            // These codes are not a response from the node. They come from the transport, which also enforces the
            // deadline.
            Ok(Err(status)) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) => {
                self.last = Some(Failure::NoAnswer);
            }
            Ok(Err(status)) => {
                self.unreachable = Some(format!("{address}: {}", status.message()).into());
                self.last = Some(Failure::ConnectionLost);
            }
            Err(_) => self.last = Some(Failure::NoAnswer),
        }

        None
    }

    fn record_unreachable(&mut self, reason: Arc<str>) {
        self.cluster.routing.map_wanted.notify_one();
        self.unreachable = Some(reason);
        self.leaderless = None;
        self.last = Some(Failure::NodeDown);
    }
}
