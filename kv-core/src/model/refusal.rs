//! The reasons why a shard rejects an increment in a transaction, or a topic command.

use super::codec::CodecError;

/// The reason why a shard rejected a transaction's increment or topic command. The rejection is cached in the client's
/// session. The discriminants are used both on disk and on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The value to increment is not a valid counter. Only used below feature level 6.
    NoNumber = 1,
    /// The increment would overflow an `i64`. Only used below feature level 6.
    Overflow = 2,
    /// The topic partition doesn't exist, or belongs to a different topic with the same name.
    NoTopic = 3,
    /// One of the partition's internal keys doesn't contain the expected record.
    Damaged = 4,
    /// The partition has reached one of its limits.
    Full = 5,
    /// The published messages exceed one of the partition's limits on their own, so they can never fit.
    NeverFits = 6,
    /// The topic command deleted as many old messages as one command may, but the partition still has too little space.
    /// Retry the command with a new sequence number.
    Again = 7,
    /// The acknowledgement came too late: the delivery was already settled, or the message was redelivered to another
    /// consumer.
    Late = 8,
    /// The partition already has the maximum number of consumer groups.
    TooManyGroups = 9,
    /// The consumer group doesn't exist in the partition.
    NoGroup = 10,
}

impl Refusal {
    /// Returns the rejection reason with the given numeric code.
    ///
    /// # Errors
    /// Fails if the code is unknown.
    pub fn of(number: u64) -> Result<Self, CodecError> {
        use Refusal::*;
        let all = [NoNumber, Overflow, NoTopic, Damaged, Full, NeverFits, Again, Late, TooManyGroups, NoGroup];
        all.into_iter().find(|refusal| *refusal as u64 == number).ok_or(CodecError("a known refusal"))
    }
}
