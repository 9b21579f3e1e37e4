//! Admin operations that change the cluster's membership or replica placement.
//!
//! Any node accepts these operations, but the meta shard's leader executes them. Other nodes forward them to the
//! leader, and a forwarded operation is never forwarded again. [`Relay`] decides which node to try and whether to retry
//! on another.
//!
//! An attempt whose outcome is unknown may still be applied later. If a retry reported success in the meantime, the
//! late attempt could undo the operator's next change. Such an attempt is therefore retried only if a duplicate is
//! harmless at any time: a read, an audit event, a join, or accepting the plan.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use kv_client::transport::NotConnected;
use kv_core::{
    bootstrap::{Admittance, BootstrapRecord, WEIGHT_MAX},
    command::{ClusterCommand, ClusterOutcome, JoiningNode},
    error::{Cause, Error, ErrorKind},
    io::{Answer, Input, Operation, Request},
    level::Level,
    policy::PolicyChange,
    router::{OperationKind, Relay, Retry},
    shard_map::{ADDRESS_BYTES_MAX, CheckedMap, NodeDescription, Standing},
    types::{Epoch, Incarnation, META_SHARD, NodeId, RequestId, ShardId, Time},
    users::UserStoreCommand,
};
use kv_proto::{
    CLUSTER,
    limits::PEER_MESSAGE_BYTES_MAX,
    v1::{
        self, change_policy_request::Change, cluster_client::ClusterClient, peer_access_client::PeerAccessClient,
        peer_client::PeerClient,
    },
};
use tokio::time::{sleep, timeout};
use tonic::{Status, transport::Channel};

use crate::{
    convert::{
        audit_event_to_wire, checked_map_from_wire, error_from_status, id_from_wire, map_to_wire, standing_from_wire,
        user_to_wire,
    },
    net::{dial::PingFrequency, tls::Authority},
    shared::{Shared, inbox::Event},
    support::clock,
};

/// Total timeout for an admin operation, including forwarding and retries.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A cluster administration request, as received from a client or another node.
#[derive(Clone, Debug)]
pub(crate) enum AdminOperation {
    /// Adds a new node to the cluster.
    Join(v1::JoinRequest),
    /// Changes a node's member state, for example to drain or remove the node.
    ChangeNode(v1::ChangeNodeRequest),
    /// Sets the nodes that should hold a shard's replicas.
    PlanReplicas(v1::PlanReplicasRequest),
    /// Splits a shard in two.
    SplitShard(v1::SplitShardRequest),
    /// Enables automatic node replacement and shard splitting in a cluster that was upgraded from release 0.1.0.
    AcceptPlan(v1::AcceptPlanRequest),
    /// Reads or changes the cluster policy, which covers whether feature level upgrades are on hold, which hosts may
    /// always join, and the cluster settings.
    Policy(v1::ChangePolicyRequest),
    /// Applies a command to the user store, which holds the users and audit events.
    UserStore { command: Box<UserStoreCommand>, wants_acts: bool, is_forwarded: bool },
}

/// The result of an admin operation, which ran either on this node or on a remote one.
enum AdminOutcome {
    /// This node executed the operation, with the given outcome.
    Local(ClusterOutcome),
    /// A remote node executed the join request and admitted the new node.
    Joined(Box<v1::JoinResponse>),
    /// A remote node executed the user store command and returned the store's contents.
    UserStore(v1::LedgerResponse),
    /// A remote node executed the policy request and returned the resulting policy.
    Policy(v1::ChangePolicyResponse),
    /// A remote node executed an operation that returns no data.
    Remote,
}

/// Handles a new node's request to join the cluster. The new node retries until it gets a response.
///
/// # Errors
/// Returns `Invalid` if the node can't join in its current configuration. Any other error may be transient.
pub(crate) async fn join(shared: &Arc<Shared>, request: v1::JoinRequest) -> Result<v1::JoinResponse, Error> {
    let is_forwarded = request.forwarded;
    let own = Level(request.level);
    let needed = shared.peering.level_needed();
    if own < needed {
        let message =
            format!("the cluster is at level {needed}, but this node's version supports only level {own}; upgrade it");
        return Err(Error::invalid(message));
    }

    let node = match execute(shared, AdminOperation::Join(request), None).await {
        Ok(AdminOutcome::Joined(response)) => return Ok(*response),
        Ok(AdminOutcome::Local(ClusterOutcome::Joined(node))) => node,
        Ok(_) => return Err(Error::unknown(ErrorKind::Internal, "the cluster did not assign an id to the new node")),
        // The error comes from the last node that was tried, and hides the real cause.
        Err(error) if error.kind() != ErrorKind::Invalid && !is_forwarded && !reaches_meta_quorum(shared) => {
            let message = "this member can't reach a majority of the meta shard, which admits nodes; bring the other \
                 members back with their data directories, or if those are permanently lost, run `kv-server recover`";
            return Err(Error::not_applied(ErrorKind::NoQuorum, message).with_outcome(error.outcome()));
        }
        Err(error) => return Err(error),
    };

    // This node applied the change, and updates its shard map in the same event loop turn. If this node just moved,
    // also wait until the map has its new address. Otherwise the new node would reject this node's certificate and
    // never receive a newer map.
    let mut maps = shared.view.subscribe();
    let is_current = |map: &CheckedMap| {
        let recorded = map.node(shared.identity.node());
        map.node(node).is_some() && recorded.is_none_or(|own| own.peer_address == shared.view.addresses.own)
    };
    let map = timeout(OPERATION_TIMEOUT, maps.wait_for(|map| map.as_deref().is_some_and(is_current))).await;
    match (map, shared.identity.cluster()) {
        (Ok(Ok(map)), Some(cluster)) => {
            let cluster_incarnation = shared.peering.starts.cluster_incarnation();
            Ok(v1::JoinResponse {
                node: node.0,
                record: cluster.record.encode(),
                map: map.as_ref().map(|map| map_to_wire(map.map())),
                life: cluster_incarnation.number,
                life_run: cluster_incarnation.run,
                users: shared.security.users.table().map_or_default(|users| users.encode().into()),
            })
        }
        _ => Err(Error::unknown(ErrorKind::Timeout, "the shard map does not include the new node yet; try again")),
    }
}

/// Checks whether this node can reach a quorum of the meta shard's replicas, counting its own replica and those on
/// connected peers. Returns `true` if there is no shard map yet.
fn reaches_meta_quorum(shared: &Shared) -> bool {
    let Some(map) = shared.view.map() else { return true };
    let Some(row) = map.row(META_SHARD) else { return true };
    let answers = |node: NodeId| node == shared.identity.node() || shared.peering.starts.is_connected(node);
    2 * row.replicas.iter().filter(|place| answers(place.node)).count() > row.replicas.len()
}

/// Applies a user store command on the meta shard's leader, and returns the store's contents afterwards: the audit
/// events if `wants_acts` is set, and otherwise the users.
///
/// # Errors
/// Fails if the command is rejected or may not have been applied.
pub(crate) async fn apply_to_user_store(
    shared: &Arc<Shared>,
    command: UserStoreCommand,
    wants_acts: bool,
    is_forwarded: bool,
) -> Result<v1::LedgerResponse, Error> {
    let operation = AdminOperation::UserStore { command: Box::new(command), wants_acts, is_forwarded };
    if let AdminOutcome::UserStore(response) = execute(shared, operation, None).await? {
        return Ok(response);
    }

    let (Some(store), Ok(map)) =
        (shared.inbox.report(&shared.stop).await.ok().and_then(|report| report.user_store), shared.view.known_map())
    else {
        return Err(Error::unknown(
            ErrorKind::Timeout,
            "the leader of the meta shard could not read the users in time",
        ));
    };

    let seconds = clock::seconds();
    Ok(v1::LedgerResponse {
        version: store.users.version(),
        enabled: store.users.is_on(),
        members: map.map().nodes.iter().map(|member| member.node.0).collect(),
        users: store.users.iter().filter(|_| !wants_acts).map(|user| user_to_wire(user, seconds)).collect(),
        acts: store.events.iter().filter(|_| wants_acts).map(audit_event_to_wire).collect(),
    })
}

/// Applies a policy change on the meta shard's leader, and returns the resulting policy.
///
/// # Errors
/// Fails if the change is rejected or may not have been applied.
pub(super) async fn apply_to_policy(
    shared: &Arc<Shared>,
    request: v1::ChangePolicyRequest,
) -> Result<v1::ChangePolicyResponse, Error> {
    if let AdminOutcome::Policy(response) = execute(shared, AdminOperation::Policy(request), None).await? {
        return Ok(response);
    }
    let policy = shared.inbox.report(&shared.stop).await.ok().and_then(|report| report.policy).ok_or_else(no_answer)?;
    Ok(v1::ChangePolicyResponse { holds_level: policy.holds_level, invited: Vec::from_iter(policy.invited) })
}

/// Executes an admin operation that returns no data. `wait` is the caller's timeout, if it has one.
///
/// # Errors
/// Fails if the operation is rejected or may not have been applied.
pub(crate) async fn change(
    shared: &Arc<Shared>,
    operation: AdminOperation,
    wait: Option<Duration>,
) -> Result<(), Error> {
    execute(shared, operation, wait).await.map(|_| ())
}

async fn execute(
    shared: &Arc<Shared>,
    operation: AdminOperation,
    wait: Option<Duration>,
) -> Result<AdminOutcome, Error> {
    let command = command(&operation)?;
    let (kind, is_forwarded) = match &operation {
        AdminOperation::Join(request) => (OperationKind::SessionWrite, request.forwarded),
        AdminOperation::Policy(request) if request.change.is_none() => (OperationKind::Read, request.forwarded),
        AdminOperation::Policy(request) => (OperationKind::Write, request.forwarded),
        AdminOperation::ChangeNode(request) => (OperationKind::Write, request.forwarded),
        AdminOperation::AcceptPlan(request) => (OperationKind::SessionWrite, request.forwarded),
        AdminOperation::UserStore { command, is_forwarded, .. } => match **command {
            UserStoreCommand::Record(_, _, Some(_)) => (OperationKind::Write, *is_forwarded),
            _ => (OperationKind::SessionWrite, *is_forwarded),
        },
        AdminOperation::PlanReplicas(request) => (OperationKind::Write, request.forwarded),
        AdminOperation::SplitShard(request) => (OperationKind::Write, request.forwarded),
    };

    let deadline = clock::now().plus_micros(OPERATION_TIMEOUT.as_micros() as u64);
    let leader = shared.view.leaders.leader_of(META_SHARD);
    let mut relay = Relay::new(shared.identity.node(), deadline, kind, is_forwarded).with_leader_hint(leader);

    // Stop retrying well before the caller's timeout. If that interrupted an attempt, the outcome would be unknown even
    // though every attempt was rejected, and the caller could not retry either.
    let retry_until = wait.map(|wait| Instant::now() + wait / 2);
    let has_time = || retry_until.is_none_or(|until| Instant::now() < until);

    loop {
        let map = shared.view.known_map().map_err(|error| relay.give_up(error))?;
        let row = map.row(META_SHARD).ok_or_else(|| Error::not_applied(ErrorKind::Internal, "no meta shard"))?;
        let (node, answer_micros_max) = relay.next(row, clock::now());

        let tried = if node == shared.identity.node() {
            if let (AdminOperation::Join(request), ClusterCommand::Join(newcomer)) = (&operation, &command)
                && request.replaces
            {
                shared.inbox.push(Event::Input(Input::Claim(Box::new(newcomer.clone()))));
            }
            execute_locally(shared, command.clone(), deadline).await.map(AdminOutcome::Local)
        } else {
            let attempt_timeout = Duration::from_micros(answer_micros_max);
            forward(shared, &map, node, operation.clone(), attempt_timeout).await
        };
        let error = match tried {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };

        match relay.failed(node, &error, clock::now()) {
            Retry::Immediately => {}
            Retry::AfterBackoff(micros) if has_time() => sleep(Duration::from_micros(micros)).await,
            Retry::AfterBackoff(_) | Retry::No => return Err(relay.give_up(error)),
        }
    }
}

/// Returns the cluster's feature level according to this node's shard map.
pub(super) fn level(shared: &Shared) -> Level {
    shared.view.map().map_or(Level::FIRST, |map| map.map().members.level)
}

/// Validates an admin operation and converts it to the meta shard command that implements it.
pub(crate) fn command(operation: &AdminOperation) -> Result<ClusterCommand, Error> {
    Ok(match operation {
        AdminOperation::Policy(request) => ClusterCommand::Policy(policy_change(request)?),
        AdminOperation::Join(request) => ClusterCommand::Join(parse_join_request(request)?),
        AdminOperation::ChangeNode(request) => {
            let member_state = standing_from_wire(request.standing)?;
            if !matches!(member_state, Standing::Active | Standing::Draining | Standing::Leaving) {
                return Err(Error::invalid(
                    "a node can only be set to active, drained or removed; the cluster sets the other states",
                ));
            }
            ClusterCommand::SetMemberState { node: NodeId(request.node), member_state }
        }
        AdminOperation::UserStore { command, .. } => ClusterCommand::UserStore(command.clone()),
        AdminOperation::AcceptPlan(_) => ClusterCommand::Accept,
        AdminOperation::PlanReplicas(request) => ClusterCommand::Plan {
            shard: ShardId(request.shard),
            epoch: Epoch(request.epoch),
            nodes: request.nodes.iter().copied().map(NodeId).collect(),
        },
        AdminOperation::SplitShard(request) => {
            ClusterCommand::Split { shard: ShardId(request.shard), epoch: Epoch(request.epoch) }
        }
    })
}

pub(super) fn policy_change(request: &v1::ChangePolicyRequest) -> Result<PolicyChange, Error> {
    let pattern = |text: &str| {
        let pattern = text.trim().trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let advice = "invalid host pattern; write a name or an IP address without a port, with at most one `*`";
        Authority::host(&pattern.replacen('*', "1", 1)).map_err(|_| Error::invalid(advice))?;
        if pattern.len() > ADDRESS_BYTES_MAX { Err(Error::invalid(advice)) } else { Ok(pattern) }
    };
    Ok(match &request.change {
        None => PolicyChange::Read,
        Some(Change::HoldLevel(holds)) => PolicyChange::HoldLevel(*holds),
        Some(Change::Invite(text)) => PolicyChange::Invite(pattern(text)?),
        Some(Change::Withdraw(text)) => PolicyChange::Withdraw(pattern(text)?),
        Some(Change::Setting(change)) => super::settings::parse(change)?,
    })
}

fn parse_join_request(request: &v1::JoinRequest) -> Result<JoiningNode, Error> {
    let texts = [&request.peer_address, &request.client_address, &request.zone];
    if texts.iter().any(|text| text.len() > ADDRESS_BYTES_MAX) {
        return Err(Error::invalid(format!("an address or the zone is longer than {ADDRESS_BYTES_MAX} bytes")));
    }
    if request.peer_address.is_empty() || request.client_address.is_empty() {
        return Err(Error::invalid("a new node must provide its peer and client addresses"));
    }
    if !(1..=WEIGHT_MAX).contains(&request.weight) {
        return Err(Error::invalid(format!("the weight is {}; it must be 1 to {WEIGHT_MAX}", request.weight)));
    }
    Ok(JoiningNode {
        incarnation: Incarnation(id_from_wire(&request.incarnation, "an incarnation")?),
        peer_address: request.peer_address.clone(),
        client_address: request.client_address.clone(),
        zone: request.zone.clone(),
        weight: request.weight,
        host: (request.host > 0).then_some(NodeId(request.host)),
    })
}

async fn execute_locally(shared: &Shared, command: ClusterCommand, deadline: Time) -> Result<ClusterOutcome, Error> {
    let operation = Operation::ChangeCluster(Box::new(command));
    let request = Request { id: RequestId(0), shard: META_SHARD, epoch: None, deadline, operation };
    match shared.inbox.call(request).await? {
        Answer::ClusterChanged(outcome) => Ok(outcome),
        other => {
            Err(Error::unknown(ErrorKind::Internal, format!("unexpected response to an admin operation: {other:?}")))
        }
    }
}

/// Forwards an admin operation to `node` and waits up to `attempt_timeout` for the response.
async fn forward(
    shared: &Shared,
    map: &CheckedMap,
    node: NodeId,
    operation: AdminOperation,
    attempt_timeout: Duration,
) -> Result<AdminOutcome, Error> {
    let unknown = || Error::not_applied(ErrorKind::NoQuorum, format!("the address of node {node} is not known yet"));
    let known = map.node(node).ok_or_else(unknown)?;
    let address =
        if matches!(operation, AdminOperation::Join(_)) { &known.peer_address } else { &known.client_address };
    if address.is_empty() {
        return Err(unknown());
    }

    let began = Instant::now();
    let failed = |error: Error| {
        let named = format!("node {node} at {address}: {}", error.message());
        match error.kind() {
            // Keep the remote node's message unchanged, since it says what to do.
            ErrorKind::Invalid | ErrorKind::NotLeader => error,
            kind => Error::not_applied(kind, named).with_outcome(error.outcome()).with(|detail| {
                detail.leader = error.leader();
                detail.retry_after_ms = error.retry_after_ms();
            }),
        }
    };

    if let AdminOperation::Join(request) = operation {
        let request = v1::JoinRequest { forwarded: true, ..request };
        let response = send_join(shared, address, request, attempt_timeout).await;
        return response.map(|response| AdminOutcome::Joined(Box::new(response))).map_err(failed);
    }

    let channel = shared.dialer.connect_member(shared.view.peer_addresses(node), address, PingFrequency::Rare).await;
    let passed = send(channel.map_err(unreachable_error).map_err(failed)?, operation);
    match timeout(attempt_timeout.saturating_sub(began.elapsed()), passed).await {
        Ok(done) => done.map_err(|status| failed(error_from_status(&status))),
        Err(_) => Err(failed(no_answer())),
    }
}

async fn send(channel: Channel, operation: AdminOperation) -> Result<AdminOutcome, Status> {
    let mut client = ClusterClient::new(channel.clone());
    let forwarded = true;
    match operation {
        AdminOperation::ChangeNode(request) => {
            drop(client.change_node(v1::ChangeNodeRequest { forwarded, ..request }).await?)
        }
        AdminOperation::PlanReplicas(request) => {
            drop(client.plan_replicas(v1::PlanReplicasRequest { forwarded, ..request }).await?)
        }
        AdminOperation::SplitShard(request) => {
            drop(client.split_shard(v1::SplitShardRequest { forwarded, ..request }).await?)
        }
        AdminOperation::AcceptPlan(_) => drop(client.accept_plan(v1::AcceptPlanRequest { forwarded }).await?),
        AdminOperation::UserStore { command, wants_acts, .. } => {
            let request = v1::LedgerRequest { command: command.encode().into(), wants_acts };
            return Ok(AdminOutcome::UserStore(PeerAccessClient::new(channel).apply(request).await?.into_inner()));
        }
        AdminOperation::Policy(request) => {
            let request = v1::ChangePolicyRequest { forwarded, ..request };
            return Ok(AdminOutcome::Policy(client.change_policy(request).await?.into_inner()));
        }
        AdminOperation::Join(_) => {}
    }
    Ok(AdminOutcome::Remote)
}

/// Builds this node's request to join a cluster. The caller must still fill in `incarnation` (the data directory's
/// random id) and `level` (this build's feature level).
pub(crate) fn join_request(own: &NodeDescription) -> v1::JoinRequest {
    v1::JoinRequest {
        peer_address: own.peer_address.clone(),
        client_address: own.client_address.clone(),
        zone: own.zone.clone(),
        weight: own.weight,
        ..Default::default()
    }
}

/// Sends a join request to the node at the peer address `address`. If this node already belongs to a cluster, the
/// receiver must belong to the same one.
///
/// # Errors
/// Returns the remote node's error, or the reason why no response arrived.
pub(crate) async fn send_join(
    shared: &Shared,
    address: &str,
    request: v1::JoinRequest,
    attempt_timeout: Duration,
) -> Result<v1::JoinResponse, Error> {
    let mut request = tonic::Request::new(request);
    if let Some(cluster) = shared.identity.required_cluster()
        && let Ok(id) = cluster.to_string().parse()
    {
        request.metadata_mut().insert(CLUSTER, id);
    }
    let channel = shared.dialer.connect(address, address, PingFrequency::Rare).await.map_err(unreachable_error)?;
    let mut client = PeerClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
    match timeout(attempt_timeout, client.join(request)).await {
        Ok(answered) => answered.map(tonic::Response::into_inner).map_err(|status| error_from_status(&status)),
        Err(_) => Err(no_answer()),
    }
}

/// Decodes and validates the join response for a node whose data directory has the id `incarnation`.
///
/// # Errors
/// Fails if the response is malformed or its shard map doesn't include that node.
pub(crate) fn parse_join_response(response: v1::JoinResponse, incarnation: Incarnation) -> Result<Admittance, Error> {
    let unusable = |what: &str| Error::unknown(ErrorKind::Internal, format!("its response is invalid: {what}"));
    let record = BootstrapRecord::decode(&response.record).map_err(|error| unusable(&error.to_string()))?;
    let map = response.map.ok_or_else(|| unusable("it has no map"))?;
    let map = checked_map_from_wire(map).map_err(|error| unusable(error.message()))?;
    let admittance = Admittance { node: NodeId(response.node), record, map };
    if admittance.is_for(incarnation) { Ok(admittance) } else { Err(unusable("its map does not include this node")) }
}

fn no_answer() -> Error {
    Error::unknown(ErrorKind::Timeout, "no answer in time")
}

fn unreachable_error(reason: NotConnected) -> Error {
    Error::not_applied(ErrorKind::NoQuorum, reason.to_string()).because(Cause::Unreachable)
}
