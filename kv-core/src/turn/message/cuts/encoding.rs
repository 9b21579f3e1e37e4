//! The wire encoding of a [`CutMessage`]. It uses 64-bit numbers, one-byte variant tags, and count-prefixed lists.

use bytes::Bytes;

use super::{CUT_ITEMS_MAX, CutMessage, CutPurpose, CutRefusal, CutStep, PinReport, ReadyLeader};
use crate::model::{
    backup::CutId,
    codec::{CodecError, Decoded, Reader, put_bytes, put_list, put_option, put_u8, put_u64},
    command::two_phase::LockId,
    range::{KeyRange, RangeSet},
    shard_map::Arc,
    snapshot::{CutName, Loss, SnapshotPart},
    types::{LogIndex, NodeId, Position, Revision, ShardId, Term, UserId},
};

impl CutMessage {
    /// Encodes the message for the network, excluding its `keys` field.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        put_numbers(&mut out, &[self.from.0, self.to.0, self.cut.coordinator.0, self.cut.number]);
        put_step(&mut out, &self.step);
        out.into()
    }

    /// Encodes the message's key ranges, or returns `None` if they cover all keys. They are sent separately because
    /// the message's wire format has no field for them, and [`Self::decode`] rejects trailing bytes.
    #[must_use]
    pub fn encode_keys(&self) -> Option<Bytes> {
        let mut out = Vec::new();
        put_list(&mut out, self.keys.ranges(), put_range);
        (!self.keys.has_all_keys()).then(|| out.into())
    }

    /// Decodes a message from the output of [`Self::encode`] and [`Self::encode_keys`].
    ///
    /// # Errors
    /// Fails if the bytes are not a valid cut message.
    pub fn decode(bytes: Bytes, keys: Option<Bytes>) -> Decoded<Self> {
        let mut reader = Reader::new(bytes);
        let from = NodeId(reader.u64()?);
        let to = NodeId(reader.u64()?);
        let cut = CutName { coordinator: NodeId(reader.u64()?), number: reader.u64()? };
        let step = step(&mut reader)?;
        reader.finish()?;
        Ok(Self { from, to, cut, step, keys: keys.map(range_set).transpose()?.unwrap_or_default() })
    }
}

fn put_step(out: &mut Vec<u8>, step: &CutStep) {
    match step {
        CutStep::Ready(purpose) => {
            put_u8(out, 1);
            put_purpose(out, purpose);
        }
        CutStep::Leaders(leaders) => {
            put_u8(out, 2);
            put_list(out, leaders, put_leader);
        }
        CutStep::Hold { purpose, shards, micros } => {
            put_tagged(out, 3, *micros);
            put_purpose(out, purpose);
            put_list(out, shards, |out, shard| put_u64(out, shard.0));
        }
        CutStep::Held(ticket) => put_tagged(out, 4, *ticket),
        CutStep::Release(ticket) => put_tagged(out, 5, *ticket),
        CutStep::Pinned(report) => {
            put_u8(out, 6);
            put_report(out, report);
        }
        CutStep::Settle { committed, shards } => {
            put_u8(out, 7);
            put_list(out, committed, |out, lock| put_numbers(out, &[lock.position.0, lock.revision.0]));
            put_list(out, shards, |out, shard| put_u64(out, shard.0));
        }
        CutStep::Settled => put_u8(out, 8),

        CutStep::Renew(users) => {
            put_u8(out, 9);
            put_list(out, users, |out, user| put_u64(out, user.0));
        }
        CutStep::Renewed => put_u8(out, 10),
        CutStep::Lost(loss) => out.extend([11, *loss as u8]),
        CutStep::End(loss) => out.extend([12, *loss as u8]),

        CutStep::Refused(CutRefusal::Cooldown(micros)) => put_tagged(out, 13, *micros),
        CutStep::Refused(CutRefusal::NoCapacity) => put_u8(out, 14),
        CutStep::Refused(CutRefusal::Lapsed) => put_u8(out, 15),
        CutStep::Refused(CutRefusal::NoLeader) => put_u8(out, 16),
        CutStep::Refused(CutRefusal::TooManyLocks) => put_u8(out, 17),
        CutStep::Refused(CutRefusal::Unresponsive) => put_u8(out, 18),
    }
}

fn step(reader: &mut Reader) -> Decoded<CutStep> {
    Ok(match reader.u8()? {
        1 => CutStep::Ready(purpose(reader)?),
        2 => CutStep::Leaders(reader.list(CUT_ITEMS_MAX, leader)?),
        3 => CutStep::Hold { micros: reader.u64()?, purpose: purpose(reader)?, shards: shards(reader)? },
        4 => CutStep::Held(reader.u64()?),
        5 => CutStep::Release(reader.u64()?),
        6 => CutStep::Pinned(report(reader)?),
        7 => CutStep::Settle { committed: reader.list(CUT_ITEMS_MAX, lock)?, shards: shards(reader)? },
        8 => CutStep::Settled,

        9 => CutStep::Renew(users(reader)?),
        10 => CutStep::Renewed,
        11 => CutStep::Lost(loss(reader)?),
        12 => CutStep::End(loss(reader)?),

        13 => CutStep::Refused(CutRefusal::Cooldown(reader.u64()?)),
        14 => CutStep::Refused(CutRefusal::NoCapacity),
        15 => CutStep::Refused(CutRefusal::Lapsed),
        16 => CutStep::Refused(CutRefusal::NoLeader),
        17 => CutStep::Refused(CutRefusal::TooManyLocks),
        18 => CutStep::Refused(CutRefusal::Unresponsive),
        _ => return Err(CodecError("a step of a cut")),
    })
}

fn put_tagged(out: &mut Vec<u8>, tag: u8, number: u64) {
    put_u8(out, tag);
    put_u64(out, number);
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| put_u64(out, *number));
}

fn put_purpose(out: &mut Vec<u8>, purpose: &CutPurpose) {
    match purpose {
        CutPurpose::Snapshots(users) => {
            put_u8(out, 0);
            put_list(out, users, |out, user| put_u64(out, user.0));
        }
        CutPurpose::Backup(id) => put_tagged(out, 1, id.0),
    }
}

fn purpose(reader: &mut Reader) -> Decoded<CutPurpose> {
    Ok(if reader.bool()? { CutPurpose::Backup(CutId(reader.u64()?)) } else { CutPurpose::Snapshots(users(reader)?) })
}

fn put_range(out: &mut Vec<u8>, range: &KeyRange) {
    put_bytes(out, &range.from);
    put_option(out, range.to.as_deref(), put_bytes);
}

fn range_set(bytes: Bytes) -> Decoded<RangeSet> {
    // Pins keep the range bounds for a long time, so copy them rather than keep the message's buffer alive.
    let mut reader = Reader::new(Bytes::copy_from_slice(&bytes));
    let ranges = reader.list(RangeSet::RANGES_MAX, |reader| {
        let range = KeyRange { from: reader.bytes()?, to: reader.option(Reader::bytes)? };
        range.check().map(|()| range).map_err(|_| CodecError("a bound of a range"))
    })?;
    reader.finish()?;
    Ok(RangeSet::covering(ranges))
}

fn put_leader(out: &mut Vec<u8>, leader: &ReadyLeader) {
    put_numbers(out, &[leader.shard.0, leader.term.0]);
    put_option(out, leader.arc, |out, arc| arc.encode(out));
}

fn leader(reader: &mut Reader) -> Decoded<ReadyLeader> {
    let shard = ShardId(reader.u64()?);
    let term = Term(reader.u64()?);
    let arc = reader.option(arc)?;
    Ok(ReadyLeader { shard, term, arc })
}

fn put_report(out: &mut Vec<u8>, report: &PinReport) {
    put_list(out, &report.parts, |out, part| {
        put_numbers(out, &[part.shard.0, part.node.0, part.arc.first.0, part.arc.last.0, part.index.0]);
    });
    for locks in [&report.locks, &report.listed] {
        put_list(out, locks, |out, (primary, lock)| put_numbers(out, &[primary.0, lock.position.0, lock.revision.0]));
    }
}

fn report(reader: &mut Reader) -> Decoded<PinReport> {
    let parts = reader.list(CUT_ITEMS_MAX, |reader| {
        let shard = ShardId(reader.u64()?);
        let node = NodeId(reader.u64()?);
        Ok(SnapshotPart { shard, node, arc: arc(reader)?, index: LogIndex(reader.u64()?) })
    })?;
    let mut locks = || reader.list(CUT_ITEMS_MAX, |reader| Ok((Position(reader.u64()?), lock(reader)?)));
    Ok(PinReport { parts, locks: locks()?, listed: locks()? })
}

fn arc(reader: &mut Reader) -> Decoded<Arc> {
    let arc = Arc::decode(reader)?;
    if arc.first <= arc.last { Ok(arc) } else { Err(CodecError("an arc")) }
}

fn lock(reader: &mut Reader) -> Decoded<LockId> {
    Ok(LockId { position: Position(reader.u64()?), revision: Revision(reader.u64()?) })
}

fn shards(reader: &mut Reader) -> Decoded<Vec<ShardId>> {
    reader.list(CUT_ITEMS_MAX, |reader| reader.u64().map(ShardId))
}

fn users(reader: &mut Reader) -> Decoded<Vec<UserId>> {
    reader.list(CUT_ITEMS_MAX, |reader| reader.u64().map(UserId))
}

fn loss(reader: &mut Reader) -> Decoded<Loss> {
    Loss::ALL.get(usize::from(reader.u8()?)).copied().ok_or(CodecError("the reason of a loss"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages() -> Vec<CutMessage> {
        let lock = LockId { position: Position(5), revision: Revision(6) };
        let part = SnapshotPart { shard: ShardId(1), node: NodeId(2), arc: Arc::RING, index: LogIndex(3) };
        let leader = |arc| ReadyLeader { shard: ShardId(1), term: Term(2), arc };
        let report =
            PinReport { parts: vec![part], locks: vec![(Position(7), lock)], listed: vec![(Position(8), lock)] };

        let mut steps = vec![
            CutStep::Ready(CutPurpose::Snapshots(vec![UserId(9)])),
            CutStep::Leaders(vec![leader(None), leader(Some(Arc::RING))]),
            CutStep::Hold { purpose: CutPurpose::Backup(CutId(4)), shards: vec![ShardId(1)], micros: 20 },
            CutStep::Held(1),
            CutStep::Release(1),
            CutStep::Pinned(report),
            CutStep::Settle { committed: vec![lock], shards: vec![ShardId(1)] },
            CutStep::Settled,
            CutStep::Renew(vec![UserId(9)]),
            CutStep::Renewed,
            CutStep::End(Loss::Closed),
            CutStep::Refused(CutRefusal::Cooldown(19)),
            CutStep::Refused(CutRefusal::NoCapacity),
        ];
        steps.extend(Loss::ALL.map(CutStep::Lost));

        let cut = CutName { coordinator: NodeId(3), number: 4 };
        steps
            .into_iter()
            .map(|step| CutMessage { from: NodeId(1), to: NodeId(2), cut, step, keys: RangeSet::default() })
            .collect()
    }

    #[test]
    fn keys_are_encoded_separately_and_do_not_change_the_message_bytes() {
        let plain = messages().remove(0);
        let ranges = vec![KeyRange::prefix(b"a/"), KeyRange { from: "x".into(), to: None }];
        let message = CutMessage { keys: RangeSet::covering(ranges), ..plain.clone() };
        assert_eq!(message.encode(), plain.encode());

        let keys = message.encode_keys().unwrap();
        for at in 0..keys.len() {
            assert!(CutMessage::decode(plain.encode(), Some(keys.slice(..at))).is_err());
        }
        assert_eq!(CutMessage::decode(plain.encode(), Some(keys)), Ok(message));
    }

    #[test]
    fn a_message_round_trips_and_altered_bytes_never_decode_to_it() {
        for message in messages() {
            let bytes = message.encode();
            assert_eq!(CutMessage::decode(bytes.clone(), None), Ok(message));

            for at in 0..bytes.len() {
                assert!(CutMessage::decode(bytes.slice(..at), None).is_err());
                for byte in (0..20).chain([127, 128, 255]) {
                    let mut changed = bytes.to_vec();
                    changed[at] = byte;
                    if let Ok(other) = CutMessage::decode(changed.clone().into(), None) {
                        assert_eq!(other.encode(), changed);
                    }
                }
            }
        }
    }
}
