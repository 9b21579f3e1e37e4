//! Shards that no lie may affect, for one of three reasons, and the checks of these shards.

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

/// A spared shard accepts a write and answers reads within so many ticks, whatever the liar says meanwhile.
const SPARED_TICKS: usize = 10;
/// The age of a state that a client accepts, in microseconds.
const AGE_MICROS_MAX: u64 = 1_000_000;

/// The reason why the liar can't affect a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpareReason {
    /// The liar says nothing about the shard.
    Silent,
    /// The liar's node holds a replica, but the liar tells only harmless lies about the shard.
    Harmless,
    /// The liar's node holds no replica, so that all its lies about the shard must be harmless.
    Foreign,
}

/// A spared shard, with the term and leader that each of its nodes knew when the lies began.
pub(super) struct SparedShard {
    pub(super) shard: ShardId,
    pub(super) why: SpareReason,
    initial_leadership: Vec<(Term, Option<NodeId>)>,
}

impl SparedShard {
    /// The cluster that the first byte of a script asks for, and its spared shard, if there is one.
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

    /// The part of a message to a node that the liar may send without affecting the shard.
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
                // A connection identifies its node, so that the liar can't send this in another node's name.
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

    /// Checks that nothing has happened to the shard. It accepts a write and answers reads, whatever state the liar has
    /// brought other shards to, and no request to its leader is left without an answer.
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

        // A follower that was behind asks again if the answer has become too old in the meantime.
        let are_answered = |cluster: &Cluster| cluster.driver.hooks.clients.pending_count(shard) == 0;
        assert!(
            within(cluster, SPARED_TICKS, are_answered),
            "shard {shard}, of which nobody lied, leaves requests unanswered"
        );
    }
}

/// Whether a message is only a question that a member may ask, with any numbers in it, or an answer about rounds. As
/// long as no other leader was elected, a member that recognises the present one tells the truth.
fn asks_only(message: &PeerMessage, shard: ShardId, at: &Cluster) -> bool {
    match message {
        PeerMessage::ReadProbe { .. }
        | PeerMessage::StateAsk { .. }
        | PeerMessage::SnapshotWant { .. }
        | PeerMessage::SnapshotChunk { .. }
        | PeerMessage::SnapshotEnd { .. } => true,
        // Followers rely on the word of their leader.
        PeerMessage::ReadProbeAnswer { .. } => at.leader(shard, &[LIAR]).is_none(),
        _ => false,
    }
}

fn holders(map: &ShardMap, shard: ShardId) -> Vec<NodeId> {
    let row = map.shards.iter().find(|row| row.shard == shard);
    NODES.into_iter().filter(|node| row.is_some_and(|row| row.replica_on(*node).is_some())).collect()
}

/// Whether a write is acknowledged in time. The write is repeated in each tick, since a node that has just been written
/// to at full speed refuses more until a checkpoint has made room. `None` for the meta shard, which has no keys.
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
