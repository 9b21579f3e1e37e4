//! Snapshots: reads of a range of keys at one moment. They have nothing to do with Raft's snapshots.
//!
//! A *cut* chooses one log index in each shard, and each leader *pins* its state at that index. The node that has run
//! the cut is the snapshot's *coordinator*. It keeps the [`SnapshotTable`], which says where the pins are.
//!
//! | request | goes to | answer |
//! |---|---|---|
//! | `Open` | the meta shard's leader | `Table` |
//! | `Open` of a range within one hash tag | first the leader of that tag's shard | `Table`, or `NeedsCut` |
//! | `Renew`, `GiveWay` | the id's coordinator | `Table`, or `Lost` |
//! | `Close` | the id's coordinator | `Closed` |
//! | `Get`, `Page` | the node of the table's part | as for a plain read, or `Lost` |
//!
//! Only `Open` looks at the shard that its request names. All requests may be repeated.

use std::{fmt, str::FromStr};

use super::{
    error::Error,
    range::KeyRange,
    shard_map::Arc,
    types::{LogIndex, NodeId, Position, ShardId},
};

/// A snapshot ends so many microseconds after it was opened or last renewed.
pub const IDLE_MICROS_MAX: u64 = 60_000_000;
/// No renewal keeps a snapshot for longer: six hours.
pub const AGE_MICROS_MAX: u64 = 6 * 3_600 * 1_000_000;

/// The name of a snapshot. Its text has 48 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// The cut, which several snapshots may share.
    pub cut: CutName,
    /// A random number that tells these apart.
    pub number: u64,
}

/// The name of one attempt at a cut, and of its pins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutName {
    /// The node that runs the cut.
    pub coordinator: NodeId,
    /// A random number.
    pub number: u64,
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}{:016x}", self.cut.coordinator.0, self.cut.number, self.number)
    }
}

impl FromStr for SnapshotId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.len() != 48 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::invalid("the id of a snapshot has 48 hexadecimal digits; pass it as it was returned"));
        }
        let number = |at: usize| u64::from_str_radix(&text[at..at + 16], 16).expect("16 digits fit into 64 bits");
        let cut = CutName { coordinator: NodeId(number(0)), number: number(16) };
        Ok(Self { cut, number: number(32) })
    }
}

/// An open snapshot, with the places of its pins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotTable {
    /// Its name.
    pub id: SnapshotId,
    /// Its keys.
    pub range: KeyRange,
    /// The pins that may have such keys, ascending by arc.
    pub parts: Vec<SnapshotPart>,
}

/// The pin of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    /// The shard. A map may not know it yet.
    pub shard: ShardId,
    /// The node that keeps the pin, whoever leads the shard by now.
    pub node: NodeId,
    /// The shard's arc at the cut. Later splits don't change it.
    pub arc: Arc,
    /// The last entry of the shard's log that the pin contains.
    pub index: LogIndex,
}

impl SnapshotTable {
    /// The part that has a position.
    #[must_use]
    pub fn part_at(&self, position: Position) -> Option<&SnapshotPart> {
        let at = self.parts.partition_point(|part| part.arc.last < position);
        self.parts.get(at).filter(|part| part.arc.contains(position))
    }

    /// Checks that the snapshot has all these keys. Snapshots share pins, so a pin may have more.
    ///
    /// # Errors
    /// `Invalid` if it doesn't.
    pub fn check(&self, keys: &KeyRange) -> Result<(), Error> {
        let is_inside = keys.is_empty() || keys.clone().and(self.range.clone()) == *keys;
        if is_inside { Ok(()) } else { Err(out_of_range_error()) }
    }
}

/// The error for a read of keys that a snapshot doesn't have.
#[must_use]
pub fn out_of_range_error() -> Error {
    Error::invalid("the keys are outside the snapshot's range; open a snapshot that includes them")
}

/// The answer to a request about a snapshot, other than the result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotAnswer {
    /// To `Open`, `Renew` and `GiveWay`.
    Table(SnapshotTable),
    /// To `Open` at one shard: transactions over shards keep its keys locked. Ask the meta shard's leader.
    NeedsCut,
    /// To `Close`, also if the snapshot had ended before.
    Closed,
    /// To `Renew`, `GiveWay`, `Get` and `Page`: the snapshot has ended for good.
    Lost(Loss),
}

/// The reason why a snapshot has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// The node does not know it.
    Unknown,
    /// Its user has closed it.
    Closed,
    /// Nobody has renewed it.
    Idle,
    /// It has reached [`AGE_MICROS_MAX`].
    Age,
    /// Its coordinator and a pinning node have not heard each other.
    Silence,
    /// A pinned replica was removed, or its state was loaded again or is in dispute.
    Replica,
    /// A restore has closed a shard.
    Restore,
    /// Writes have needed its memory.
    Memory,
    /// Writes or merges have needed its room on a disk.
    Disk,
    /// It has kept too many replaced files open.
    Files,
    /// Another snapshot has needed its place.
    Fairness,
}

impl Loss {
    /// All reasons. Messages between nodes name a reason by its position here.
    pub const ALL: [Self; 11] = [
        Self::Unknown,
        Self::Closed,
        Self::Idle,
        Self::Age,
        Self::Silence,
        Self::Replica,
        Self::Restore,
        Self::Memory,
        Self::Disk,
        Self::Files,
        Self::Fairness,
    ];

    /// Its label in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Closed => "closed",
            Self::Idle => "idle",
            Self::Age => "age",
            Self::Silence => "silence",
            Self::Replica => "replica",
            Self::Restore => "restore",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Files => "files",
            Self::Fairness => "fairness",
        }
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self {
            Self::Unknown => "it has ended, or one of its nodes has restarted",
            Self::Closed => "it was closed",
            Self::Idle => "nobody used or renewed it for 60 s",
            Self::Age => "it was open for six hours",
            Self::Silence => "one of its nodes is down or cut off",
            Self::Replica => "one of its replicas has moved, or had to replace its state",
            Self::Restore => "a restore has begun",
            Self::Memory => "a node needed its memory for writes",
            Self::Disk => "a node needed its disk space for writes",
            Self::Files => "it kept too many files open on a node",
            Self::Fairness => "its user had too many snapshots, and a new one needed its place",
        };
        write!(f, "the snapshot is lost: {reason}; open a new snapshot and read from the start")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_comes_back_from_its_text_and_other_text_is_refused() {
        let id = SnapshotId { cut: CutName { coordinator: NodeId(3), number: u64::MAX }, number: 7 };
        let text = id.to_string();
        assert_eq!(text.parse(), Ok(id));

        for wrong in [String::new(), format!("{text}0"), format!("+{}", &text[1..]), "é".repeat(24)] {
            assert!(wrong.parse::<SnapshotId>().is_err(), "{wrong}");
        }
    }
}
