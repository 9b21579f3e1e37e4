//! The reasons for which a shard refuses an increment in a transaction, or a command on a topic.

use super::{codec::CodecError, counter::IncrementError};

/// Why a transaction was not done. A session remembers it. The numbers are stored, and are those of the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The value of a counter is no number.
    NoNumber = 1,
    /// The sum of an increment is no `i64`.
    Overflow = 2,
    /// The partition does not exist, or belongs to another topic of that name.
    NoTopic = 3,
    /// A key of the partition holds something else than its record.
    Damaged = 4,
    /// The partition is at a limit.
    Full = 5,
    /// The messages alone exceed a limit of the partition.
    NeverFits = 6,
    /// The command has deleted as many old messages as it may, and needs more room. Send it under a new sequence.
    Again = 7,
    /// A delivery is settled already, or has gone to another consumer.
    Late = 8,
    /// The partition has as many groups as it may.
    TooManyGroups = 9,
    /// The partition has no such group.
    NoGroup = 10,
}

impl Refusal {
    /// The refusal with this number.
    ///
    /// # Errors
    /// If there is none.
    pub fn of(number: u64) -> Result<Self, CodecError> {
        use Refusal::*;
        let all = [NoNumber, Overflow, NoTopic, Damaged, Full, NeverFits, Again, Late, TooManyGroups, NoGroup];
        all.into_iter().find(|refusal| *refusal as u64 == number).ok_or(CodecError("a known refusal"))
    }
}

impl From<IncrementError> for Refusal {
    fn from(reason: IncrementError) -> Self {
        match reason {
            IncrementError::NoNumber => Self::NoNumber,
            IncrementError::Overflow => Self::Overflow,
        }
    }
}
