//! Determines whether the messages that a consumer or subscriber is waiting for are available.

use super::draft::{Draft, Lookup, Moment};
use crate::model::{
    topic::{Awaited, Partition},
    types::LogTime,
};

/// How many messages are available to a long poll, and when more become due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// Number of messages that are available now, or `u64::MAX` to wake all waiting long polls.
    pub ready: u64,
    /// The earliest future time at which a pending delivery becomes due, if any.
    pub next_due: Option<LogTime>,
}

impl Awaited {
    /// Checks how many of the messages that a long poll is waiting for are available in the topic partition. If the
    /// partition would reject commands, the result wakes all waiting polls, so that their clients receive the error.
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
            // A subscriber only waits at the very end of the partition. Before the end there are messages to read, and
            // an offset past the end comes from a different history.
            Self::Offset(offset) if *offset == draft.head.next => Availability::default(),
            Self::Offset(_) => ALL,
            Self::Claimable(name) => draft.group(name).map_or(ALL, |group| Availability {
                ready: draft.claimable(name, &group),
                next_due: group.pending.iter().map(|pending| pending.due).filter(|due| *due > moment.time).min(),
            }),
        }
    }
}
