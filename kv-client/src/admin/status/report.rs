//! The state of nodes, shards and replicas, as reported by the nodes.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use kv_core::types::{ClusterId, MapVersion, NodeId, Revision, ShardId};
use kv_proto::v1;

use crate::net::{topology::refresh::describe, transport::NotConnected};

/// The state of a cluster, returned by [`Client::status`](crate::Client::status).
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The version of the shard map that the node and shard lists are based on.
    pub map_version: MapVersion,
    /// All nodes in the shard map, sorted by id.
    pub nodes: Vec<NodeStatus>,
    /// All shards in the shard map, sorted by id. The meta shard has id 0.
    pub shards: Vec<ShardStatus>,
}

impl ClusterStatus {
    /// Returns whether the cluster is fully available: every node responded and is ready, and every shard has a leader.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let ready = |node: &NodeStatus| node.report.as_ref().is_ok_and(|report| report.ready);
        self.nodes.iter().all(ready) && self.shards.iter().all(|shard| shard.leader.is_some())
    }
}

/// Details that a node reports in addition to its [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDetail {
    /// The Git commit that the node's binary was built from, or `None` if unknown.
    pub commit: Option<String>,
    /// Whether all of the node's replicas had applied all committed entries when it was queried, or `None` if not
    /// reported.
    pub caught_up: Option<bool>,
    /// Number of nodes that run in the same server process as this node, including itself and any that have not joined
    /// the cluster yet. `None` if not reported.
    pub host_members: Option<usize>,
    /// Number of open client snapshots that would be lost if the node stopped, or `None` if not reported. Several
    /// snapshots of the same point in time may be counted as one.
    pub snapshots: Option<usize>,
}

/// The status of one node in the cluster.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The node's id.
    pub node: NodeId,
    /// The address at which clients connect to the node. Empty if unknown.
    pub address: String,
    /// The node's zone, which is its failure domain.
    pub zone: String,
    /// The status that the node reported, or the reason it couldn't be fetched.
    pub report: Result<NodeReport, String>,
}

/// The status that a node reports about itself.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// The node's software version.
    pub version: String,
    /// Whether the node is ready to serve requests.
    pub ready: bool,
    /// Time since the node started.
    pub uptime: Duration,
    /// Size of the node's write-ahead log, in bytes.
    pub log_bytes: u64,
    /// Free space on the node's disk, in bytes.
    pub disk_free_bytes: u64,
    /// Number of in-flight requests that the node has accepted but not yet responded to.
    pub requests_outstanding: u64,
    /// Number of blocks that the node has written and fsynced to its write-ahead log since it started, or `None` if not
    /// reported.
    pub log_syncs: Option<u64>,
    /// Number of bytes that the node has written to its write-ahead log since it started, or `None` if not reported.
    pub log_written_bytes: Option<u64>,
    /// Resource usage of the node's process since it started, or `None` if not reported.
    pub process: Option<ProcessUsage>,
}

/// Resource usage of a process since it started, summed over all its threads. Nodes that share a process report the
/// same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessUsage {
    /// The operating system's id for the process.
    pub process: u64,
    /// The process's start time, in units specific to the operating system. The machine, process id and start time
    /// together uniquely identify a process.
    pub started: u64,
    /// Total CPU time used by the process, in user and kernel mode.
    pub cpu: Duration,
    /// Number of voluntary context switches, summed over all of the process's threads.
    pub voluntary_switches: u64,
    /// Current resident memory of the process, in bytes.
    pub resident_bytes: u64,
}

/// The status of one shard and its replicas.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The shard's id.
    pub shard: ShardId,
    /// The preferred leader: the node that should lead the shard.
    pub owner: Option<NodeId>,
    /// The shard's current leader, according to the replica with the highest term.
    pub leader: Option<NodeId>,
    /// The highest Raft term reported by any of the shard's replicas.
    pub term: u64,
    /// The highest commit index reported by any of the shard's replicas.
    pub commit: u64,
    /// The shard's replicas as listed in the shard map, with the preferred leader first.
    pub replicas: Vec<ReplicaStatus>,
}

/// The status of one replica of a shard.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The node that holds the replica.
    pub node: NodeId,
    /// The status that the replica reported, or `None` if its node didn't respond or doesn't have the replica.
    pub report: Option<ReplicaReport>,
    /// The replica's replication progress as reported by the shard's leader. `None` if this replica is the leader, or
    /// if no leader responded.
    pub followed: Option<Followed>,
}

/// A follower's replication progress, as reported by its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Followed {
    /// The highest Raft log index known to be stored on the follower's disk.
    pub matched: u64,
    /// Whether the follower responded to the leader within the last election timeout.
    pub active: bool,
    /// Whether the follower is being sent a snapshot, because the leader's Raft log no longer has the entries it needs.
    pub snapshot: bool,
}

/// The status that a replica reports about itself.
#[derive(Clone, Debug)]
pub struct ReplicaReport {
    /// The replica's role in its Raft group.
    pub role: Role,
    /// The index of the last Raft log entry that the replica applied.
    pub applied: u64,
    /// Number of entries by which the replica's applied index trails the shard's commit index.
    pub lag: u64,
    /// The latest revision in the replica's state machine.
    pub revision: Revision,
    /// Whether the replica has loaded and verified its state since its node started. It serves no requests until then.
    pub verified: bool,
    /// The reason the replica is out of service. Empty if it is in service.
    pub trouble: String,
}

/// The role of a replica in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// The replica is the leader of its Raft group.
    Leader,
    /// The replica is a voting follower.
    Follower,
    /// The replica receives the Raft log but doesn't vote.
    Learner,
    /// The replica is campaigning to become leader.
    Candidate,
    /// The replica is out of service and doesn't participate in its Raft group.
    Quarantined,
    /// The node didn't report a role, or reported one that this version of the client doesn't recognize.
    Unknown,
}

/// The result of querying one node's status, with the address that was used.
#[derive(Debug)]
pub(crate) struct NodeQueryResult {
    /// The address at which the node was queried. Empty if no address is known.
    pub(crate) address: String,
    /// The node's response, or the reason the query failed.
    pub(crate) answer: Result<NodeResponse, NotConnected>,
}

/// Returns the reason why a status call failed.
#[must_use]
pub fn query_failure(status: &tonic::Status) -> NotConnected {
    // Only a local transport error has a source. Its text, such as "http2 error", means nothing to an operator.
    match std::error::Error::source(status) {
        Some(_) => NotConnected::Unreachable("the connection was lost".to_owned()),
        None => describe(status),
    }
}

/// A node's response to a status query.
#[derive(Debug)]
pub(crate) struct NodeResponse {
    pub(crate) status: v1::StatusResponse,
    /// The node's copy of the shard map. `None` if the node's cluster is not bootstrapped yet.
    pub(crate) map: Option<v1::ShardMap>,
    /// The time span from sending the request to receiving the response, according to the local clock.
    pub(crate) request_span: Range<SystemTime>,
}

/// Converts a node's status response to a `NodeReport`.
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
