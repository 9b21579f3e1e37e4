//! The encoding of two-phase commit steps, used in log entries and between nodes, and of their responses.

use bytes::Bytes;

use super::{
    AbortReason, AwaitTurn, Decide, Decision, GrantedLock, LockId, OnConflict, Prepare, Resolution, Resolve, Step,
    StepAnswer, StepFailure, TransactionId,
};
use crate::model::{
    codec::{CodecError, Decoded, Reader, put_bytes, put_list, put_option, put_u8, put_u64, put_varint},
    command::{RejectedWrite, Transaction},
    error::ErrorKind,
    refusal::Refusal,
    topic::TopicResult,
    transaction::{
        Access, Addition, TRANSACTION_BYTES_MAX, decode_list,
        fields::{decode_key, decode_stamp, decode_value, encode_stamp},
    },
    types::{Entry, NodeId, Position, Revision, Sequence, SessionId, UserId},
};

impl Step {
    /// Appends the encoded step to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Prepare(Prepare { owner, part, read_bytes_max, on_conflict }) => {
                let tag = match on_conflict {
                    OnConflict::Refuse => 1,
                    OnConflict::Yield => 6,
                    OnConflict::Wait => 7,
                };
                put_u8(out, tag);
                owner.encode(out);
                part.encode_steps(out);
                put_varint(out, *read_bytes_max as u64);
            }

            Self::AwaitTurn(AwaitTurn { owner, keys }) => {
                put_u8(out, 8);
                owner.encode(out);
                put_list(out, keys, |out, (key, access)| {
                    put_bytes(out, key.as_bytes());
                    put_access(out, *access);
                });
            }

            Self::Decide(Decide { stamp, transaction, bytes, granted }) => {
                put_u8(out, 2);
                put_u8(out, u8::from(stamp.user != UserId::NOBODY));
                encode_stamp(*stamp, out);
                transaction.encode_steps(out);
                put_varint(out, *bytes as u64);
                put_list(out, granted, put_granted);
            }

            Self::Resolve(Resolve { owner, floor, reason, locks }) => {
                put_u8(out, 3);
                owner.encode(out);
                put_varint(out, floor.0);
                put_abort_reason(out, *reason);
                put_list(out, locks, put_lock);
            }

            Self::Finish(locks) => {
                put_u8(out, 4);
                put_list(out, locks, |out, (lock, resolution)| {
                    put_lock(out, lock);
                    put_u8(out, u8::from(*resolution == Resolution::Commit));
                });
            }

            Self::Forget(locks) => {
                put_u8(out, 5);
                put_list(out, locks, |out, (primary, lock)| {
                    put_u64(out, primary.0);
                    put_lock(out, lock);
                });
            }
        }
    }

    /// Decodes a step written by [`Self::encode`]. Every list in the step is limited to the maximum number of keys in a
    /// transaction.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid step.
    pub fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(match reader.u8()? {
            tag @ (1 | 6 | 7) => Self::Prepare(Prepare {
                on_conflict: match tag {
                    1 => OnConflict::Refuse,
                    6 => OnConflict::Yield,
                    _ => OnConflict::Wait,
                },
                owner: TransactionId::decode(reader)?,
                part: Transaction::decode_steps(reader)?,
                read_bytes_max: decode_bounded_size(reader)?,
            }),
            2 => Self::Decide(Decide {
                stamp: reader.bool().and_then(|has_user| decode_stamp(reader, has_user))?,
                transaction: Transaction::decode_steps(reader)?,
                bytes: decode_bounded_size(reader)?,
                granted: decode_list(reader, granted)?,
            }),
            3 => Self::Resolve(Resolve {
                owner: TransactionId::decode(reader)?,
                floor: Sequence(reader.varint()?),
                reason: abort_reason(reader)?,
                locks: decode_list(reader, lock)?,
            }),
            4 => Self::Finish(decode_list(reader, |reader| Ok((lock(reader)?, Resolution::of(reader.bool()?))))?),
            5 => Self::Forget(decode_list(reader, |reader| Ok((Position(reader.u64()?), lock(reader)?)))?),
            8 => Self::AwaitTurn(AwaitTurn {
                owner: TransactionId::decode(reader)?,
                keys: decode_list(reader, |reader| Ok((decode_key(reader)?, access(reader)?)))?,
            }),
            _ => return Err(CodecError("a known step")),
        })
    }
}

impl TransactionId {
    /// Appends the encoded transaction id to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        [self.primary.0, self.user.0, self.digest].into_iter().for_each(|number| put_u64(out, number));
        put_varint(out, self.session.0);
        put_varint(out, self.sequence.0);
    }

    /// Decodes a transaction id written by [`Self::encode`].
    ///
    /// # Errors
    /// Fails if the input is truncated.
    pub fn decode(reader: &mut Reader) -> Decoded<Self> {
        let primary = Position(reader.u64()?);
        let user = UserId(reader.u64()?);
        let digest = reader.u64()?;
        Ok(Self { primary, user, digest, session: SessionId(reader.varint()?), sequence: Sequence(reader.varint()?) })
    }
}

/// Encodes the result of a two-phase commit step, to be returned to the node that sent the step.
#[must_use]
pub fn encode_step_result(result: &Result<StepAnswer, StepFailure>) -> Bytes {
    let mut bytes = Vec::with_capacity(32 + result.as_ref().map_or(0, StepAnswer::estimated_bytes));
    let out = &mut bytes;

    match result {
        Err(StepFailure { kind, leader }) => {
            put_u8(out, 0);
            put_bytes(out, kind.name().as_bytes());
            put_varint(out, leader.map_or(0, |leader| leader.0));
        }
        Ok(StepAnswer::Granted(granted)) => {
            put_u8(out, 1);
            put_list(out, granted, put_granted);
        }
        Ok(StepAnswer::NotGranted(reason)) => {
            put_u8(out, 2);
            put_abort_reason(out, *reason);
        }
        Ok(StepAnswer::Decided(decision, listed)) => {
            put_u8(out, 3);
            put_decision(out, decision);
            put_list(out, listed, put_lock);
        }
        Ok(StepAnswer::Done) => put_u8(out, 4),
        Ok(StepAnswer::Admitted) => put_u8(out, 8),
        Ok(StepAnswer::Contended(key)) => {
            put_u8(out, 5);
            put_bytes(out, key.as_bytes());
            // Release 0.1.8 expects a time for which to hold back the readers of the key.
            put_varint(out, 0);
        }
        Ok(StepAnswer::Queued) => put_u8(out, 6),
        Ok(StepAnswer::RangeChanged(index, granted)) => {
            put_u8(out, 7);
            put_varint(out, *index as u64);
            put_list(out, granted, put_granted);
        }
    }

    bytes.into()
}

/// Decodes a step result written by [`encode_step_result`].
///
/// # Errors
/// Fails if the bytes are not exactly one encoded result.
pub fn decode_step_result(bytes: Bytes) -> Decoded<Result<StepAnswer, StepFailure>> {
    let mut reader = Reader::new(bytes);
    let result = match reader.u8()? {
        0 => {
            let name = reader.bytes()?;
            let kind = ErrorKind::ALL.into_iter().find(|kind| kind.name().as_bytes() == name);
            let leader = Some(NodeId(reader.varint()?)).filter(|leader| leader.0 > 0);
            Err(StepFailure { kind: kind.ok_or(CodecError("a known kind of error"))?, leader })
        }
        1 => Ok(StepAnswer::Granted(decode_list(&mut reader, granted)?)),
        2 => Ok(StepAnswer::NotGranted(abort_reason(&mut reader)?)),
        3 => Ok(StepAnswer::Decided(decision(&mut reader)?, decode_list(&mut reader, lock)?)),
        4 => Ok(StepAnswer::Done),
        8 => Ok(StepAnswer::Admitted),
        5 => {
            let key = decode_key(&mut reader)?;
            let _hold_micros = reader.varint()?;
            Ok(StepAnswer::Contended(key))
        }
        6 => Ok(StepAnswer::Queued),
        7 => Ok(StepAnswer::RangeChanged(decode_bounded_size(&mut reader)?, decode_list(&mut reader, granted)?)),
        _ => return Err(CodecError("a known answer to a step")),
    };
    reader.finish().map(|()| result)
}

/// Decodes a byte count or an index within a transaction. Fails if it exceeds `TRANSACTION_BYTES_MAX`.
fn decode_bounded_size(reader: &mut Reader) -> Decoded<usize> {
    let size = usize::try_from(reader.varint()?).ok().filter(|size| *size <= TRANSACTION_BYTES_MAX);
    size.ok_or(CodecError("a size within that of a transaction"))
}

fn put_access(out: &mut Vec<u8>, access: Access) {
    match access {
        Access::Read => put_u8(out, 0),
        Access::Write => put_u8(out, 1),
        Access::Add(addition) => {
            put_u8(out, 2);
            addition.encode(out);
        }
    }
}

fn access(reader: &mut Reader) -> Decoded<Access> {
    match reader.u8()? {
        0 => Ok(Access::Read),
        1 => Ok(Access::Write),
        2 => Addition::decode(reader).map(Access::Add),
        _ => Err(CodecError("a known access")),
    }
}

fn put_lock(out: &mut Vec<u8>, lock: &LockId) {
    put_u64(out, lock.position.0);
    put_varint(out, lock.revision.0);
}

fn lock(reader: &mut Reader) -> Decoded<LockId> {
    Ok(LockId { position: Position(reader.u64()?), revision: Revision(reader.varint()?) })
}

/// Appends an optional entry as its revision and value. A missing key is encoded as revision 0, with no value.
fn put_entry(out: &mut Vec<u8>, entry: &Option<Entry>) {
    put_varint(out, entry.as_ref().map_or(0, |entry| entry.revision.0));
    entry.iter().for_each(|entry| put_bytes(out, entry.value.as_bytes()));
}

fn entry(reader: &mut Reader) -> Decoded<Option<Entry>> {
    Ok(match Revision(reader.varint()?) {
        Revision(0) => None,
        revision => Some(Entry { revision, value: decode_value(reader)? }),
    })
}

fn put_granted(out: &mut Vec<u8>, granted: &GrantedLock) {
    put_bytes(out, granted.key.as_bytes());
    put_varint(out, granted.revision.0);
    put_u8(out, u8::from(granted.is_written));
    put_entry(out, &granted.entry);
}

fn granted(reader: &mut Reader) -> Decoded<GrantedLock> {
    let key = decode_key(reader)?;
    let revision = Revision(reader.varint()?);
    Ok(GrantedLock { key, revision, is_written: reader.bool()?, entry: entry(reader)? })
}

fn put_abort_reason(out: &mut Vec<u8>, reason: AbortReason) {
    match reason {
        AbortReason::Aborted => put_u8(out, 1),
        AbortReason::TooLarge => put_u8(out, 2),
        AbortReason::Refused(refusal) => out.extend([4, refusal as u8]),
        AbortReason::Rejected(write) => {
            put_u8(out, 5);
            write.encode(out);
        }
        AbortReason::Unmet { requirement, current } => {
            put_u8(out, 3);
            put_varint(out, requirement as u64);
            put_varint(out, current.0);
        }
    }
}

fn abort_reason(reader: &mut Reader) -> Decoded<AbortReason> {
    match reader.u8()? {
        1 => Ok(AbortReason::Aborted),
        2 => Ok(AbortReason::TooLarge),
        3 => Ok(AbortReason::Unmet { requirement: decode_bounded_size(reader)?, current: Revision(reader.varint()?) }),
        4 => Refusal::of(reader.u8()?.into()).map(AbortReason::Refused),
        5 => RejectedWrite::decode(reader).map(AbortReason::Rejected),
        _ => Err(CodecError("a known reason")),
    }
}

fn put_decision(out: &mut Vec<u8>, decision: &Decision) {
    match decision {
        Decision::Committed { revisions, reads, topic } => {
            put_u8(out, if topic.is_some() { 4 } else { 1 });
            topic.iter().for_each(|result| result.encode(out));
            put_list(out, revisions, |out, revision| put_varint(out, revision.0));
            put_option(out, reads.as_ref(), |out, reads| put_list(out, reads, put_entry));
        }
        Decision::NotDone(reason) => {
            put_u8(out, 2);
            put_abort_reason(out, *reason);
        }
        Decision::Forgotten => put_u8(out, 3),
    }
}

fn decision(reader: &mut Reader) -> Decoded<Decision> {
    match reader.u8()? {
        tag @ (1 | 4) => {
            let topic = (tag == 4).then(|| TopicResult::decode(reader)).transpose()?;
            let revisions = decode_list(reader, |reader| reader.varint().map(Revision))?;
            let reads = reader.option(|reader| decode_list(reader, entry))?;
            Ok(Decision::Committed { revisions, reads, topic })
        }
        2 => Ok(Decision::NotDone(abort_reason(reader)?)),
        3 => Ok(Decision::Forgotten),
        _ => Err(CodecError("a known decision")),
    }
}
