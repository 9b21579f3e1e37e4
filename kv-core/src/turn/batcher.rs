//! Group commit for the WAL: collects the records of all shards into blocks, so that everything since the last block
//! takes one write and one fsync.
//!
//! At most one block is in flight, and records that arrive in the meantime go into the next one. A block holds at most
//! [`crate::turn::settings::Settings::block_bytes_max`] bytes, and any excess waits for the block after it. Records
//! stay in order.

use std::collections::VecDeque;

use crate::{
    model::{level::Level, types::BatchNumber},
    storage::log::record::{LogBatch, Record},
};

#[derive(Debug)]
pub(crate) struct Batcher {
    block_bytes_max: usize,
    next: BatchNumber,
    waiting: VecDeque<LogBatch>,
    last_bytes: usize,
    /// The feature level that a build needs in order to read all records queued so far.
    level: Level,
    in_flight: Option<BatchNumber>,
    in_flight_ticks: u64,
}

impl Batcher {
    pub(crate) fn new(block_bytes_max: usize) -> Self {
        Self {
            block_bytes_max,
            next: BatchNumber(1),
            waiting: VecDeque::new(),
            last_bytes: 0,
            level: Level::FIRST,
            in_flight: None,
            in_flight_ticks: 0,
        }
    }

    /// Returns the feature level that a build needs in order to read all records queued so far.
    pub(crate) fn level(&self) -> Level {
        self.level
    }

    /// Marks the WAL records that are queued from now on as requiring at least feature level `level` to read.
    pub(crate) fn need_level(&mut self, level: Level) {
        self.level = self.level.max(level);
    }

    /// Queues records for the WAL, keeping them in a single block if they fit in one. Returns the number of the batch
    /// that holds the last record.
    pub(crate) fn push(&mut self, records: Vec<Record>) -> BatchNumber {
        let bytes: usize = records.iter().map(Record::bytes_about).sum();
        self.level = records.iter().map(Record::level).fold(self.level, Level::max);
        if self.waiting.is_empty() || self.last_bytes + bytes > self.block_bytes_max {
            self.open_block();
        }

        if self.last_bytes + bytes <= self.block_bytes_max {
            self.last_bytes += bytes;
            let block = self.waiting.back_mut().expect("a block is open");
            block.level = self.level;
            block.records.extend(records);
            return block.number;
        }

        // This is only reached if the records together are too large even for an empty block.
        for record in records {
            let bytes = record.bytes_about();
            // A single record that exceeds the block size gets a block of its own.
            if self.last_bytes + bytes > self.block_bytes_max && self.last_bytes > 0 {
                point!(RecordsCut);
                self.open_block();
            }
            self.last_bytes += bytes;
            let block = self.waiting.back_mut().expect("a block is open");
            block.level = self.level;
            block.records.push(record);
        }
        self.waiting.back().expect("a block is open").number
    }

    fn open_block(&mut self) {
        self.waiting.push_back(LogBatch { number: self.next, level: self.level, ..LogBatch::default() });
        self.next = self.next.next();
        self.last_bytes = 0;
    }

    /// Returns whether no WAL batch is in flight or queued.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_empty()
    }

    /// Takes the next batch to write to the WAL. Returns `None` if a batch is still in flight or none is queued.
    pub(crate) fn emit(&mut self) -> Option<LogBatch> {
        if self.in_flight.is_some() {
            return None;
        }
        let batch = self.waiting.pop_front()?;
        assert_eq!(
            batch.number.0 + self.waiting.len() as u64 + 1,
            self.next.0,
            "blocks reach the log in order, and none is lost"
        );
        self.in_flight = Some(batch.number);
        self.in_flight_ticks = 0;
        Some(batch)
    }

    /// Records that the in-flight batch was synced, which allows the next one to be written.
    pub(crate) fn synced(&mut self, number: BatchNumber) {
        assert_eq!(self.in_flight, Some(number), "the log reports the one block that it was given");
        self.in_flight = None;
    }

    /// Returns the number of full ticks for which the current batch has been in flight, or 0 if there is none.
    pub(crate) fn whole_ticks_in_flight(&self) -> u64 {
        // The first tick may have arrived right after the write started, so don't count it.
        self.in_flight.map_or(0, |_| self.in_flight_ticks.saturating_sub(1))
    }

    /// Counts a tick, and returns the number of ticks that the in-flight batch has been waiting for its sync, including
    /// this one. Returns 0 if no batch is in flight.
    pub(crate) fn tick(&mut self) -> u64 {
        if self.in_flight.is_some() {
            self.in_flight_ticks += 1;
            self.in_flight_ticks
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::types::{LogIndex, ShardId, Term},
        storage::log::record::{EntryKind, LogEntry},
    };
    use bytes::Bytes;

    const BLOCK_BYTES: usize = 64 * 1024;

    fn record(index: u64, bytes: usize) -> Record {
        Record::Entry {
            shard: ShardId(1),
            entry: LogEntry {
                index: LogIndex(index),
                term: Term(1),
                kind: EntryKind::Commands,
                context: Bytes::new(),
                data: vec![0; bytes].into(),
            },
        }
    }

    #[test]
    fn one_batch_is_in_flight_and_the_rest_are_queued_in_order() {
        let mut batcher = Batcher::new(BLOCK_BYTES);
        assert_eq!(batcher.push(vec![record(1, 10)]), BatchNumber(1));
        assert_eq!(batcher.push(vec![record(2, 10)]), BatchNumber(1));
        let first = batcher.emit().unwrap();
        assert_eq!(first.records.len(), 2);
        assert_eq!(batcher.push(vec![record(3, 10)]), BatchNumber(2));
        assert_eq!(batcher.emit(), None);
        batcher.synced(first.number);
        assert_eq!(batcher.emit().unwrap().records, vec![record(3, 10)]);
    }

    #[test]
    fn records_that_do_not_fit_start_the_next_block() {
        let mut batcher = Batcher::new(BLOCK_BYTES);
        let half = BLOCK_BYTES / 2 - 100;
        let last = batcher.push(vec![record(1, half), record(2, half), record(3, half)]);
        assert_eq!(last, BatchNumber(2));
        assert_eq!(batcher.emit().unwrap().records.len(), 2);
        batcher.synced(BatchNumber(1));
        assert_eq!(batcher.emit().unwrap().records.len(), 1);
    }
}
