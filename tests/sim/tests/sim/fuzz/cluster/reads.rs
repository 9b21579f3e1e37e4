//! Generates the lying node's messages about reads: leadership confirmation rounds that no node or a different node
//! started, fabricated terms, shards that are elsewhere or don't exist, empty and oversized lists, and responses to
//! ReadIndex requests that were sent to other nodes.

use kv_core::{
    message::{ClaimedLeadership, LEADERSHIPS_MAX, LeadershipRound, PeerMessage},
    types::{LogIndex, NodeId, ReplicaId, ShardId, Term},
};

use super::{liar::Script, world::Cluster};

/// Generates the id of a ReadIndex round from the fuzz input. The result is `asked` (the id of a real round), a nearby
/// id, or an arbitrary id.
fn round(asked: Option<LeadershipRound>, script: &mut Script) -> LeadershipRound {
    let LeadershipRound { run, number } = asked.unwrap_or(LeadershipRound { run: 1, number: 0 });
    let run = if script.byte() < 240 { run } else { script.number(run) };
    LeadershipRound { run, number: script.number(number) }
}

/// Generates a list length from the fuzz input: zero, a few items, or close to the maximum allowed.
fn count(script: &mut Script) -> usize {
    match script.byte() {
        0..6 => LEADERSHIPS_MAX - 2 + script.below(5),
        6..20 => 0,
        byte => 1 + usize::from(byte) % 5,
    }
}

/// Generates a list of `count` items from the fuzz input. Only the first five items are generated, and the rest are
/// copies of the fifth.
fn list<T: Clone>(count: usize, script: &mut Script, mut item: impl FnMut(&mut Script) -> T) -> Vec<T> {
    let mut list: Vec<T> = (0..count.min(5)).map(|_| item(script)).collect();
    if let Some(last) = list.last().cloned() {
        list.resize(count, last);
    }
    list
}

/// Generates a shard id from the fuzz input. The id is usually `near`, and sometimes an arbitrary number.
fn some_shard(near: ShardId, script: &mut Script) -> ShardId {
    if script.byte() < 200 { near } else { ShardId(script.number(near.0)) }
}

impl Cluster {
    pub(super) fn leadership_ask(&self, node: NodeId, shard: ShardId, script: &mut Script) -> PeerMessage {
        let round = LeadershipRound { run: script.number(9), number: script.number(1) };
        let leaderships = list(count(script), script, |script| {
            let shard = some_shard(shard, script);
            let (replica, _, term, ..) = self.true_values(node, shard);
            let replica = if script.byte() < 220 { replica } else { ReplicaId(script.number(replica.0)) };
            ClaimedLeadership { shard, replica, term: Term(script.number(term)) }
        });
        PeerMessage::LeadershipAsk { round, leaderships }
    }

    pub(super) fn leadership_answer(&self, node: NodeId, shard: ShardId, script: &mut Script) -> PeerMessage {
        let round = round(self.driver.hooks.asked.get(&node).copied(), script);
        let shards = list(count(script), script, |script| some_shard(shard, script));
        // A node that doesn't use read leases must ignore the lease promise.
        PeerMessage::LeadershipAnswer { round, shards, promise_micros: u64::MAX }
    }

    /// Generates a forged response to a node's latest ReadIndex request, or to a request that the node never sent.
    pub(super) fn probe_answer(&self, node: NodeId, shard: ShardId, script: &mut Script) -> PeerMessage {
        let asked = self.driver.hooks.probes.get(&(node, shard)).copied();
        let near = self.true_values(node, shard).3;
        let probe = if script.byte() < 200 { asked.unwrap_or(1) } else { script.number(asked.unwrap_or(1)) };
        let index = (script.byte() < 200).then(|| LogIndex(script.number(near)));
        PeerMessage::ReadProbeAnswer { shard, probe, index }
    }
}
