//! Assembles the state of a cluster from the status responses of its nodes.

mod assemble;
pub(super) mod broken_links;
pub(super) mod diagnosis;
mod due;
mod hosts;
pub(super) mod layout;
mod leader_placement;
pub(super) mod outlook;
mod readiness;
pub(super) mod reason;
pub(crate) mod report;
pub(super) mod settings;

use std::{collections::BTreeMap, time::SystemTime};

use futures_util::future::{join, join_all};
use kv_core::{
    shard_map::{NodeDescription, ShardMap},
    types::{ClusterId, NodeId, Revision, ShardId},
};
use kv_proto::{
    convert::map_from_wire,
    limits::MESSAGE_BYTES_MAX,
    v1::{self, StatusRequest, TopologyRequest, cluster_client::ClusterClient},
};
use tokio::time::timeout;

use self::{
    diagnosis::RaftGroupStatus,
    layout::Layout,
    report::{
        ClusterStatus, Followed, NodeDetail, NodeQueryResult, NodeResponse, NodeStatus, ReplicaReport, ReplicaStatus,
        Role, ShardStatus, query_failure, report,
    },
};
use crate::{
    model::error::{Error, ErrorKind},
    net::{cluster::Cluster, dial::dialer::Dialer, transport::NotConnected},
};

/// The detailed state of a cluster, returned by [`Client::detailed_status`](crate::Client::detailed_status).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterDetail {
    /// The basic status of the cluster's nodes and shards.
    pub status: ClusterStatus,
    /// Additional details for each node that responded.
    pub nodes: BTreeMap<NodeId, NodeDetail>,
    /// The membership state of each node, and any in-progress replica changes.
    pub layout: Layout,
}

impl ClusterDetail {
    /// Returns whether every shard has a leader, and every node is ready and has applied all committed entries.
    ///
    /// Unlike in [`ClusterStatus::is_whole`], nodes that the cluster doesn't need may be down (see
    /// [`Layout::can_spare`]). A node that doesn't report whether it has caught up only has to be ready.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        let has_caught_up = |node: &NodeStatus| {
            node.report.as_ref().is_ok_and(|report| report.ready)
                && self.nodes.get(&node.node).is_none_or(|node| node.caught_up != Some(false))
        };
        self.status.nodes.iter().all(|node| has_caught_up(node) || self.layout.can_spare(node.node))
            && self.status.shards.iter().all(|shard| shard.leader.is_some())
    }

    /// Returns the shards that would not have a quorum of caught-up replicas if the host of `node` stopped now. A shard
    /// whose replicas are being moved also needs a quorum among its planned replicas.
    #[must_use]
    pub fn shards_that_need(&self, node: NodeId) -> Vec<ShardId> {
        let stops = |other: NodeId| self.layout.host_of(other) == self.layout.host_of(node);
        let stays = |other: NodeId| {
            !stops(other)
                && self.layout.node(other).is_some_and(|other| other.can_commit())
                && self.nodes.get(&other).is_some_and(|detail| detail.caught_up != Some(false))
        };
        let is_healthy = |replica: &&ReplicaStatus| {
            let follows = replica.followed.is_some_and(|followed| followed.active && !followed.snapshot);
            let serves =
                |own: &ReplicaReport| own.verified && own.trouble.is_empty() && (follows || own.role == Role::Leader);
            stays(replica.node) && replica.report.as_ref().is_some_and(serves)
        };
        // A node with missing data files can't restart, so all its replicas would be lost.
        let is_lost = |other: NodeId| stops(other) && self.layout.node(other).is_some_and(|other| other.lacks_files);
        let needs_it = |shard: &&ShardStatus| {
            let healthy: Vec<_> = shard.replicas.iter().filter(is_healthy).map(|replica| replica.node).collect();
            let plan = self.layout.shard(shard.shard).and_then(|shard| shard.plan.as_ref());
            2 * healthy.len() <= shard.replicas.len()
                || shard.replicas.iter().any(|replica| is_lost(replica.node))
                || plan.is_some_and(|plan| {
                    let planned = || plan.replicas.iter().map(|replica| replica.node);
                    planned().any(stops)
                        && 2 * planned().filter(|planned| healthy.contains(planned)).count() <= plan.replicas.len()
                })
        };
        self.status.shards.iter().filter(needs_it).map(|shard| shard.shard).collect()
    }
}

/// Maximum number of successively newer shard maps to follow in one status query, before using the responses collected
/// so far.
const MAPS_MAX: usize = 4;

/// Queries every node in the shard map concurrently and returns the cluster's state. If a node returns a newer map, the
/// nodes added in that map are queried too.
///
/// # Errors
/// Fails with `Denied` if a node denies the request and no node returns its status.
pub(crate) async fn fetch_cluster_detail(cluster: &Cluster) -> Result<ClusterDetail, Error> {
    query_all_nodes(cluster).await.map(|(map, responses)| detail(cluster.routing.cluster(), &map, &responses))
}

/// Queries the status of all nodes concurrently, including any that only appear in a newer shard map from one of the
/// responses. Returns the newest shard map and each node's response. See [`fetch_cluster_detail`].
pub(super) async fn query_all_nodes(cluster: &Cluster) -> Result<(ShardMap, BTreeMap<NodeId, NodeQueryResult>), Error> {
    let routing = &cluster.routing;
    let mut map = routing.router().map().cloned().unwrap_or_default();
    let mut responses = BTreeMap::new();
    for _ in 0..MAPS_MAX {
        query_nodes(cluster, &map, &mut responses).await;
        let maps = responses.values().filter_map(|responses| responses.answer.as_ref().ok()?.map.as_ref());
        let newest = maps.filter(|newer| newer.version > map.version.0).max_by_key(|newer| newer.version);
        let Some(newer) = newest.cloned() else { break };
        if let Err(error) = routing.apply_map(newer.clone()) {
            tracing::warn!(error, "a node sent an invalid shard map");
            break;
        }
        map = map_from_wire(newer);
    }

    // Discard responses from the wrong node only now, because such a node may have supplied the newer map.
    for node in &map.nodes {
        if let Some(responses) = responses.get_mut(&node.node)
            && responses.answer.as_ref().is_ok_and(|answer| !is_from(node, &answer.status))
        {
            responses.answer = Err(NotConnected::AddressTaken);
        }
    }

    let mut answers = responses.values().map(|responses| &responses.answer);
    match answers.clone().find(|answer| matches!(answer, Err(NotConnected::Denied(_)))) {
        Some(Err(denial)) if answers.all(Result::is_err) => {
            Err(Error::not_applied(ErrorKind::Denied, denial.to_string()))
        }
        _ => Ok((map, responses)),
    }
}

/// Returns whether a status response came from the given member. An empty node that replaces the member responds at the
/// same address, initially even with the same node id.
fn is_from(member: &NodeDescription, status: &v1::StatusResponse) -> bool {
    let are_known = member.incarnation.0 != 0 && !status.incarnation.is_empty();
    status.node == member.node.0 && (!are_known || status.incarnation == member.incarnation.0.to_be_bytes()[..])
}

/// Queries the nodes in `map` that were not queried yet, or that failed to respond at an address that has since
/// changed. Adds the results to `responses`.
async fn query_nodes(cluster: &Cluster, map: &ShardMap, responses: &mut BTreeMap<NodeId, NodeQueryResult>) {
    let addresses = map.nodes.iter().map(|node| (node.node, cluster.routing.address(node.node).unwrap_or_default()));
    let is_known = |node: &NodeId, address: &str| {
        responses
            .get(node)
            .is_some_and(|responses: &NodeQueryResult| responses.answer.is_ok() || responses.address == address)
    };
    let asked = addresses.filter(|(node, address)| !is_known(node, address)).map(|(node, address)| async move {
        let answer = query_node(&address, &cluster.dialer).await;
        // The node may have moved, so try its advertised address. Otherwise only key operations would detect the move,
        // and a monitoring client sends none.
        if !answer.as_ref().is_ok_and(|answer| answer.status.node == node.0)
            && let Some(announced) = map.node(node).map(|node| node.client_address.clone()).filter(|it| *it != address)
            && let Ok(there) = query_node(&announced, &cluster.dialer).await
            && there.status.node == node.0
            && there.status.cluster == cluster.routing.cluster().0.to_be_bytes()[..]
        {
            cluster.routing.node_failed_at(node, &address);
            cluster.routing.node_answered_at(node, &announced);
            return (node, NodeQueryResult { address: announced, answer: Ok(there) });
        }
        (node, NodeQueryResult { address, answer })
    });
    let answers = join_all(asked).await;
    responses.extend(answers);
}

/// Builds the detailed cluster state from a shard map and the nodes' status responses.
pub(super) fn detail(
    cluster: ClusterId,
    map: &ShardMap,
    responses: &BTreeMap<NodeId, NodeQueryResult>,
) -> ClusterDetail {
    let mut replicas: BTreeMap<(ShardId, NodeId), &v1::ShardStatus> = BTreeMap::new();
    let mut nodes = Vec::with_capacity(map.nodes.len());
    let mut details = BTreeMap::new();
    for (node, responses) in map.nodes.iter().filter_map(|node| Some((node, responses.get(&node.node)?))) {
        let report = responses.answer.as_ref().map_err(ToString::to_string).map(|NodeResponse { status, .. }| {
            let commit = Some(status.commit.clone()).filter(|commit| !commit.is_empty());
            let host_members = (status.host_members > 0).then_some(status.host_members as usize);
            let snapshots = status.snapshots.map(|count| count as usize);
            details.insert(node.node, NodeDetail { commit, caught_up: status.caught_up, host_members, snapshots });
            replicas.extend(status.shards.iter().map(|shard| ((ShardId(shard.shard), node.node), shard)));
            report(status)
        });
        nodes.push(NodeStatus { node: node.node, address: responses.address.clone(), zone: node.zone.clone(), report });
    }
    let shards = map.shards.iter().map(|row| {
        let places: Vec<_> = row.replicas.iter().map(|place| place.node).collect();
        shard(row.shard, &places, &replicas)
    });
    let status = ClusterStatus { cluster, map_version: map.version, shards: shards.collect(), nodes };
    ClusterDetail { status, nodes: details, layout: Layout::new(map, responses) }
}

fn shard(shard: ShardId, places: &[NodeId], replicas: &BTreeMap<(ShardId, NodeId), &v1::ShardStatus>) -> ShardStatus {
    let status_on = |node: NodeId| replicas.get(&(shard, node)).copied();
    let statuses: Vec<_> = places.iter().filter_map(|node| status_on(*node)).collect();
    let RaftGroupStatus { leader, leader_status } = RaftGroupStatus::new(&statuses);
    let term = statuses.iter().map(|status| status.term).max().unwrap_or(0);
    let commit = statuses.iter().map(|status| status.commit).max().unwrap_or(0);

    let replicas = places.iter().map(|&node| ReplicaStatus {
        node,
        report: status_on(node).map(|status| replica(status, commit)),
        followed: leader_status.and_then(|leader_status| follower_progress(leader_status, node)),
    });
    ShardStatus { shard, owner: places.first().copied(), leader, term, commit, replicas: replicas.collect() }
}

fn follower_progress(leader_status: &v1::ShardStatus, node: NodeId) -> Option<Followed> {
    let follower = leader_status.followers.iter().find(|follower| follower.node == node.0)?;
    Some(Followed { matched: follower.matched, active: follower.active, snapshot: follower.snapshot })
}

fn replica(reported: &v1::ShardStatus, commit: u64) -> ReplicaReport {
    let role = match reported.role() {
        v1::ReplicaRole::Leader => Role::Leader,
        v1::ReplicaRole::Follower => Role::Follower,
        v1::ReplicaRole::Learner => Role::Learner,
        v1::ReplicaRole::Candidate => Role::Candidate,
        v1::ReplicaRole::Quarantined => Role::Quarantined,
        v1::ReplicaRole::Unspecified => Role::Unknown,
    };
    ReplicaReport {
        role,
        applied: reported.applied,
        lag: commit.saturating_sub(reported.applied),
        revision: Revision(reported.revision),
        verified: reported.verified,
        trouble: reported.trouble.clone(),
    }
}

async fn query_node(address: &str, dialer: &Dialer) -> Result<NodeResponse, NotConnected> {
    if address.is_empty() {
        return Err(NotConnected::Unreachable("it has not announced an address for clients".to_owned()));
    }
    let query = async {
        let channel = dialer.channel(address).await?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut other = client.clone();
        let began = SystemTime::now();
        let (status, topology) = join(
            client.status(dialer.request(StatusRequest {})),
            other.topology(dialer.request(TopologyRequest::default())),
        )
        .await;
        let status = status.map_err(|status| query_failure(&status))?.into_inner();
        // A node that is not bootstrapped yet returns a status, but no shard map.
        let map = topology.ok().and_then(|topology| topology.into_inner().map);
        Ok(NodeResponse { status, map, request_span: began..SystemTime::now() })
    };
    timeout(dialer.timeout, query).await.unwrap_or_else(|_| Err(dialer.timeout_error()))
}
