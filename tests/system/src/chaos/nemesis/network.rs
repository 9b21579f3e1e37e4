//! Nemeses that block the links between nodes, in one or both directions, and drop packets at random.
//!
//! With network namespaces, packets are dropped on arrival, so connections stay open but hang. If only one direction is
//! blocked, the other also stops once the TCP window fills, because the acknowledgements are dropped. Without
//! namespaces, proxies hold back the data in each direction independently, and nothing is lost when the link heals.
//!
//! *Limitations:* these can't reorder or duplicate messages. Clients can only be partitioned when namespaces are used.

use std::time::Duration;

use crate::chaos::world::World;

/// How long a partition or a period of packet loss lasts, in milliseconds.
const HELD_MS: std::ops::Range<u64> = 1_000..10_000;
/// How long a leader is isolated, in milliseconds. This is long enough for the other replicas to elect a new leader.
const ISOLATED_MS: std::ops::Range<u64> = 2_000..3_000;
/// Maximum time to wait for a healthy cluster before isolating a leader.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a flapping link stays down or up before it changes state, in milliseconds.
const FLAP_MS: std::ops::Range<u64> = 60..900;
/// Number of times that a flapping link goes down and comes back in one round.
const FLAPS: std::ops::Range<u32> = 6..20;

type Pairs = Vec<(Option<usize>, Option<usize>)>;

/// Returns all directed links between the nodes in `one` and the nodes in `other`, in both directions.
fn between(one: &[usize], other: &[usize]) -> Pairs {
    let pairs = one.iter().flat_map(|a| other.iter().map(move |b| (Some(*a), Some(*b))));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

/// Records a network fault in the history, provided that it blocked some traffic. Returns whether the fault was
/// recorded.
fn record(world: &World, name: &str, from: u64, nodes: &[usize], stopped: u64, detail: String) -> bool {
    if stopped > 0 {
        let what = if world.network.is_some() { "packets dropped" } else { "times bytes were held back" };
        world.record(name, from, nodes, format!("{detail}; {stopped} {what}"));
    }
    stopped > 0
}

fn shuffled(world: &World, random: &mut fastrand::Rng) -> Vec<usize> {
    let mut nodes = world.nodes();
    random.shuffle(&mut nodes);
    nodes
}

/// Blocks the given network links for a random time. Returns how many packets were dropped or, if the links use
/// proxies, how many times data was held back.
async fn hold(world: &World, random: &mut fastrand::Rng, pairs: &Pairs) -> Result<u64, String> {
    let blocked = world.block(pairs).await?;
    world.hold(Duration::from_millis(random.u64(HELD_MS))).await;
    world.unblock(blocked).await
}

/// Partitions the nodes into two random groups for a while. Returns whether any traffic was blocked.
pub(super) async fn partition(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = shuffled(world, random);
    let (minority, majority) = nodes.split_at(random.usize(1..=nodes.len() / 2));
    let mut pairs = between(minority, majority);
    let clients_too = random.u8(0..3) == 0 && world.network.is_some();
    if clients_too {
        pairs.extend(minority.iter().flat_map(|node| [(Some(*node), None), (None, Some(*node))]));
    }
    let from = world.recorder.micros();
    let stopped = hold(world, random, &pairs).await?;
    let clients = if clients_too { "; clients on the larger side" } else { "" };
    Ok(record(world, "partition", from, minority, stopped, format!("{minority:?} | {majority:?}{clients}")))
}

/// Partitions the leader of a random shard from all other nodes. It keeps acknowledging async writes until it notices,
/// and those writes are lost because the new leader doesn't have them.
pub(super) async fn isolate(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    // Without a healthy quorum no new leader is elected, and the writes would survive.
    if world.wait_healthy(HEALTHY_TIMEOUT).await.is_err() || world.is_stopping.get() {
        return Ok(false);
    }
    let _reserved = world.reserve_all();

    let status = world.status().await?;
    let leaders: Vec<_> = status.shards.iter().filter_map(|shard| shard.leader).collect();
    let Some(leader) = random.choice(leaders).and_then(|leader| world.cluster.borrow().node_of(leader.0)) else {
        return Ok(false);
    };
    let mut others = world.nodes();
    others.retain(|node| *node != leader);

    let from = world.recorder.micros();
    let blocked = world.block(&between(&[leader], &others)).await?;
    world.hold(Duration::from_millis(random.u64(ISOLATED_MS))).await;
    let stopped = world.unblock(blocked).await?;
    Ok(record(world, "isolate", from, &[leader], stopped, format!("[{leader}] | {others:?}")))
}

/// Creates an asymmetric partition, by blocking either all peer traffic to a random node or all peer traffic from it.
/// Returns whether any traffic was blocked.
pub(super) async fn one_way(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = shuffled(world, random);
    let (one, others) = (nodes[0], &nodes[1..]);
    let is_deaf = random.bool();
    let pair = |other: &usize| if is_deaf { (Some(*other), Some(one)) } else { (Some(one), Some(*other)) };
    let pairs = others.iter().map(pair).collect();
    let from = world.recorder.micros();
    let stopped = hold(world, random, &pairs).await?;
    let what = if is_deaf { "hears nobody" } else { "is heard by nobody" };
    Ok(record(world, "one-way", from, &[one], stopped, format!("node {one} {what}")))
}

/// Partitions the cluster into two groups of nodes, plus one bridge node that can still reach both groups. Returns
/// whether any traffic was blocked.
pub(super) async fn bridge(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = shuffled(world, random);
    let (shared, others) = (nodes[0], &nodes[1..]);
    let (left, right) = others.split_at(others.len() / 2);
    let from = world.recorder.micros();
    let stopped = hold(world, random, &between(left, right)).await?;
    Ok(record(world, "bridge", from, &nodes, stopped, format!("{left:?} - {shared} - {right:?}")))
}

/// Repeatedly blocks and unblocks the links between a random node and its peers. Returns whether any traffic was
/// blocked.
pub(super) async fn flap(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let nodes = shuffled(world, random);
    let (one, others) = nodes.split_at(1);
    let pairs = between(one, others);
    let from = world.recorder.micros();
    let flaps = random.u32(FLAPS);
    let mut stopped = 0;
    for _ in 0..flaps {
        let blocked = world.block(&pairs).await?;
        world.hold(Duration::from_millis(random.u64(FLAP_MS))).await;
        stopped += world.unblock(blocked).await?;
        world.hold(Duration::from_millis(random.u64(FLAP_MS))).await;
        if world.is_stopping.get() {
            break;
        }
    }
    Ok(record(world, "flap", from, one, stopped, format!("up to {flaps} times")))
}

/// Drops a random fraction of the packets sent to every node, for a while. Returns whether any were dropped.
pub(super) async fn loss(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let network = world.network.clone().ok_or("there are no network namespaces")?;
    let probability = f64::from(random.u32(20..400)) / 1_000.0;
    let nodes = world.nodes();
    let rules = nodes.iter().map(|node| network.loss_rule(*node, probability)).collect();
    let from = world.recorder.micros();
    let blocked = world.add_rules(rules).await?;
    world.hold(Duration::from_millis(random.u64(HELD_MS))).await;
    let stopped = world.unblock(blocked).await?;
    let detail = format!("{:.1} % of all packets to nodes", probability * 100.0);
    Ok(record(world, "loss", from, &nodes, stopped, detail))
}
