//! Decodes messages received from the network, with limits on the length of their repeated fields.
//!
//! An empty element of a repeated field takes two bytes on the wire but a few hundred bytes once decoded, so a message
//! of a few MiB could allocate a GiB of memory. To prevent this, the elements are counted by scanning the encoded bytes
//! before anything is decoded. A message with more elements than a correct sender would ever produce is rejected.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder},
};
use tonic_prost::ProstEncoder;

use crate::{limits::BACKUP_STEPS_MAX, v1};

/// A protobuf message that can be decoded from the network, with limits on the length of its repeated fields.
pub trait Frame: Message + Default + Send + 'static {
    /// The message's repeated fields that could grow large, each with its length limit.
    const LISTS: &'static [List] = &[];
}

/// A length limit for a repeated field, which may be nested anywhere inside a message.
#[derive(Clone, Copy, Debug)]
pub struct List {
    /// The location of the repeated field, as the sequence of protobuf field numbers that leads to it from the
    /// top-level message. The last number is that of the field itself. Elements at all locations that match this path
    /// count towards the same limit.
    path: &'static [u32],
    /// Maximum number of elements in the repeated field. A message with more is rejected.
    items_max: usize,
}

/// Maximum number of operations in one client message. This is well above the limit of 1,024 in-flight operations per
/// stream. If a client moderately exceeds that limit, only the excess operations are rejected as overloaded, instead of
/// the whole message.
pub const OPERATIONS_MAX: usize = 16_384;
/// Maximum number of requirements, reads or mutations across all transactions in one message. A correct client stays
/// within this limit, because it splits its messages at 1 MiB and counts each item as at least 64 bytes.
pub const STEPS_MAX: usize = 16_384 + 128;
/// Maximum number of peer messages in one `Envelope`, the unit in which nodes send messages to each other. A correct
/// node stays within this limit, because it splits its envelopes at 1 MiB and counts each message as at least 64 bytes.
pub const MESSAGES_MAX: usize = 16_384 + 1;
/// Maximum number of Raft entries in one `Envelope`, the unit in which nodes send messages to each other. A correct
/// node stays within this limit, because Raft sends at most 1 MiB at a time and the smallest entries take about 6
/// bytes.
pub const ENTRIES_MAX: usize = 262_144;
/// Maximum number of file, node or shard descriptions in one `Envelope`, the unit in which nodes send messages to each
/// other. This is more than the largest possible shard map needs.
pub const DESCRIPTIONS_MAX: usize = 2 * kv_core::level::Level::NEWEST.shards_max();

impl Frame for v1::BatchRequestMessage {
    const LISTS: &'static [List] = &[
        List { path: &[2, 1], items_max: OPERATIONS_MAX },
        List { path: &[2, 1, 16], items_max: OPERATIONS_MAX },
        List { path: &[2, 1, 16, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 16, 2], items_max: STEPS_MAX },
        List { path: &[2, 1, 16, 3], items_max: STEPS_MAX },
        List { path: &[2, 1, 20], items_max: OPERATIONS_MAX },
        List { path: &[2, 1, 20, 1, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 1, 2], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 1, 3], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 2], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 3, 3, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 3, 5, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 3, 12, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 3, 13, 1], items_max: STEPS_MAX },
        List { path: &[2, 1, 20, 3, 17, 1], items_max: STEPS_MAX },
    ];
}

impl Frame for v1::TransactRequest {
    const LISTS: &'static [List] = &[
        List { path: &[1], items_max: STEPS_MAX },
        List { path: &[2], items_max: STEPS_MAX },
        List { path: &[3], items_max: STEPS_MAX },
    ];
}

impl Frame for v1::ExecuteRequest {
    const LISTS: &'static [List] = &[
        List { path: &[1, 1], items_max: STEPS_MAX },
        List { path: &[1, 2], items_max: STEPS_MAX },
        List { path: &[1, 3], items_max: STEPS_MAX },
        List { path: &[2], items_max: STEPS_MAX },
        List { path: &[3, 3, 1], items_max: STEPS_MAX },
        List { path: &[3, 5, 1], items_max: STEPS_MAX },
        List { path: &[3, 12, 1], items_max: STEPS_MAX },
        List { path: &[3, 13, 1], items_max: STEPS_MAX },
        List { path: &[3, 17, 1], items_max: STEPS_MAX },
    ];
}

impl Frame for v1::Envelope {
    const LISTS: &'static [List] = &[
        List { path: &[4, 1], items_max: MESSAGES_MAX },
        List { path: &[4, 1, 2, 7], items_max: ENTRIES_MAX },
        List { path: &[4, 1, 5, 3, 7], items_max: ENTRIES_MAX },
        List { path: &[4, 1, 5, 2, 1], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 2], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 3], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 6], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 7], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 8], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 9], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 11, 12], items_max: DESCRIPTIONS_MAX },
        List { path: &[4, 1, 14, 2], items_max: ENTRIES_MAX },
        List { path: &[4, 1, 21, 2], items_max: ENTRIES_MAX },
    ];
}

impl Frame for v1::ChangeUserRequest {
    const LISTS: &'static [List] = &[
        List { path: &[2, 1], items_max: DESCRIPTIONS_MAX },
        List { path: &[2, 2], items_max: DESCRIPTIONS_MAX },
        List { path: &[2, 8], items_max: DESCRIPTIONS_MAX },
        List { path: &[3, 1], items_max: DESCRIPTIONS_MAX },
        List { path: &[3, 2], items_max: DESCRIPTIONS_MAX },
        List { path: &[3, 8], items_max: DESCRIPTIONS_MAX },
        List { path: &[7, 1], items_max: DESCRIPTIONS_MAX },
    ];
}

impl Frame for v1::RunStepsRequest {
    const LISTS: &'static [List] = &[List { path: &[2], items_max: BACKUP_STEPS_MAX }];
}

impl Frame for v1::PutRestoredRequest {
    const LISTS: &'static [List] = &[List { path: &[3], items_max: STEPS_MAX }];
}

impl Frame for v1::CreateTopicRequest {
    const LISTS: &'static [List] = &[List { path: &[2, 8], items_max: STEPS_MAX }];
}

impl Frame for v1::PublishRequest {
    const LISTS: &'static [List] = &[List { path: &[2], items_max: STEPS_MAX }];
}

impl Frame for v1::PublishWithRequest {
    const LISTS: &'static [List] = &[List { path: &[2], items_max: STEPS_MAX }];
}

impl Frame for v1::FailRequest {
    const LISTS: &'static [List] = &[List { path: &[3], items_max: STEPS_MAX }];
}

impl Frame for v1::AckRequest {
    const LISTS: &'static [List] = &[List { path: &[3], items_max: STEPS_MAX }];
}

macro_rules! without_long_lists {
    ($($message:ident),* $(,)?) => { $(impl Frame for v1::$message {})* };
}

// These need no limits: they are either requests with no repeated fields other than plain numbers, or responses from a
// node that the caller chose to contact.
without_long_lists!(
    AcceptPlanRequest,
    AcceptPlanResponse,
    ChangePolicyRequest,
    ChangePolicyResponse,
    BatchResponseMessage,
    ChangeUserResponse,
    ConfirmRequest,
    ConfirmResponse,
    LedgerRequest,
    LedgerResponse,
    ListActsRequest,
    ListActsResponse,
    ListUsersRequest,
    ListUsersResponse,
    NoteBackupRequest,
    NoteResponse,
    NoteRestoreRequest,
    PutRestoredResponse,
    RunStepsResponse,
    DeleteRequest,
    GetRequest,
    GetResponse,
    GetTtlResponse,
    IncrementRequest,
    IncrementResponse,
    PutWithTtlRequest,
    RenewRequest,
    ScanRequest,
    ScanResponse,
    SnapshotRequest,
    SnapshotResponse,
    TransactResponse,
    WatchRequest,
    WatchResponse,
    OpenSessionRequest,
    OpenSessionResponse,
    PutRequest,
    StatusRequest,
    StatusResponse,
    TopologyRequest,
    TopologyResponse,
    ChangeNodeRequest,
    ChangeNodeResponse,
    InitRequest,
    InitResponse,
    InviteRequest,
    InviteResponse,
    JoinRequest,
    JoinResponse,
    PlanReplicasRequest,
    PlanReplicasResponse,
    SplitShardRequest,
    SplitShardResponse,
    TransferLeaderRequest,
    TransferLeaderResponse,
    WatchTopologyRequest,
    WriteResponse,
    CreateTopicResponse,
    DescribeTopicRequest,
    DescribeTopicResponse,
    ListTopicsRequest,
    ListTopicsResponse,
    DeleteTopicRequest,
    DeleteTopicResponse,
    PublishResponse,
    SubscribeRequest,
    SubscribeResponse,
    ClaimRequest,
    ClaimResponse,
    AckResponse,
);

/// Decodes a message, after checking the lengths of its repeated fields.
///
/// # Errors
/// Fails if the bytes are not a valid message of type `F`, or if a repeated field exceeds its limit.
pub fn decode<F: Frame>(bytes: Bytes) -> Result<F, Status> {
    let mut absent = None;
    // An element takes at least two bytes, so most messages are too small to exceed a limit.
    for list in F::LISTS.iter().filter(|list| bytes.len() / 2 > list.items_max) {
        // Each count scans the whole message, so skip the lists nested inside a field that was just found to be absent.
        if absent.is_some_and(|absent| list.path.starts_with(absent)) {
            continue;
        }
        let items = count(&bytes, list.path);
        absent = (items == 0).then_some(list.path);
        if items > list.items_max {
            return Err(Status::resource_exhausted(format!(
                "a message with a list of {items} items, but the limit is {}",
                list.items_max
            )));
        }
    }
    F::decode(bytes)
        .map_err(|error| Status::invalid_argument(format!("these bytes are not a message of kv's protocol: {error}")))
}

/// Counts the elements of all repeated fields that match `path` in an encoded message. Stops at the first malformed
/// field, just as decoding would.
fn count(mut bytes: &[u8], path: &[u32]) -> usize {
    let mut items = 0;
    while let Some((field, content)) = next_field(&mut bytes) {
        match (path, content) {
            ([own], Some(_)) if field == u64::from(*own) => items += 1,
            ([first, rest @ ..], Some(content)) if field == u64::from(*first) => items += count(content, rest),
            _ => {}
        }
    }
    items
}

/// Consumes the next protobuf field from `bytes`. Returns the field number and, for a length-delimited field, its
/// contents. Returns `None` if the input is exhausted or malformed.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Option<&'a [u8]>)> {
    let key = varint(bytes)?;
    let mut skip = |length: usize| {
        let (content, rest) = bytes.split_at_checked(length)?;
        *bytes = rest;
        Some(content)
    };

    let content = match key & 7 {
        0 => {
            varint(bytes)?;
            None
        }
        1 => skip(8).map(|_| None)?,
        2 => {
            let length = usize::try_from(varint(bytes)?).ok()?;
            let (content, rest) = bytes.split_at_checked(length)?;
            *bytes = rest;
            Some(content)
        }
        5 => skip(4).map(|_| None)?,
        // The start and end markers of a protobuf group. The decoder skips the group and continues, so counting must
        // continue too. Fields inside the group are included in the count.
        3 | 4 => None,
        _ => return None,
    };
    Some((key >> 3, content))
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// The gRPC codec for all services: prost's codec, plus limits on the length of repeated fields.
#[derive(Clone, Debug)]
pub struct FrameCodec<T, U> {
    messages: PhantomData<(T, U)>,
}

impl<T, U> Default for FrameCodec<T, U> {
    fn default() -> Self {
        Self { messages: PhantomData }
    }
}

impl<T: Message + Send + 'static, U: Frame> Codec for FrameCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = FrameDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        FrameDecoder { message: PhantomData }
    }
}

/// A gRPC decoder for messages of type `U` that enforces their limits on repeated fields.
#[derive(Clone, Debug)]
pub struct FrameDecoder<U> {
    message: PhantomData<U>,
}

impl<U: Frame> Decoder for FrameDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This splits the buffer without copying.
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        decode(bytes).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{batch_request_message, envelope, peer_message};

    fn batch(operations: usize) -> Bytes {
        let batch = v1::BatchRequest { ops: vec![v1::Op::default(); operations] };
        v1::BatchRequestMessage { message: Some(batch_request_message::Message::Batch(batch)) }.encode_to_vec().into()
    }

    fn envelope(messages: Vec<v1::PeerMessage>) -> Bytes {
        v1::Envelope { content: Some(envelope::Content::Batch(v1::PeerBatch { messages, start: 0 })) }
            .encode_to_vec()
            .into()
    }

    #[test]
    fn lists_are_taken_up_to_their_bounds() {
        assert!(decode::<v1::BatchRequestMessage>(batch(OPERATIONS_MAX)).is_ok());
        let refused = decode::<v1::BatchRequestMessage>(batch(OPERATIONS_MAX + 1)).expect_err("one more than the most");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        assert!(decode::<v1::Envelope>(envelope(vec![v1::PeerMessage::default(); MESSAGES_MAX])).is_ok());
        assert!(decode::<v1::Envelope>(envelope(vec![v1::PeerMessage::default(); MESSAGES_MAX + 1])).is_err());
    }

    #[test]
    fn a_group_hides_no_list_behind_it() {
        let behind_group = |operations| Bytes::from([&[0x7b, 0x7c], &batch(operations)[..]].concat());
        assert!(decode::<v1::BatchRequestMessage>(behind_group(OPERATIONS_MAX)).is_ok());
        assert!(decode::<v1::BatchRequestMessage>(behind_group(OPERATIONS_MAX + 1)).is_err());
    }

    /// Checks that each path of field numbers in `Envelope::LISTS` leads to the intended repeated field.
    #[test]
    fn every_list_of_an_envelope_is_counted_wherever_it_stands() {
        let raft = |entries| v1::RaftMessage { entries: vec![v1::RaftEntry::default(); entries], ..Default::default() };
        let manifest = v1::Manifest { files: vec![v1::FileDescription::default(); 3], ..Default::default() };
        let offer = v1::SnapshotOffer { manifest: Some(manifest), message: Some(raft(2)), ..Default::default() };
        let map = v1::ShardMap {
            nodes: vec![v1::Node::default(); 4],
            shards: vec![v1::ShardRow::default(); 5],
            standings: vec![v1::NodeStanding::default(); 9],
            plans: vec![v1::ReplicaPlan::default(); 10],
            removed: vec![v1::ReplicaPlace::default(); 11],
            splits: vec![v1::ShardSplit::default(); 12],
            hosts: vec![v1::HostMember::default(); 14],
            ..Default::default()
        };
        let marks = v1::MarkReport { checkpoints: vec![v1::MarkDigest::default(); 8], ..Default::default() };
        let usage = v1::DiskUsage { shards: vec![v1::ShardSize::default(); 13], ..Default::default() };
        let message = |body| v1::PeerMessage { shard: 300, body: Some(body), cut_keys: None };
        let bytes = envelope(vec![
            message(peer_message::Body::Raft(raft(6))),
            message(peer_message::Body::SnapshotOffer(Box::new(offer))),
            message(peer_message::Body::MapTell(map)),
            message(peer_message::Body::Raft(raft(1))),
            message(peer_message::Body::Marks(marks)),
            message(peer_message::Body::DiskUsage(usage)),
        ]);

        let counted: Vec<usize> = v1::Envelope::LISTS.iter().map(|list| count(&bytes, list.path)).collect();
        assert_eq!(counted, [6, 7, 2, 3, 4, 5, 9, 10, 11, 12, 14, 8, 13]);
        for length in 0..bytes.len() {
            assert!(count(&bytes[..length], &[4, 1]) <= 6, "a message that is cut short ends the count");
        }
    }
}
