//! Snapshots, which provide point-in-time reads of a key range. They are unrelated to Raft snapshots.
//!
//! A *cut* chooses one log index in each shard, and each leader *pins* its state at that index. The node that ran the
//! cut is the snapshot's *coordinator*. It stores the [`SnapshotTable`], which records where the pins are.
//!
//! | request | sent to | response |
//! |---|---|---|
//! | `Open` | the meta shard's leader | `Table` |
//! | `Open` of a range within one hash tag | first the leader of that tag's shard | `Table`, or `NeedsCut` |
//! | `Renew`, `RenewEvictable` | the coordinator in the snapshot id | `Table`, or `Lost` |
//! | `Close` | the coordinator in the snapshot id | `Closed` |
//! | `Get`, `Page` | the node in the matching part of the table | as for a normal read, or `Lost` |
//!
//! Only `Open` uses the shard id in its request. All requests are safe to retry.

use std::{fmt, str::FromStr};

use super::{
    error::Error,
    range::KeyRange,
    shard_map::Arc,
    types::{LogIndex, NodeId, Position, ShardId},
};

/// Idle timeout of a snapshot, in microseconds. A snapshot expires this long after it was opened or last renewed.
pub const IDLE_MICROS_MAX: u64 = 60_000_000;
/// Maximum lifetime of a snapshot regardless of renewals, in microseconds: six hours.
pub const AGE_MICROS_MAX: u64 = 6 * 3_600 * 1_000_000;

/// The id of a snapshot. Its string form has 48 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId {
    /// Identifies the *cut* that the snapshot reads from: a consistent set of log positions, one per shard. Several
    /// snapshots may share a cut.
    pub cut: CutName,
    /// A random number that distinguishes snapshots that read from the same point in time (cut).
    pub number: u64,
}

/// The id of one attempt to take a *cut*: a consistent set of log positions, one per shard. The id also identifies the
/// shard states that are retained at those positions for snapshot reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutName {
    /// The node that coordinates the cut, which captures all shards at one consistent point in time.
    pub coordinator: NodeId,
    /// A random number that distinguishes this cut (consistent point across the shards) from others with the same
    /// coordinator.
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

/// Describes an open read snapshot, including which node retains each shard's state for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotTable {
    /// The snapshot's id.
    pub id: SnapshotId,
    /// The range of keys that can be read from the snapshot.
    pub range: KeyRange,
    /// The location of the snapshot's data for each shard that may contain keys in its key range, sorted by hash range.
    pub parts: Vec<SnapshotPart>,
}

/// Describes where one shard's part of a read snapshot is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotPart {
    /// The id of the shard that this part of the snapshot covers. The client's shard map may not contain the shard yet.
    pub shard: ShardId,
    /// The node that retains the shard's state for the snapshot. It keeps that state even if it no longer leads the
    /// shard.
    pub node: NodeId,
    /// The shard's hash range at the time of the snapshot. Later splits don't affect it.
    pub arc: Arc,
    /// The index of the shard's last Raft log entry that is included in the snapshot.
    pub index: LogIndex,
}

impl SnapshotTable {
    /// Returns the part of the snapshot whose arc contains the given hash ring position, if any.
    #[must_use]
    pub fn part_at(&self, position: Position) -> Option<&SnapshotPart> {
        let at = self.parts.partition_point(|part| part.arc.last < position);
        self.parts.get(at).filter(|part| part.arc.contains(position))
    }

    /// Checks that `keys` lies within the snapshot's range. Several snapshots can share the same retained shard state,
    /// so that state may also contain keys outside the range.
    ///
    /// # Errors
    /// Returns `Invalid` if any of the keys are outside the snapshot's range.
    pub fn check(&self, keys: &KeyRange) -> Result<(), Error> {
        let is_inside = keys.is_empty() || keys.clone().and(self.range.clone()) == *keys;
        if is_inside { Ok(()) } else { Err(out_of_range_error()) }
    }
}

/// Returns the error for a read of keys outside a snapshot's range.
#[must_use]
pub fn out_of_range_error() -> Error {
    Error::invalid("the keys are outside the snapshot's range; open a snapshot that includes them")
}

/// The response to a snapshot request, other than the result of a successful read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotAnswer {
    /// The snapshot was opened or renewed. The table lists the node that holds each shard's part of the snapshot.
    Table(SnapshotTable),
    /// The shard can't open the snapshot on its own, so send the `Open` request to the meta shard's leader, which
    /// coordinates across shards. This happens if the range is not within one hash tag, or if cross-shard transactions
    /// keep keys in the range locked.
    NeedsCut,
    /// Acknowledges a `Close` request, even if the snapshot had already ended.
    Closed,
    /// The snapshot is permanently gone, for the given reason. Sent in response to a renewal or a read.
    Lost(Loss),
}

/// The reason why a snapshot is no longer available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// The node has no record of the snapshot.
    Unknown,
    /// The snapshot was closed by its user.
    Closed,
    /// The snapshot expired because it was not renewed in time.
    Idle,
    /// The snapshot reached its maximum lifetime, [`AGE_MICROS_MAX`].
    Age,
    /// The node that coordinates the snapshot lost contact with a node that held part of the snapshot's data.
    Silence,
    /// A replica that held part of the snapshot can no longer serve it. The replica was removed or reloaded, its files
    /// could not be read, or the shard's replicas have diverged and no quorum agrees on one state.
    Replica,
    /// A restore from a backup blocked client access to one of the snapshot's shards.
    Restore,
    /// The snapshot was evicted to free memory for writes.
    Memory,
    /// The snapshot was evicted to free disk space for writes or compactions.
    Disk,
    /// The snapshot was evicted because it kept too many obsolete checkpoint files open.
    Files,
    /// The snapshot was evicted to free up capacity for another snapshot.
    Fairness,
}

impl Loss {
    /// All reasons for losing a snapshot. Messages between nodes encode a reason as its index in this array.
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

    /// Returns the label used for this reason in metrics.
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
            Self::Silence => "one of its nodes is down or unreachable",
            Self::Replica => "one of its replicas has moved, or had to replace its state",
            Self::Restore => "a restore has begun",
            Self::Memory => "a node needed its memory for writes",
            Self::Disk => "a node needed its disk space for writes",
            Self::Files => "it kept too many files open on a node",
            Self::Fairness => "its user had too many snapshots, and a new one replaced it",
        };
        write!(f, "the snapshot is lost: {reason}; open a new snapshot and read from the start")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_round_trips_through_text_and_invalid_text_is_rejected() {
        let id = SnapshotId { cut: CutName { coordinator: NodeId(3), number: u64::MAX }, number: 7 };
        let text = id.to_string();
        assert_eq!(text.parse(), Ok(id));

        for wrong in [String::new(), format!("{text}0"), format!("+{}", &text[1..]), "é".repeat(24)] {
            assert!(wrong.parse::<SnapshotId>().is_err(), "{wrong}");
        }
    }
}
