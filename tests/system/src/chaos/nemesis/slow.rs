//! Slows, stalls or cuts links with proxies.
//!
//! *Can't produce* late packets below TCP (the kernel may lack netem). Each piece of up to 32 KiB waits before the next
//! is read, so that a late link also has little bandwidth. A cut closes the connection properly; `partition` makes
//! connections silent.

use std::time::Duration;

use tokio::time::sleep;

use crate::chaos::{machines::client_proxies::Effect, world::World};

/// Milliseconds that links are slow.
const SLOW_MS: std::ops::Range<u64> = 2_000..10_000;
/// Milliseconds of delay of a piece.
const DELAY_MS: std::ops::Range<u64> = 2..400;
/// Milliseconds that connections stall. A node replaces a silent connection after 3 s, and the stall must then outlast
/// the deduplication window of the workload `publishes`.
const STALL_MS: std::ops::Range<u64> = 10_000..12_000;
/// Number of cuts in a round.
const CUTS: std::ops::Range<u32> = 1..12;

/// Makes links slow.
pub(super) async fn slow(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let mut nodes = world.nodes();
    random.shuffle(&mut nodes);
    let one = nodes[0];
    let others = if random.bool() { &nodes[1..2] } else { &nodes[1..] };
    let delay = Duration::from_millis(random.u64(DELAY_MS));
    let links: Vec<_> = others.iter().flat_map(|other| [(one, *other), (*other, one)]).collect();
    let from = world.recorder.micros();
    let touched = world.links.touched();
    links.iter().for_each(|link| world.links.change(*link, |link| link.delay += delay));
    world.hold(Duration::from_millis(random.u64(SLOW_MS))).await;
    links.iter().for_each(|link| world.links.change(*link, |link| link.delay = link.delay.saturating_sub(delay)));
    let late = world.links.touched() - touched;
    if late > 0 {
        world.record("slow", from, &[one], format!("{delay:?} between {one} and {others:?}, {late} pieces were late"));
    }
    Ok(late > 0)
}

/// Stalls the open connections on which one node forwards calls, and then delivers their bytes. Raft's connections and
/// new connections keep working.
pub(super) async fn stall(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(node) = random.choice(world.nodes()) else { return Ok(false) };
    let Some(process) = world.cluster.borrow().process(node) else { return Ok(false) };

    let from = world.recorder.micros();
    let fault = world.cluster.borrow().client_proxies.begin(process, Effect::Stall);
    world.hold(Duration::from_millis(random.u64(STALL_MS))).await;
    let held = world.cluster.borrow().client_proxies.end(&fault);

    if held > 0 {
        world.record("stall", from, &[node], format!("calls that node {node} forwards; {held} pieces were late"));
    }
    Ok(held > 0)
}

/// Cuts all connections between nodes.
pub(super) async fn cut(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = world.nodes();
    let from = world.recorder.micros();
    let touched = world.links.touched();
    let cuts = random.u32(CUTS);
    for _ in 0..cuts {
        for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other))) {
            world.links.change((one, other), |link| link.cuts += 1);
        }
        sleep(Duration::from_millis(random.u64(20..700))).await;
    }
    let ended = world.links.touched() - touched;
    if ended > 0 {
        world.record("cut", from, &nodes, format!("all connections between nodes, {cuts} times; {ended} were there"));
    }
    Ok(ended > 0)
}
