//! The wait of a consumer or a subscriber for messages. It changes nothing, and its answer is only a hint.
//!
//! A claim does not wait by itself. It would keep a sequence of its session open, which stops all writes of its client
//! to that shard after 1,024 more. And the claim of a consumer that has ended would hide a message from the others.

use super::{
    draft::{Draft, Lookup, Moment},
    keys::{Name, Partition},
};
use crate::model::types::LogTime;

/// The longest wait. A longer one is shortened to this.
pub const WAIT_MILLIS_MAX: u64 = 30_000;

/// A wait for messages in one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The partition.
    pub partition: Partition,
    /// The id that the topic must have; 0 for any.
    pub topic_id: u64,
    /// The messages.
    pub awaited: Awaited,
    /// The number of messages that a consumer will claim. So many are kept from waking others.
    pub count: u32,
    /// It ends without messages after this time.
    pub millis: u64,
}

/// The messages that end a wait.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// Any that this group can claim.
    Claimable(Name),
    /// The one with this offset.
    Offset(u64),
}

/// How many of the awaited messages are there, and when more become due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The number of messages that are there; `u64::MAX` if all waits end.
    pub ready: u64,
    /// Another delivery becomes due at this time.
    pub next_due: Option<LogTime>,
}

impl Awaited {
    /// Looks at the partition. If a command would be refused, all waits end: their callers will hear why.
    pub fn availability(
        &self,
        partition: &Partition,
        topic_id: u64,
        moment: Moment,
        lookup: Lookup<'_>,
    ) -> Availability {
        const ALL: Availability = Availability { ready: u64::MAX, next_due: None };
        let Ok(mut draft) = Draft::open(partition, topic_id, moment, lookup) else { return ALL };
        match self {
            // A subscriber waits only at the very end. Before it there are messages to read, and beyond it the place is
            // of another history.
            Self::Offset(offset) if *offset == draft.head.next => Availability::default(),
            Self::Offset(_) => ALL,
            Self::Claimable(name) => draft.group(name).map_or(ALL, |group| Availability {
                ready: draft.claimable(name, &group),
                next_due: group.pending.iter().map(|pending| pending.due).filter(|due| *due > moment.time).min(),
            }),
        }
    }
}
