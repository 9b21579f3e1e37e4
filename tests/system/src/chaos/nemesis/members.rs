//! Nemeses that change the cluster's membership by adding, removing, draining and replacing nodes. Other faults can hit
//! a node while it is joining or draining.
//!
//! *Limitations:* these never remove two nodes concurrently, lose a disk while a shard has fewer than three replicas,
//! or inject a process fault into a node that is leaving.

use std::{
    fs,
    time::{Duration, Instant},
};

use kv_client::{
    NodeId,
    admin::{Layout, Standing},
};
use kv_proto::v1;

use crate::chaos::world::{
    NodeReservation, REPLICAS, World,
    changes::{self, Change},
};

/// Time after which a drain is cancelled regardless of its progress, in milliseconds.
const DRAINED_MS: std::ops::Range<u64> = 2_000..20_000;

/// Adds a node on a spare machine. If the cluster is already larger than it was initially, may remove a random node
/// instead. Returns whether the change completed.
pub(super) async fn join(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let has_grown = world.nodes().len() > world.cluster.borrow().setup().nodes;
    let spare = world.cluster.borrow().spare().filter(|_| !has_grown || random.bool());
    let Some(node) = spare else { return leave(world, random).await };
    let Some(layout) = changes::layout_if_changeable(world).await else { return Ok(false) };
    let Some(mut change) = Change::of(world, node) else { return Ok(false) };
    let from = world.recorder.micros();
    start_as_joiner(world, node)?;
    let joined = async {
        let id = until_member(world, &mut change, node, &layout).await?;
        let aim = format!("node {id} holds a replica, or is filled");
        loop {
            let layout = change.poll(&aim).await?;
            if layout.node(id).is_some_and(|new| new.replicas > 0 || new.standing == Standing::Active) {
                return Ok(format!("node {id} joined"));
            }
        }
    };
    Ok(changes::record(world, "join", from, &[node], joined.await))
}

/// Removes a random node from the cluster, and turns its machine into a spare. Returns whether the removal completed.
async fn leave(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let _leaving = world.changes.leaving.lock().await;
    let Some((taken, mut change, _)) = reserve_removable_node(world, random).await else { return Ok(false) };
    let node = taken.node;
    let from = world.recorder.micros();
    let left = async {
        let (old, how) = remove_node(world, &mut change, node, random.bool()).await?;
        until_removed(&mut change, old).await?;
        world.cluster.borrow_mut().vacate(node);
        Ok(format!("node {old}: {how}"))
    };
    Ok(changes::record(world, "leave", from, &[node], left.await))
}

/// Replaces a random node with a new one at the same addresses. Returns whether the replacement completed.
pub(super) async fn replace(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let _leaving = world.changes.leaving.lock().await;
    let Some((taken, mut change, layout)) = reserve_removable_node(world, random).await else { return Ok(false) };
    let node = taken.node;
    let from = world.recorder.micros();
    let replaced = async {
        let (old, how) = remove_node(world, &mut change, node, random.bool()).await?;
        start_as_joiner(world, node)?;
        drop(taken);
        let new = until_member(world, &mut change, node, &layout).await?;
        until_removed(&mut change, old).await?;
        Ok(format!("node {old}: {how}; node {new} came in its place"))
    };
    Ok(changes::record(world, "replace", from, &[node], replaced.await))
}

/// Drains a random node for a while, then reactivates it. The fault only counts if the node lost a replica, or stopped
/// being the preferred leader of a shard.
pub(super) async fn drain(world: &World, random: &mut fastrand::Rng) -> Result<bool, String> {
    let Some(layout) = changes::layout_if_changeable(world).await else { return Ok(false) };
    let Some(node) = random.choice(world.nodes()) else { return Ok(false) };
    let Some(mut change) = Change::of(world, node) else { return Ok(false) };

    let id = NodeId(world.cluster.borrow().id(node));
    let held = |layout: &Layout| {
        let preferred = layout.shards.iter().filter(|shard| shard.nodes().first() == Some(&id)).count();
        (layout.node(id).map_or(0, |node| node.replicas), preferred)
    };
    let from = world.recorder.micros();
    let before = held(&layout);

    let drained = async {
        let aim = format!("node {id} is drained");
        while !change.request(id, v1::Standing::Draining).await {
            change.poll(&aim).await?;
        }

        let until = Instant::now() + Duration::from_millis(random.u64(DRAINED_MS));
        let mut after = before;
        while after.0 > 0 && Instant::now() < until && !world.is_stopping.get() {
            after = held(&change.poll(&aim).await?);
        }

        while !change.request(id, v1::Standing::Active).await {
            change.poll(&format!("node {id} takes replicas again")).await?;
        }
        let has_lost = after.0 < before.0 || after.1 < before.1;
        Ok(has_lost.then(|| format!("node {id}: replicas and preferred leaderships from {before:?} to {after:?}")))
    };

    Ok(drained.await.transpose().is_some_and(|drained| changes::record(world, "drain", from, &[node], drained)))
}

/// Returns whether every shard has enough replicas to survive the loss of a disk, both now and after its planned moves.
fn has_all_replicas(layout: &Layout) -> bool {
    layout.shards.iter().all(|shard| shard.replicas.len().min(shard.planned_nodes().len()) >= REPLICAS)
}

/// Reserves a random node for removal. Returns `None` if the cluster can't currently afford to lose a node.
async fn reserve_removable_node<'a>(
    world: &'a World,
    random: &mut fastrand::Rng,
) -> Option<(NodeReservation<'a>, Change<'a>, Layout)> {
    let layout = changes::layout_if_changeable(world).await.filter(has_all_replicas)?;
    let taken = world.reserve_any(random)?;
    let change = Change::of(world, taken.node)?;
    Some((taken, change, layout))
}

/// Requests the removal of a node from the cluster. If `is_lost` is true, the node is killed first. If it is false, the
/// node must exit on its own once it is removed. Returns the node's id and a description of how it left.
async fn remove_node(
    world: &World,
    change: &mut Change<'_>,
    node: usize,
    is_lost: bool,
) -> Result<(NodeId, &'static str), String> {
    let id = NodeId(world.cluster.borrow().id(node));
    if is_lost {
        world.kill(&[node]);
        while is_staying(&poll_leaving(change, id, &format!("node {id} is being removed")).await?, id) {}
        return Ok((id, "its disk was lost"));
    }
    world.may_exit.borrow_mut().insert(node);
    while world.cluster.borrow_mut().take_exit_status(node).is_none() {
        poll_leaving(change, id, &format!("node {id} is removed and ends")).await?;
    }
    world.may_exit.borrow_mut().remove(&node);
    let words = world.cluster.borrow().log_tail(node);
    if !words.contains("removed") {
        return Err(format!("node {id} ended while it left, and did not say that it was removed: {words}"));
    }
    Ok((id, "it left"))
}

fn is_staying(layout: &Layout, id: NodeId) -> bool {
    layout.node(id).is_some_and(|node| node.standing != Standing::Leaving)
}

/// Polls the cluster layout, and requests the removal of node `id` unless it is already leaving or gone.
async fn poll_leaving(change: &mut Change<'_>, id: NodeId, aim: &str) -> Result<Layout, String> {
    let layout = change.poll(aim).await?;
    if is_staying(&layout, id) {
        change.request(id, v1::Standing::Leaving).await;
    }
    Ok(layout)
}

async fn until_removed(change: &mut Change<'_>, id: NodeId) -> Result<(), String> {
    let aim = format!("node {id} is removed, and each shard has {REPLICAS} replicas");
    loop {
        let layout = poll_leaving(change, id, &aim).await?;
        if layout.node(id).is_none() && has_all_replicas(&layout) {
            return Ok(());
        }
    }
}

/// Wipes a machine's data directory, and starts a new node on it that joins the cluster.
fn start_as_joiner(world: &World, node: usize) -> Result<(), String> {
    let mut cluster = world.cluster.borrow_mut();
    let data = cluster.data(node);
    if data.exists() {
        fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
    }
    cluster.reset_as_joiner(node);
    cluster.spawn(node)
}

/// Waits until a new member, which isn't in the layout `before`, appears at the address of machine `node`. Records and
/// returns that member's id.
async fn until_member(world: &World, change: &mut Change<'_>, node: usize, before: &Layout) -> Result<NodeId, String> {
    let address = world.cluster.borrow().addresses(node).client.to_string();
    loop {
        let layout = change.poll(&format!("the new node at {address} is a member")).await?;
        let new = layout.nodes.iter().find(|new| new.client_address == address && before.node(new.node).is_none());
        if let Some(new) = new {
            world.cluster.borrow_mut().set_id(node, new.node.0);
            return Ok(new.node);
        }
    }
}
