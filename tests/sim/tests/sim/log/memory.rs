//! Tests the memory usage of reading a large WAL.

use kv_core::log::{Log, LogError, LogSettings, record::Recovered};
use kv_sim::disk::SimDisk;

use crate::log::sample::{batch, boundary, create, entry, settings, vote};

const SEGMENT_BYTES: usize = 16 * 1024;

/// Writes and then reads a WAL with 500 entries of 2,000 bytes, of which the last `live` are not truncated. Returns the
/// result and the peak memory usage in bytes.
fn read(live: u64, single_pass_bytes_max: u64) -> (Result<Recovered, LogError>, u64) {
    let disk = SimDisk::default();
    let mut log = Log::create(disk.log(), settings(SEGMENT_BYTES)).unwrap();
    log.append(&batch(vec![create(1)])).unwrap();
    for index in 2..=501 {
        log.append(&batch(vec![entry(1, index, 1, 2_000)])).unwrap();
    }
    log.append(&batch(vec![vote(1, 1, 0, 501), boundary(1, 501 - live, 1)])).unwrap();

    let settings = LogSettings { single_pass_bytes_max, entry_bytes_max: 100_000, ..settings(SEGMENT_BYTES) };
    let mut result = None;
    let memory = allocation_counter::measure(|| result = Some(Log::read(&mut disk.log(), &settings)));
    (result.unwrap(), memory.bytes_max)
}

#[test]
fn two_passes_load_no_truncated_entry() {
    let (once, once_bytes) = read(10, u64::MAX);
    let (twice, twice_bytes) = read(10, 0);

    assert_eq!(once.unwrap(), twice.unwrap());
    assert!(once_bytes > 1_000_000, "{once_bytes}");
    assert!(twice_bytes < 100_000, "{twice_bytes}");
}

#[test]
fn too_many_live_entries_are_refused_before_they_take_memory() {
    let (result, peak_bytes) = read(400, 0);

    assert_eq!(result, Err(LogError::TooLarge { bytes: 400 * 2_160 }));
    assert!(peak_bytes < 50_000, "{peak_bytes}");
}
