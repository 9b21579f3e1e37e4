//! The `Cluster` gRPC service: the shard map and its updates, this node's status, leadership transfers, and operations
//! that change the membership or move replicas.

use std::{sync::Arc, time::Duration};

use futures_util::{
    StreamExt,
    stream::{self, BoxStream},
};
use kv_core::{
    error::Error,
    io::{Operation, Request as CoreRequest},
    shard_map::{CheckedMap, ShardMap, Standing},
    types::{Incarnation, MapVersion, NodeId, RequestId, ShardId},
    users::Need,
};
use kv_proto::v1;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};

use super::{Answer, kv::timeout_of};
use crate::{
    access::Caller,
    admin::{
        membership::{self, AdminOperation},
        policy, status, user_store,
    },
    convert::{durability_to_wire, error_to_status, id_from_wire, id_to_wire, map_to_wire_since},
    shared::Shared,
    support::clock,
    telemetry::metrics::Method,
};

/// Timeout for a leadership transfer to start.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Implements the `Cluster` gRPC service.
pub(super) struct ClusterService {
    pub(super) shared: Arc<Shared>,
}

/// Handlers for the `Cluster` gRPC service.
impl ClusterService {
    pub(super) async fn topology(
        self: Arc<Self>,
        request: Request<v1::TopologyRequest>,
    ) -> Answer<v1::TopologyResponse> {
        let map = self.shared.view.known_map().map_err(|error| error_to_status(&error))?;
        Ok(Response::new(topology(&self.shared, &map, MapVersion(request.get_ref().changes_since))))
    }

    pub(super) async fn watch_topology(
        self: Arc<Self>,
        request: Request<v1::WatchTopologyRequest>,
    ) -> Answer<BoxStream<'static, Result<v1::TopologyResponse, Status>>> {
        let have = request.get_ref().map_version;
        let shared = Arc::clone(&self.shared);
        let closing = shared.lifecycle.closing.clone().cancelled_owned();
        let own = Arc::clone(&shared);
        let caller = Caller::of(request.extensions());
        // Yielding an error terminates the stream.
        let revoked = stream::once(async move {
            Err(error_to_status(&Error::denied(
                caller.until_revoked(&own.security, &own.view).await.message().to_owned(),
            )))
        });
        let maps = WatchStream::new(shared.view.subscribe()).filter_map(move |map| {
            let answer = map
                .filter(|map| have == 0 || map.map().version.0 > have)
                .map(|map| Ok(topology(&shared, &map, MapVersion(0))));
            std::future::ready(answer)
        });
        Ok(Response::new(Box::pin(stream::select(maps, revoked).take_until(closing))))
    }

    pub(super) async fn status(self: Arc<Self>, request: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
        let mut status = status::node_status(&self.shared).await.map_err(|error| error_to_status(&error))?;
        if let Some(vitals) = &mut status.vitals {
            let caller = Caller::of(request.extensions());
            vitals.prefixes.retain(|busy| caller.is_permitted(&self.shared.security, Need::Read(&busy.prefix)));
        }
        Ok(Response::new(status))
    }

    pub(super) async fn init(self: Arc<Self>, request: Request<v1::InitRequest>) -> Answer<v1::InitResponse> {
        let caller = Caller::of(request.extensions());
        let token = &request.get_ref().token;
        let what = (!token.is_empty() && self.shared.identity.cluster().is_none()).then_some("create the cluster");
        let mut current = None;
        let init = async {
            let token = (!token.is_empty()).then(|| id_from_wire(token, "the token")).transpose()?;
            current = self.shared.inbox.init(token.map(Incarnation)).await;
            Ok(())
        };
        self.change_with_audit(&caller, what, false, init).await?;
        Ok(Response::new(v1::InitResponse { token: current.map_or_default(|token| id_to_wire(token.0)) }))
    }

    pub(super) async fn transfer_leader(
        self: Arc<Self>,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Answer<v1::TransferLeaderResponse> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let asked = CoreRequest {
            id: RequestId(0),
            shard: ShardId(request.shard),
            epoch: None,
            deadline: clock::now().plus_micros(TRANSFER_TIMEOUT.as_micros() as u64),
            operation: Operation::TransferLeader { to: NodeId(request.to) },
        };
        let what = format!("hand the leadership of shard {} to node {}", request.shard, request.to);
        self.change_with_audit(&caller, Some(&what), false, async { self.shared.inbox.call(asked).await.map(drop) })
            .await?;
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }

    pub(super) async fn change_node(
        self: Arc<Self>,
        request: Request<v1::ChangeNodeRequest>,
    ) -> Answer<v1::ChangeNodeResponse> {
        let change = *request.get_ref();
        let member_state = change.standing().as_str_name().trim_start_matches("STANDING_").to_lowercase();
        let what = format!("make node {} {member_state}", change.node);
        self.change(request.map(AdminOperation::ChangeNode), Some(&what), change.forwarded).await?;
        Ok(Response::new(v1::ChangeNodeResponse {}))
    }

    pub(super) async fn plan_replicas(
        self: Arc<Self>,
        request: Request<v1::PlanReplicasRequest>,
    ) -> Answer<v1::PlanReplicasResponse> {
        let plan = request.get_ref();
        let is_forwarded = plan.forwarded;
        let what = format!("place shard {} on nodes {:?}", plan.shard, plan.nodes);
        let is_audited = !self.shared.view.known_map().is_ok_and(|map| follows_removal(map.map(), plan));
        self.change(request.map(AdminOperation::PlanReplicas), is_audited.then_some(&what), is_forwarded).await?;
        Ok(Response::new(v1::PlanReplicasResponse {}))
    }

    pub(super) async fn accept_plan(
        self: Arc<Self>,
        request: Request<v1::AcceptPlanRequest>,
    ) -> Answer<v1::AcceptPlanResponse> {
        let is_forwarded = request.get_ref().forwarded;
        self.change(request.map(AdminOperation::AcceptPlan), Some("accept the plan"), is_forwarded).await?;
        Ok(Response::new(v1::AcceptPlanResponse {}))
    }

    pub(super) async fn invite(self: Arc<Self>, request: Request<v1::InviteRequest>) -> Answer<v1::InviteResponse> {
        let caller = Caller::of(request.extensions());
        let host = &request.get_ref().host;
        let invited = async {
            match self.shared.security.tls {
                Some(_) => self.shared.security.invitations.add(host, clock::now()),
                None => Err(Error::invalid(
                    "a cluster without TLS needs no invitation; start the new node with --peers or --join",
                )),
            }
        };
        self.change_with_audit(&caller, Some(&format!("invite {host:?}")), false, invited).await?;
        tracing::info!(host, "new nodes on this host may join for an hour");
        Ok(Response::new(v1::InviteResponse {}))
    }

    pub(super) async fn change_policy(
        self: Arc<Self>,
        request: Request<v1::ChangePolicyRequest>,
    ) -> Answer<v1::ChangePolicyResponse> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let what = policy::check(&self.shared, &request).await.and_then(|()| policy::describe(&self.shared, &request));
        let what = what.map_err(|error| error_to_status(&error))?;
        let is_forwarded = request.forwarded;
        let mut response = v1::ChangePolicyResponse::default();
        let change = async { policy::change(&self.shared, request).await.map(|policy| response = policy) };
        self.change_with_audit(&caller, what.as_deref(), is_forwarded, change).await?;
        Ok(Response::new(response))
    }

    pub(super) async fn split_shard(
        self: Arc<Self>,
        request: Request<v1::SplitShardRequest>,
    ) -> Answer<v1::SplitShardResponse> {
        let split = *request.get_ref();
        let what = format!("split shard {}", split.shard);
        self.change(request.map(AdminOperation::SplitShard), Some(&what), split.forwarded).await?;
        Ok(Response::new(v1::SplitShardResponse {}))
    }
}

impl ClusterService {
    /// Records an admin operation in the audit log and executes it.
    async fn change(
        &self,
        request: Request<AdminOperation>,
        what: Option<&str>,
        is_forwarded: bool,
    ) -> Result<(), Status> {
        let (metadata, extensions, operation) = request.into_parts();
        let change = membership::change(&self.shared, operation, timeout_of(&metadata));
        self.change_with_audit(&Caller::of(&extensions), what, is_forwarded, change).await
    }

    /// Records an admin operation in the audit log, then runs `work`. `what` describes the operation, or is `None` if
    /// it is part of a larger operation that was already recorded.
    ///
    /// A forwarded operation is not counted as a client request in the metrics, because the node that the client
    /// contacted counts it.
    async fn change_with_audit(
        &self,
        caller: &Caller,
        what: Option<&str>,
        is_forwarded: bool,
        work: impl Future<Output = Result<(), Error>>,
    ) -> Result<(), Status> {
        let recorded = user_store::run_audited(&self.shared, caller, what, work);
        let requests = &self.shared.metrics.requests;
        let changed = if is_forwarded {
            requests.record_received(1, true);
            recorded.await
        } else {
            let counted = requests.call(Method::Other);
            counted.finish(recorded.await)
        };
        changed.map_err(|error| error_to_status(&error))
    }
}

/// Checks whether a request to change a shard's replicas only drops those on nodes that are being removed. Clients send
/// such requests after removing a node, one for each shard whose replica count has to shrink.
fn follows_removal(map: &ShardMap, plan: &v1::PlanReplicasRequest) -> bool {
    let Some(row) = map.row(ShardId(plan.shard)) else { return false };
    let is_leaving = |node: &NodeId| map.members.standing(*node) == Standing::Leaving;
    let (leaving, staying): (Vec<_>, Vec<_>) = row.nodes().into_iter().partition(is_leaving);
    let is_planned = |node: &NodeId| plan.nodes.contains(&node.0);
    // The cluster changed the shard before the client's plan arrived, and will reject the plan.
    let is_late = plan.epoch < row.epoch.0 && map.members.standings.keys().any(is_leaving);
    let shrinks = plan.nodes.len() < row.replicas.len();
    is_late || (shrinks && !leaving.iter().any(is_planned) && staying.iter().all(is_planned))
}

fn topology(shared: &Shared, map: &CheckedMap, since: MapVersion) -> v1::TopologyResponse {
    let durability = shared.identity.cluster().map_or_default(|cluster| cluster.record.durability);
    v1::TopologyResponse {
        cluster: id_to_wire(shared.identity.cluster_id().0),
        node: shared.identity.node().0,
        map: Some(map_to_wire_since(map, since)),
        durability: durability_to_wire(durability).into(),
    }
}
