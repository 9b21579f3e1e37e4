//! Tests bounded-staleness reads on a follower: whose responses to its ReadIndex requests (probes) it accepts, and
//! whose probes the leader answers.

use std::assert_matches;

use super::*;

const BOUNDED: Consistency = Consistency::Bounded { age_micros_max: 1_000_000 };

/// A five-node cluster in which three nodes have a replica of the shard that holds key `a`.
struct Fixture {
    cluster: Cluster,
    shard: ShardId,
    leader: NodeId,
    /// The two nodes with a follower replica of the shard.
    followers: [NodeId; 2],
    /// A node that has no replica of the shard.
    stranger: NodeId,
}

fn start_cluster(settings: &Settings) -> Fixture {
    let cluster = Cluster::start(5, 4, settings);
    let (shard, leader) = cluster.shard_and_leader(&key("a"));
    let (members, strangers): (Vec<NodeId>, Vec<NodeId>) =
        cluster.nodes.keys().copied().partition(|node| cluster.nodes[node].shard_status(shard).is_some());
    let followers: Vec<_> = members.into_iter().filter(|node| *node != leader).collect();
    Fixture { shard, leader, followers: followers.try_into().unwrap(), stranger: strangers[0], cluster }
}

impl Fixture {
    /// Runs one event loop turn on `node` and returns its outputs without delivering them.
    fn turn(&mut self, node: NodeId) -> Vec<Output> {
        let mut inputs = std::mem::take(self.cluster.inputs.get_mut(&node).unwrap());
        let mut outputs = Vec::new();
        self.cluster.now = self.cluster.now.plus_micros(10);
        self.cluster.nodes.get_mut(&node).unwrap().turn(self.cluster.now, &mut inputs, &mut outputs);
        outputs
    }

    fn deliver(&mut self, node: NodeId, from: NodeId, message: PeerMessage) -> Vec<Output> {
        self.cluster.push_input(node, Input::Peer { from, message });
        self.turn(node)
    }

    /// Starts a bounded-staleness read on a follower. Returns the request id and the number of the ReadIndex probe that
    /// the follower sent for it.
    fn ask(&mut self, follower: NodeId) -> (RequestId, u64) {
        let read = self.cluster.ask(follower, self.shard, get("a", BOUNDED));
        let outputs = self.turn(follower);
        let probe = outputs.iter().find_map(|output| match output {
            Output::Send { to, message: PeerMessage::ReadProbe { probe, .. } } if *to == self.leader => Some(*probe),
            _ => None,
        });
        (read, probe.expect("the leader is asked"))
    }

    fn answer(&self, probe: u64, index: u64) -> PeerMessage {
        PeerMessage::ReadProbeAnswer { shard: self.shard, probe, index: Some(LogIndex(index)) }
    }
}

fn answers(outputs: &[Output], request: RequestId) -> bool {
    outputs
        .iter()
        .any(|output| matches!(output, Output::Reply { request: of, result: Ok(Answer::Got { .. }) } if *of == request))
}

fn refusals(outputs: &[Output]) -> Vec<MessageRefusal> {
    let refusal = |output: &Output| match output {
        Output::Notice(Notice::Refused { reason, .. }) => Some(*reason),
        _ => None,
    };
    outputs.iter().filter_map(refusal).collect()
}

#[test]
fn only_the_probed_leader_can_confirm_freshness() {
    let mut place = start_cluster(&Settings::default());
    let [follower, other] = place.followers;
    let (read, probe) = place.ask(follower);
    let leader = place.leader;
    let stranger = place.stranger;
    let cases = [
        (stranger, place.answer(probe, 1), Some(MessageRefusal::SenderNotInGroup)),
        (other, place.answer(probe, 1), Some(MessageRefusal::ProbeAnsweredByOther)),
        (leader, place.answer(probe + 1, 1), None),
        (leader, place.answer(probe, u64::MAX), Some(MessageRefusal::OutOfRange)),
    ];
    for (from, message, refused) in cases {
        let outputs = place.deliver(follower, from, message.clone());
        assert!(!answers(&outputs, read), "{message:?}");
        assert_eq!(refusals(&outputs), Vec::from_iter(refused), "{message:?}");
    }
    let message = place.answer(probe, 1);
    assert!(answers(&place.deliver(follower, leader, message), read));
}

#[test]
fn a_rejected_probe_is_resent_at_the_next_tick_and_not_before() {
    let mut place = start_cluster(&Settings::default());
    let [follower, _] = place.followers;
    let (read, probe) = place.ask(follower);
    let message = PeerMessage::ReadProbeAnswer { shard: place.shard, probe, index: None };
    let outputs = place.deliver(follower, place.leader, message);
    assert!(outputs.is_empty(), "{outputs:?}");
    place.cluster.push_input(follower, Input::Tick);
    let outputs = place.turn(follower);
    let asks = |output: &Output| matches!(output, Output::Send { message: PeerMessage::ReadProbe { .. }, .. });
    assert_eq!(outputs.iter().filter(|output| asks(output)).count(), 1);
    place.cluster.perform(follower, outputs);
    place.cluster.settle();
    assert_matches!(place.cluster.hooks.replies.get(&read), Some(Ok(Answer::Got { .. })));
}

#[test]
fn a_read_that_is_bounded_below_the_round_trip_is_answered_after_its_own_confirmation() {
    let mut place = start_cluster(&Settings::default());
    let shard = place.shard;
    let leader = place.leader;
    let [follower, _] = place.followers;

    // Turns are 10 microseconds apart.
    let too_new = get("a", Consistency::Bounded { age_micros_max: 9 });
    let first = place.cluster.ask(follower, shard, too_new.clone());
    let outputs = place.turn(follower);
    let Some(Output::Send { message: PeerMessage::ReadProbe { probe, .. }, .. }) = outputs.first() else {
        panic!("the leader is asked: {outputs:?}")
    };

    let second = place.cluster.ask(follower, shard, too_new.clone());
    let message = place.answer(*probe, 1);
    let outputs = place.deliver(follower, leader, message);
    assert!(answers(&outputs, first), "{outputs:?}");
    assert!(!answers(&outputs, second), "the probe had left before this read came");
    place.cluster.perform(follower, outputs);

    let at_leader = place.cluster.ask(leader, shard, too_new);
    place.cluster.run_ticks(2);
    for read in [second, at_leader] {
        let reply = &place.cluster.hooks.replies[&read];
        assert_matches!(reply, Ok(Answer::Got { age_micros: Some(0), .. }));
    }
}

#[test]
fn a_leader_answers_bounded_reads_locally_until_its_confirmation_is_too_old() {
    let mut place = start_cluster(&Settings::default());
    let shard = place.shard;
    let leader = place.leader;

    // The ReadIndex round takes 600 ms, which counts towards the age of the confirmation.
    place.cluster.now = place.cluster.now.plus_micros(2_000_000);
    let first = place.cluster.ask(leader, shard, get("a", BOUNDED));
    let outputs = place.turn(leader);
    assert!(!answers(&outputs, first), "it has no proof yet");
    place.cluster.now = place.cluster.now.plus_micros(600_000);
    place.cluster.perform(leader, outputs);
    place.cluster.settle();

    let second = place.cluster.ask(leader, shard, get("a", BOUNDED));
    assert!(answers(&place.turn(leader), second), "the proof is young enough");

    place.cluster.now = place.cluster.now.plus_micros(500_000);
    let third = place.cluster.ask(leader, shard, get("a", BOUNDED));
    assert!(!answers(&place.turn(leader), third), "the round began over a second ago");
}

#[test]
fn a_read_does_not_wait_for_an_index_that_only_an_earlier_leader_knew() {
    let mut place = start_cluster(&Settings::default());
    let [follower, other] = place.followers;
    let (read, probe) = place.ask(follower);
    let message = place.answer(probe, 1_000_000);
    let outputs = place.deliver(follower, place.leader, message);
    assert!(!answers(&outputs, read));
    assert!(refusals(&outputs).is_empty());
    place.cluster.ask(place.leader, place.shard, Operation::TransferLeader { to: other });
    place.cluster.run_ticks(20);
    assert_eq!(place.cluster.leader(place.shard), other);
    assert_matches!(place.cluster.hooks.replies.get(&read), Some(Ok(Answer::Got { .. })));
}

#[test]
fn a_node_without_a_replica_gets_no_read_index() {
    let mut place = start_cluster(&Settings::default());
    let leader = place.leader;
    let shard = place.shard;
    let outputs = place.deliver(leader, place.stranger, PeerMessage::ReadProbe { shard, probe: 7, is_watched: false });
    assert_eq!(refusals(&outputs), [MessageRefusal::SenderNotInGroup]);
    assert!(!outputs.iter().any(|output| matches!(output, Output::Send { .. })), "{outputs:?}");
}

#[test]
fn a_flood_of_probes_displaces_no_client_and_gets_one_response() {
    let mut place = start_cluster(&Settings { waiting_requests_max: 4, ..Settings::default() });
    let leader = place.leader;
    let shard = place.shard;
    let from = place.followers[0];
    let inputs = place.cluster.inputs.get_mut(&leader).unwrap();
    inputs.extend(
        (1..=20).map(|probe| Input::Peer { from, message: PeerMessage::ReadProbe { shard, probe, is_watched: false } }),
    );
    let read = place.cluster.ask(leader, shard, get("a", Consistency::Linearizable));
    let outputs = place.turn(leader);
    let refusal = outputs.iter().find(|output| matches!(output, Output::Reply { request, .. } if *request == read));
    assert!(refusal.is_none(), "{refusal:?}");
    place.cluster.perform(leader, outputs);
    place.cluster.hooks.isolated = Some(from);
    let mut responses = Vec::new();
    while let Some(node) = place.cluster.inputs.iter().find(|(_, inputs)| !inputs.is_empty()).map(|(node, _)| *node) {
        let outputs = place.turn(node);
        responses.extend(outputs.iter().filter_map(|output| match output {
            Output::Send { to, message: PeerMessage::ReadProbeAnswer { probe, .. } } => Some((*to, *probe)),
            _ => None,
        }));
        place.cluster.perform(node, outputs);
    }
    assert_eq!(responses, [(from, 20)]);
    assert_matches!(place.cluster.hooks.replies.get(&read), Some(Ok(Answer::Got { .. })));
}

/// Checks that a lagging replica responds to a new leader that it only knows from the shard map, because its own Raft
/// configuration is out of date.
#[test]
fn a_replica_that_lags_answers_the_heartbeats_of_a_new_leader() {
    use crate::{
        model::{level::Level, shard_map::ReplicaPlace, types::MapVersion},
        turn::message::Heartbeat,
    };
    let mut place = start_cluster(&Settings::default());
    let follower = place.followers[0];
    let shard = place.shard;
    let stranger = place.stranger;
    let leader = place.leader;

    let mut map = place.cluster.nodes[&follower].map().clone();
    map.version = MapVersion(1_000);
    map.members.level = Level::MEMBERS;
    let new = ReplicaPlace { replica: ReplicaId(999), node: stranger };
    let row = map.shards.iter_mut().find(|row| row.shard == shard).unwrap();
    let own = row.replica_on(follower).unwrap();
    row.replicas.iter_mut().filter(|old| old.node == leader).for_each(|old| *old = new);
    let map_sender = map.shards[0].replicas.iter().map(|place| place.node).find(|node| *node != follower).unwrap();
    place.deliver(follower, map_sender, PeerMessage::MapTell(map));

    let term = Term(place.cluster.nodes[&follower].shard_status(shard).unwrap().term.0 + 1);
    let mut answered = Vec::new();
    for _ in 0..4 {
        let message = Heartbeat { is_response: false, to: own, from: new.replica, term, commit: LogIndex(1) }.into();
        let outputs = place.deliver(follower, stranger, PeerMessage::Raft { shard, message });
        answered.push(outputs.iter().any(|output| {
            matches!(output, Output::Send { to, message: PeerMessage::Raft { message, .. } }
                if *to == stranger && message.kind == RaftMessageKind::HeartbeatResponse)
        }));
        for output in outputs {
            if let Output::LogBatch(batch) = output {
                let report = LogReport { number: batch.number, ..LogReport::default() };
                place.cluster.push_input(follower, Input::Synced(report));
            }
        }
    }
    assert_eq!(answered, [true; 4]);
}

#[test]
fn marks_are_proposed_under_load() {
    for writes in [1, 40] {
        let settings = Settings { checkpoint_ticks: 20, ..Settings::default() };
        let mut cluster = Cluster::start(3, 1, &settings);
        let (shard, leader) = cluster.shard_and_leader(&key("a"));
        cluster.run_ticks(60);
        let before = cluster.hooks.checkpoints;
        for _ in 0..400 {
            for _ in 0..writes {
                cluster.ask(leader, shard, put(write("a", "1"), Durability::Sync));
            }
            cluster.run_ticks(1);
        }
        assert!(cluster.hooks.checkpoints - before > 9);
    }
}
