//! Decodes messages from the network, with a bound on the length of their lists.
//!
//! An empty item of a list takes two bytes on the wire, and some hundred bytes once it is decoded: a message of a few
//! MiB could take a GiB of memory. So the items are counted before anything is decoded, by walking over the encoded
//! bytes. A message with more items than a correct sender ever puts into one is refused.

use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder},
};
use tonic_prost::ProstEncoder;

use crate::{limits::BACKUP_STEPS_MAX, v1};

/// A message that is decoded from the network.
pub trait Frame: Message + Default + Send + 'static {
    /// The lists in it that could be long.
    const LISTS: &'static [List] = &[];
}

/// A list somewhere in a message.
#[derive(Clone, Copy, Debug)]
pub struct List {
    /// The numbers of the fields that lead to it, its own the last. All lists that the path leads to count together.
    path: &'static [u32],
    /// Most items. A message with more is refused.
    items_max: usize,
}

/// Most operations in one message of a client. A stream may have 1,024 outstanding; a few more are answered as
/// overloaded.
pub const OPERATIONS_MAX: usize = 16_384;
/// Most requirements, reads or mutations of all transactions in one message. A client cuts its messages at 1 MiB, and
/// counts at least 64 bytes for each.
pub const STEPS_MAX: usize = 16_384 + 128;
/// Most messages in one envelope of a node, which is cut at 1 MiB and counts at least 64 bytes for each.
pub const MESSAGES_MAX: usize = 16_384 + 1;
/// Most entries in one envelope: the smallest that raft makes take about 6 bytes of the 1 MiB that it sends at a time.
pub const ENTRIES_MAX: usize = 262_144;
/// Most files, nodes and shards that one envelope describes: more than the largest map has.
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
        List { path: &[3, 1], items_max: DESCRIPTIONS_MAX },
        List { path: &[3, 2], items_max: DESCRIPTIONS_MAX },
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

// Requests without lists, and answers of a node that the caller has chosen itself.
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

/// Decodes a message.
///
/// # Errors
/// If the bytes are not such a message, or one of its lists is too long.
pub fn decode<F: Frame>(bytes: Bytes) -> Result<F, Status> {
    let mut absent = None;
    // An item takes at least two bytes, so most messages are too short to hold too many.
    for list in F::LISTS.iter().filter(|list| bytes.len() / 2 > list.items_max) {
        // Each count walks over the whole message, so the lists in an item that it lacks are skipped.
        if absent.is_some_and(|absent| list.path.starts_with(absent)) {
            continue;
        }
        let items = count(&bytes, list.path);
        absent = (items == 0).then_some(list.path);
        if items > list.items_max {
            return Err(Status::resource_exhausted(format!(
                "a message with a list of {items} items, of which {} are the most",
                list.items_max
            )));
        }
    }
    F::decode(bytes)
        .map_err(|error| Status::invalid_argument(format!("these bytes are no message of kv's protocol: {error}")))
}

/// The number of items in all lists at the end of a path. The count ends at bytes that are not a valid message, as
/// decoding does.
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

/// Takes the next field off the bytes: its number, and its content if it is length-delimited.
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
        // The ends of a group. The decoder skips a group and goes on, so the count goes on too, and includes its fields.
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

/// The codec of all services: prost's, with the bound on lists.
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

/// Decodes messages of one type.
#[derive(Clone, Debug)]
pub struct FrameDecoder<U> {
    message: PhantomData<U>,
}

impl<U: Frame> Decoder for FrameDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // This splits the buffer and copies nothing.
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

    /// The paths are numbers of fields: each must lead to the list that it is meant for.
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
