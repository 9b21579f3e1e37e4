//! Fuzzes every decoder of data from disks and peers, and a running cluster with a lying peer. Nothing may panic, or
//! use more memory than a multiple of the input size plus 64 KiB.
//!
//! [`kv_judge::fuzz`] explains how inputs are generated and how to run the targets for longer. The server's own tests
//! fuzz the formats that only the server decodes (wire messages, client requests and configuration files) in the same
//! way.
//!
//! The memory limit applies to a decoder's peak usage, excluding the input. No decoder trusts a length or a count, so
//! every limit is a multiple of the actual input size. A factor of 2 is enough where the decoded data is still plain
//! bytes (bootstrap messages, node descriptions and entries). Where an item of one or two bytes decodes to a fixed-size
//! value, the factor is the value's size divided by the item's encoded size. It is higher where a vector of such values
//! grows, because the old allocation still exists while the vector moves to one twice as large. Each target states its
//! own limit, and [`dense`] tests it with the longest lists of the smallest items.

// Everything in this module is test code, including the helpers.

mod checkpoint;
mod cluster;
mod codecs;
mod dense;
mod histories;
mod log;
mod node_files;
mod reader;
mod samples;
mod tokens;
mod topics;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use kv_judge::fuzz::{mode, with_mode};
use kv_sim::sweep;
use xxhash_rust::xxh3::xxh3_64;

/// Fixed part of a decoder's memory limit, in bytes. The rest of the limit is proportional to the input size.
const SPARE_BYTES: u64 = 64 * 1024;

/// Returns the number of inputs to generate for a fuzz target: `full` in a full sweep, and a fiftieth of that
/// otherwise. The entire corpus runs in either case.
fn sized(full: u64) -> u64 {
    sweep::size(full / 50, full)
}

/// Runs `decode`, and asserts that its peak memory usage is at most `times * input_bytes` plus 64 KiB.
fn bounded<R>(times: u64, input_bytes: usize, decode: impl FnOnce() -> R) -> R {
    let mut result = None;
    let info = allocation_counter::measure(|| result = Some(catch_unwind(AssertUnwindSafe(decode))));
    let result = result.expect("it was just set").unwrap_or_else(|panic| resume_unwind(panic));
    let most = times * input_bytes as u64 + SPARE_BYTES;
    assert!(info.bytes_max <= most, "{} bytes were held for {input_bytes} bytes of input", info.bytes_max);
    result
}

/// Overwrites the last 8 bytes with the hash of the preceding bytes.
fn seal(bytes: &mut [u8]) {
    if let Some(length) = bytes.len().checked_sub(8) {
        let hash = xxh3_64(&bytes[..length]);
        bytes[length..].copy_from_slice(&hash.to_le_bytes());
    }
}

/// Returns whether a replica's out-of-service reason indicates a failed assertion in the core or in raft-rs. The node
/// catches such a panic and keeps running, but no input may cause one.
fn is_caught_panic(reason: &str) -> bool {
    reason.contains("must be impossible")
}

#[test]
#[should_panic(expected = "were held")]
fn a_decoder_that_trusts_a_length_is_found() {
    bounded(2, 100, || drop(std::hint::black_box(Vec::<u8>::with_capacity(66_000))));
}
