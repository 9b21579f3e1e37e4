//! The requests that a backup sends to the nodes, and their responses.
//!
//! A backup consists of one checkpoint per shard. Each checkpoint is taken at a log entry called a *mark*, and together
//! the marks form a *cut*. Each step starts once all shards have responded to the previous step.
//!
//! | step | sent to | effect |
//! |---|---|---|
//! | `Prepare` | each replica; the leader accepts | The leader stops proposing its own marks and splits, and waits for its last checkpoint. |
//! | `Hold` | the leader | The meta shard's leader runs a cut as for a [snapshot](crate::snapshot), which appends all marks at a single point in time. |
//! | `Mark` | the leader | The leader waits until it has applied its mark. |
//! | `Prove` | the leader | The leader waits until its hold and its leadership are confirmed. |
//! | `Offer` | each replica | The replica waits until the mark's checkpoint is confirmed, and retains its files. |
//!
//! No step has a fixed time limit. A replica that is still waiting for a checkpoint responds with `Pending` and is sent
//! the same step again, while `Renew` keeps the cut alive on the other replicas.
//!
//! Invariant: a cut only writes level 1 entries, so it works during an upgrade hold.

mod notes;

use bytes::Bytes;

pub use self::notes::{BackupNotes, Noted, NotesUpdate, Restore};
use super::{
    shard_map::Arc,
    transaction::Transaction,
    types::{Digest, LogIndex, LogTime, Revision, Term},
};

/// Minimum timeout for the write pause during which a backup takes its consistent checkpoints, in microseconds. The
/// client can request a longer timeout. The backup attempt fails if the timeout expires.
pub const HOLD_MICROS_MIN: u64 = 500_000;
/// Maximum timeout that a client can request for the write pause during which a backup takes its consistent
/// checkpoints, in microseconds.
pub const HOLD_MICROS_MAX: u64 = 10_000_000;
/// Maximum time that a leader takes to respond to a backup's `Prepare` step, in microseconds. A leader that isn't ready
/// by then responds with [`BackupAnswer::Pending`].
pub const PREPARE_ANSWER_MICROS: u64 = 4_000_000;
/// Maximum time that a replica takes to respond to a backup's `Offer` step, in microseconds.
pub const OFFER_ANSWER_MICROS: u64 = 20_000_000;
/// How long a node retains a backup's checkpoint files after the last step that referred to them, in microseconds.
pub const KEEP_MICROS: u64 = 60_000_000;

/// The random id of one attempt to take a backup's *cut*: a mutually consistent set of checkpoints, one per shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutId(pub u64);

/// A backup or restore request to a single shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupRequest {
    /// Runs one step of the backup attempt with the given id.
    Step(CutId, BackupStep),
    /// Updates the shard's record of the last backup and restore.
    Note(NotesUpdate),
    /// Writes entries on behalf of the restore with the given number. All keys must be in the shard's arc.
    Put(u64, Transaction),
}

/// A step in the backup protocol. `Hold`, `Mark` and `Prove` must not be sent to a node twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupStep {
    /// Prepares a shard's leader for a backup: stops it from starting its regular checkpoints, and cancels any earlier
    /// backup attempt on it.
    Prepare,
    /// Pauses writes, so that the backup's checkpoints are consistent across all shards.
    Hold {
        /// Maximum duration of the write pause in microseconds, clamped between [`HOLD_MICROS_MIN`] and
        /// [`HOLD_MICROS_MAX`].
        micros: u64,
    },
    /// Waits for the Raft log entry (a *mark*) at which the shard's replicas take the backup's checkpoint.
    Mark,
    /// Confirms that the write pause did not expire early, and that the replica was the leader throughout.
    Prove,
    /// Retains the files of the checkpoint at the given log index, so that the backup can read them.
    Offer(LogIndex),
    /// Reads a chunk of one of the checkpoint files that the replica retained for the backup.
    Read {
        /// The file's index in the response to `Offer`.
        file: u32,
        /// The byte offset of the chunk within the file.
        offset: u64,
    },
    /// Keeps a backup from timing out. The node retains the backup's checkpoint files for another [`KEEP_MICROS`], and
    /// a leader continues to postpone its regular checkpoints. This step never extends a write pause.
    Renew,
    /// Finishes the backup attempt, and releases the checkpoint files that were retained for it.
    Release,
}

/// The response to any [`BackupRequest`] except `Put`, which gets a transaction response instead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupAnswer {
    /// The leader's applied state, in response to `Prepare` or `Mark`.
    Applied(AppliedState),
    /// The list of checkpoint files that the backup can now read, in response to `Offer`.
    Offered(OfferedFiles),
    /// A chunk of a checkpoint file, in response to `Read`. Never empty.
    Piece(Bytes),
    /// The replica is still waiting for a checkpoint, so the client should resend the same backup step (`Prepare` or
    /// `Offer`).
    Pending,
    /// Acknowledges a backup step that returns no data.
    Done,
    /// The shard's backup and restore status, in response to `Note`.
    Noted(Noted),
}

/// A summary of a shard's state on its leader, as of a particular applied Raft log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The log index of the applied entry.
    pub index: LogIndex,
    /// The Raft term of the applied entry.
    pub term: Term,
    /// The shard's arc of the hash ring, or `None` for the meta shard.
    pub arc: Option<Arc>,
    /// The shard's latest revision as of the applied entry.
    pub revision: Revision,
    /// The time on the shard's replicated clock as of the applied entry. The TTLs in a backup are relative to this
    /// time.
    pub time: LogTime,
}

/// The files that make up a checkpoint on one replica. Replicas compact at different times, so their files differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfferedFiles {
    /// The hash of the shard's state at the checkpoint.
    pub digest: Digest,
    /// Total size of the keys and values in the checkpoint, in bytes.
    pub data_bytes: u64,
    /// The checkpoint's base file followed by its delta files, oldest first.
    pub files: Vec<FileDescription>,
}

/// The name, size and checksum of a checkpoint file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDescription {
    /// The file name within the replica's directory.
    pub name: String,
    /// The file size in bytes.
    pub bytes: u64,
    /// The xxh3-128 checksum stored at the end of the file, which covers all preceding bytes.
    pub hash: u128,
}

/// Returns whether the arcs cover every position of the hash ring exactly once.
pub fn cover_the_ring(arcs: impl IntoIterator<Item = Arc>) -> bool {
    let mut arcs: Vec<_> = arcs.into_iter().collect();
    arcs.sort_unstable();
    // `next` is the position at which the next arc must start, or `None` once an arc has reached the end of the ring.
    let follow = |next: Option<u64>, arc: &Arc| (next == Some(arc.first.0)).then(|| arc.last.0.checked_add(1));
    arcs.iter().try_fold(Some(0), follow) == Some(None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::types::Position;

    #[test]
    fn arcs_cover_the_ring_without_a_gap_or_an_overlap() {
        const END: u64 = u64::MAX;
        let cover = |arcs: &[(u64, u64)]| {
            cover_the_ring(arcs.iter().map(|&(first, last)| Arc { first: Position(first), last: Position(last) }))
        };
        assert!(cover(&[(0, END)]));
        assert!(cover(&[(5, END), (0, 4)]));
        for wrong in [&[][..], &[(1, END)], &[(0, 4)], &[(0, 3), (5, END)], &[(0, END), (5, END)]] {
            assert!(!cover(wrong), "{wrong:?}");
        }
    }
}
