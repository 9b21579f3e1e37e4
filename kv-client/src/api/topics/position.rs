//! The place of a subscriber in a topic.

use std::{fmt, str::FromStr};

use kv_core::topic::Cursor;

use super::invalid;
use crate::model::error::{Error, Result};

/// The place of a subscriber in all partitions. Store its text, to go on from there later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub(super) topic_id: u64,
    pub(super) cursors: Vec<Cursor>,
}

/// The place at which a subscriber begins. It parses from `start`, `now`, or the text of a position.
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
}

impl From<Position> for Start {
    fn from(position: Position) -> Self {
        Self::At(position)
    }
}

impl FromStr for Start {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.trim() {
            "start" => Ok(Self::Oldest),
            "now" => Ok(Self::Now),
            text => text
                .parse()
                .map(Self::At)
                .map_err(|_| invalid("a subscriber begins at `start`, `now`, or the whole text of a position")),
        }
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
