//! The write outcomes that sessions cache, and their encoding.
//!
//! All numbers are encoded with a fixed width. This allows a session's size, which drives eviction and must be the same
//! on all replicas, to be computed without encoding the session.

use bytes::Bytes;

use crate::model::{
    codec::{CodecError, Reader, put_u8, put_u32, put_u64},
    command::{CommandOutcome, Previous, RejectedWrite, Transacted, counter::IncrementError, two_phase::AbortReason},
    refusal::Refusal,
    topic::TopicResult,
    types::{Entry, Revision, Value},
};

/// Encoded size of a cached outcome that holds no entry, in bytes: the sequence number, a tag and the revision.
pub(crate) const OUTCOME_BYTES: usize = 8 + 1 + 8;
/// Encoded size of an entry in a cached outcome, excluding the value itself, in bytes: the revision and the value's
/// length.
pub(crate) const OUTCOME_ENTRY_BYTES: usize = 8 + 4;

const TAG_NOT_ASKED: u8 = 1;
const TAG_ABSENT: u8 = 2;
const TAG_ENTRY: u8 = 3;
const TAG_UNAVAILABLE: u8 = 4;
const TAG_CONFLICT: u8 = 5;
const TAG_COUNTED: u8 = 6;
const TAG_NO_NUMBER: u8 = 7;
const TAG_OVERFLOW: u8 = 8;
const TAG_TOO_LARGE: u8 = 9;
const TAG_UNMET: u8 = 10;
const TAG_COMMITTED: u8 = 11;
const TAG_COMMITTED_WITH_READS: u8 = 12;
const TAG_ABORTED: u8 = 13;
const TAG_REFUSED: u8 = 14;
const TAG_OUT_OF_BOUNDS: u8 = 15;
const TAG_REJECTED: u8 = 16;
/// Flag in the tag byte of a committed transaction's cached outcome. It indicates that the encoded outcome ends with
/// the result of a topic command.
const FLAG_TOPIC: u8 = 128;

/// The outcome of a write, as cached in its session to answer retries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CachedOutcome {
    /// The write succeeded.
    Written {
        /// The revision assigned to the write, or 0 if it changed nothing.
        revision: Revision,
        /// The key's state before the write.
        previous: Previous,
    },
    /// The write was not executed because its condition failed.
    ///
    /// Invariant: the key's current entry is not cached in the session, and so doesn't affect the state digest. This
    /// keeps the digest the same on replicas that run different builds. The entry is instead read from the shard when
    /// the response is built.
    Conflict {
        /// The key's revision when the condition was checked.
        current: Revision,
    },
    /// The counter increment succeeded.
    Counted {
        /// The revision assigned to the increment.
        revision: Revision,
        /// The counter's value after the increment.
        number: i64,
    },
    /// The increment failed and left the key unchanged.
    NotCounted(IncrementError),
    /// The outcome of a transaction. Its read results may be dropped from the cache to save space.
    Transacted(Box<Transacted>),
    /// The transaction was rejected because its reads would have exceeded the size limit.
    TooLarge,
}

impl CachedOutcome {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Written { previous: Previous::Entry(entry), .. } => {
                OUTCOME_BYTES + OUTCOME_ENTRY_BYTES + entry.value.as_bytes().len()
            }
            Self::Counted { .. } => OUTCOME_BYTES + 8,
            Self::Transacted(transacted) => OUTCOME_BYTES + transacted_bytes(transacted),
            _ => OUTCOME_BYTES,
        }
    }

    pub(crate) fn holds_entry(&self) -> bool {
        match self {
            Self::Written { previous, .. } => matches!(previous, Previous::Entry(_)),
            Self::Transacted(transacted) => {
                matches!(&**transacted, Transacted::Committed { reads: Some(reads), .. } if !reads.is_empty())
            }
            _ => false,
        }
    }

    pub(crate) fn drop_entry(&mut self) {
        if let Self::Written { previous: previous @ Previous::Entry(_), .. } = self {
            *previous = Previous::Unavailable;
        } else if let Self::Transacted(transacted) = self
            && let Transacted::Committed { reads, .. } = &mut **transacted
        {
            reads.take_if(|reads| !reads.is_empty());
        }
    }
}

fn transacted_bytes(transacted: &Transacted) -> usize {
    let (revisions, reads, topic) = match transacted {
        Transacted::Committed { revisions, reads, topic } => (revisions, reads, topic),
        Transacted::Unmet { .. } => return 4,
        Transacted::Rejected(_) => return RejectedWrite::BYTES,
        Transacted::Aborted | Transacted::Refused(_) => return 0,
    };
    let read =
        |entry: &Option<Entry>| OUTCOME_ENTRY_BYTES + entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
    8 * revisions.len()
        + topic.as_ref().map_or(0, TopicResult::bytes)
        + reads.as_ref().map_or(0, |reads| 4 + reads.iter().map(read).sum::<usize>())
}

impl From<AbortReason> for CachedOutcome {
    fn from(reason: AbortReason) -> Self {
        match reason {
            AbortReason::Unmet { requirement, current } => {
                Self::Transacted(Box::new(Transacted::Unmet { requirement, current }))
            }
            AbortReason::Rejected(write) => Self::Transacted(Box::new(Transacted::Rejected(write))),
            AbortReason::Refused(refusal) => Self::Transacted(Box::new(Transacted::Refused(refusal))),
            AbortReason::TooLarge => Self::TooLarge,
            AbortReason::Aborted => Self::Transacted(Box::new(Transacted::Aborted)),
        }
    }
}

impl From<CachedOutcome> for CommandOutcome {
    fn from(cached: CachedOutcome) -> Self {
        match cached {
            CachedOutcome::Written { revision, previous } => Self::Written { revision, previous },
            CachedOutcome::Conflict { current } => Self::Conflict { current },
            CachedOutcome::Counted { revision, number } => Self::Incremented { revision, number },
            CachedOutcome::NotCounted(reason) => Self::IncrementFailed(reason),
            CachedOutcome::Transacted(transacted) => Self::Transacted(transacted),
            CachedOutcome::TooLarge => Self::TooLarge,
        }
    }
}

pub(super) fn encode_outcome(outcome: &CachedOutcome, out: &mut Vec<u8>) {
    let mut head = |tag: u8, number: u64| {
        put_u8(out, tag);
        put_u64(out, number);
    };

    match outcome {
        CachedOutcome::Conflict { current } => head(TAG_CONFLICT, current.0),
        CachedOutcome::Written { revision, previous: Previous::NotAsked } => head(TAG_NOT_ASKED, revision.0),
        CachedOutcome::Written { revision, previous: Previous::Absent } => head(TAG_ABSENT, revision.0),
        CachedOutcome::Written { revision, previous: Previous::Unavailable } => head(TAG_UNAVAILABLE, revision.0),
        CachedOutcome::Written { revision, previous: Previous::Entry(entry) } => {
            head(TAG_ENTRY, revision.0);
            encode_entry(Some(entry), out);
        }

        CachedOutcome::Counted { revision, number } => {
            head(TAG_COUNTED, revision.0);
            put_u64(out, number.cast_unsigned());
        }
        CachedOutcome::NotCounted(IncrementError::NoNumber) => head(TAG_NO_NUMBER, 0),
        CachedOutcome::NotCounted(IncrementError::Overflow) => head(TAG_OVERFLOW, 0),
        CachedOutcome::NotCounted(IncrementError::OutOfBounds { value }) => {
            head(TAG_OUT_OF_BOUNDS, value.cast_unsigned())
        }
        CachedOutcome::TooLarge => head(TAG_TOO_LARGE, 0),

        CachedOutcome::Transacted(transacted) => match &**transacted {
            Transacted::Refused(refusal) => head(TAG_REFUSED, *refusal as u64),
            Transacted::Rejected(write) => {
                head(TAG_REJECTED, 0);
                write.encode(out);
            }
            Transacted::Aborted => head(TAG_ABORTED, 0),
            Transacted::Unmet { requirement, current } => {
                head(TAG_UNMET, current.0);
                put_count(out, *requirement);
            }
            Transacted::Committed { revisions, reads, topic } => {
                let tag = if reads.is_some() { TAG_COMMITTED_WITH_READS } else { TAG_COMMITTED };
                head(if topic.is_some() { tag | FLAG_TOPIC } else { tag }, revisions.len() as u64);
                revisions.iter().for_each(|revision| put_u64(out, revision.0));
                if let Some(reads) = reads {
                    put_count(out, reads.len());
                    reads.iter().for_each(|entry| encode_entry(entry.as_ref(), out));
                }
                topic.iter().for_each(|result| result.encode(out));
            }
        },
    }
}

/// Appends an entry's revision and value to `out`. An absent key is encoded as revision 0 with an empty value.
fn encode_entry(entry: Option<&Entry>, out: &mut Vec<u8>) {
    let value = entry.map_or(&[][..], |entry| entry.value.as_bytes());
    put_u64(out, entry.map_or(0, |entry| entry.revision.0));
    put_count(out, value.len());
    out.extend_from_slice(value);
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    put_u32(out, u32::try_from(count).expect("a remembered outcome has a few KiB"));
}

pub(super) fn decode_outcome(reader: &mut Reader) -> Result<CachedOutcome, CodecError> {
    let tag = reader.u8()?;
    let revision = Revision(reader.u64()?);
    let transacted = |transacted| CachedOutcome::Transacted(Box::new(transacted));
    Ok(match (tag, revision.0) {
        (TAG_NOT_ASKED, _) => CachedOutcome::Written { revision, previous: Previous::NotAsked },
        (TAG_ABSENT, _) => CachedOutcome::Written { revision, previous: Previous::Absent },
        (TAG_ENTRY, _) => CachedOutcome::Written { revision, previous: Previous::Entry(decode_entry(reader)?) },
        (TAG_UNAVAILABLE, _) => CachedOutcome::Written { revision, previous: Previous::Unavailable },
        (TAG_CONFLICT, _) => CachedOutcome::Conflict { current: revision },
        (TAG_COUNTED, _) => CachedOutcome::Counted { revision, number: reader.u64()?.cast_signed() },
        (TAG_NO_NUMBER, 0) => CachedOutcome::NotCounted(IncrementError::NoNumber),
        (TAG_OVERFLOW, 0) => CachedOutcome::NotCounted(IncrementError::Overflow),
        (TAG_OUT_OF_BOUNDS, value) => {
            CachedOutcome::NotCounted(IncrementError::OutOfBounds { value: value.cast_signed() })
        }
        (TAG_REJECTED, 0) => transacted(Transacted::Rejected(RejectedWrite::decode(reader)?)),
        (TAG_TOO_LARGE, 0) => CachedOutcome::TooLarge,
        (TAG_ABORTED, 0) => transacted(Transacted::Aborted),
        (TAG_UNMET, _) => transacted(Transacted::Unmet { requirement: reader.u32()? as usize, current: revision }),
        (TAG_REFUSED, number) => transacted(Transacted::Refused(Refusal::of(number)?)),
        (_, count) if matches!(tag & !FLAG_TOPIC, TAG_COMMITTED | TAG_COMMITTED_WITH_READS) => {
            let revisions = (0..count).map(|_| reader.u64().map(Revision)).collect::<Result<_, _>>()?;
            let reads = if tag & !FLAG_TOPIC == TAG_COMMITTED { None } else { Some(decode_reads(reader)?) };
            let topic = (tag & FLAG_TOPIC != 0).then(|| TopicResult::decode(reader)).transpose()?;
            transacted(Transacted::Committed { revisions, reads, topic })
        }
        _ => return Err(CodecError("a known outcome")),
    })
}

fn decode_reads(reader: &mut Reader) -> Result<Vec<Option<Entry>>, CodecError> {
    let count = reader.u32()?;
    let read = |_| match decode_entry(reader)? {
        entry if entry.revision > Revision(0) => Ok(Some(entry)),
        entry if entry.value.as_bytes().is_empty() => Ok(None),
        _ => Err(CodecError("no value of an absent key")),
    };
    (0..count).map(read).collect()
}

fn decode_entry(reader: &mut Reader) -> Result<Entry, CodecError> {
    let revision = Revision(reader.u64()?);
    let length = reader.u32()? as usize;
    // Copy the value, so that a small value does not keep the whole session's buffer alive.
    let value = Bytes::copy_from_slice(&reader.take(length)?);
    Ok(Entry { revision, value: Value::new(value).map_err(|_| CodecError("a value within bounds"))? })
}
