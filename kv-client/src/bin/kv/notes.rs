//! Sentences about the state of a cluster that are no step of a shard's change: the things that it lacks or waits for,
//! and the next thing that a person can do.

use kv_client::{
    NodeId,
    admin::{Layout, Node, Shard, Standing},
};
use kv_core::level::Level;

use crate::status::META;

/// All notes, the gravest first. A healthy cluster at rest has none.
pub(crate) fn notes(layout: &Layout) -> Vec<String> {
    if let Some(lost) = lost_majorities(layout) {
        return vec![lost];
    }
    let of_nodes = layout.nodes.iter().filter_map(|node| of_node(layout, node));
    upgrade(layout).into_iter().chain(pairs(layout)).chain(of_nodes).collect()
}

/// "node 1 is", or "nodes 1, 2 and 3 are"; `None` if there are no nodes.
pub(crate) fn nodes_that(nodes: impl Iterator<Item = NodeId>, one: &str, several: &str) -> Option<String> {
    let numbers: Vec<_> = nodes.map(|node| node.to_string()).collect();
    Some(match numbers.split_last()? {
        (last, []) => format!("node {last} {one}"),
        (last, others) => format!("nodes {} and {last} {several}", others.join(", ")),
    })
}

/// "shard 7 has", or "12 shards and the meta shard have"; `None` if there are no such shards.
pub(crate) fn shards_have(layout: &Layout, is_such: impl Fn(&Shard) -> bool) -> Option<String> {
    let such: Vec<_> = layout.shards.iter().filter(|shard| is_such(shard)).map(|shard| shard.shard).collect();
    Some(match such.as_slice() {
        [] => return None,
        [META] => "the meta shard has".to_owned(),
        [shard] => format!("shard {shard} has"),
        [META, shard] => format!("shard {shard} and the meta shard have"),
        [META, shards @ ..] => format!("{} shards and the meta shard have", shards.len()),
        shards => format!("{} shards have", shards.len()),
    })
}

/// Whether neither this client nor any leader hears the node.
fn is_silent(node: &Node) -> bool {
    node.report.is_err() && node.is_heard != Some(true)
}

/// The note about shards that have lost their majority, if there are any.
pub(crate) fn lost_majorities(layout: &Layout) -> Option<String> {
    let is_lost = |shard: &Shard| {
        let silent = shard.replicas.iter().filter(|replica| layout.node(replica.node).is_some_and(is_silent));
        shard.leader.is_none() && 2 * silent.count() >= shard.replicas.len()
    };
    let shards = shards_have(layout, is_lost)?;
    let silent = nodes_that(layout.nodes.iter().filter(|node| is_silent(node)).map(|node| node.node), "is", "are")?;
    Some(format!(
        "{shards} no majority while {silent} silent\n    Bring silent nodes back. If they are lost for good, stop the \
         others and run `kv-server recover` on their data directories."
    ))
}

fn upgrade(layout: &Layout) -> Option<String> {
    if layout.level >= Level::MEMBERS.0 {
        return None;
    }
    let nodes =
        |is_too_old| layout.nodes.iter().filter(move |node| node.is_too_old == is_too_old).map(|node| node.node);
    let old = nodes_that(nodes(Some(true)), "is upgraded", "are upgraded");
    let silent = nodes_that(nodes(None), "answers or is removed", "answer or are removed");
    let missing: Vec<_> = old.into_iter().chain(silent).collect();
    Some(match missing.is_empty() {
        true => "members can change once the nodes have agreed on their version, within about a minute".to_owned(),
        false => format!("members can't change until {}", missing.join(", and ")),
    })
}

fn pairs(layout: &Layout) -> Option<String> {
    let shards = shards_have(layout, |shard| shard.planned_nodes().len() == 2)?;
    let advice = if layout.nodes.len() < 3 { "; `kv-server serve --join` adds a node" } else { "" };
    Some(format!("{shards} only two replicas, and both must run{advice}"))
}

fn of_node(layout: &Layout, node: &Node) -> Option<String> {
    let id = node.node;
    let takers = layout.nodes.iter().filter(|node| node.standing.takes_replicas()).count();
    let is_planned = layout.shards.iter().any(|shard| shard.planned_nodes().contains(&id));
    Some(match node.standing {
        Standing::Dead if is_silent(node) => {
            format!(
                "node {id} was silent for so long that it counts as dead; `kv node remove {id}` removes it for good"
            )
        }
        Standing::Dead => {
            format!("node {id} is back, and gets replicas once it has answered for as long as it was away")
        }
        Standing::Leaving if node.replicas == 0 => {
            format!("node {id} holds no replica any more, and leaves the cluster")
        }
        Standing::Draining if node.replicas == 0 => {
            format!("node {id} is drained; `kv node drain {id} --cancel` gives it its share back")
        }
        Standing::Active | Standing::Filling if is_silent(node) => {
            let has_room = layout.shards.iter().all(|shard| shard.shard == META || shard.replicas.len() < takers);
            let first = if has_room { "" } else { "add a node with `kv-server serve --join`, and " };
            format!("node {id} is silent. If it is lost for good, {first}run `kv node remove {id}`")
        }
        Standing::Filling if takers == 2 && !is_planned => {
            format!("node {id} waits for a third node: two replicas bear no more failures than one")
        }
        Standing::Filling if takers > 1 => format!("node {id} is getting its share of the replicas and leaderships"),
        _ => return None,
    })
}
