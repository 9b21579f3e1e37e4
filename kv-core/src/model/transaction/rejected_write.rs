//! The rejection of a transaction because one of its writes can't be applied to the key's current value.

use super::Transaction;
use crate::model::{
    codec::{CodecError, Reader, put_u8, put_u32, put_u64},
    counter::IncrementError,
    error::{Error, ErrorKind},
    level::Level,
    types::{Key, Revision},
};

// The codes are stored on disk. On the wire they share an enum with `Refusal`, so they must not collide with its own.
const NO_NUMBER: u8 = 1;
const OVERFLOW: u8 = 2;
const OUT_OF_BOUNDS: u8 = 11;
const ABSENT_KEY: u8 = 12;

/// Identifies the write for which a shard rejected a whole transaction, and gives the reason. The rejection is cached
/// in the client's session. Requires feature level 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RejectedWrite {
    /// The increment at this index of [`Transaction::increments`] failed.
    Increment(usize, IncrementError),
    /// The put at this index of [`Transaction::mutations`] keeps its key's expiry deadline, but the key is absent.
    AbsentKey(usize),
}

/// A [`RejectedWrite`] as plain numbers, which is how it is stored and sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectionFields {
    /// The code of the reason.
    pub code: u8,
    /// The index of the increment or mutation.
    pub index: u32,
    /// The counter's value if a bound was violated, and otherwise 0.
    pub counter: i64,
}

impl RejectedWrite {
    /// The size of an encoded rejection, in bytes.
    pub const BYTES: usize = 1 + 4 + 8;
    /// The feature level that a build needs in order to decode a rejection.
    pub const LEVEL: Level = Level::BOUNDED_INCREMENTS;

    /// Returns the key of the rejected write, or `None` if `transaction` has no write at that index.
    #[must_use]
    pub fn key(self, transaction: &Transaction) -> Option<&Key> {
        match self {
            Self::Increment(index, _) => transaction.increments.get(index).map(|increment| &increment.key),
            Self::AbsentKey(index) => transaction.mutations.get(index).map(|mutation| &mutation.key),
        }
    }

    /// Converts a rejection of `part`, which is one shard's share of `whole`, into a rejection of `whole`. Returns
    /// `None` if either of them doesn't have the write.
    #[must_use]
    pub fn in_whole(self, part: &Transaction, whole: &Transaction) -> Option<Self> {
        let key = self.key(part)?;
        Some(match self {
            Self::Increment(_, reason) => {
                Self::Increment(whole.increments.iter().position(|increment| increment.key == *key)?, reason)
            }
            Self::AbsentKey(_) => Self::AbsentKey(whole.mutations.iter().position(|mutation| mutation.key == *key)?),
        })
    }

    /// Returns the numbers that represent this rejection.
    #[must_use]
    pub fn fields(self) -> RejectionFields {
        let (code, index, counter) = match self {
            Self::Increment(index, IncrementError::NoNumber) => (NO_NUMBER, index, 0),
            Self::Increment(index, IncrementError::Overflow) => (OVERFLOW, index, 0),
            Self::Increment(index, IncrementError::OutOfBounds { value }) => (OUT_OF_BOUNDS, index, value),
            Self::AbsentKey(index) => (ABSENT_KEY, index, 0),
        };
        RejectionFields { code, index: index as u32, counter }
    }

    /// Returns the rejection that `fields` represent, or `None` if they are invalid.
    #[must_use]
    pub fn of(fields: RejectionFields) -> Option<Self> {
        let index = fields.index as usize;
        match (fields.code, fields.counter) {
            (NO_NUMBER, 0) => Some(Self::Increment(index, IncrementError::NoNumber)),
            (OVERFLOW, 0) => Some(Self::Increment(index, IncrementError::Overflow)),
            (OUT_OF_BOUNDS, value) => Some(Self::Increment(index, IncrementError::OutOfBounds { value })),
            (ABSENT_KEY, 0) => Some(Self::AbsentKey(index)),
            _ => None,
        }
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let RejectionFields { code, index, counter } = self.fields();
        put_u8(out, code);
        put_u32(out, index);
        put_u64(out, counter.cast_unsigned());
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        let fields = RejectionFields { code: reader.u8()?, index: reader.u32()?, counter: reader.u64()?.cast_signed() };
        Self::of(fields).ok_or(CodecError("a known rejection of a write"))
    }
}

impl From<RejectedWrite> for Error {
    fn from(rejected: RejectedWrite) -> Self {
        match rejected {
            RejectedWrite::Increment(_, reason) => reason.into(),
            RejectedWrite::AbsentKey(_) => Self::not_applied(
                ErrorKind::Conflict,
                "the key is absent, so it has no time to live to keep; nothing was written. To create it, put it with a \
                 time to live, or with none",
            )
            .with(|detail| detail.current = Some(Revision(0))),
        }
    }
}
