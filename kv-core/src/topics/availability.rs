//! Which of the messages that a consumer or a subscriber waits for are there.

use super::draft::{Draft, Lookup, Moment};
use crate::model::{
    topic::{Awaited, Partition},
    types::LogTime,
};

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
