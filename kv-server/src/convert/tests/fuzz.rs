//! Fuzz targets for decoding messages from peers and clients.

use std::assert_matches;
use std::{
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::LazyLock,
};

use bytes::Bytes;
use fastrand::Rng;
use kv_core::{
    bootstrap::{BootstrapRecord, Member},
    error::Error,
    identity::{Admission, ClusterIncarnation, Identity, LocalNodeState},
    message::PeerMessage,
    shard_map::NodeDescription,
    types::{Durability, Incarnation, NodeId},
};
use kv_judge::fuzz::Target;
use kv_proto::{
    PROTOCOL, frame,
    v1::{self, batch_request_message::Message, envelope::Content, op},
};
use prost::Message as _;
use tonic::Status;

use super::{
    super::{
        FromPeer, batch_from_wire, id_to_wire, map_to_wire, message_to_wire,
        operation::{delete_from_wire, get_from_wire, put_from_wire},
        operation_from_wire, snapshot_request_to_wire,
    },
    cuts, data, peers, snapshots,
};
use crate::{
    admin::membership::{self, AdminOperation},
    peers::check_handshake,
};

const SPARE_BYTES: u64 = 64 * 1024;
/// Maximum memory that decoding a peer frame may use, in bytes per input byte.
///
/// A message can be as small as 2 bytes on the wire, but takes about 220 bytes in memory, or three times that while the
/// vector of messages is being resized. To bound these allocations, the node counts a frame's contents before decoding
/// it. No frame can create more than 16,385 messages and 262,144 entries.
const PEER_MEMORY_FACTOR: u64 = 340;
/// Maximum memory that decoding a client request may use, in bytes per input byte.
///
/// An operation can be as small as 2 bytes on the wire, but takes about 300 bytes in memory, or three times that while
/// the vector of operations is being resized. The node counts the operations before decoding them, so a frame creates
/// at most 16,384, which take about 16 MiB.
pub(super) const REQUEST_MEMORY_FACTOR: u64 = 480;

/// Runs `decode` and asserts that its peak memory use is at most `times` bytes per input byte, plus 64 KiB.
pub(super) fn with_memory_limit<R>(times: u64, input_bytes: usize, decode: impl FnOnce() -> R) -> R {
    let mut result = None;
    let info = allocation_counter::measure(|| result = Some(catch_unwind(AssertUnwindSafe(decode))));
    let result = result.expect("it was just set").unwrap_or_else(|panic| resume_unwind(panic));
    let most = times * input_bytes as u64 + SPARE_BYTES;
    assert!(info.bytes_max <= most, "{} bytes were held for {input_bytes} bytes of input", info.bytes_max);
    result
}

fn envelope(messages: Vec<v1::PeerMessage>) -> Vec<u8> {
    v1::Envelope { content: Some(Content::Batch(v1::PeerBatch { messages, start: 0 })) }.encode_to_vec()
}

#[test]
fn a_peers_frame() {
    let mut random = Rng::with_seed(7);
    let mut seeds: Vec<Vec<u8>> = (0..3 * peers::KINDS)
        .map(|kind| envelope(vec![message_to_wire(peers::message(kind % peers::KINDS, &mut random))]))
        .collect();
    // The cut protocol has many steps, each with its own decoder, so add more seeds for it.
    let cuts = (0..40).map(|_| PeerMessage::Cut(Box::new(cuts::message(&mut random))));
    seeds.extend(cuts.map(|message| envelope(vec![message_to_wire(message)])));
    let append = v1::RaftMessage { entries: vec![v1::RaftEntry::default(); 4_000], ..Default::default() };
    let raft = Some(v1::peer_message::Body::Raft(append));
    seeds.push(envelope(vec![v1::PeerMessage { shard: 1, body: raft, cut_keys: None }]));
    seeds.push(envelope(vec![v1::PeerMessage::default(); 4_000]));
    for answers in [false, true] {
        let heartbeats: Vec<_> = (0..50).map(|_| peers::heartbeat(answers, &mut random)).collect();
        seeds.push(envelope(vec![peers::combined(&heartbeats)]));
    }
    for hello in [peer_hello(), v1::PeerHello { cluster: Bytes::new(), ..peer_hello() }] {
        seeds.push(v1::Envelope { content: Some(Content::Hello(hello)) }.encode_to_vec());
    }

    let target = Target { name: "peer", runs: 40_000, bytes_max: 12 * 1024, seeds };
    target.run(|input| {
        let bytes = Bytes::copy_from_slice(input);
        let outcome = with_memory_limit(PEER_MEMORY_FACTOR, input.len(), || {
            let content = match frame::decode::<v1::Envelope>(bytes) {
                Ok(envelope) => envelope.content,
                Err(status) => return Err(decode_error_kind(&status)),
            };
            let batch = match content {
                Some(Content::Batch(batch)) => batch,
                Some(Content::Hello(hello)) => return Err(handshake_outcome(&hello)),
                _ => return Err("no batch".to_owned()),
            };
            let mut messages = Vec::new();
            batch_from_wire(batch, |message| messages.push(message));
            Ok(messages.into_iter().collect::<Result<Vec<_>, Error>>())
        });

        let messages = match outcome {
            Ok(Ok(messages)) => messages,
            Ok(Err(error)) => return error.message().to_owned(),
            Err(what) => return what,
        };

        let kinds: Vec<_> = messages
            .into_iter()
            .take(3)
            .map(|message| match message {
                FromPeer::Node(message) => {
                    let round_tripped = peers::read(message_to_wire(message.clone()));
                    assert_matches!(round_tripped, Ok(FromPeer::Node(round_tripped)) if round_tripped == message);
                    format!("{:?}", message.lane())
                }
                FromPeer::Bootstrap(_) => "founding".to_owned(),
            })
            .collect();
        kinds.join(", ")
    });
}

/// Validates a peer handshake and returns a label for the outcome. Asserts that a peer is accepted as a member only if
/// its cluster id, node id and incarnation (data directory id) are right, and that every rejection has a reason code.
fn handshake_outcome(hello: &v1::PeerHello) -> String {
    let (own, record) = &*BOOTSTRAPPED;
    match check_handshake(LocalNodeState::Bootstrapped { own: *own, record }, hello) {
        Ok(Admission::Member) => {
            // The other fields describe the peer's current run and build. They are only checked once it is known to be
            // a member.
            let v1::PeerHello { protocol, cluster, node, incarnation, to, .. } = peer_hello();
            let same = v1::PeerHello { protocol, cluster, node, incarnation, to, ..hello.clone() };
            assert_eq!(*hello, same, "a stranger is taken for node 2");
            "a member".to_owned()
        }
        Ok(Admission::BootstrapOnly) => {
            assert!(hello.cluster.is_empty());
            "one that is not founded".to_owned()
        }
        Err(refusal) => {
            assert_ne!(refusal.reason(), v1::RefusalReason::Unspecified);
            assert!(!refusal.message.is_empty());
            refusal.reason().as_str_name().to_owned()
        }
    }
}

/// The identity and bootstrap record of node 1 in a two-node cluster.
static BOOTSTRAPPED: LazyLock<(Identity, BootstrapRecord)> = LazyLock::new(|| {
    let member = |node| Member {
        node: NodeId(node),
        incarnation: Incarnation(u128::from(node) << 64 | 7),
        peer_address: format!("n{node}:1"),
        zone: String::new(),
        weight: 1,
    };
    let members: Vec<_> = (1..=2).map(member).collect();
    let incarnation = members[0].incarnation;
    let record = BootstrapRecord {
        placement: Default::default(),
        level: Default::default(),
        members,
        shards: 1,
        replication: 2,
        durability: Durability::Sync,
    };
    let cluster_incarnation = ClusterIncarnation::default();
    (Identity { cluster: record.cluster_id(), node: NodeId(1), incarnation, cluster_incarnation }, record)
});

/// Returns a valid handshake message from node 2 to node 1.
fn peer_hello() -> v1::PeerHello {
    let (own, record) = &*BOOTSTRAPPED;
    v1::PeerHello {
        protocol: PROTOCOL,
        cluster: id_to_wire(own.cluster.0),
        node: 2,
        incarnation: id_to_wire(record.members[1].incarnation.0),
        kind: v1::ConnectionKind::Main.into(),
        to: 1,
        ..Default::default()
    }
}

/// Returns the text of a decode error up to the first colon, so that errors that differ only in their position count as
/// the same kind.
pub(super) fn decode_error_kind(status: &Status) -> String {
    status.message().split(':').next().unwrap_or_default().to_owned()
}

#[test]
fn a_frame_of_nothing_but_small_items_costs_no_memory() {
    for (tag, decodes) in [
        (0x22, (|bytes| frame::decode::<v1::Envelope>(bytes).is_ok()) as fn(Bytes) -> bool),
        (0x12, |bytes| frame::decode::<v1::BatchRequestMessage>(bytes).is_ok()),
    ] {
        let items = [0x0a, 0].repeat(1_000_000);
        let mut bytes = vec![tag];
        prost::encoding::encode_varint(items.len() as u64, &mut bytes);
        bytes.extend_from_slice(&items);
        let bytes = Bytes::from(bytes);
        assert!(!with_memory_limit(0, bytes.len(), || decodes(bytes.clone())));
    }
}

/// Fuzzes the decoding of admin operations and of the response to a join request. The first input byte selects the
/// message type.
#[test]
fn an_admin_operation() {
    let incarnation = Incarnation(7);
    let join = v1::JoinRequest {
        host: 1,
        replaces: true,
        level: 3,
        incarnation: id_to_wire(incarnation.0),
        peer_address: "n3:1".to_owned(),
        client_address: "n3:2".to_owned(),
        zone: "z".to_owned(),
        weight: 1,
        forwarded: false,
    };
    let change = v1::ChangeNodeRequest { node: 2, standing: v1::Standing::Leaving.into(), forwarded: true };
    let plan = v1::PlanReplicasRequest { shard: 1, epoch: 2, nodes: vec![1, 2], forwarded: false };
    let split = v1::SplitShardRequest { shard: 1, epoch: 2, forwarded: false };

    let (_, record) = &*BOOTSTRAPPED;
    let mut map = record.layout();
    map.nodes.push(NodeDescription { node: NodeId(3), incarnation, ..map.nodes[0].clone() });
    let map = Some(map_to_wire(&map));
    let joined = v1::JoinResponse { node: 3, record: record.encode(), map, life: 1, life_run: 5, users: Bytes::new() };
    assert!(membership::parse_join_response(joined.clone(), incarnation).is_ok());

    let seeds = [
        join.encode_to_vec(),
        change.encode_to_vec(),
        plan.encode_to_vec(),
        joined.encode_to_vec(),
        split.encode_to_vec(),
    ];
    let seeds = seeds.into_iter().zip(0..).map(|(seed, what)| [vec![what], seed].concat()).collect();

    let target = Target { name: "admin_operation", runs: 40_000, bytes_max: 4 * 1024, seeds };
    target.run(|input| {
        let Some((what, bytes)) = input.split_first() else { return "nothing".to_owned() };
        let bytes = Bytes::copy_from_slice(bytes);
        let read = with_memory_limit(REQUEST_MEMORY_FACTOR, bytes.len(), || {
            let operation = match what % 5 {
                0 => frame::decode(bytes).map(AdminOperation::Join),
                1 => frame::decode(bytes).map(AdminOperation::ChangeNode),
                2 => frame::decode(bytes).map(AdminOperation::PlanReplicas),
                4 => frame::decode(bytes).map(AdminOperation::SplitShard),
                _ => {
                    let response = frame::decode::<v1::JoinResponse>(bytes)?;
                    return Ok(membership::parse_join_response(response, incarnation)
                        .map(|admitted| format!("{}", admitted.node)));
                }
            }?;
            Ok::<_, Status>(membership::command(&operation).map(|command| format!("{command:?}")))
        });

        match read {
            Ok(Ok(command)) => command.split([' ', '(', '{']).next().unwrap_or_default().to_owned(),
            // Cut the message off at the first digit, since numbers vary between inputs.
            Ok(Err(error)) => {
                error.message().split(|letter: char| letter.is_ascii_digit()).next().unwrap_or_default().to_owned()
            }
            Err(status) => decode_error_kind(&status),
        }
    });
}

/// Fuzzes the decoding of client requests. The first input byte selects a batch stream message or a single put, delete
/// or get.
#[test]
fn a_clients_request() {
    let stamp = v1::SessionStamp { session: 1, sequence: 2, floor: 1 };
    let put = v1::PutRequest { key: "k".into(), value: "v".into(), session: Some(stamp), ..Default::default() };
    let delete = v1::DeleteRequest { key: "k".into(), durability: 2, ..Default::default() };
    let get = v1::GetRequest { key: "k".into(), consistency: 2, age_ms_max: 50 };
    let wait = v1::WaitDurableRequest { token: Some(v1::Token { shard: 1, term: 2, index: 3 }) };
    let operations = [
        op::Operation::Put(put.clone()),
        op::Operation::Delete(delete.clone()),
        op::Operation::Get(get.clone()),
        op::Operation::WaitDurable(wait),
        op::Operation::OpenSession(v1::OpenSessionRequest::default()),
    ];

    let op = |operation| v1::Op { id: 1, shard: 2, epoch: 1, deadline_ms: 9, user: 0, operation: Some(operation) };
    let batch = |ops| {
        let message = v1::BatchRequestMessage { message: Some(Message::Batch(v1::BatchRequest { ops })) };
        [vec![0], message.encode_to_vec()].concat()
    };
    let mut seeds: Vec<Vec<u8>> = operations.iter().map(|operation| batch(vec![op(operation.clone())])).collect();
    seeds.push(batch(operations.map(op).to_vec()));
    seeds.extend(snapshots::requests().map(|request| batch(vec![op(snapshot_request_to_wire(&request))])));
    seeds.extend(data::operations().map(|operation| batch(vec![op(operation)])));
    seeds.push(batch(vec![v1::Op::default(); 1_000]));
    seeds.push([vec![1], put.encode_to_vec()].concat());
    seeds.push([vec![2], delete.encode_to_vec()].concat());
    seeds.push([vec![3], get.encode_to_vec()].concat());

    let target = Target { name: "request", runs: 80_000, bytes_max: 4 * 1024, seeds };
    target.run(|input| {
        let Some((what, bytes)) = input.split_first() else { return "nothing".to_owned() };
        let bytes = Bytes::copy_from_slice(bytes);
        let read = with_memory_limit(REQUEST_MEMORY_FACTOR, bytes.len(), || match what % 4 {
            0 => frame::decode::<v1::BatchRequestMessage>(bytes).map(|message| match message.message {
                Some(Message::Batch(batch)) => {
                    batch.ops.into_iter().map(|op| operation_from_wire(op.operation)).collect::<Result<Vec<_>, _>>()
                }
                _ => Ok(Vec::new()),
            }),
            1 => frame::decode::<v1::PutRequest>(bytes).map(|put| put_from_wire(put).map(|put| vec![put])),
            2 => frame::decode::<v1::DeleteRequest>(bytes)
                .map(|delete| delete_from_wire(delete).map(|delete| vec![delete])),
            _ => frame::decode::<v1::GetRequest>(bytes).map(|get| get_from_wire(get).map(|get| vec![get])),
        });

        match read {
            Ok(Ok(operations)) => {
                let names = operations.iter().take(3).map(|operation| format!("{operation:?}"));
                names.map(|name| name.split([' ', '{', '(']).next().unwrap_or_default().to_owned()).collect()
            }
            // Cut the message off at the first quoted key, since keys vary between inputs.
            Ok(Err(error)) => error.message().split('"').next().unwrap_or_default().to_owned(),
            Err(status) => decode_error_kind(&status),
        }
    });
}
