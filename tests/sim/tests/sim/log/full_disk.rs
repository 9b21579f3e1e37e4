//! Tests that on a full disk the WAL shrinks to two segments and one spare, without losing any data.

use kv_core::{
    log::{
        Log, LogError, LogSettings,
        record::{LogBatch, LogReport, Record},
    },
    points::{self, Point},
    types::ShardId,
};
use kv_sim::disk::SimDisk;

use crate::log::sample::{Model, SimLog, batch, boundary, create, entry};

/// WAL segment size in bytes. A segment holds ten blocks with one entry of [`ENTRY_BYTES`] each.
const SEGMENT_BYTES: u64 = 16 * 1024;
const ENTRY_BYTES: usize = 1_000;
const SHARD: ShardId = ShardId(1);
const LAST_INDEX: u64 = 100;

/// Returns WAL settings whose size limit is far above what the tests write, so that only a full disk makes the WAL
/// shrink.
fn settings() -> LogSettings {
    LogSettings { segment_bytes: SEGMENT_BYTES as usize, ..LogSettings::default() }
}

struct World {
    disk: SimDisk,
    log: SimLog,
    /// The expected WAL contents including the last batch, whether or not its append succeeded.
    model: Model,
    /// The expected WAL contents before the last batch.
    before: Model,
}

impl World {
    /// Creates a WAL with about five segments in use and the same number of spares.
    fn grown() -> Self {
        let disk = SimDisk::new();
        let log = Log::create(disk.log(), settings()).unwrap();
        let mut world = Self { disk, log, model: Model::default(), before: Model::default() };
        world.append(vec![create(1)], false).unwrap();
        for index in 2..=LAST_INDEX {
            world.append(vec![entry(1, index, 1, ENTRY_BYTES)], false).unwrap();
        }

        world.append(vec![boundary(1, LAST_INDEX / 2, 1)], false).unwrap();
        world.append(Vec::new(), false).unwrap();
        world
    }

    fn append(&mut self, records: Vec<Record>, is_disk_full: bool) -> Result<LogReport, LogError> {
        let batch = LogBatch { is_disk_full, ..batch(records) };
        self.before = self.model.clone();
        self.model.apply(&batch);
        self.log.append(&batch)
    }

    /// Shrinks the WAL as a node with a full disk would. Alternates between appending an empty block and truncating the
    /// Raft log, until the WAL no longer requests a truncation.
    ///
    /// Each truncation frees less than a segment, so the test never truncates much more than the WAL requested.
    fn shrink(&mut self) -> Result<LogReport, LogError> {
        loop {
            let report = self.append(Vec::new(), true)?;
            if report.pinned_by.is_empty() {
                return Ok(report);
            }
            let index = self.model.expected.shards[&SHARD].boundary.index.0 + 5;
            self.append(vec![boundary(1, index, 1)], true)?;
        }
    }

    /// Reopens the WAL and asserts that it contains all batches. If `has_failed` is set, the last batch may be missing.
    fn reopen(&mut self, has_failed: bool) {
        let (log, recovered) = Log::open(self.disk.log(), settings()).unwrap();
        if has_failed && recovered == self.before.expected {
            self.model = self.before.clone();
        }
        assert_eq!(recovered, self.model.expected);
        self.log = log;
    }

    /// Appends more data than the remaining segments can hold, and asserts that all of it can be recovered.
    fn grow_again(&mut self) {
        for index in LAST_INDEX + 1..LAST_INDEX + 40 {
            self.append(vec![entry(1, index, 1, ENTRY_BYTES)], false).unwrap();
        }
        self.reopen(false);
    }
}

#[test]
fn a_disk_with_free_space_keeps_its_spares_and_asks_for_no_checkpoint() {
    let report = World::grown().append(Vec::new(), false).unwrap();
    assert!(report.bytes > 2 * SEGMENT_BYTES);
    assert!(report.spare_bytes > SEGMENT_BYTES);
    assert!(report.can_shrink);
    assert!(report.pinned_by.is_empty());
}

#[test]
fn on_a_full_disk_the_log_shrinks_to_two_segments_and_a_spare() {
    let mut world = World::grown();
    let _before = points::take();
    let report = world.append(Vec::new(), true).unwrap();
    assert_eq!(report.spare_bytes, SEGMENT_BYTES);
    assert_eq!(report.pinned_by, [SHARD]);
    assert!(points::take().of(Point::SpareSegmentRemoved) > 1);

    let report = world.shrink().unwrap();
    assert_eq!(report.bytes, 2 * SEGMENT_BYTES);
    assert_eq!(report.spare_bytes, SEGMENT_BYTES);
    assert!(!report.can_shrink);
    assert_eq!(world.disk.bytes_used(), 3 * SEGMENT_BYTES);

    world.reopen(false);
    world.grow_again();
}

#[test]
#[ignore = "slow"]
fn a_crash_at_any_step_of_shrinking_loses_nothing_and_the_log_still_shrinks() {
    let mut random = fastrand::Rng::with_seed(1);
    for attempt in 0_u64.. {
        let mut world = World::grown();
        world.disk.power_off_after(attempt / 3);
        if world.shrink().is_ok() {
            assert!(attempt > 60, "the log has shrunk in {} steps", attempt / 3);
            break;
        }

        world.disk.crash(&mut random);
        world.reopen(true);
        let report = world.shrink().unwrap();
        assert!(!report.can_shrink, "attempt {attempt}");
        assert!(world.disk.bytes_used() <= 3 * SEGMENT_BYTES, "attempt {attempt}: {:?}", world.disk.paths());
        world.grow_again();
    }
}
