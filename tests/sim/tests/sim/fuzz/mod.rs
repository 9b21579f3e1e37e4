//! Feeds made-up bytes to everything that decodes data of a disk or of a peer, and to a running cluster with a lying
//! peer. Nothing may panic, or take more memory than a multiple of the input and 64 KiB.
//!
//! [`kv_judge::fuzz`] says how the inputs are made, and how to run the targets for longer. The server's own tests fuzz
//! what only the server decodes (messages on the wire, clients' requests, configuration files) in the same way.
//!
//! The memory limit covers what a decoder holds at its worst moment, besides the input. No decoder trusts a length or a
//! count, so that all limits are multiples of the bytes that exist. Twice the input is enough where bytes stay bytes
//! (founding's messages, a node's description, entries). Where an item of one or two bytes becomes a value of fixed
//! size, the multiple is that size divided by the item's bytes. It is more where a list of such values grows: while the
//! list moves to twice the room, the old one still exists. Each target states its own limit, and [`dense`] tests it
//! with the longest lists of the smallest items.

// Everything here runs only in tests, helpers included.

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

/// The memory that is allowed beyond a multiple of the input.
const SPARE_BYTES: u64 = 64 * 1024;

/// The number of generated inputs for a target, given that of the full sweep. The corpus always runs whole.
fn sized(full: u64) -> u64 {
    sweep::size(full / 50, full)
}

/// Runs a decoder. It may hold at most `times` times the size of its input at once, and 64 KiB.
fn bounded<R>(times: u64, input_bytes: usize, decode: impl FnOnce() -> R) -> R {
    let mut result = None;
    let info = allocation_counter::measure(|| result = Some(catch_unwind(AssertUnwindSafe(decode))));
    let result = result.expect("it was just set").unwrap_or_else(|panic| resume_unwind(panic));
    let most = times * input_bytes as u64 + SPARE_BYTES;
    assert!(info.bytes_max <= most, "{} bytes were held for {input_bytes} bytes of input", info.bytes_max);
    result
}

/// Corrects the hash of 8 bytes at the end.
fn seal(bytes: &mut [u8]) {
    if let Some(length) = bytes.len().checked_sub(8) {
        let hash = xxh3_64(&bytes[..length]);
        bytes[length..].copy_from_slice(&hash.to_le_bytes());
    }
}

/// Whether a replica is out of service because an assertion of the core or of raft has failed. The node catches that
/// panic and goes on, but no input may cause it.
fn is_caught_panic(reason: &str) -> bool {
    reason.contains("must be impossible")
}

#[test]
#[should_panic(expected = "were held")]
fn a_decoder_that_trusts_a_length_is_found() {
    bounded(2, 100, || drop(std::hint::black_box(Vec::<u8>::with_capacity(66_000))));
}
