//! Sends the rounds of a cut, and decides how long each waits for *stragglers*: nodes that have not answered when every
//! shard has its answer.
//!
//! `Prepare` and `Offer` go to all replicas, but one answer for each shard is enough. A straggler may be cut off or
//! frozen. It may also be just slower, and have the very files that the store has already. So an offer is awaited for
//! about as long as it would take to copy the bytes that it could save.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kv_client::admin::backup_calls::Nodes;
use kv_core::{
    backup::{BackupAnswer, BackupStep, Call, CutId, OfferedFiles},
    error::Error,
    types::{NodeId, ShardId},
};
use tokio::time::{Instant, timeout};

/// Every straggler gets so long. It may be a distant leader, whose deposed predecessor has answered first.
pub(super) const STRAGGLER_WAIT: Duration = Duration::from_millis(500);

/// Estimates the time to copy those files of an offer that the store lacks.
pub(super) type CopyTime<'a> = &'a (dyn Fn(ShardId, NodeId, &OfferedFiles) -> Duration + Sync);

/// The rounds of one attempt at a cut.
pub(super) struct Rounds<'a> {
    nodes: &'a Nodes,
    cut: CutId,
    copy_time: CopyTime<'a>,
    prepared: BTreeSet<ShardId>,
    /// The shards that have an offer, each with the time to copy its best one.
    offered: BTreeMap<ShardId, Duration>,
}

/// A round that has ended.
pub(super) struct Round {
    /// The calls to stragglers have none.
    pub(super) results: Vec<(Call, Result<BackupAnswer, Error>)>,
    pub(super) stragglers: BTreeSet<NodeId>,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(nodes: &'a Nodes, cut: CutId, copy_time: CopyTime<'a>) -> Self {
        Self { nodes, cut, copy_time, prepared: BTreeSet::new(), offered: BTreeMap::new() }
    }

    /// Sends all calls at once. None is awaited for longer than `wait`.
    pub(super) async fn run(&mut self, calls: &[Call], wait: Duration) -> Round {
        let Self { nodes, cut, .. } = *self;
        let mut awaited: BTreeSet<_> = calls.iter().map(|call| call.node).collect();
        let mut answers = FuturesUnordered::new();
        for &node in &awaited {
            let own = calls.iter().copied().filter(|call| call.node == node).collect();
            answers.push(async move { (node, nodes.run(cut, own, wait).await) });
        }

        let mut results = Vec::new();
        let mut answered_at = None;
        loop {
            let next = if self.has_enough(calls) {
                let waited = answered_at.get_or_insert_with(Instant::now).elapsed();
                let left = self.straggler_timeout(&awaited, calls).saturating_sub(waited);
                timeout(left, answers.next()).await.unwrap_or(None)
            } else {
                answers.next().await
            };
            let Some((node, own)) = next else { return Round { results, stragglers: awaited } };

            awaited.remove(&node);
            for (call, result) in own {
                if let Ok(answer) = &result {
                    self.record_response(call, answer);
                }
                results.push((call, result));
            }
        }
    }

    fn record_response(&mut self, Call { node, shard, .. }: Call, answer: &BackupAnswer) {
        match answer {
            BackupAnswer::Applied(_) => _ = self.prepared.insert(shard),
            BackupAnswer::Offered(files) => {
                let time = (self.copy_time)(shard, node, files);
                let best = self.offered.entry(shard).or_insert(time);
                *best = time.min(*best);
            }
            _ => {}
        }
    }

    /// Whether the cut could go on without further answers to these calls.
    fn has_enough(&self, calls: &[Call]) -> bool {
        // A round of nothing but renewals measures the way to the leaders, and needs them all.
        let is_measuring = calls.iter().all(|call| call.step == BackupStep::Renew);
        calls.iter().all(|call| match call.step {
            BackupStep::Prepare => self.prepared.contains(&call.shard),
            BackupStep::Offer(_) => self.offered.contains_key(&call.shard),
            BackupStep::Renew => !is_measuring,
            _ => false,
        })
    }

    /// The wait that the answers of these nodes are worth.
    fn straggler_timeout(&self, stragglers: &BTreeSet<NodeId>, calls: &[Call]) -> Duration {
        let open = calls.iter().filter(|call| stragglers.contains(&call.node) && call.step != BackupStep::Renew);
        let shards: BTreeSet<_> = open.map(|call| call.shard).collect();
        let savings = shards.iter().filter_map(|shard| self.offered.get(shard).copied());
        savings.fold(STRAGGLER_WAIT, Duration::saturating_add)
    }
}
