//! The cluster state that is the input to every health check.

use std::collections::BTreeMap;

use kv_core::types::NodeId;
use kv_proto::v1;

use super::finding::Finding;
use crate::admin::{
    format::node_names,
    status::{
        layout::{Layout, Node, Shard},
        report::{NodeQueryResult, NodeResponse},
    },
};

/// A health check, which looks for one kind of problem and returns a finding if it is present.
pub(super) type Check = fn(&Evidence<'_>) -> Option<Finding>;

pub(super) struct Evidence<'a> {
    pub(super) layout: &'a Layout,
    pub(super) answers: BTreeMap<NodeId, &'a NodeResponse>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(layout: &'a Layout, responses: &'a BTreeMap<NodeId, NodeQueryResult>) -> Self {
        let answers =
            layout.nodes.iter().filter_map(|node| Some((node.node, responses.get(&node.node)?.answer.as_ref().ok()?)));
        Self { layout, answers: answers.collect() }
    }

    /// Returns the vitals (recent statistics) of every node that reported them.
    pub(super) fn vitals(&self) -> impl Iterator<Item = (NodeId, &'a v1::Vitals)> {
        self.answers.iter().filter_map(|(node, answer)| Some((*node, answer.status.vitals.as_ref()?)))
    }

    /// Returns the status of every replica that leads its shard.
    pub(super) fn leaders(&self) -> impl Iterator<Item = &'a v1::ShardStatus> {
        let replicas = self.answers.values().copied().flat_map(|answer| &answer.status.shards);
        replicas.filter(|replica| replica.role() == v1::ReplicaRole::Leader)
    }

    /// Finds the nodes for which `symptom` returns a value. Returns their formatted names and the greatest (worst)
    /// value, or `None` if no node is affected.
    pub(super) fn nodes_with<T: PartialOrd>(&self, symptom: impl Fn(&'a Node) -> Option<T>) -> Option<(String, T)> {
        let (nodes, symptoms): (Vec<_>, Vec<_>) =
            self.layout.nodes.iter().filter_map(|node| Some((node.node, symptom(node)?))).unzip();
        let worst = symptoms.into_iter().reduce(|worst, next| if next > worst { next } else { worst })?;
        // If all members of a host are affected, name only the first, which represents the host.
        let is_implied = |node: &NodeId| {
            let host = self.layout.host_of(*node);
            host != *node && self.layout.members_of(host).iter().all(|member| nodes.contains(member))
        };
        Some((node_names(&Vec::from_iter(nodes.iter().copied().filter(|node| !is_implied(node)))), worst))
    }

    /// Finds the nodes for which `symptom` returns a value, given the node's recent statistics. Returns their formatted
    /// names and the worst value, like `nodes_with`.
    pub(super) fn vitals_with<T: PartialOrd>(&self, symptom: impl Fn(&v1::Vitals) -> Option<T>) -> Option<(String, T)> {
        self.nodes_with(|node| symptom(self.answers.get(&node.node)?.status.vitals.as_ref()?))
    }
}

/// Returns the fraction of the hash ring that a shard owns.
pub(super) fn share(shard: &Shard) -> f64 {
    shard.arc.as_ref().map_or(0.0, |arc| arc.end().saturating_sub(*arc.start()) as f64 / u64::MAX as f64)
}

/// Estimates the `part` quantile of a cumulative latency histogram, in seconds, interpolating as Prometheus does.
/// Returns `None` if the histogram is empty.
#[must_use]
pub fn quantile(buckets: &[v1::Bucket], part: f64) -> Option<f64> {
    let rank = buckets.last().map(|all| all.per_second * part).filter(|rank| *rank > 0.0)?;
    let at = buckets.iter().position(|bucket| bucket.per_second >= rank)?;
    let below = buckets[..at].last().copied().unwrap_or_default();
    let bucket = buckets[at];
    let within = (rank - below.per_second) / (bucket.per_second - below.per_second);
    Some(below.seconds + if bucket.seconds.is_finite() { (bucket.seconds - below.seconds) * within } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_lies_within_its_bucket_and_is_never_infinite() {
        let buckets = [(1.0, 4.0), (3.0, 8.0), (f64::INFINITY, 16.0)];
        let buckets = buckets.map(|(seconds, per_second)| v1::Bucket { seconds, per_second });
        assert_eq!([0.125, 0.375, 0.99].map(|part| quantile(&buckets, part)), [0.5, 2.0, 3.0].map(Some));
        assert_eq!((quantile(&[], 0.5), quantile(&[v1::Bucket::default()], 0.5)), (None, None));
    }
}
