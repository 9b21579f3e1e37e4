//! Admin operations: single calls to the node that leads a shard, with the same retries as operations on keys.
//!
//! Each call has a connection of its own, because these operations are rare.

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

use super::{Execution, Failure, Next, PlannedAttempt};
use crate::{
    model::error::{Error, ErrorKind, Result},
    net::{cluster::Cluster, convert, dial::dialer::Dialer},
};

/// An admin operation. It does no harm if it is carried out twice.
#[derive(Clone, Debug)]
pub(crate) enum AdminOperation {
    /// Changes the standing of a node.
    SetMemberState { node: NodeId, standing: Standing },
    /// Plans the replicas of a shard, on the basis of its row of this epoch. The preferred leader is the first.
    Plan { shard: ShardId, epoch: Epoch, nodes: Vec<NodeId> },
    /// Splits a shard whose row has this epoch.
    Split { shard: ShardId, epoch: Epoch },
    /// Lets the cluster change by itself.
    Accept,
    /// Hands the leadership of a shard to a node.
    TransferLeadership { shard: ShardId, to: NodeId },
}

impl AdminOperation {
    /// The shard whose leader takes the operation.
    fn shard(&self) -> ShardId {
        match self {
            Self::SetMemberState { .. } | Self::Plan { .. } | Self::Split { .. } | Self::Accept => META_SHARD,
            Self::TransferLeadership { shard, .. } => *shard,
        }
    }

    /// Sends the operation. The node is told `until`, so that it does not carry out an operation that its caller has given up.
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
    /// Submits an operation again and again, until it is taken or refused for good, or the deadline has passed.
    ///
    /// # Errors
    /// The error of the last attempt, with the outcome of the whole operation; `Unsupported` if the version of the node does
    /// not know the operation.
    pub(crate) async fn administer(self: &Arc<Self>, operation: &AdminOperation, deadline: Instant) -> Result<()> {
        let destination = Destination::Shard(operation.shard());
        // `SessionWrite` is the kind that may be sent twice and whose outcome is tracked. No session is used.
        let mut execution = Execution::new(self, OperationKind::SessionWrite, destination, deadline);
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

/// The error for a deadline, with the last refusal: an attempt that the deadline cut short explains nothing.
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
    /// Sends an operation once. `None` if that did not settle it; then [`next`](Self::next) decides how to go on.
    async fn submit(&mut self, operation: &AdminOperation, sending: &PlannedAttempt) -> Option<Result<()>> {
        let node = sending.node;
        let until = (Instant::now() + sending.response_timeout).min(self.deadline);
        let Some(address) = self.cluster.routing.address(node) else {
            self.record_unreachable("it has not announced an address for clients yet".into());
            return None;
        };
        let channel = match timeout_at(until, self.cluster.dialer.channel(&address)).await {
            Ok(Ok(channel)) => channel,
            Ok(Err(reason)) => {
                let reason = format!("{address}: {reason}").into();
                self.record_unreachable(self.cluster.record_unreachable(node, &address, reason));
                return None;
            }
            // A timeout does not prove the node unreachable: the attempt may have had too little time.
            Err(_) => {
                self.last = Some(Failure::NotSent);
                return None;
            }
        };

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
            // These codes come from the transport, which enforces the deadline too, and are no answer of the node.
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
