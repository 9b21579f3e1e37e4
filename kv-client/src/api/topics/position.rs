//! The place of a subscriber in a topic.

use std::{fmt, str::FromStr, time::SystemTime};

use kv_core::topic::Cursor;

use super::invalid;
use crate::{
    model::error::{Error, Result},
    text,
};

/// The place of a subscriber in all partitions. Store its text, to go on from there later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(super) topic_id: u64,
    pub(super) cursors: Vec<Cursor>,
}

impl Position {
    /// A position from its parts. A subscriber checks them when it begins.
    #[doc(hidden)] // For the server.
    #[must_use]
    pub fn new(topic_id: u64, cursors: Vec<Cursor>) -> Self {
        Self { topic_id, cursors }
    }

    /// The id of the topic. A topic that is created anew gets another one.
    #[must_use]
    pub fn topic_id(&self) -> u64 {
        self.topic_id
    }

    /// The place in each partition, in the order of their numbers.
    #[must_use]
    pub fn cursors(&self) -> &[Cursor] {
        &self.cursors
    }
}

/// The place at which a subscriber begins, or to which a group is rewound. It parses from `start`, `now`, `offset:17`,
/// `last:50`, `time:2027-01-31T08:00:00Z`, `ago:15m`, or the text of a position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// The first message of each partition.
    Oldest,
    /// The next message that is published.
    #[default]
    Now,
    /// The first message that an earlier subscriber has not got.
    At(Position),
    /// This offset in each partition, or the end of a partition that has not reached it.
    Offset(u64),
    /// The first message from this time on. The times are those of the publishers' clocks, so the place is approximate.
    ///
    /// A delayed message is dated with the time at which it was due, even if an outage made it late. This start finds
    /// every message dated from then on, so older delayed messages may come too. The search reads up to one earlier
    /// message for each delay or retry that the partition has ever had.
    Time(SystemTime),
    /// The last so many stored messages of each partition, or all of a partition that has fewer.
    Last(u64),
}

impl From<Position> for Start {
    fn from(position: Position) -> Self {
        Self::At(position)
    }
}

impl FromStr for Start {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        let (start, advice) = match text.split_once(':') {
            _ if text == "start" => return Ok(Self::Oldest),
            _ if text == "now" => return Ok(Self::Now),
            Some(("offset", offset)) => {
                (text::number(offset).ok().map(Self::Offset), "write a whole number, as in offset:17")
            }
            Some(("last", count)) => (text::number(count).ok().map(Self::Last), "write a whole number, as in last:50"),
            Some(("time", time)) => {
                let start = text::date(time).map(|span| Self::Time(*span.start()));
                (
                    start,
                    "write a time in UTC or with its offset, as in time:2027-01-31T08:00 or time:2027-01-31T09:00+01:00",
                )
            }
            Some(("ago", span)) => {
                let time = text::duration(span).ok().and_then(|span| SystemTime::now().checked_sub(span));
                (time.map(Self::Time), "write a time with its unit, as in ago:15m")
            }
            _ => (
                text.parse().ok().map(Self::At),
                "a start is `start`, `now`, `last:N`, `offset:N`, `time:TIME`, `ago:DURATION`, or the whole text of a position",
            ),
        };
        start.ok_or_else(|| invalid(advice))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.topic_id)?;
        self.cursors.iter().try_for_each(|cursor| write!(f, ".{}-{:016x}", cursor.next, cursor.last_hash))
    }
}

impl FromStr for Position {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hex = |digits: &str| u64::from_str_radix(digits, 16).ok().filter(|_| digits.len() == 16);
        let cursor = |text: &str| {
            let (next, last_hash) = text.split_once('-')?;
            Some(Cursor { next: next.parse().ok()?, last_hash: hex(last_hash)? })
        };
        let parse = || {
            let (topic_id, cursors) = text.trim().split_once('.')?;
            Some(Self { topic_id: hex(topic_id)?, cursors: cursors.split('.').map(cursor).collect::<Option<_>>()? })
        };
        parse().ok_or_else(|| {
            invalid("this is no position in a topic; give the whole text that a subscriber has returned")
        })
    }
}
