//! Cluster health checks, which detect current and upcoming problems for `kv doctor` and the web UI.
//!
//! All findings are derived from a single status response per node, so the checks work even when no shard has a leader.

mod availability;
mod capacity;
mod evidence;
mod finding;
mod machines;
mod maintenance;
mod stability;

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    ops::Range,
    time::{Duration, SystemTime},
};

use kv_core::{
    shard_map::ShardMap,
    types::{ClusterId, NodeId},
};
use kv_proto::v1;

use self::evidence::Evidence;
#[doc(hidden)] // Used by kv-server.
pub use self::evidence::quantile;
pub use self::{
    capacity::{Capacity, Disk, HORIZON_DAYS},
    finding::{Finding, Severity},
};
use super::{
    handle::Admin,
    status::{
        ClusterDetail, detail, query_all_nodes,
        report::{NodeQueryResult, NodeResponse},
    },
};
use crate::{model::error::Result, net::transport::NotConnected};

/// Delay before rechecking the cluster if a shard has no leader, or a node is waiting for a checkpoint. Every split and
/// leadership transfer involves an election, and a burst of writes can outrun the checkpoints, so both are normal for a
/// moment.
const RECHECK_DELAY: Duration = Duration::from_millis(1_500);

/// The result of a cluster health check, returned by [`Admin::checkup`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Checkup {
    /// Problems that need an operator's attention, most severe first. Empty if the cluster is healthy.
    pub findings: Vec<Finding>,
    /// A forecast of how long the disks will last.
    pub capacity: Capacity,
    /// A lower bound on how far back a watch can [catch up](crate::Watch::catch_up) in every shard, in seconds. `None`
    /// if no shard leader reports it.
    pub catch_up_seconds: Option<u64>,
    /// The cluster state on which the findings are based.
    pub detail: ClusterDetail,
}

/// The result of querying one node's status. On success, it holds the response and the period from request to response.
/// On failure, it holds the reason the node didn't respond.
#[doc(hidden)] // Used by kv-server.
pub type Answer = std::result::Result<(v1::StatusResponse, Range<SystemTime>), NotConnected>;

impl Admin {
    /// Queries every node and checks the cluster for problems. Requires the `monitor` permission.
    ///
    /// # Errors
    /// Same as [`Client::status`](crate::Client::status).
    pub async fn checkup(&self) -> Result<Checkup> {
        let cluster = self.backend.cluster(self.backend.call_deadline(None)).await?;
        let run_checks = || async {
            query_all_nodes(cluster)
                .await
                .map(|(map, responses)| Checkup::new(cluster.routing.cluster(), &map, &responses))
        };
        let first = run_checks().await?;
        if first.findings.iter().all(|finding| !matches!(finding.id, "no-leader" | "writes-stalled")) {
            return Ok(first);
        }
        tokio::time::sleep(RECHECK_DELAY).await;
        run_checks().await
    }
}

impl Checkup {
    /// Runs the cluster health checks on the given status responses, without querying any node.
    #[doc(hidden)]
    #[must_use]
    pub fn of(cluster: ClusterId, map: &ShardMap, answers: BTreeMap<NodeId, Answer>) -> Self {
        let responses = answers.into_iter().map(|(node, answer)| {
            let answer = answer.map(|(status, request_span)| NodeResponse { status, map: None, request_span });
            (node, NodeQueryResult { address: String::new(), answer })
        });
        Self::new(cluster, map, &responses.collect())
    }

    fn new(cluster: ClusterId, map: &ShardMap, responses: &BTreeMap<NodeId, NodeQueryResult>) -> Self {
        let detail = detail(cluster, map, responses);
        let evidence = Evidence::new(&detail.layout, responses);
        let capacity = Capacity::new(&evidence);
        let checks = [availability::CHECKS, machines::CHECKS, stability::CHECKS, maintenance::CHECKS].concat();
        let mut findings: Vec<_> =
            checks.iter().filter_map(|check| check(&evidence)).chain(capacity.finding()).collect();
        findings.sort_by_key(|finding| Reverse(finding.severity));
        let catch_up_seconds = evidence.leaders().filter_map(|leader| leader.catch_up_seconds).min();
        Self { findings, capacity, catch_up_seconds, detail }
    }
}

#[cfg(test)]
mod tests;
