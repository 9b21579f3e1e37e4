//! On a full disk the log gives up all segments but two and a spare, and loses nothing with them.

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

/// Such a segment takes ten blocks with an entry of [`ENTRY_BYTES`].
const SEGMENT_BYTES: u64 = 16 * 1024;
const ENTRY_BYTES: usize = 1_000;
const SHARD: ShardId = ShardId(1);
const LAST_INDEX: u64 = 100;

/// The log stays far below its bound, so only a full disk makes it shrink.
fn settings() -> LogSettings {
    LogSettings { segment_bytes: SEGMENT_BYTES as usize, ..LogSettings::default() }
}

struct World {
    disk: SimDisk,
    log: SimLog,
    /// The contents with the last batch, whether or not its append has succeeded.
    model: Model,
    /// The contents without it.
    before: Model,
}

impl World {
    /// A log with about five segments in use, and as many spares.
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

    /// Acts as a node on a full disk: writes empty blocks, and gives entries up for as long as the log asks for that.
    /// It gives up less than a segment at a time, so the log alone decides where that ends.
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

    /// Opens the log again. It must have all batches, except perhaps one whose append has failed.
    fn reopen(&mut self, has_failed: bool) {
        let (log, recovered) = Log::open(self.disk.log(), settings()).unwrap();
        if has_failed && recovered == self.before.expected {
            self.model = self.before.clone();
        }
        assert_eq!(recovered, self.model.expected);
        self.log = log;
    }

    /// Writes enough for more segments than are left, and checks that all is there.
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
fn a_crash_at_any_step_of_that_loses_nothing_and_the_log_still_shrinks() {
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
