//! The shard table: the WAL's state for every shard, apart from the entries themselves. The same rules validate both
//! batches being appended and blocks being recovered.
//!
//! Every segment starts with a copy of this table, so that votes, terms, truncation points, snapshot installs and
//! tombstones are not lost when a segment is recycled. The table also holds the last index of each shard's Raft log.
//! Recovery uses this to determine which entries were in segments that no longer exist, and rejects the WAL if any of
//! them is still needed.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::{
    model::{
        codec::{CodecError, Reader, put_map, put_option, put_varint},
        types::{LogIndex, ReplicaId, ShardId},
    },
    storage::disk::SegmentNumber,
};

use super::{
    record::{Boundary, HardState, Install, Record},
    record_codec::{put_boundary, put_hard_state, put_install, read_boundary, read_hard_state, read_install},
};

/// The WAL's state for all shards, apart from the Raft log entries themselves. A copy is written at the start of every
/// segment.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardTable {
    /// The state of every shard that has a replica on this node.
    pub(crate) rows: BTreeMap<ShardId, Row>,
    /// The replicas that were permanently removed from this node, each with its shard.
    pub(crate) tombstones: BTreeMap<ReplicaId, ShardId>,
}

/// One shard's row in the WAL's shard table: its persistent Raft state and the extent of its log.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    /// The id of the shard's replica on this node.
    pub(crate) replica: ReplicaId,
    /// The replica's most recently recorded term, vote and commit index.
    pub(crate) hard_state: HardState,
    /// The current truncation point of the shard's Raft log.
    pub(crate) boundary: Boundary,
    /// The most recent snapshot install. It is cleared once the log is truncated past the snapshot's index.
    pub(crate) install: Option<Install>,
    /// The index of the shard's last log entry, or of the truncation point if the log is empty.
    pub(crate) last: LogIndex,
    /// The locations of this shard's live entries (those that are neither truncated nor overwritten), in ascending
    /// order of index. Copies may be in later segments than the entries that follow them. This is not stored on disk:
    /// recovery recomputes it.
    runs: VecDeque<Run>,
}

/// Consecutive live entries of one shard that are stored in the same segment. A run starts after the previous run, or
/// after the shard's truncation point.
#[derive(Clone, Copy, Debug)]
struct Run {
    segment: SegmentNumber,
    last: LogIndex,
    /// Total size of the copies that were added to the run, in bytes.
    copied_bytes: usize,
}

/// The location that recovery assumes for entries from before the WAL's first segment, until it finds them truncated,
/// overwritten or copied.
const RECYCLED: SegmentNumber = SegmentNumber(0);

impl ShardTable {
    /// Validates and applies the records of one block, which is stored in `segment`.
    ///
    /// # Errors
    /// Returns a description if a record contradicts the WAL so far. The table must not be used afterwards.
    pub(crate) fn apply(&mut self, records: &[Record], segment: SegmentNumber) -> Result<(), &'static str> {
        for record in records {
            self.apply_record(record, segment)?;
        }
        self.check_commits(records.iter().map(Record::shard))
    }

    /// Checks that the Raft log of each given shard extends at least to its commit index. Must be called after applying
    /// all records of a block.
    ///
    /// # Errors
    /// Returns a description of the violation. It can be caused by a hard state, or by an entry or snapshot install
    /// that leaves the log ending below an earlier commit index.
    pub(crate) fn check_commits(&self, mut shards: impl Iterator<Item = ShardId>) -> Result<(), &'static str> {
        let ends_too_early = |row: &Row| row.hard_state.commit > row.last;
        if shards.any(|shard| self.rows.get(&shard).is_some_and(ends_too_early)) {
            return Err("a commit index above the shard's last entry");
        }
        Ok(())
    }

    /// Returns the shards that have live entries in segment `oldest` or an earlier one.
    pub(crate) fn shards_with_entries_in(&self, oldest: SegmentNumber) -> impl Iterator<Item = ShardId> {
        let holds = move |row: &Row| row.runs.iter().any(|run| run.segment <= oldest);
        self.rows.iter().filter(move |(_, row)| holds(row)).map(|(shard, _)| *shard)
    }

    /// Returns the oldest segment that holds a live entry of any shard.
    pub(crate) fn oldest_live_segment(&self) -> Option<SegmentNumber> {
        self.rows.values().filter_map(Row::oldest_segment).min()
    }

    /// Returns the segment that holds a shard's entry at `index`, or `None` if the shard has no such live entry.
    pub(crate) fn segment_of(&self, shard: ShardId, index: LogIndex) -> Option<SegmentNumber> {
        let row = self.rows.get(&shard)?;
        row.position_of(index).map(|position| row.runs[position].segment)
    }

    /// Returns an upper bound on the total size of the live entries that are copies, in bytes.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.rows.values().flat_map(|row| &row.runs).map(|run| run.copied_bytes).sum()
    }

    /// Returns whether the two tables are equal in all fields that are stored on disk.
    pub(crate) fn has_same_content(&self, other: &Self) -> bool {
        let same = |(a_shard, a): (&ShardId, &Row), (b_shard, b): (&ShardId, &Row)| {
            a_shard == b_shard
                && a.replica == b.replica
                && a.hard_state == b.hard_state
                && a.boundary == b.boundary
                && a.install == b.install
                && a.last == b.last
        };
        self.tombstones == other.tombstones
            && self.rows.len() == other.rows.len()
            && self.rows.iter().zip(&other.rows).all(|(a, b)| same(a, b))
    }

    /// Validates and applies a single record. After the last record of a block, the caller must call
    /// [`ShardTable::check_commits`].
    ///
    /// # Errors
    /// Returns a description if the record contradicts the WAL so far. The table must not be used afterwards.
    pub(crate) fn apply_record(&mut self, record: &Record, segment: SegmentNumber) -> Result<(), &'static str> {
        let shard = record.shard();
        if let Record::Create { replica, hard_state, boundary, .. } = record {
            if self.rows.contains_key(&shard) || self.tombstones.contains_key(replica) {
                return Err("a replica is created that is there already or is gone for good");
            }
            let last = boundary.index;
            let hard_state = *hard_state;
            let boundary = boundary.clone();
            let row = Row { replica: *replica, hard_state, boundary, install: None, last, runs: VecDeque::new() };
            self.rows.insert(shard, row);
            return Ok(());
        }

        let row = self.rows.get_mut(&shard).ok_or("a record of a shard that has no replica here")?;
        match record {
            Record::Entry { entry, .. } => row.apply_entry(entry.index, segment)?,
            Record::EntryCopy { entry, .. } => row.apply_copy(entry.index, record.bytes_about(), segment)?,
            Record::HardState { hard_state, .. } => row.apply_hard_state(hard_state)?,
            Record::Boundary { boundary, .. } => row.apply_boundary(boundary)?,
            Record::Install { install, .. } => row.apply_install(install)?,
            Record::Tombstone { replica, .. } => {
                if *replica != row.replica {
                    return Err("a tombstone of another replica than the shard's");
                }
                self.rows.remove(&shard);
                self.tombstones.insert(*replica, shard);
            }
            Record::Create { .. } => unreachable!("creations are handled above"),
        }
        Ok(())
    }

    /// Encodes the shard table and appends it to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_map(out, &self.rows, |out, shard, row| {
            put_varint(out, shard.0);
            put_varint(out, row.replica.0);
            put_hard_state(out, &row.hard_state);
            put_boundary(out, &row.boundary);
            put_varint(out, row.last.0);
            put_option(out, row.install.as_ref(), put_install);
        });
        put_map(out, &self.tombstones, |out, replica, shard| {
            put_varint(out, replica.0);
            put_varint(out, shard.0);
        });
    }

    /// Decodes a table written by [`ShardTable::encode`].
    ///
    /// # Errors
    /// Fails if the bytes are not a valid table.
    pub(crate) fn decode(payload: Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(payload);
        let mut table = Self::default();
        for _ in 0..reader.count(10)? {
            let shard = ShardId(reader.varint()?);
            let mut row = Row {
                replica: ReplicaId(reader.varint()?),
                hard_state: read_hard_state(&mut reader)?,
                boundary: read_boundary(&mut reader)?,
                last: LogIndex(reader.varint()?),
                install: reader.option(read_install)?,
                runs: VecDeque::new(),
            };
            if row.last < row.boundary.index || row.hard_state.commit > row.last {
                return Err(CodecError("a last entry at or above boundary and commit index"));
            }
            if row.last > row.boundary.index {
                row.runs.push_back(Run { segment: RECYCLED, last: row.last, copied_bytes: 0 });
            }
            table.rows.insert(shard, row);
        }

        for _ in 0..reader.count(2)? {
            table.tombstones.insert(ReplicaId(reader.varint()?), ShardId(reader.varint()?));
        }
        reader.finish()?;
        Ok(table)
    }
}

impl Row {
    /// Returns the oldest segment that holds a live entry of this shard.
    pub(crate) fn oldest_segment(&self) -> Option<SegmentNumber> {
        self.runs.iter().map(|run| run.segment).min()
    }

    /// Returns the position of the run that contains the entry at `index`, or `None` if that entry is not live.
    fn position_of(&self, index: LogIndex) -> Option<usize> {
        (self.boundary.index < index && index <= self.last).then(|| self.runs.partition_point(|run| run.last < index))
    }

    /// Returns the index after which the run at `position` starts.
    fn index_before(&self, position: usize) -> LogIndex {
        position.checked_sub(1).map_or(self.boundary.index, |previous| self.runs[previous].last)
    }

    fn apply_entry(&mut self, index: LogIndex, segment: SegmentNumber) -> Result<(), &'static str> {
        if index <= self.boundary.index {
            return Err("an entry at or below the shard's boundary");
        }
        if index.0 - 1 > self.last.0 {
            return Err("an entry that leaves a gap behind the shard's last");
        }

        // Overwritten entries are no longer live, whichever segment they are in.
        while let Some(run) = self.runs.pop_back_if(|run| run.last >= index) {
            point!(OverwroteAcrossSegments if run.segment < segment);

            // The segment is still needed if it also has live entries below the overwritten ones.
            if self.index_before(self.runs.len()).0 < index.0 - 1 {
                self.runs.push_back(Run { last: LogIndex(index.0 - 1), ..run });
            }
        }

        match self.runs.back_mut() {
            Some(run) if run.segment == segment => run.last = index,
            _ => self.runs.push_back(Run { segment, last: index, copied_bytes: 0 }),
        }
        self.last = index;
        self.assert_runs();
        Ok(())
    }

    /// Records that the live entry at `index`, whose size is `bytes`, is now stored in `segment`.
    fn apply_copy(&mut self, index: LogIndex, bytes: usize, segment: SegmentNumber) -> Result<(), &'static str> {
        let mut position = self.position_of(index).ok_or("a copy of an entry that the shard's log does not have")?;
        let run = self.runs[position];

        // Take the entry out of its run, which may continue on either side.
        if run.last == index {
            self.runs.remove(position);
        }
        if self.index_before(position).0 < index.0 - 1 {
            self.runs.insert(position, Run { last: LogIndex(index.0 - 1), ..run });
            position += 1;
        }

        match position.checked_sub(1).map(|previous| &mut self.runs[previous]) {
            Some(previous) if previous.segment == segment => {
                previous.last = index;
                previous.copied_bytes += bytes;
            }
            _ => self.runs.insert(position, Run { segment, last: index, copied_bytes: bytes }),
        }
        self.assert_runs();
        Ok(())
    }

    fn apply_hard_state(&mut self, new: &HardState) -> Result<(), &'static str> {
        let old = &self.hard_state;
        if new.term < old.term {
            return Err("a term below the one stated before");
        }
        if new.term == old.term && old.vote != ReplicaId(0) && new.vote != old.vote {
            return Err("a second vote in one term");
        }
        self.hard_state = *new;
        Ok(())
    }

    fn apply_boundary(&mut self, new: &Boundary) -> Result<(), &'static str> {
        if new.index < self.boundary.index {
            return Err("a boundary below the one stated before");
        }
        if new.index > self.last {
            return Err("a boundary above the shard's last entry");
        }

        // A truncation point implies a durable checkpoint at or above it, so a snapshot install below it is complete.
        self.install.take_if(|install| install.index < new.index);

        while self.runs.pop_front_if(|run| run.last <= new.index).is_some() {}
        self.boundary = new.clone();
        self.assert_runs();
        Ok(())
    }

    /// Asserts that `runs` is consistent with the shard's log: it ends at the last entry and, in debug builds, lists no
    /// segment that holds only truncated entries.
    fn assert_runs(&self) {
        assert!(self.runs.back().is_none_or(|run| run.last == self.last), "the last entry holds its segment");
        debug_assert!(
            self.runs.front().is_none_or(|run| run.last > self.boundary.index),
            "no entry that was given up holds a segment"
        );
    }

    fn apply_install(&mut self, install: &Install) -> Result<(), &'static str> {
        if install.index < self.boundary.index {
            return Err("an install below the shard's boundary");
        }
        let Install { index, term, configuration, .. } = install.clone();
        self.boundary = Boundary { index, term, configuration };
        self.install = Some(install.clone());
        self.last = index;
        self.runs.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        model::types::{Digest, Term},
        storage::log::record::{LogEntry, StagingId},
    };

    fn numbers() -> impl Strategy<Value = u64> {
        prop_oneof![0..6_u64, Just(u64::MAX), Just(u64::MAX - 1)]
    }

    fn records() -> impl Strategy<Value = Record> {
        (0..8, 0..2_u64, numbers(), numbers(), numbers()).prop_map(|(kind, shard, a, b, c)| {
            let shard = ShardId(shard);
            let index = LogIndex(a);
            let term = Term(b);
            let hard_state = HardState { term, vote: ReplicaId(c), commit: LogIndex(c) };
            let boundary = Boundary { index, term, ..Boundary::default() };

            match kind {
                0 => Record::Create { shard, replica: ReplicaId(c), hard_state, boundary },
                1 => Record::HardState { shard, hard_state },
                2 => Record::Boundary { shard, boundary },
                3 => {
                    let staging = StagingId(1);
                    let digest = Digest(2);
                    let Boundary { configuration, .. } = boundary;
                    Record::Install { shard, install: Install { index, term, configuration, staging, digest } }
                }
                4 => Record::Tombstone { shard, replica: ReplicaId(c) },
                _ => {
                    let context = Bytes::new();
                    let data = Bytes::new();
                    let entry = LogEntry { index, term, kind: Default::default(), context, data };
                    if kind == 5 { Record::EntryCopy { shard, entry } } else { Record::Entry { shard, entry } }
                }
            }
        })
    }

    proptest! {
        #[test]
        fn any_records_are_applied_or_rejected_without_a_panic(records in prop::collection::vec(records(), 0..40)) {
            let mut table = ShardTable::default();
            for (number, record) in records.into_iter().enumerate() {
                let before = table.clone();
                if table.apply(&[record], SegmentNumber(number as u64 / 4)).is_err() {
                    table = before;
                }
            }
            let mut bytes = Vec::new();
            table.encode(&mut bytes);
            prop_assert!(ShardTable::decode(bytes.into()).is_ok_and(|read| read.has_same_content(&table)));
        }

        #[test]
        fn any_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            let _ = ShardTable::decode(bytes.into());
        }
    }

    #[test]
    fn no_record_may_end_a_log_below_the_commit_index() {
        let shard = ShardId(0);
        let index = |index| Boundary { index: LogIndex(index), ..Boundary::default() };
        let hard_state = HardState { term: Term(1), vote: ReplicaId(1), commit: LogIndex(3) };
        let entry = |index| Record::Entry {
            shard,
            entry: LogEntry {
                index: LogIndex(index),
                term: Term(1),
                kind: Default::default(),
                context: Bytes::new(),
                data: Bytes::new(),
            },
        };

        let mut table = ShardTable::default();
        let create =
            Record::Create { shard, replica: ReplicaId(1), hard_state: HardState::default(), boundary: index(1) };
        let records = [create, entry(2), entry(3), Record::HardState { shard, hard_state }];
        table.apply(&records, SegmentNumber(1)).expect("a log of two entries, both decided");

        assert!(
            table.clone().apply(&[entry(2)], SegmentNumber(1)).is_err(),
            "an entry over a decided one, and no other above"
        );
        let Boundary { index, term, configuration } = index(2);
        let install = Install { index, term, configuration, staging: StagingId(1), digest: Digest(2) };
        assert!(table.clone().apply(&[Record::Install { shard, install }], SegmentNumber(1)).is_err());
        table
            .apply(&[entry(2), entry(3)], SegmentNumber(1))
            .expect("the same entries again, as recovery may read them");
    }
}
