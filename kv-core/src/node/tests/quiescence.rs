//! Tests that a node produces the same outputs in every event loop turn, whether or not its replicas are allowed to
//! become quiescent.

use super::*;

/// A splitmix64 pseudorandom number generator.
struct Random(u64);

impl Random {
    /// Returns a pseudorandom number in `0..end`.
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }
}

/// A randomized test run of a cluster. Nodes are occasionally isolated, receive a few requests, and are scheduled and
/// ticked at irregular times.
struct Run {
    cluster: Cluster,
    random: Random,
    /// Whether to wake all replicas before each event loop turn, which disables quiescence.
    wakes: bool,
    output_log: Vec<String>,
    /// Number of quiescent replicas at the end of each event loop turn, summed over all turns.
    quiescent_count: usize,
    roles: usize,
}

impl Run {
    fn begin(seed: u64, wakes: bool) -> Self {
        let settings =
            Settings { hand_over_ticks: 30, hand_over_pause_ticks: 60, checkpoint_ticks: 90, ..Settings::default() };
        let cluster = Cluster::start(3, 5, &settings);
        Self { cluster, random: Random(seed), wakes, output_log: Vec::new(), quiescent_count: 0, roles: 0 }
    }

    fn turn(&mut self, id: NodeId) {
        let mut inputs = std::mem::take(self.cluster.inputs.get_mut(&id).unwrap());
        if inputs.is_empty() {
            return;
        }
        let node = self.cluster.nodes.get_mut(&id).unwrap();
        if self.wakes {
            node.replicas.wake_all(|_| {});
        }
        let mut outputs = Vec::new();
        self.cluster.now = self.cluster.now.plus_micros(10);
        node.turn(self.cluster.now, &mut inputs, &mut outputs);
        self.quiescent_count += node.replicas.quiescent().len();
        let is_role = |output: &&Output| matches!(output, Output::Notice(Notice::Role { .. }));
        self.roles += outputs.iter().filter(is_role).count();
        self.output_log.push(format!("{id} {outputs:?}"));
        self.cluster.perform(id, outputs);
    }

    fn step(&mut self) {
        let node = NodeId(1 + self.random.below(3));
        match self.random.below(400) {
            0..=1 => self.cluster.hooks.isolated = Some(node),
            2..=9 => self.cluster.hooks.isolated = None,
            10 => self.cluster.push_input(node, Input::Undelivered { to: NodeId(node.0 % 3 + 1), shard: None }),
            11..=15 => {
                let name = format!("k{}", self.random.below(40));
                let (shard, operation) = match self.random.below(3) {
                    0 => (self.shard_of(&name), put(write(&name, "v"), Durability::Sync)),
                    1 => (self.shard_of(&name), get(&name, Consistency::Linearizable)),
                    _ => (self.shard_of(&name), get(&name, Consistency::Bounded { age_micros_max: 100_000 })),
                };
                self.cluster.ask(node, shard, operation);
            }
            16 => {
                let shard = ShardId(self.random.below(6));
                self.cluster.ask(node, shard, Operation::TransferLeader { to: NodeId(node.0 % 3 + 1) });
            }
            17..=80 => {
                self.cluster.now = self.cluster.now.plus_micros(20_000);
                let late = self.random.below(20);
                for (id, inputs) in &mut self.cluster.inputs {
                    // Some clocks run slow, and a node sometimes gets a tick before it has processed the previous one.
                    if id.0 != late {
                        inputs.push(Input::Tick);
                    }
                }
            }
            _ => self.turn(node),
        }
    }

    fn shard_of(&self, name: &str) -> ShardId {
        let checked = &self.cluster.nodes[&NodeId(1)].environment.map;
        checked.row_at(crate::model::ring::position(name.as_bytes())).unwrap().shard
    }
}

#[test]
#[ignore = "slow"]
fn no_output_differs_for_quiescent_replicas() {
    let mut quiescent_count = 0;
    let mut woken = 0;
    let mut roles = 0;
    let mut unsent = 0;

    for seed in 0..12 {
        let mut quiescing = Run::begin(seed, false);
        let mut awake = Run::begin(seed, true);
        for step in 0..6_000 {
            quiescing.step();
            unsent += crate::points::take().of(crate::points::Point::WokenUnsent);
            awake.step();
            let _of_the_other = crate::points::take();
            assert_eq!(quiescing.output_log.pop(), awake.output_log.pop(), "seed {seed}, step {step}");
        }

        for (id, node) in &quiescing.cluster.nodes {
            let (mut one, mut other) = (node.status(), awake.cluster.nodes[id].status());
            for shard in one.shards.iter_mut().chain(&mut other.shards) {
                // A quiescent leader may report follower activity as of the last time that it was awake.
                shard.followers.iter_mut().for_each(|follower| follower.active = true);
            }
            assert_eq!(one, other, "seed {seed}");
        }

        quiescent_count += quiescing.quiescent_count;
        woken += awake.quiescent_count;
        roles += quiescing.roles;
    }

    assert!(quiescent_count > 100_000, "{quiescent_count} rested, {woken} of those that are woken before each turn");
    assert!(quiescent_count > woken, "{quiescent_count} rested, {woken} of those that are woken before each turn");
    assert!(unsent > 10, "{unsent} were woken with something to send");
    assert!(roles > 300, "{roles} changes of leaders were told");
}

#[test]
fn a_quiescent_leader_that_is_asked_for_a_newer_state_proposes_a_mark_at_its_next_tick() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let shard = ShardId(1);
    let leader = cluster.leader(shard);
    cluster.run_ticks(40);
    let requester = NodeId(leader.0 % 3 + 1);
    let node = cluster.nodes.get_mut(&leader).unwrap();
    assert!(node.replicas.quiescent().contains(&shard), "it is quiescent");
    let last = node.shard_status(shard).unwrap().last_index;
    let mut turn = |input| {
        let mut outputs = Vec::new();
        cluster.now = cluster.now.plus_micros(1_000);
        node.turn(cluster.now, &mut vec![input], &mut outputs);
        assert!(node.changed_shards().contains(&shard), "what it is asked for changes what waits");
        outputs.iter().any(|output| matches!(output, Output::LogBatch(_)))
    };
    let message = PeerMessage::StateAsk { shard, at_least: last.next(), at_most: LogIndex(u64::MAX) };
    assert!(!turn(Input::Peer { from: requester, message }));
    assert!(turn(Input::Tick), "the mark is on its way");
}
