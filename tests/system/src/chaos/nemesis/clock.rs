//! A nemesis that makes wall clocks jump, using libfaketime.
//!
//! *Limitations:* this can't make the monotonic clock jump or drift, because the kernel has a single one for all
//! processes and the server queries it directly. The simulator covers both drift and jumps.

use std::time::Duration;

use tokio::time::sleep;

use crate::chaos::world::World;

/// Maximum number of retries while waiting for a newly started node to load libfaketime.
const POLL_ATTEMPTS: u32 = 50;

/// Maximum clock offset in seconds, which is one year.
const OFFSET_SECS_MAX: i64 = 366 * 24 * 3600;

/// Offsets a random node's wall clock for a while, then resets it. Returns `false` if the node isn't running.
pub(super) async fn jump(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = world.nodes();
    let node = nodes[random.usize(0..nodes.len())];
    for attempt in 0.. {
        let has_clock = world.cluster.borrow().has_clock(node);
        match has_clock {
            None => return Ok(false),
            Some(true) => break,
            // A node that just started may not have loaded libfaketime yet.
            Some(false) if attempt < POLL_ATTEMPTS => sleep(Duration::from_millis(100)).await,
            Some(false) => return Err(format!("node {node} runs without libfaketime: its clock can't be set")),
        }
    }
    let scale = [60, 3_600, OFFSET_SECS_MAX][random.usize(0..3)];
    // Choose a non-zero offset.
    let seconds = if random.bool() { 1 } else { -1 } * random.i64(1..=scale);
    let from = world.recorder.micros();
    world.cluster.borrow().set_clock(node, seconds)?;
    world.hold(Duration::from_millis(random.u64(200..4_000))).await;
    world.cluster.borrow().set_clock(node, 0)?;
    world.record("clock", from, &[node], format!("{seconds:+} s"));
    Ok(true)
}
