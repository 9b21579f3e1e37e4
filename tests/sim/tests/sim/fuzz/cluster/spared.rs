//! Selects and checks *spared* shards, which the lying node must not be able to affect for one of three reasons.

use kv_core::{
    io::Consistency,
    message::PeerMessage,
    shard_map::{ShardMap, ShardRow},
    types::{NodeId, RequestId, ShardId, Term},
};

use super::{
    HONEST, LIAR, NODES, plain,
    world::{Cluster, EVERYWHERE, IN_PAIRS},
};

/// Maximum number of ticks that a shard may take to accept a write or to serve reads, if it is supposed to be
/// unaffected by forged messages.
const SPARED_TICKS: usize = 10;
/// Maximum staleness that a client accepts for follower reads, in microseconds.
const AGE_MICROS_MAX: u64 = 1_000_000;

/// The reason why the lying node must not be able to affect a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpareReason {
    /// The lying node sends no messages about the shard.
    Silent,
    /// The malicious node holds a replica of the shard, but only forges messages that can't harm that shard.
    Harmless,
    /// The malicious node holds no replica of the shard, so nothing that it sends may affect that shard.
    Foreign,
}

/// A shard that the lying node must not affect, with the term and leader that each of its replicas had before the lies
/// began.
pub(super) struct SparedShard {
    pub(super) shard: ShardId,
    pub(super) why: SpareReason,
    initial_leadership: Vec<(Term, Option<NodeId>)>,
}

impl SparedShard {
    /// Starts the cluster that the first byte of a fuzz script selects. Also returns the shard that the lies must not
    /// affect, if there is one.
    pub(super) fn begin(byte: u8) -> (Cluster, Option<Self>) {
        let shard = ShardId([1, 2, 1, 0][usize::from(byte / 8 % 4)]);
        let spared = match byte % 8 {
            0 | 1 => None,
            2 | 3 => Some((shard, SpareReason::Silent)),
            4 | 5 => Some((shard, SpareReason::Harmless)),
            _ => {
                let is_foreign = |row: &&ShardRow| row.replica_on(LIAR).is_none();
                let row = IN_PAIRS.map.shards.iter().find(is_foreign).expect("of three pairs one is without the liar");
                Some((row.shard, SpareReason::Foreign))
            }
        };
        let is_foreign = spared.is_some_and(|(_, why)| why == SpareReason::Foreign);
        let mut cluster = Cluster::start(if is_foreign { &IN_PAIRS } else { &EVERYWHERE });
        let spared = spared.map(|(shard, why)| {
            cluster.driver.hooks.clients.judge(shard);
            Self { shard, why, initial_leadership: Self::leadership(shard, &cluster) }
        });
        (cluster, spared)
    }

    fn leadership(shard: ShardId, cluster: &Cluster) -> Vec<(Term, Option<NodeId>)> {
        let status = NODES.iter().filter_map(|node| cluster.driver.nodes[node].shard_status(shard));
        status.map(|status| (status.term, status.leader)).collect()
    }

    /// Removes from a forged message anything that could legitimately affect this shard, and returns the rest. Returns
    /// `None` if the whole message must be dropped.
    pub(super) fn harmless_part(
        &self,
        to: NodeId,
        from: NodeId,
        message: PeerMessage,
        at: &Cluster,
    ) -> Option<PeerMessage> {
        match message {
            PeerMessage::LeadershipAsk { round, mut leaderships } => {
                leaderships.retain(|claimed| self.why != SpareReason::Silent || claimed.shard != self.shard);
                // A connection identifies its sender, so the liar can't send this as another node.
                (!HONEST.contains(&from)).then_some(PeerMessage::LeadershipAsk { round, leaderships })
            }
            PeerMessage::LeadershipAnswer { round, mut shards, promise_micros } => {
                shards.retain(|shard| self.why != SpareReason::Silent || *shard != self.shard);
                (!HONEST.contains(&from)).then_some(PeerMessage::LeadershipAnswer { round, shards, promise_micros })
            }
            message if message.shard() != Some(self.shard) => Some(message),
            message => self.is_harmless(to, from, &message, at).then_some(message),
        }
    }

    fn is_harmless(&self, to: NodeId, from: NodeId, message: &PeerMessage, at: &Cluster) -> bool {
        match self.why {
            SpareReason::Silent => false,
            _ if HONEST.contains(&from) => false,
            SpareReason::Foreign => true,
            SpareReason::Harmless => {
                asks_only(message, self.shard, at) || plain::is_plain_lie(at.map(), to, from, message)
            }
        }
    }

    /// Asserts that the forged messages didn't affect this shard, whatever they did to other shards. The shard must
    /// keep its leader, accept a write, serve reads, and leave no request unanswered.
    pub(super) fn check(&self, cluster: &mut Cluster) {
        let shard = self.shard;
        let stands = Self::leadership(shard, cluster);
        assert_eq!(stands, self.initial_leadership, "shard {shard}, of which nobody lied, has another leader");
        let out = cluster.driver.hooks.quarantined.keys().find(|(_, other)| *other == shard);
        assert_eq!(out, None, "a replica of which nobody lied is out of service");

        let leader = cluster.leader(shard, &NODES).expect("a leader that did not change is there");
        if cluster.needs_files(shard, &holders(cluster.map(), shard)) {
            return;
        }
        let Some(is_written) = accepts_write(cluster, leader, shard) else { return };
        let status = || NODES.map(|node| cluster.driver.nodes[&node].shard_status(shard));
        assert!(is_written, "shard {shard}, of which nobody lied, takes no writes: {:#?}", status());

        let reads: Vec<RequestId> = holders(cluster.map(), shard)
            .into_iter()
            .filter_map(|node| {
                let bounded = Consistency::Bounded { age_micros_max: AGE_MICROS_MAX };
                cluster.read(node, shard, if node == leader { Consistency::Linearizable } else { bounded })
            })
            .collect();
        let are_read =
            |cluster: &Cluster| reads.iter().all(|read| cluster.driver.hooks.clients.read.contains_key(read));
        assert!(within(cluster, SPARED_TICKS, are_read), "shard {shard}, of which nobody lied, answers no reads");

        // A lagging follower retries its ReadIndex request if the response became too old in the meantime.
        let are_answered = |cluster: &Cluster| cluster.driver.hooks.clients.pending_count(shard) == 0;
        assert!(
            within(cluster, SPARED_TICKS, are_answered),
            "shard {shard}, of which nobody lied, leaves requests unanswered"
        );
    }
}

/// Returns whether a forged message is harmless to the shard, regardless of its field values. The harmless messages
/// are:
///
/// - Requests that any member may send.
/// - Raft snapshot transfer messages, except for the offer that starts a transfer.
/// - ReadIndex responses, unless the malicious node leads the shard.
fn asks_only(message: &PeerMessage, shard: ShardId, at: &Cluster) -> bool {
    match message {
        PeerMessage::ReadProbe { .. }
        | PeerMessage::StateAsk { .. }
        | PeerMessage::SnapshotWant { .. }
        | PeerMessage::SnapshotChunk { .. }
        | PeerMessage::SnapshotEnd { .. } => true,
        // Followers have to trust their leader's response.
        PeerMessage::ReadProbeAnswer { .. } => at.leader(shard, &[LIAR]).is_none(),
        _ => false,
    }
}

fn holders(map: &ShardMap, shard: ShardId) -> Vec<NodeId> {
    let row = map.shards.iter().find(|row| row.shard == shard);
    NODES.into_iter().filter(|node| row.is_some_and(|row| row.replica_on(*node).is_some())).collect()
}

/// Returns whether the shard acknowledges a write in time, or `None` for the meta shard, which has no keys. The write
/// is retried on every tick, because a node that was just written to at full speed rejects further writes until a
/// checkpoint frees memory.
fn accepts_write(cluster: &mut Cluster, leader: NodeId, shard: ShardId) -> Option<bool> {
    let mut writes = Vec::new();
    for _ in 0..SPARED_TICKS {
        writes.push(cluster.write(leader, shard, 10)?);
        cluster.settle();
        if writes.iter().any(|write| cluster.driver.hooks.clients.written.contains_key(write)) {
            return Some(true);
        }
        cluster.tick(1);
    }
    Some(writes.iter().any(|write| cluster.driver.hooks.clients.written.contains_key(write)))
}

fn within(cluster: &mut Cluster, ticks: usize, is_so: impl Fn(&Cluster) -> bool) -> bool {
    cluster.settle();
    is_so(cluster)
        || (0..ticks).any(|_| {
            cluster.tick(1);
            is_so(cluster)
        })
}
