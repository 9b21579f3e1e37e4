//! Tests that the WAL copies the entries of stuck shards into its newest segment, and so stays within its limit.

use kv_core::{
    disk::SegmentNumber,
    level::Level,
    log::{
        Log, LogError, LogSettings,
        record::{LogBatch, LogReport, Record},
    },
    points::{self, Point},
    types::ShardId,
};
use kv_sim::{
    disk::{SimDisk, SimLogDisk},
    sweep,
};

use crate::log::{
    model::restart,
    sample::{Model, SimLog, batch, boundary, create, entry, settings},
};

const SEGMENT_BYTES: usize = 8 * 1024;
const LIMIT_BYTES: u64 = 16 * SEGMENT_BYTES as u64;
const BUSY: u64 = 1;
/// Number of writes of the busy shard that together fill the WAL's limit once.
const WRITES_PER_LIMIT: u64 = 3 * 16;

struct World {
    disk: SimDisk,
    log: SimLog,
    model: Model,
    level: Level,
    in_flight: Option<LogBatch>,
}

fn log_settings() -> LogSettings {
    LogSettings { log_bytes_max: LIMIT_BYTES, ..settings(SEGMENT_BYTES) }
}

impl World {
    /// Creates a WAL in which shards 2 to 4 have about `stuck_bytes` bytes of entries that are never truncated.
    fn new(level: Level, stuck_bytes: usize, random: &mut fastrand::Rng) -> Self {
        let disk = SimDisk::new();
        let log = Log::create(disk.log(), log_settings()).unwrap();
        let mut world = Self { disk, log, model: Model::default(), level, in_flight: None };
        world.append((1..=4).map(create).collect()).unwrap();

        let mut written = 0;
        while written < stuck_bytes {
            let (shard, bytes) = (random.u64(2..=4), random.usize(500..3_000));
            world.append(vec![entry(shard, world.last_index(shard) + 1, 1, bytes)]).unwrap();
            written += bytes;
        }
        world
    }

    fn last_index(&self, shard: u64) -> u64 {
        let shard = &self.model.expected.shards[&ShardId(shard)];
        shard.entries.last().map_or(shard.boundary.index, |entry| entry.index).0
    }

    fn append(&mut self, records: Vec<Record>) -> Result<LogReport, LogError> {
        let batch = self.in_flight.insert(LogBatch { level: self.level, ..batch(records) });
        let report = self.log.append(batch)?;
        self.model.apply(batch);
        self.in_flight = None;
        Ok(report)
    }

    /// Appends entries to the busy shard, each of which replaces the one before. Returns the last report.
    fn write(&mut self, count: u64) -> Result<LogReport, LogError> {
        let mut report = LogReport::default();
        for _ in 0..count {
            let last = self.last_index(BUSY);
            report = self.append(vec![boundary(BUSY, last, 1), entry(BUSY, last + 1, 1, 1_900)])?;
        }
        Ok(report)
    }

    /// Crashes and reopens the WAL, and checks that it has exactly the acknowledged entries.
    fn restart(&mut self, random: &mut fastrand::Rng) {
        let (model, in_flight) = (self.model.clone(), self.in_flight.take());
        (self.log, self.model) = restart(&self.disk, &log_settings(), model, in_flight, random);
        self.disk.power_off_after(u64::MAX);
    }
}

#[test]
fn stuck_shards_do_not_keep_the_wal_from_shrinking() {
    for seed in 0..sweep::size(8, 100) {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut world = World::new(Level::ENTRY_COPIES, random.usize(1..LIMIT_BYTES as usize / 3), &mut random);
        for _ in 0..6 * WRITES_PER_LIMIT {
            let report = world.write(1).unwrap();
            assert!(report.bytes <= LIMIT_BYTES, "seed {seed}: {} bytes", report.bytes);
            if random.u8(..40) == 0 {
                world.restart(&mut random);
            }
        }
        world.restart(&mut random);
    }
}

#[test]
fn a_crash_at_every_step_of_copying_loses_nothing() {
    let _before = points::take();
    for steps in (0..).step_by(sweep::size(5, 1)) {
        let mut random = fastrand::Rng::with_seed(1);
        let mut world = World::new(Level::ENTRY_COPIES, 3 * SEGMENT_BYTES, &mut random);

        // This is long enough for the copies to be copied again.
        world.disk.power_off_after(steps);
        if world.write(3 * WRITES_PER_LIMIT / 2).is_ok() {
            break;
        }

        random.seed(steps);
        world.restart(&mut random);
        assert!(world.write(WRITES_PER_LIMIT).unwrap().bytes <= LIMIT_BYTES, "step {steps}");
        world.restart(&mut random);
    }
    assert!(points::take().of(Point::EntryCopyRecovered) > 0);
}

#[test]
fn an_entry_is_copied_once_while_the_wal_advances_by_three_quarters_of_its_limit() {
    let mut world = World::new(Level::ENTRY_COPIES, 1, &mut fastrand::Rng::with_seed(1));
    let _before = points::take();
    world.write(6 * WRITES_PER_LIMIT).unwrap();
    let copies = points::take().of(Point::EntriesCopied);
    assert!((6..=8).contains(&copies), "{copies} copies");
}

#[test]
fn copying_pauses_while_most_of_the_wal_is_live_and_resumes_when_entries_are_released() {
    let mut world = World::new(Level::ENTRY_COPIES, 2 * LIMIT_BYTES as usize, &mut fastrand::Rng::with_seed(1));
    let _before = points::take();
    assert!(world.write(WRITES_PER_LIMIT).unwrap().bytes > LIMIT_BYTES);
    assert_eq!(points::take().of(Point::EntriesCopied), 0);

    // Shard 4 stays stuck, with one entry.
    let released = [(2, 0), (3, 0), (4, 1)].map(|(shard, kept)| boundary(shard, world.last_index(shard) - kept, 1));
    world.append(released.into()).unwrap();
    assert!(world.write(WRITES_PER_LIMIT).unwrap().bytes <= LIMIT_BYTES);
}

#[test]
fn nothing_is_copied_until_the_wal_has_the_level_for_it() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut world = World::new(Level(6), 1, &mut random);
    assert!(world.write(2 * WRITES_PER_LIMIT).unwrap().bytes > LIMIT_BYTES);
    Log::read(&mut world.disk.log(), &LogSettings { level_max: Level(6), ..log_settings() }).unwrap();

    world.level = Level::ENTRY_COPIES;
    assert!(world.write(2).unwrap().bytes <= LIMIT_BYTES);
    world.restart(&mut random);
}

#[test]
fn on_a_full_disk_copies_leave_the_last_segment_to_the_shards() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut world = World::new(Level::ENTRY_COPIES, 2 * SEGMENT_BYTES, &mut random);
    while world.write(1).unwrap().bytes <= LIMIT_BYTES / 4 * 3 {}
    world.disk.set_bytes_max(Some(world.disk.bytes_used()));

    // Copying the first segments would need a new one.
    world.append(Vec::new()).unwrap();
    world.append((2..=4).map(|shard| boundary(shard, world.last_index(shard), 1)).collect()).unwrap();
    assert!(world.write(1).unwrap().bytes <= LIMIT_BYTES / 2);
    world.restart(&mut random);
}

#[test]
fn a_failed_read_only_delays_the_copy() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut world = World::new(Level::ENTRY_COPIES, SEGMENT_BYTES, &mut random);
    while world.write(1).unwrap().bytes <= LIMIT_BYTES / 4 * 3 {}
    world.log.prepare_next().unwrap();
    world.disk.fail_next_read();
    assert!(world.write(2 * WRITES_PER_LIMIT).unwrap().bytes <= LIMIT_BYTES);
    world.restart(&mut random);
}

#[test]
fn a_corrupt_segment_is_neither_copied_nor_recycled_until_its_shards_release_it() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut world = World::new(Level::ENTRY_COPIES, 1, &mut random);
    world.disk.flip_bit(&SimLogDisk::path(SegmentNumber(1)), 8 * (2 * 512 + 100));

    let report = world.write(2 * WRITES_PER_LIMIT).unwrap();
    assert!(report.bytes > LIMIT_BYTES);
    let [stuck] = report.pinned_by[..] else { panic!("{:?}", report.pinned_by) };

    world.append(vec![boundary(stuck.0, world.last_index(stuck.0), 1)]).unwrap();
    assert!(world.write(1).unwrap().bytes <= LIMIT_BYTES);
    world.restart(&mut random);
}

#[test]
fn a_stuck_shard_does_not_hide_other_shards_with_old_entries() {
    let mut world = World::new(Level(6), 0, &mut fastrand::Rng::with_seed(1));
    for shard in [4, 2] {
        world.append(vec![entry(shard, 2, 1, 10)]).unwrap();
        world.write(10).unwrap();
    }
    assert_eq!(world.write(WRITES_PER_LIMIT).unwrap().pinned_by, [ShardId(4), ShardId(2)]);
}
