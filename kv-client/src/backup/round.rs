//! Sends the request rounds of a backup cut, and decides how long each round waits for *stragglers*: nodes that haven't
//! responded by the time every shard has a response.
//!
//! `Prepare` and `Offer` are sent to all replicas, but one response per shard is enough. A straggler may be partitioned
//! or frozen. But it may also just be slower, and have exactly the files that the store already has. So a round waits
//! for a straggler's offer for about as long as it would take to copy the bytes that the offer could save.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kv_core::{
    backup::{BackupAnswer, BackupStep, Call, CutId, OfferedFiles},
    error::Error,
    types::{NodeId, ShardId},
};
use tokio::time::{Instant, timeout};

use crate::admin::backup_calls::Nodes;

/// Minimum time for which a backup waits for slower nodes, once at least one replica of every shard has responded. The
/// first response may have come from a deposed leader, while the current leader is simply further away.
pub(super) const STRAGGLER_WAIT: Duration = Duration::from_millis(500);

/// A function that estimates how long a backup would take to copy a shard from a given replica, counting only the
/// replica's files that aren't in the backup store yet.
pub(super) type CopyTime<'a> = &'a (dyn Fn(ShardId, NodeId, &OfferedFiles) -> Duration + Sync);

/// Sends the rounds of requests for one attempt to checkpoint all shards for a backup, and tracks which shards have
/// responded.
pub(super) struct Rounds<'a> {
    nodes: &'a Nodes,
    cut: CutId,
    copy_time: CopyTime<'a>,
    prepared: BTreeSet<ShardId>,
    /// For each shard, the lowest estimated time to copy its checkpoint files, among the replicas that have listed
    /// their files so far.
    offered: BTreeMap<ShardId, Duration>,
}

/// The results of one batch of backup requests that were sent to the nodes concurrently.
pub(super) struct Round {
    /// The result of each request in the round. Requests to nodes that hadn't responded by the end of the round are
    /// omitted.
    pub(super) results: Vec<(Call, Result<BackupAnswer, Error>)>,
    pub(super) stragglers: BTreeSet<NodeId>,
}

impl<'a> Rounds<'a> {
    pub(super) fn new(nodes: &'a Nodes, cut: CutId, copy_time: CopyTime<'a>) -> Self {
        Self { nodes, cut, copy_time, prepared: BTreeSet::new(), offered: BTreeMap::new() }
    }

    /// Sends all `calls` concurrently and collects their results, waiting at most `wait` for each.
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

    /// Returns whether enough of `calls` have been answered for the backup to proceed without waiting for the rest.
    fn has_enough(&self, calls: &[Call]) -> bool {
        // A round with only renewals measures the latency to the leaders, so it needs every response.
        let is_measuring = calls.iter().all(|call| call.step == BackupStep::Renew);
        calls.iter().all(|call| match call.step {
            BackupStep::Prepare => self.prepared.contains(&call.shard),
            BackupStep::Offer(_) => self.offered.contains_key(&call.shard),
            BackupStep::Renew => !is_measuring,
            _ => false,
        })
    }

    /// Returns how long a backup should wait for the nodes that haven't responded yet. The store may already have those
    /// nodes' files, in which case their shards wouldn't need to be copied. The wait is therefore the estimated time to
    /// copy those shards, plus a fixed minimum.
    fn straggler_timeout(&self, stragglers: &BTreeSet<NodeId>, calls: &[Call]) -> Duration {
        let open = calls.iter().filter(|call| stragglers.contains(&call.node) && call.step != BackupStep::Renew);
        let shards: BTreeSet<_> = open.map(|call| call.shard).collect();
        let savings = shards.iter().filter_map(|shard| self.offered.get(shard).copied());
        savings.fold(STRAGGLER_WAIT, Duration::saturating_add)
    }
}
