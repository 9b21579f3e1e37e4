//! Wall clocks that jump, by libfaketime.
//!
//! *Can't produce* a monotonic clock that jumps or drifts: the kernel has one for all processes, and the server asks it
//! directly. The simulator's clocks drift and jump.

use std::time::Duration;

use tokio::time::sleep;

use crate::chaos::world::World;

/// How often a node that was just started is checked for the library.
const POLL_ATTEMPTS: u32 = 50;

/// Maximum offset of a clock in seconds: a year.
const OFFSET_SECS_MAX: i64 = 366 * 24 * 3600;

/// Sets a node's clock off for a while.
pub(super) async fn jump(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = world.nodes();
    let node = nodes[random.usize(0..nodes.len())];
    for look in 0.. {
        let has_clock = world.cluster.borrow().has_clock(node);
        match has_clock {
            None => return Ok(false),
            Some(true) => break,
            // A node that was just started may not have loaded it yet.
            Some(false) if look < POLL_ATTEMPTS => sleep(Duration::from_millis(100)).await,
            Some(false) => return Err(format!("node {node} runs without libfaketime: its clock can't be set")),
        }
    }
    let scale = [60, 3_600, OFFSET_SECS_MAX][random.usize(0..3)];
    // The offset is never 0.
    let seconds = if random.bool() { 1 } else { -1 } * random.i64(1..=scale);
    let from = world.recorder.micros();
    world.cluster.borrow().set_clock(node, seconds)?;
    world.hold(Duration::from_millis(random.u64(200..4_000))).await;
    world.cluster.borrow().set_clock(node, 0)?;
    world.record("clock", from, &[node], format!("{seconds:+} s"));
    Ok(true)
}
