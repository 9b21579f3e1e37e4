//! The state of a cluster, put together from the answers of its nodes.

pub(super) mod broken_links;
pub(super) mod layout;
pub(super) mod outlook;
mod readiness;
pub(super) mod reason;

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use kv_core::{
    shard_map::ShardMap,
    types::{ClusterId, MapVersion, NodeId, Revision, ShardId},
};
use kv_proto::{
    limits::MESSAGE_BYTES_MAX,
    v1::{self, StatusRequest, TopologyRequest, cluster_client::ClusterClient},
};
use tokio::time::timeout;

use self::layout::Layout;
use crate::{
    model::error::{Error, ErrorKind},
    net::{cluster::Cluster, convert, dial::dialer::Dialer, topology::refresh::describe, transport::NotConnected},
};

/// The state of a cluster; made by [`Client::status`](crate::Client::status).
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster.
    pub cluster: ClusterId,
    /// The version of the shard map that lists these nodes and shards.
    pub map_version: MapVersion,
    /// All nodes of the map, ascending by id.
    pub nodes: Vec<NodeStatus>,
    /// All shards of the map, ascending by id; the meta shard is 0.
    pub shards: Vec<ShardStatus>,
}

impl ClusterStatus {
    /// Whether every node has answered and is ready, and every shard has a leader.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let ready = |node: &NodeStatus| node.report.as_ref().is_ok_and(|report| report.ready);
        self.nodes.iter().all(ready) && self.shards.iter().all(|shard| shard.leader.is_some())
    }
}

/// The state of a cluster with further details; made by [`Client::detailed_status`](crate::Client::detailed_status).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClusterDetail {
    /// Nodes and shards.
    pub status: ClusterStatus,
    /// Further details of the nodes that answered.
    pub nodes: BTreeMap<NodeId, NodeDetail>,
    /// Standings of nodes, and changes of replicas that are under way.
    pub layout: Layout,
}

impl ClusterDetail {
    /// Whether the cluster is whole ([`ClusterStatus::is_whole`]) and every node has applied all committed entries. A
    /// node that does not report this only has to be ready. Nodes that the cluster can spare ([`Layout::can_spare`]) may
    /// be off.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        let has_caught_up = |node: &NodeStatus| {
            node.report.as_ref().is_ok_and(|report| report.ready)
                && self.nodes.get(&node.node).is_none_or(|node| node.caught_up != Some(false))
        };
        self.status.nodes.iter().all(|node| has_caught_up(node) || self.layout.can_spare(node.node))
            && self.status.shards.iter().all(|shard| shard.leader.is_some())
    }
}

/// Details that a node reports beyond its [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDetail {
    /// The commit that its software was built from; `None` if unknown.
    pub commit: Option<String>,
    /// Whether all its replicas had applied all committed entries when it was asked; `None` if it does not report this.
    pub caught_up: Option<bool>,
}

/// The state of a node.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The node.
    pub node: NodeId,
    /// Its address for clients; empty if it is not known.
    pub address: String,
    /// Its failure domain.
    pub zone: String,
    /// The node's own report, or the reason why there is none.
    pub report: Result<NodeReport, String>,
}

/// The report of a node about itself.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// The version of its software.
    pub version: String,
    /// Whether it takes traffic.
    pub ready: bool,
    /// Time since it started.
    pub uptime: Duration,
    /// Bytes of its log.
    pub log_bytes: u64,
    /// Bytes free on its disk.
    pub disk_free_bytes: u64,
    /// Number of requests that it has accepted and not answered yet.
    pub requests_outstanding: u64,
    /// Blocks that it has written to its log and synced since it started; `None` if it does not report this.
    pub log_syncs: Option<u64>,
    /// Bytes of these blocks.
    pub log_written_bytes: Option<u64>,
    /// The resources that its process has used since it started; `None` if it does not report this.
    pub process: Option<ProcessUsage>,
}

/// Resources that a process has used since it started, summed over its threads. Nodes that share a process report the
/// same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessUsage {
    /// Its process id.
    pub process: u64,
    /// Its start time, in the operating system's own units. Machine, id and start time together identify a process.
    pub started: u64,
    /// CPU time, in user mode and in the kernel.
    pub cpu: Duration,
    /// Voluntary context switches of the threads that still run.
    pub voluntary_switches: u64,
    /// Resident memory in bytes, now.
    pub resident_bytes: u64,
}

/// The state of a shard.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// The preferred leader: the node that should lead the shard.
    pub owner: Option<NodeId>,
    /// The current leader: the one named by the replica with the newest term.
    pub leader: Option<NodeId>,
    /// The newest term that any replica reports.
    pub term: u64,
    /// The greatest commit index that any replica reports.
    pub commit: u64,
    /// The replicas in the shard map. That of the preferred leader comes first.
    pub replicas: Vec<ReplicaStatus>,
}

/// The state of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The node that holds it.
    pub node: NodeId,
    /// The replica's own report; `None` if its node does not answer or does not know the replica.
    pub report: Option<ReplicaReport>,
    /// The report of the shard's leader about this replica; `None` for the leader itself, or if no leader answers.
    pub followed: Option<Followed>,
}

/// The progress of a follower, as its leader reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Followed {
    /// The last index that is known to be on the follower's disk.
    pub matched: u64,
    /// Whether it has answered within an election timeout.
    pub active: bool,
    /// Whether the log no longer reaches back to the follower, and a snapshot is being sent to it.
    pub snapshot: bool,
}

/// The report of a replica about itself.
#[derive(Clone, Debug)]
pub struct ReplicaReport {
    /// Its role in the Raft group.
    pub role: Role,
    /// The last index that it has applied.
    pub applied: u64,
    /// Number of entries by which it is behind the shard's commit index.
    pub lag: u64,
    /// The newest revision of its state.
    pub revision: Revision,
    /// Whether it has verified its state since it started.
    pub verified: bool,
    /// Why it is out of service; empty if it is in service.
    pub trouble: String,
}

/// The role of a replica in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// It leads.
    Leader,
    /// It follows, and votes.
    Follower,
    /// It follows, and has no vote.
    Learner,
    /// It campaigns for votes.
    Candidate,
    /// It is out of service and takes no part in the group.
    Quarantined,
    /// The node did not report a role, or one that this version of the client does not know.
    Unknown,
}

/// A node's answer, and the address at which it was asked.
#[derive(Debug)]
pub(crate) struct Told {
    /// The address at which it was asked; empty if none is known.
    pub(crate) address: String,
    /// Its answer, or the reason why there is none.
    pub(crate) answer: Result<NodeAnswer, String>,
    /// Whether the reason is that the caller lacks the right.
    is_denied: bool,
}

/// The answer of a node.
#[derive(Debug)]
pub(crate) struct NodeAnswer {
    pub(crate) status: v1::StatusResponse,
    /// The map that it knows. Only one of a founded cluster has a map.
    pub(crate) map: Option<v1::ShardMap>,
}

/// Most maps that are followed, each newer than the last, before the answers must do as they are.
const MAPS_MAX: usize = 4;

/// Asks every node of the map at once. If one of them has a newer map, the nodes that are new in it are asked too.
///
/// # Errors
/// `Denied` if a node denies the status, and none gives it.
pub(crate) async fn ask_all(cluster: &Cluster) -> Result<ClusterDetail, Error> {
    let routing = &cluster.routing;
    let mut map = routing.router().map().cloned().unwrap_or_default();
    let mut told = BTreeMap::new();
    for _ in 0..MAPS_MAX {
        ask_nodes(cluster, &map, &mut told).await;
        let maps = told.values().filter_map(|told| told.answer.as_ref().ok()?.map.as_ref());
        let newest = maps.filter(|newer| newer.version > map.version.0).max_by_key(|newer| newer.version);
        let Some(newer) = newest.cloned() else { break };
        if let Err(error) = routing.take(newer.clone()) {
            tracing::warn!(error, "a node sent a map that can't be used");
            break;
        }
        map = convert::map(newer);
    }
    match told.values().find(|told| told.is_denied).map(|told| &told.answer) {
        Some(Err(reason)) if told.values().all(|told| told.answer.is_err()) => {
            Err(Error::not_applied(ErrorKind::Denied, reason.clone()))
        }
        _ => Ok(detail(cluster, &map, &told)),
    }
}

/// Asks the nodes of a map that were not asked yet, or did not answer at another address than their present one.
async fn ask_nodes(cluster: &Cluster, map: &ShardMap, told: &mut BTreeMap<NodeId, Told>) {
    let addresses = map.nodes.iter().map(|node| (node.node, cluster.routing.address(node.node).unwrap_or_default()));
    let is_known = |node: &NodeId, address: &str| {
        told.get(node).is_some_and(|told: &Told| told.answer.is_ok() || told.address == address)
    };
    let asked = addresses.filter(|(node, address)| !is_known(node, address)).map(|(node, address)| async move {
        let answer = ask(&address, &cluster.dialer).await;
        let is_denied = matches!(answer, Err(NotConnected::Denied(_)));
        (node, Told { address, answer: answer.map_err(|reason| reason.to_string()), is_denied })
    });
    let answers = join_all(asked).await;
    told.extend(answers);
}

/// The state of the cluster by this map and these answers.
fn detail(cluster: &Cluster, map: &ShardMap, told: &BTreeMap<NodeId, Told>) -> ClusterDetail {
    let mut replicas: BTreeMap<(ShardId, NodeId), &v1::ShardStatus> = BTreeMap::new();
    let (mut nodes, mut details) = (Vec::with_capacity(map.nodes.len()), BTreeMap::new());
    for (node, told) in map.nodes.iter().filter_map(|node| Some((node, told.get(&node.node)?))) {
        let report = told.answer.as_ref().map_err(Clone::clone).map(|NodeAnswer { status, .. }| {
            let commit = Some(status.commit.clone()).filter(|commit| !commit.is_empty());
            details.insert(node.node, NodeDetail { commit, caught_up: status.caught_up });
            replicas.extend(status.shards.iter().map(|shard| ((ShardId(shard.shard), node.node), shard)));
            report(status)
        });
        nodes.push(NodeStatus { node: node.node, address: told.address.clone(), zone: node.zone.clone(), report });
    }
    let shards = map.shards.iter().map(|row| {
        let places: Vec<_> = row.replicas.iter().map(|place| place.node).collect();
        shard(row.shard, &places, &replicas)
    });
    let status =
        ClusterStatus { cluster: cluster.routing.cluster(), map_version: map.version, shards: shards.collect(), nodes };
    ClusterDetail { status, nodes: details, layout: Layout::new(map, told) }
}

fn shard(shard: ShardId, places: &[NodeId], replicas: &BTreeMap<(ShardId, NodeId), &v1::ShardStatus>) -> ShardStatus {
    let said: Vec<_> = places.iter().map(|node| (*node, replicas.get(&(shard, *node)).copied())).collect();
    let newest = said.iter().filter_map(|(_, said)| *said).max_by_key(|said| (said.term, said.leader));
    let commit = said.iter().filter_map(|(_, said)| *said).map(|said| said.commit).max().unwrap_or(0);
    let leading = said.iter().filter_map(|(_, said)| *said).filter(|said| said.role() == v1::ReplicaRole::Leader);
    let leading = leading.max_by_key(|said| said.term);
    ShardStatus {
        shard,
        owner: places.first().copied(),
        leader: newest.filter(|said| said.leader != 0).map(|said| NodeId(said.leader)),
        term: newest.map_or(0, |said| said.term),
        commit,
        replicas: said
            .into_iter()
            .map(|(node, said)| ReplicaStatus {
                node,
                report: said.map(|said| replica(said, commit)),
                followed: leading.and_then(|leading| followed(leading, node)),
            })
            .collect(),
    }
}

fn followed(leading: &v1::ShardStatus, node: NodeId) -> Option<Followed> {
    let follower = leading.followers.iter().find(|follower| follower.node == node.0)?;
    Some(Followed { matched: follower.matched, active: follower.active, snapshot: follower.snapshot })
}

fn replica(said: &v1::ShardStatus, commit: u64) -> ReplicaReport {
    let role = match said.role() {
        v1::ReplicaRole::Leader => Role::Leader,
        v1::ReplicaRole::Follower => Role::Follower,
        v1::ReplicaRole::Learner => Role::Learner,
        v1::ReplicaRole::Candidate => Role::Candidate,
        v1::ReplicaRole::Quarantined => Role::Quarantined,
        v1::ReplicaRole::Unspecified => Role::Unknown,
    };
    ReplicaReport {
        role,
        applied: said.applied,
        lag: commit.saturating_sub(said.applied),
        revision: Revision(said.revision),
        verified: said.verified,
        trouble: said.trouble.clone(),
    }
}

/// A node's words about itself.
pub(crate) fn report(answer: &v1::StatusResponse) -> NodeReport {
    NodeReport {
        version: answer.version.clone(),
        ready: answer.ready,
        uptime: Duration::from_millis(answer.uptime_ms),
        log_bytes: answer.log_bytes,
        disk_free_bytes: answer.disk_free_bytes,
        requests_outstanding: answer.requests_outstanding,
        log_syncs: answer.usage.map(|usage| usage.log_syncs),
        log_written_bytes: answer.usage.map(|usage| usage.log_written_bytes),
        process: answer.usage.and_then(|usage| usage.process).map(|usage| ProcessUsage {
            process: usage.process,
            started: usage.started,
            cpu: Duration::from_micros(usage.cpu_micros),
            voluntary_switches: usage.voluntary_switches,
            resident_bytes: usage.resident_bytes,
        }),
    }
}

async fn ask(address: &str, dialer: &Dialer) -> Result<NodeAnswer, NotConnected> {
    if address.is_empty() {
        return Err(NotConnected::Unreachable("it has not announced an address for clients".to_owned()));
    }
    let question = async {
        let channel = dialer.channel(address).await?;
        let mut client = ClusterClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let mut other = client.clone();
        let (status, topology) = join(
            client.status(dialer.request(StatusRequest {})),
            other.topology(dialer.request(TopologyRequest::default())),
        )
        .await;
        let status = status.map_err(|status| describe(&status))?.into_inner();
        // A node that is not founded yet has a status, and no map.
        Ok(NodeAnswer { status, map: topology.ok().and_then(|topology| topology.into_inner().map) })
    };
    timeout(dialer.timeout, question).await.unwrap_or_else(|_| Err(dialer.silent()))
}
