//! The requests of a backup to the nodes, and their answers.
//!
//! A backup is one checkpoint of each shard. Their marks form a *cut*. A step begins when all shards have answered the
//! one before.
//!
//! | step | to | from level 5 on | below |
//! |---|---|---|---|
//! | `Prepare` | each replica; the leader accepts | It proposes no marks or splits of its own, and waits for its last checkpoint. | The same. |
//! | `Hold` | the leader | The meta shard's leader runs a cut as for a [snapshot](crate::snapshot), which appends all marks. | It proposes nothing more, and waits until it has applied its log. |
//! | `Mark` | the leader | It waits until it has applied its mark. | It proposes the mark first. |
//! | `Prove` | the leader | It waits until its hold and its leadership are proven. | It checks that it still holds, ends the hold, and proves that it still leads. |
//! | `Offer` | each replica | It waits until the mark's checkpoint is confirmed, and keeps its files. | The same. |
//!
//! From level 5 on the marks are one moment. Below it, leaders of older releases hold back only `Decide` and `Forget`.
//! That still tears no transaction: each lock of a committed one was granted before the first mark, and in the backup
//! it is either finished, or still on the list of its primary shard.
//!
//! No step has a fixed time. A replica that still waits for a checkpoint says so, and gets the same step again, while `Renew`
//! keeps the cut alive at the others. The caller measures its way to the leaders, and asks for a hold that fits it.
//!
//! Invariant: a cut writes only entries of the first level, so it works while an upgrade is held.

mod notes;

use bytes::Bytes;

pub use self::notes::{BackupNotes, Noted, NotesUpdate, Restore};
use super::{
    shard_map::Arc,
    transaction::Transaction,
    types::{Digest, LogIndex, LogTime, Revision, Term},
};

/// A leader may hold back writes for so many microseconds, unless the caller asks for more. Then the cut fails.
pub const HOLD_MICROS_MIN: u64 = 500_000;
/// No caller gets a longer hold.
pub const HOLD_MICROS_MAX: u64 = 10_000_000;
/// A leader answers `Prepare` within so many microseconds, if need be with [`BackupAnswer::Pending`].
pub const PREPARE_ANSWER_MICROS: u64 = 4_000_000;
/// The same for `Offer`. The `kv` of release 0.1.2 does not ask twice, and counts on this time.
pub const OFFER_ANSWER_MICROS: u64 = 20_000_000;
/// A node keeps the files of a backup for so many microseconds after the last step about them.
pub const KEEP_MICROS: u64 = 60_000_000;

/// The random name of one attempt at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutId(pub u64);

/// A request of a backup or a restore to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupRequest {
    /// A step of a backup.
    Step(CutId, BackupStep),
    /// Changes the shard's notes.
    Note(NotesUpdate),
    /// Writes entries for the restore with this number. All keys must be in the shard's arc.
    Put(u64, Transaction),
}

/// A step of a backup. A node must not get `Hold`, `Mark` or `Prove` twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupStep {
    /// Stops the leader's own marks. It ends any earlier cut there.
    Prepare,
    /// Holds back writes.
    Hold {
        /// The longest time for that; it is brought between [`HOLD_MICROS_MIN`] and [`HOLD_MICROS_MAX`].
        micros: u64,
    },
    /// Proposes the mark.
    Mark,
    /// Ends the hold, and proves that it has lasted.
    Prove,
    /// Keeps the files of the checkpoint at this index.
    Offer(LogIndex),
    /// Reads a piece of a kept file.
    Read {
        /// The number of the file in the offer.
        file: u32,
        /// The offset of the piece.
        offset: u64,
    },
    /// Keeps the files for another [`KEEP_MICROS`], and a leader's marks stopped. It never lengthens a hold.
    Renew,
    /// Ends the cut, and lets the files go.
    Release,
}

/// The answer to a [`BackupRequest`], but for `Put`, which is answered as a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupAnswer {
    /// To `Prepare` and `Mark`.
    Applied(AppliedState),
    /// To `Offer`.
    Offered(OfferedFiles),
    /// To `Read`; never empty.
    Piece(Bytes),
    /// To `Prepare` and `Offer`: the replica still waits for a checkpoint. Send the step again.
    Pending,
    /// To the other steps.
    Done,
    /// To `Note`.
    Noted(Noted),
}

/// A leader's state at one entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// The index of the entry.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// The arc; `None` in the meta shard.
    pub arc: Option<Arc>,
    /// The last revision.
    pub revision: Revision,
    /// The shard's time, from which the times to live in a backup count.
    pub time: LogTime,
}

/// One replica's files of a checkpoint. Replicas merge at different times, so their files differ.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OfferedFiles {
    /// The digest of the state.
    pub digest: Digest,
    /// Bytes of its keys and values.
    pub data_bytes: u64,
    /// A base and its deltas, the oldest first.
    pub files: Vec<FileDescription>,
}

/// A file of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileDescription {
    /// Its name within the replica's directory.
    pub name: String,
    /// Its size in bytes.
    pub bytes: u64,
    /// The hash at its end (xxh3-128), which covers all bytes before it.
    pub hash: u128,
}

/// Whether these arcs have each position of the ring exactly once.
pub fn cover_the_ring(arcs: impl IntoIterator<Item = Arc>) -> bool {
    let mut arcs: Vec<_> = arcs.into_iter().collect();
    arcs.sort_unstable();
    // `next` is the position at which the next arc must begin, and `None` once an arc has reached the ring's end.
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
