//! Builds the notes shown below the status tables: what the cluster is missing or waiting for, and what the operator
//! can do next. The progress of individual shard changes is not covered here. Also contains text helpers shared by
//! several commands.

use kv_client::{
    NodeId, ShardId,
    admin::{Layout, Node, Shard, Standing, Tolerance, format},
};
use kv_core::level::Level;

/// The id of the meta shard, which stores the shard map and no user keys.
pub(crate) const META: ShardId = ShardId(0);

/// Number of characters of a Git commit hash to display. Enough to identify the commit in a repository.
const COMMIT_SHOWN: usize = 10;

/// Returns the warnings and advice about the cluster's state that are shown below the status tables, most severe first.
/// A healthy, stable cluster has none.
pub(crate) fn notes(layout: &Layout) -> Vec<String> {
    let links = layout
        .broken_links
        .iter()
        .map(|link| format!("{link}\n    Check the peer address of node {}, and firewalls.", link.to));
    if let Some(lost) = lost_quorums(layout) {
        return std::iter::once(lost).chain(links).collect();
    }
    let hosts = layout.hosts();
    let of_nodes = hosts
        .iter()
        .chain(layout.nodes.iter().filter(|node| differs_from_host(layout, node)))
        .filter_map(|node| node_note(layout, node));
    let of_shards =
        [single_replica_note(layout), two_replica_note(layout), crowded_zone_note(layout)].into_iter().flatten();
    links.chain(upgrade_note(layout)).chain(of_shards).chain(of_nodes).collect()
}

/// Formats the cluster's current fault tolerance, for example "can lose now: 1 node, 1 zone", followed by the number of
/// shards with missing replicas, if any.
pub(crate) fn tolerance(layout: &Layout) -> String {
    let Tolerance { node_failures, zone_failures, zones, shards_missing_replicas: missing, .. } = layout.tolerance;
    let count = |number, what| format::count(number as u64, what);
    let mut text = format!("can lose now: {}", count(node_failures, "node"));
    if zones > 0 {
        text += &format!(", {}", count(zone_failures, "zone"));
    }
    if missing > 0 {
        text += &format!("; {} with missing replicas", count(missing, "shard"));
    }
    text
}

/// Formats a list of nodes followed by the singular or plural verb, for example "node 1 is" or "nodes 1, 2 and 3 are".
/// Returns `None` if the list is empty.
pub(crate) fn nodes_with_verb(nodes: impl Iterator<Item = NodeId>, one: &str, several: &str) -> Option<String> {
    let numbers: Vec<_> = nodes.map(|node| node.to_string()).collect();
    Some(match numbers.split_last()? {
        (last, []) => format!("node {last} {one}"),
        (last, others) => format!("nodes {} and {last} {several}", others.join(", ")),
    })
}

/// Formats the subject and verb of a sentence about the shards that match `predicate`, for example "shard 7 has" or "12
/// shards and the meta shard have". Returns `None` if no shard matches.
pub(crate) fn shards_have(layout: &Layout, predicate: impl Fn(&Shard) -> bool) -> Option<String> {
    let matching: Vec<_> = layout.shards.iter().filter(|shard| predicate(shard)).map(|shard| shard.shard).collect();
    Some(match matching.as_slice() {
        [] => return None,
        [META] => "the meta shard has".to_owned(),
        [shard] => format!("shard {shard} has"),
        [META, shard] => format!("shard {shard} and the meta shard have"),
        [META, shards @ ..] => format!("{} shards and the meta shard have", shards.len()),
        shards => format!("{} shards have", shards.len()),
    })
}

/// Returns a note with recovery advice if any shards have lost their quorum.
pub(crate) fn lost_quorums(layout: &Layout) -> Option<String> {
    let is_lost = |shard: &Shard| {
        let silent = shard.replicas.iter().filter(|replica| layout.node(replica.node).is_some_and(Node::is_silent));
        shard.leader.is_none() && 2 * silent.count() >= shard.replicas.len()
    };
    let shards = shards_have(layout, is_lost)?;
    let silent =
        nodes_with_verb(layout.nodes.iter().filter(|node| node.is_silent()).map(|node| node.node), "is", "are")?;
    Some(format!(
        "{shards} no majority while {silent} down\n    Bring them back. If they are permanently lost, stop \
         the others and run `kv-server recover` on their data directories. If transactions must stay atomic, restore a \
         backup into a new cluster instead."
    ))
}

fn upgrade_note(layout: &Layout) -> Option<String> {
    if layout.level < Level::SERVED_MIN.0 {
        let advice = if layout.is_level_held { "run `kv upgrade finish`" } else { "start all nodes on this version" };
        return Some(format!("this version serves no clients at level {}; {advice}", layout.level));
    }
    if layout.is_level_held {
        return Some(format!(
            "the level is held at {}, so that nodes can be rolled back; `kv upgrade finish` releases the hold",
            layout.level
        ));
    }
    if layout.level >= Level::NEWEST.0 {
        return None;
    }

    let silent = layout.nodes.iter().filter(|node| node.report.is_err()).map(|node| node.node);
    let silent = nodes_with_verb(silent, "does not", "do not").map_or_default(|silent| format!(" ({silent})"));
    Some(format!(
        "the cluster works at level {}; it rises to {} a minute after all nodes are upgraded and answer{silent}",
        layout.level,
        Level::NEWEST
    ))
}

fn single_replica_note(layout: &Layout) -> Option<String> {
    let shards = shards_have(layout, |shard| shard.replicas.len() == 1)?;
    let advice = match layout.replication {
        Some(1) if layout.setting("replication").is_some() => "; `kv config set replication 3` adds replicas",
        Some(1) => "; the cluster was bootstrapped with `--replication 1`",
        _ => &add_host_advice(layout),
    };
    Some(format!("{shards} only one replica: a single copy, which is lost with its disk{advice}"))
}

fn crowded_zone_note(layout: &Layout) -> Option<String> {
    let crowded = layout.crowded_shards();
    let shards = shards_have(layout, |shard| crowded.binary_search(&shard.shard).is_ok())?;
    let advice = "The cluster spreads them as far as its zones allow. Three replicas need three zones, and five need five nodes with at most two in a zone.";
    Some(format!("{shards} half of the replicas or more in one zone, and can't survive its loss\n    {advice}"))
}

fn two_replica_note(layout: &Layout) -> Option<String> {
    let shards = shards_have(layout, |shard| shard.planned_nodes().len() == 2)?;
    let advice = add_host_advice(layout);
    Some(format!("{shards} only two replicas, and both must run{advice}"))
}

fn add_host_advice(layout: &Layout) -> String {
    if layout.hosts().len() < 3 { format!("; {} adds a node", layout.command_to_add_node()) } else { String::new() }
}

/// Returns whether a node needs its own status line. Nodes in one server process normally share the line of the
/// process's first node. A node gets its own if, unlike that first node, it is unresponsive or in a state that accepts
/// no replicas.
pub(crate) fn differs_from_host(layout: &Layout, node: &Node) -> bool {
    layout.node(node.host).is_some_and(|first| {
        (node.report.is_err() && first.report.is_ok())
            || (!node.standing.takes_replicas() && node.standing != first.standing)
    })
}

fn node_note(layout: &Layout, node: &Node) -> Option<String> {
    let id = node.node;
    let active_hosts = layout.active_hosts();
    let is_planned = layout.shards.iter().any(|shard| shard.planned_nodes().contains(&id));

    Some(match node.standing {
        Standing::Dead if node.is_silent() => {
            format!(
                "node {id} was down for so long that it was declared dead; `kv node remove {id}` removes it permanently"
            )
        }

        Standing::Leaving if node.replicas == 0 => {
            format!("node {id} holds no replica any more, and leaves the cluster")
        }
        Standing::Leaving => format!("node {id} is being removed; `kv node remove {id} --cancel` cancels the removal"),
        Standing::Draining if node.replicas == 0 => {
            format!("node {id} is drained; `kv node drain {id} --cancel` gives it its share back")
        }

        Standing::Active | Standing::Filling if node.is_address_taken() => format!(
            "another node has the address of node {id}. An empty node with `--peers` replaces node {id} automatically, \
             unless repairs are paused"
        ),
        Standing::Active | Standing::Filling if node.is_silent() => {
            let has_capacity =
                layout.shards.iter().all(|shard| shard.shard == META || shard.replicas.len() < active_hosts);
            let first = if has_capacity {
                String::new()
            } else {
                format!("add a node with {}, and ", layout.command_to_add_node())
            };
            format!("node {id} is down. If it is permanently lost, {first}run `kv node remove {id}`")
        }
        Standing::Filling if node.is_unreachable => format!("node {id} gets no replicas until its peers reach it"),
        Standing::Filling if active_hosts == 2 && !is_planned => {
            format!("node {id} waits for a third node: two replicas tolerate no more failures than one")
        }
        Standing::Filling if active_hosts > 1 => {
            format!("node {id} is getting its share of the replicas and leaderships")
        }
        _ => return None,
    })
}

/// Formats the text below the status tables: one paragraph on the replica changes in progress, and one with warnings
/// and advice for the operator. Returns an empty string if both are empty.
pub(crate) fn in_progress_text(layout: &Layout) -> String {
    paragraph(&layout.sentences()) + &paragraph(&notes(layout))
}

/// Formats sentences as a paragraph to append below a table, one per line. Returns an empty string if there are none.
pub(crate) fn paragraph(sentences: &[String]) -> String {
    if sentences.is_empty() { String::new() } else { format!("\n\n{}", sentences.join("\n")) }
}

/// Formats a version number, followed by the abbreviated commit hash if known.
pub(crate) fn version(version: &str, commit: Option<&str>) -> String {
    match commit {
        Some(commit) => format!("{version} ({})", commit.get(..COMMIT_SHOWN).unwrap_or(commit)),
        None => version.to_owned(),
    }
}
