//! Nemeses that use proxies to delay, stall or close connections.
//!
//! *Limitations:* these can't delay individual packets below the TCP layer, since the kernel may not have netem. Each
//! chunk of up to 32 KiB is delayed before the next is read, so a slow link also has low bandwidth. `cut` closes
//! connections cleanly, whereas `partition` makes them hang.

use std::time::Duration;

use tokio::time::sleep;

use crate::chaos::{machines::client_proxies::Effect, world::World};

/// How long links stay slow, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 2_000..10_000;
/// Delay added to each chunk of data on a slow link, in milliseconds.
const DELAY_MS: std::ops::Range<u64> = 2..400;
/// How long connections stall, in milliseconds. A node replaces an unresponsive connection after 3 s. The rest of the
/// stall must be longer than the deduplication window in the `publishes` workload, so that deduplication can't hide a
/// duplicate message that arrives late.
const STALL_MS: std::ops::Range<u64> = 10_000..12_000;
/// Number of times that all connections are closed in one round of the `cut` nemesis.
const CUTS: std::ops::Range<u32> = 1..12;

/// Adds latency between a random node and either one peer or all of its peers, for a while. Returns whether any data
/// was delayed.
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

/// Stalls the open connections over which a random node forwards client calls to other nodes, and later delivers the
/// delayed data. Raft connections and new connections are not affected.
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

/// Closes all connections between nodes, several times in a row. Returns whether any connection was affected.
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
