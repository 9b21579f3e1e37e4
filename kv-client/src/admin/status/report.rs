//! The state of nodes, shards and replicas, as the nodes report it.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use kv_core::types::{ClusterId, MapVersion, NodeId, Revision, ShardId};
use kv_proto::v1;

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

/// Details that a node reports beyond its [`NodeReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeDetail {
    /// The commit that its software was built from; `None` if unknown.
    pub commit: Option<String>,
    /// Whether all its replicas had applied all committed entries when it was asked; `None` if it does not report this.
    pub caught_up: Option<bool>,
    /// The members that its process runs, with those that have not joined yet; `None` if it does not report this.
    pub host_members: Option<usize>,
    /// The open snapshots that end if it stops; `None` if it does not report this. Those of one moment may count as one.
    pub snapshots: Option<usize>,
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
    /// Voluntary context switches of all its threads.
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
pub(crate) struct NodeQueryResult {
    /// The address at which it was asked; empty if none is known.
    pub(crate) address: String,
    /// Its answer, or the reason why there is none.
    pub(crate) answer: Result<NodeResponse, String>,
    /// Whether the reason is that the caller lacks the right.
    pub(crate) is_denied: bool,
}

/// The answer of a node.
#[derive(Debug)]
pub(crate) struct NodeResponse {
    pub(crate) status: v1::StatusResponse,
    /// The map that it knows. Only one of a founded cluster has a map.
    pub(crate) map: Option<v1::ShardMap>,
    /// From the question to the answer, by this machine's clock.
    pub(crate) request_span: Range<SystemTime>,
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
