//! Tests that every peer message survives an encode/decode round trip.

mod heartbeats;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fastrand::Rng;
use kv_core::{
    bootstrap::{BootstrapMessage, BootstrapRecord, BootstrapRefusal, Member},
    checkpoint::job::{FileDescription, Manifest},
    cluster_settings::{ClusterSettings, Setting},
    command::{ClusterCommand, JoiningNode},
    configuration::Configuration,
    error::Error,
    level::Level,
    log::record::{EntryKind, LogEntry},
    message::{
        ClaimedLeadership, Heartbeat, LeadershipRound, MarkDigest, MarkReport, PeerMessage, Ping, Pong,
        REPORTED_MARKS_MAX, RaftMessage, RaftMessageKind, SlowReason, SnapshotMark, TimeReport,
    },
    planner::{DiskUsage, ShardSize},
    shard_map::{MapChanges, Members, NodeDescription, Plan, ReplicaPlace, ShardMap, Split, Standing},
    types::{
        Digest, Durability, Epoch, Incarnation, LogIndex, LogTime, MapVersion, NodeId, Position, ReplicaId, ShardId,
        Term, Time, UserId,
    },
    users::{Rights, TokenHash, User, UserChange, Users},
};
use kv_proto::v1::{self, peer_message::Body};
use prost::Message as _;

pub(super) use self::heartbeats::{combined, heartbeat};
use super::{
    super::{FromPeer, HeartbeatRow, batch_from_wire, bootstrap_to_wire, message_to_wire},
    cuts, steps,
};

/// Number of [`PeerMessage`] variants.
pub(super) const KINDS: usize = 29;

/// Returns the index of the message's enum variant, which is less than [`KINDS`]. Adding a variant causes a compile
/// error here, as a reminder to add it to the [`message`] generator too.
fn number(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Raft { .. } => 0,
        PeerMessage::ReadProbe { .. } => 1,
        PeerMessage::ReadProbeAnswer { .. } => 2,
        PeerMessage::StateAsk { .. } => 3,
        PeerMessage::SnapshotOffer { .. } => 4,
        PeerMessage::SnapshotWant { .. } => 5,
        PeerMessage::SnapshotChunk { .. } => 6,
        PeerMessage::SnapshotEnd { .. } => 7,
        PeerMessage::MapAsk { .. } => 8,
        PeerMessage::MapTell(_) => 9,
        PeerMessage::DescribeNode(_) => 10,
        PeerMessage::Marks { .. } => 11,
        PeerMessage::LeadershipAsk { .. } => 12,
        PeerMessage::LeadershipAnswer { .. } => 13,
        PeerMessage::CreateReplica { .. } => 14,
        PeerMessage::ClusterTell(_) => 15,
        PeerMessage::Unheard { .. } => 16,
        PeerMessage::MapChanges(_) => 17,
        PeerMessage::DiskUsage(_) => 18,
        PeerMessage::UsersVersion(_) => 19,
        PeerMessage::UsersTell { .. } => 20,
        PeerMessage::Step { .. } => 21,
        PeerMessage::StepAnswer { .. } => 22,
        PeerMessage::Time { .. } => 23,
        PeerMessage::Settings(_) => 24,
        PeerMessage::Ping(_) => 25,
        PeerMessage::Pong(_) => 26,
        PeerMessage::Cut(_) => 27,
        PeerMessage::PrepareProgress { .. } => 28,
    }
}

/// Returns the index of a Raft message kind. A new kind causes a compile error here, and must also be added to
/// `RAFT_KINDS`.
fn raft_number(kind: RaftMessageKind) -> usize {
    match kind {
        RaftMessageKind::Append => 0,
        RaftMessageKind::AppendResponse => 1,
        RaftMessageKind::RequestVote => 2,
        RaftMessageKind::RequestVoteResponse => 3,
        RaftMessageKind::RequestPreVote => 4,
        RaftMessageKind::RequestPreVoteResponse => 5,
        RaftMessageKind::Snapshot => 6,
        RaftMessageKind::Heartbeat => 7,
        RaftMessageKind::HeartbeatResponse => 8,
        RaftMessageKind::TimeoutNow => 9,
    }
}

const RAFT_KINDS: [RaftMessageKind; 10] = [
    RaftMessageKind::Append,
    RaftMessageKind::AppendResponse,
    RaftMessageKind::RequestVote,
    RaftMessageKind::RequestVoteResponse,
    RaftMessageKind::RequestPreVote,
    RaftMessageKind::RequestPreVoteResponse,
    RaftMessageKind::Snapshot,
    RaftMessageKind::Heartbeat,
    RaftMessageKind::HeartbeatResponse,
    RaftMessageKind::TimeoutNow,
];

/// Decodes one peer message by wrapping it in a batch.
pub(super) fn read(message: v1::PeerMessage) -> Result<FromPeer, Error> {
    let mut read = Vec::new();
    batch_from_wire(v1::PeerBatch { messages: vec![message], start: 0 }, |message| read.push(message));
    assert_eq!(read.len(), 1, "one message is one");
    read.remove(0)
}

fn round(random: &mut Rng) -> LeadershipRound {
    LeadershipRound { run: random.u64(..), number: number_of(random) }
}

/// Generates a peer message with random fields. `kind` is the index of the variant.
pub(super) fn message(kind: usize, random: &mut Rng) -> PeerMessage {
    let shard = ShardId(number_of(random));
    match kind {
        0 => PeerMessage::Raft { shard, message: raft(random) },
        1 => PeerMessage::ReadProbe { shard, probe: number_of(random), is_watched: random.bool() },
        2 => {
            let index = random.bool().then(|| LogIndex(number_of(random)));
            PeerMessage::ReadProbeAnswer { shard, probe: number_of(random), index }
        }
        3 => {
            let (at_least, at_most) = (LogIndex(number_of(random)), LogIndex(number_of(random)));
            PeerMessage::StateAsk { shard, at_least, at_most }
        }
        4 => PeerMessage::SnapshotOffer {
            shard,
            stream: number_of(random),
            manifest: manifest(random),
            message: random.bool().then(|| Box::new(raft(random))),
        },
        5 => {
            let file = random.u32(..);
            let offset = number_of(random);
            PeerMessage::SnapshotWant { shard, stream: number_of(random), file, offset, ahead: random.u32(..) }
        }
        6 => PeerMessage::SnapshotChunk {
            shard,
            stream: number_of(random),
            file: random.u32(..),
            offset: number_of(random),
            bytes: bytes(random),
        },
        7 => PeerMessage::SnapshotEnd { shard, stream: number_of(random), complete: random.bool() },
        8 => PeerMessage::MapAsk { have: MapVersion(number_of(random)) },
        9 => PeerMessage::MapTell(map(random)),
        10 => PeerMessage::DescribeNode(NodeDescription {
            node: NodeId(number_of(random)),
            incarnation: Incarnation(random.u128(..)),
            peer_address: text(random),
            client_address: text(random),
            zone: text(random),
            weight: random.u32(..),
        }),
        11 => PeerMessage::Marks { shard, report: report(random) },
        12 => {
            let claimed = |random: &mut Rng| ClaimedLeadership {
                shard: ShardId(number_of(random)),
                replica: ReplicaId(number_of(random)),
                term: Term(number_of(random)),
            };
            let leaderships = (0..random.usize(..4)).map(|_| claimed(random)).collect();
            PeerMessage::LeadershipAsk { round: round(random), leaderships }
        }
        13 => {
            let shards = (0..random.usize(..4)).map(|_| ShardId(number_of(random))).collect();
            PeerMessage::LeadershipAnswer { round: round(random), shards, promise_micros: number_of(random) }
        }
        14 => {
            let configuration = configuration(random);
            PeerMessage::CreateReplica { shard, replica: ReplicaId(number_of(random)), configuration }
        }
        15 => PeerMessage::ClusterTell(Box::new(cluster_command(random))),
        17 => {
            let since = MapVersion(number_of(random));
            let nodes_hash = random.u64(..);
            PeerMessage::MapChanges(Box::new(MapChanges { since, changed: map(random), nodes_hash }))
        }
        18 => {
            let rows = map(random).shards.into_iter();
            let shards = rows.map(|row| (row.shard, ShardSize { bytes: number_of(random), arc: row.arc })).collect();
            PeerMessage::DiskUsage(DiskUsage { usable_free_bytes: number_of(random), shards })
        }
        24 => {
            let mut settings = ClusterSettings::default();
            Setting::ALL
                .into_iter()
                .for_each(|setting| settings.set(setting, Some(setting.nearest(number_of(random)))));
            PeerMessage::Settings(Box::new(settings))
        }
        25 => {
            let slow_reason = SlowReason::ALL.get(random.usize(..3)).copied();
            let timer_bytes = number_of(random);
            PeerMessage::Ping(Ping {
                sent: Time(number_of(random)),
                slow_reason,
                is_ineligible: random.bool(),
                timer_bytes,
                has_healthy_partners: random.bool(),
                takes_entries: random.bool(),
            })
        }
        26 => PeerMessage::Pong(Pong { sent: Time(number_of(random)), sync_micros: number_of(random) }),
        27 => PeerMessage::Cut(Box::new(cuts::message(random))),
        28 => PeerMessage::PrepareProgress { shard, index: LogIndex(number_of(random)) },
        19 => PeerMessage::UsersVersion(number_of(random)),
        20 => {
            let user = User::new(UserId(random.u64(1..)), "admin", Rights::all(), TokenHash([random.u8(..); 32]));
            PeerMessage::UsersTell {
                users: Users::default().after(&UserChange::NewAdministrator(user), 0).unwrap().into(),
                is_current: random.bool(),
            }
        }
        21 => PeerMessage::Step { shard, number: number_of(random), step: Box::new(steps::step(random)) },
        22 => PeerMessage::StepAnswer { number: number_of(random), result: Box::new(steps::result(random)) },
        23 => {
            let time = LogTime(number_of(random));
            let applied = LogIndex(number_of(random));
            PeerMessage::Time { shard, report: TimeReport { time, applied, wants_answer: random.bool() } }
        }
        _ => PeerMessage::Unheard { nodes: (0..random.usize(..4)).map(|_| NodeId(number_of(random))).collect() },
    }
}

fn report(random: &mut Rng) -> MarkReport {
    let mut mark = || MarkDigest { index: LogIndex(number_of(random)), digest: Digest(random.u128(..)) };
    let checkpoints = (0..REPORTED_MARKS_MAX).map(|_| mark()).collect::<Vec<_>>();
    MarkReport {
        number: number_of(random),
        checkpoints: checkpoints[..random.usize(..=REPORTED_MARKS_MAX)].to_vec(),
        skipped: LogIndex(number_of(random)),
        wants_mark: random.bool(),
        wants_answer: random.bool(),
    }
}

fn number_of(random: &mut Rng) -> u64 {
    if random.bool() { random.u64(..300) } else { random.u64(..) }
}

fn bytes(random: &mut Rng) -> Bytes {
    let length = random.usize(..100);
    std::iter::repeat_with(|| random.u8(..)).take(length).collect()
}

fn text(random: &mut Rng) -> String {
    let length = random.usize(..20);
    std::iter::repeat_with(|| random.alphanumeric()).take(length).collect()
}

fn record(random: &mut Rng) -> BootstrapRecord {
    let member = |id| Member {
        node: NodeId(id),
        incarnation: Incarnation(u128::MAX - u128::from(id)),
        peer_address: format!("node-{id}:7201"),
        zone: String::new(),
        weight: 1,
    };
    let members = (1..=random.u64(1..5)).map(member).collect();
    BootstrapRecord {
        placement: Default::default(),
        level: Default::default(),
        members,
        shards: random.u32(1..6),
        replication: 3,
        durability: Durability::Async,
    }
}

fn manifest(random: &mut Rng) -> Manifest {
    let files = (0..random.usize(..5))
        .map(|number| FileDescription {
            name: format!("delta-{number}"),
            bytes: number_of(random),
            hash: random.u128(..),
        })
        .collect();
    Manifest {
        files,
        index: LogIndex(number_of(random)),
        term: Term(number_of(random)),
        digest: Digest(random.u128(..)),
    }
}

fn configuration(random: &mut Rng) -> Configuration {
    Configuration {
        voters: vec![ReplicaId(1), ReplicaId(3)],
        learners: vec![ReplicaId(4)],
        voters_outgoing: vec![ReplicaId(1), ReplicaId(5)],
        learners_next: vec![ReplicaId(5)],
        auto_leave: random.bool(),
        nodes: BTreeMap::from([1, 3, 4, 5].map(|id| (ReplicaId(id), NodeId(id + 10)))),
        plan: MapVersion(number_of(random)),
    }
}

fn places(random: &mut Rng) -> Vec<ReplicaPlace> {
    let place =
        |random: &mut Rng| ReplicaPlace { replica: ReplicaId(number_of(random)), node: NodeId(number_of(random)) };
    (0..random.usize(..4)).map(|_| place(random)).collect()
}

fn split(random: &mut Rng) -> Split {
    let child = ShardId(number_of(random).max(1));
    let epoch = Epoch(number_of(random).max(1));
    let place = ReplicaPlace { replica: ReplicaId(number_of(random)), node: NodeId(number_of(random)) };
    Split { child, cut: Position(random.u64(..)), epoch, replicas: vec![place], ready: vec![place.node] }
}

/// Generates a random shard map. Half of the time, the map includes membership changes.
fn map(random: &mut Rng) -> ShardMap {
    let mut map = record(random).layout();
    map.version = MapVersion(number_of(random));
    if random.bool() {
        let plan = Plan { number: MapVersion(number_of(random)), replicas: places(random), others: places(random) };
        map.members = Members {
            level: Level::MEMBERS,
            standings: Standing::ALL.into_iter().zip(1..).map(|(standing, id)| (NodeId(id), standing)).collect(),
            plans: BTreeMap::from([(ShardId(number_of(random)), plan)]),
            removed: places(random).into_iter().map(|place| (place.replica, place.node)).collect(),
            splits: BTreeMap::from([(ShardId(number_of(random)), split(random))]),
            awaits_acceptance: random.bool(),
            hosts: kv_core::shard_map::Hosts(places(random).into_iter().map(|place| (place.node, NodeId(1))).collect()),
        };
    }
    map
}

fn cluster_command(random: &mut Rng) -> ClusterCommand {
    let shard = ShardId(number_of(random));
    let node = NodeId(number_of(random));
    match random.usize(..14) {
        0 => ClusterCommand::RaiseLevel { level: Level::MEMBERS, map: map(random) },
        1 => ClusterCommand::Join(JoiningNode {
            incarnation: Incarnation(random.u128(..)),
            peer_address: text(random),
            client_address: text(random),
            zone: text(random),
            weight: random.u32(..),
            host: random.bool().then_some(node),
        }),
        2 => ClusterCommand::SetMemberState { node, member_state: Standing::ALL[random.usize(..Standing::ALL.len())] },
        3 => {
            let nodes = (0..random.usize(..4)).map(|_| NodeId(number_of(random))).collect();
            ClusterCommand::Plan { shard, epoch: Epoch(number_of(random)), nodes }
        }
        4 => {
            let index = LogIndex(number_of(random));
            let plan = MapVersion(number_of(random));
            ClusterCommand::ReportReplicas { shard, index, plan, voters: places(random), others: places(random) }
        }
        13 => ClusterCommand::SetPreferredLeader { shard, epoch: Epoch(number_of(random)), nodes: vec![node] },
        5 => ClusterCommand::MarkFilled { node },
        7 => ClusterCommand::MarkAlive { node },
        8 => ClusterCommand::Split { shard, epoch: Epoch(number_of(random)) },
        9 => ClusterCommand::Divide { shard, child: ShardId(number_of(random)) },
        11 => ClusterCommand::SplitReady { shard, node },
        10 => ClusterCommand::Settle { shard, child: ShardId(number_of(random)) },
        6 => ClusterCommand::RecordUnreachableMinute {
            silent: (0..random.usize(..4)).map(|_| NodeId(number_of(random))).collect(),
        },
        _ => {
            let replicas = (0..random.usize(..4)).map(|_| ReplicaId(number_of(random))).collect();
            ClusterCommand::ReplicasDeleted { node, replicas }
        }
    }
}

fn raft(random: &mut Rng) -> RaftMessage {
    let kinds = [EntryKind::Commands, EntryKind::Configuration, EntryKind::ConfigurationV2];
    let entries = (0..random.usize(..4))
        .map(|_| LogEntry {
            index: LogIndex(number_of(random)),
            term: Term(number_of(random)),
            kind: kinds[random.usize(..3)],
            context: bytes(random),
            data: bytes(random),
        })
        .collect();
    let configuration = configuration(random);
    let index = LogIndex(number_of(random));
    let term = Term(number_of(random));

    RaftMessage {
        kind: RAFT_KINDS[random.usize(..RAFT_KINDS.len())],
        to: ReplicaId(number_of(random)),
        from: ReplicaId(number_of(random)),
        term: Term(number_of(random)),
        log_term: Term(number_of(random)),
        index: LogIndex(number_of(random)),
        entries,
        commit: LogIndex(number_of(random)),
        commit_term: Term(number_of(random)),
        snapshot: random.bool().then(|| Box::new(SnapshotMark { index, term, configuration })),
        request_snapshot: LogIndex(number_of(random)),
        reject: random.bool(),
        reject_hint: LogIndex(number_of(random)),
        context: bytes(random),
        priority: random.i64(..),
        follows_large_append: false,
    }
}

#[test]
fn every_message_is_decoded_to_what_was_encoded() {
    let mut random = Rng::with_seed(1);
    let mut seen = BTreeSet::new();
    let mut seen_raft = BTreeSet::new();
    for round in 0..2_000 {
        let message = message(round % KINDS, &mut random);
        seen.insert(number(&message));
        if let PeerMessage::Raft { message, .. } = &message {
            seen_raft.insert(raft_number(message.kind));
        }
        let wire = message_to_wire(message.clone()).encode_to_vec();
        match read(v1::PeerMessage::decode(&wire[..]).expect("what was encoded decodes")) {
            Ok(FromPeer::Node(read)) => assert_eq!(read, message),
            other => panic!("{message:?} came back as {other:?}"),
        }
    }
    assert_eq!((seen.len(), seen_raft.len()), (KINDS, RAFT_KINDS.len()), "all kinds were drawn");
}

#[test]
fn a_bootstrap_message_is_decoded_to_what_was_encoded() {
    let record = record(&mut Rng::with_seed(2));
    let reason = BootstrapRefusal::NotNamed { cluster: record.cluster_id() };
    for message in [BootstrapMessage::Offer(record), BootstrapMessage::Refusal { incarnation: Incarnation(7), reason }]
    {
        match read(bootstrap_to_wire(&message)) {
            Ok(FromPeer::Bootstrap(read)) => assert_eq!(read, message),
            other => panic!("{message:?} came back as {other:?}"),
        }
    }
}
