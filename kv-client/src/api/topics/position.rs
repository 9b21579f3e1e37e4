//! Positions in a topic, from which a subscriber can start or resume.

use std::{fmt, str::FromStr, time::SystemTime};

use kv_common::text;
use kv_core::topic::Cursor;

use super::invalid;
use crate::model::error::{Error, Result};

/// A subscriber's position in every partition of a topic. Store its string form to resume from the same position later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(super) topic_id: u64,
    pub(super) cursors: Vec<Cursor>,
}

impl Position {
    /// Creates a position from a topic id and one cursor per partition. The values are validated when a subscriber
    /// starts from the position.
    #[doc(hidden)] // Only for use by kv-server.
    #[must_use]
    pub fn new(topic_id: u64, cursors: Vec<Cursor>) -> Self {
        Self { topic_id, cursors }
    }

    /// Returns the id of the topic that this position refers to. A topic gets a new id when it is recreated.
    #[must_use]
    pub fn topic_id(&self) -> u64 {
        self.topic_id
    }

    /// Returns the cursor for each partition, indexed by partition number.
    #[must_use]
    pub fn cursors(&self) -> &[Cursor] {
        &self.cursors
    }
}

/// Where a subscriber starts reading, or where a consumer group is moved to. It can be parsed from `start`, `now`,
/// `offset:17`, `last:50`, `time:2027-01-31T08:00:00Z`, `ago:15m`, or the string form of a position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Start {
    /// Start at the first message of each partition.
    Oldest,
    /// Start at the next message to be published.
    #[default]
    Now,
    /// Resume from an earlier subscriber's position, at the first message that it didn't receive.
    At(Position),
    /// Start at this offset in each partition, or at the end of a partition that hasn't reached it yet.
    Offset(u64),
    /// Start at the first message with a timestamp at or after this time. Timestamps come from the publishers' clocks,
    /// so the position is approximate.
    ///
    /// Delayed messages can be out of timestamp order, because each is stamped with its due time even if an outage made
    /// it arrive late. No message from this time onwards is missed, but some older delayed messages may be included. In
    /// the worst case, finding the position reads one extra message for each delayed message or retry that the
    /// partition has ever had.
    Time(SystemTime),
    /// Start at the last N stored messages of each partition, or at the first message of a partition that has fewer.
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
                return text::past_time(time).map(|span| Self::Time(*span.start())).map_err(invalid);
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
        parse().ok_or_else(|| invalid("this is not a topic position; give the whole text that a subscriber returned"))
    }
}
