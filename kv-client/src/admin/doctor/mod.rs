//! Looks for trouble in a cluster, present and coming: the findings of `kv doctor` and of the page.
//!
//! All of it follows from one answer of each node, so it works while no shard has a leader.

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
#[doc(hidden)] // For the server.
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
use crate::model::error::Result;

/// A shard without a leader gets a second look after this time, since each split and hand-over has an election.
const ELECTION_WAIT: Duration = Duration::from_millis(1_500);

/// The result of [`Admin::checkup`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Checkup {
    /// The things that need a person, the worst first. A healthy cluster has none.
    pub findings: Vec<Finding>,
    /// How long the disks will last.
    pub capacity: Capacity,
    /// The state of the cluster.
    pub detail: ClusterDetail,
}

/// The status of a node with the time from question to answer, or why there is none.
#[doc(hidden)] // For the server.
pub type Answer = std::result::Result<(v1::StatusResponse, Range<SystemTime>), String>;

impl Admin {
    /// Asks every node, and looks for trouble. It needs the right to monitor.
    ///
    /// # Errors
    /// Those of [`Client::status`](crate::Client::status).
    pub async fn checkup(&self) -> Result<Checkup> {
        let cluster = self.backend.cluster(self.backend.call_deadline(None)).await?;
        let look = || async {
            query_all_nodes(cluster)
                .await
                .map(|(map, responses)| Checkup::new(cluster.routing.cluster(), &map, &responses))
        };
        let first = look().await?;
        if first.findings.iter().all(|finding| finding.id != "no-leader") {
            return Ok(first);
        }
        tokio::time::sleep(ELECTION_WAIT).await;
        look().await
    }
}

impl Checkup {
    /// The same from answers that a node has gathered.
    #[doc(hidden)]
    #[must_use]
    pub fn of(cluster: ClusterId, map: &ShardMap, answers: BTreeMap<NodeId, Answer>) -> Self {
        let responses = answers.into_iter().map(|(node, answer)| {
            let answer = answer.map(|(status, request_span)| NodeResponse { status, map: None, request_span });
            (node, NodeQueryResult { address: String::new(), answer, is_denied: false })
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
        Self { findings, capacity, detail }
    }
}

#[cfg(test)]
mod tests;
