//! The state of the cluster as found by one status poll. All open web UI tabs share it, regardless of their screen or
//! user.

use std::collections::BTreeMap;

use kv_client::{
    ReplicaStatus,
    admin::{
        Layout, Node,
        doctor::{Answer, Checkup, Severity, quantile},
        format::count,
    },
};
use kv_core::{
    shard_map::ShardMap,
    types::{ClusterId, NodeId},
};
use kv_proto::v1;

use super::charts::{self, POINTS_MAX, RingSegment, State};
use crate::support::clock;

pub(super) struct View {
    /// The node that collected this cluster status. The next field, `seconds`, is the Unix time at which it did so.
    pub(super) node: NodeId,
    pub(super) seconds: u64,
    pub(super) checkup: Checkup,
    pub(super) hosts: Vec<Node>,
    pub(super) vitals: BTreeMap<NodeId, v1::Vitals>,
    /// The health of each shard, in the same order as the cluster layout's shard list. The meta shard comes first.
    pub(super) states: Vec<State>,
    pub(super) ring: Vec<RingSegment>,
    /// Request statistics from this poll and the previous ones, newest first.
    pub(super) traffic: Vec<Traffic>,
}

/// Request rate, failure rate and latency quantiles, aggregated over a set of nodes.
#[derive(Clone, Copy)]
pub(super) struct Traffic {
    pub(super) rate: f64,
    pub(super) failed: f64,
    pub(super) p50: Option<f64>,
    pub(super) p99: Option<f64>,
}

impl Traffic {
    pub(super) fn of<'a>(nodes: impl IntoIterator<Item = &'a v1::Vitals>) -> Self {
        let mut sum = Vec::<v1::Bucket>::new();
        let mut failed = 0.0;
        for vitals in nodes {
            sum.iter_mut().zip(&vitals.requests).for_each(|(all, one)| all.per_second += one.per_second);
            sum.extend(vitals.requests.iter().skip(sum.len()));
            failed += vitals.failed_per_second;
        }
        Self {
            rate: sum.last().map_or(0.0, |all| all.per_second),
            failed,
            p50: quantile(&sum, 0.5),
            p99: quantile(&sum, 0.99),
        }
    }
}

/// Returns whether a replica is healthy and participating in its Raft group.
pub(super) fn is_healthy(replica: &ReplicaStatus) -> bool {
    let is_followed = replica.followed.map(|followed| followed.active && !followed.snapshot);
    let serves = replica.report.as_ref().map(|own| own.verified && own.trouble.is_empty());
    is_followed.into_iter().chain(serves).min().unwrap_or(false)
}

impl View {
    pub(super) fn new(
        cluster: ClusterId,
        node: NodeId,
        map: &ShardMap,
        answers: BTreeMap<NodeId, Answer>,
        before: Option<&Self>,
    ) -> Self {
        let vitals: BTreeMap<_, _> = answers
            .iter()
            .filter_map(|(node, answer)| Some((*node, answer.as_ref().ok()?.0.vitals.clone()?)))
            .collect();
        let checkup = Checkup::of(cluster, map, answers);

        let layout = &checkup.detail.layout;
        let states =
            layout.shards.iter().zip(&checkup.detail.status.shards).map(|(shard, status)| match shard.reason {
                _ if !layout.is_served(shard) => State::Unserved,
                _ if layout.restoring.is_some() && shard.arc.is_some() => State::Unserved,
                _ if !status.replicas.iter().all(is_healthy) => State::Degraded,
                Some(_) => State::Changing,
                None => State::Healthy,
            });
        let states: Vec<_> = states.collect();

        let pieces = layout.shards.iter().zip(&states).filter_map(|(shard, state)| {
            Some(RingSegment::new(
                shard.arc.as_ref()?,
                *state,
                shard.shard,
                shard.leader.filter(|_| *state != State::Unserved).map(|leader| layout.host_of(leader)),
            ))
        });
        let ring = charts::ring(pieces.collect());

        let mut traffic = vec![Traffic::of(vitals.values())];
        traffic.extend(before.into_iter().flat_map(|before| &before.traffic).take(POINTS_MAX - 1));
        Self { node, seconds: clock::seconds(), hosts: layout.hosts(), checkup, vitals, states, ring, traffic }
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.checkup.detail.layout
    }

    /// Returns the number of data shards, which excludes the meta shard.
    pub(super) fn shards(&self) -> usize {
        self.states.len().saturating_sub(1)
    }

    /// Returns the number of data shards in the given state.
    pub(super) fn shards_in(&self, state: &State) -> usize {
        self.states.iter().skip(1).filter(|other| *other == state).count()
    }

    pub(super) fn served(&self) -> usize {
        self.shards() - self.shards_in(&State::Unserved)
    }

    /// Returns the CSS class for the cluster's overall health, based on the most severe problem that the health checks
    /// found.
    pub(super) fn class(&self) -> &'static str {
        self.checkup.findings.first().map_or("ok", |worst| worst.severity.name())
    }

    pub(super) fn headline(&self) -> String {
        let findings = &self.checkup.findings;
        let critical = findings.iter().filter(|finding| finding.severity == Severity::Critical).count() as u64;
        match (self.shards() - self.served(), findings.len() as u64 - critical) {
            _ if self.layout().restoring.is_some() => "Closed for a restore".to_owned(),
            (0, _) if critical > 0 => count(critical, "critical problem"),
            (0, 0) => "Healthy".to_owned(),
            (0, warnings) => count(warnings, "warning"),
            (unserved, _) => format!("{unserved} of {} not served", count(self.shards() as u64, "shard")),
        }
    }
}
