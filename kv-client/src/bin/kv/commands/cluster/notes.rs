//! Sentences about the state of a cluster that are no step of a shard's change: the things that it lacks or waits for,
//! and the next thing that a person can do. Also the pieces of text that several commands share.

use kv_client::{
    NodeId, ShardId,
    admin::{Layout, Node, Shard, Standing, Tolerance, format},
};
use kv_core::level::Level;

/// The meta shard, which holds the cluster's map and no keys.
pub(crate) const META: ShardId = ShardId(0);

/// Characters of a commit that are shown: enough to identify it in a repository.
const COMMIT_SHOWN: usize = 10;

/// All notes, the gravest first. A healthy cluster at rest has none.
pub(crate) fn notes(layout: &Layout) -> Vec<String> {
    let links = layout
        .broken_links
        .iter()
        .map(|link| format!("{link}\n    Check the address for peers of node {}, and firewalls.", link.to));
    if let Some(lost) = lost_quorums(layout) {
        return std::iter::once(lost).chain(links).collect();
    }
    let hosts = layout.hosts();
    let of_nodes = hosts
        .iter()
        .chain(layout.nodes.iter().filter(|node| differs_from_host(layout, node)))
        .filter_map(|node| of_node(layout, node));
    let of_shards = [single_copies(layout), pairs(layout), crowded(layout)].into_iter().flatten();
    links.chain(upgrade(layout)).chain(of_shards).chain(of_nodes).collect()
}

/// "can lose now: 1 node, or 1 zone", with the number of shards that miss replicas.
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

/// The note about shards that have lost their majority, if there are any.
pub(crate) fn lost_quorums(layout: &Layout) -> Option<String> {
    let is_lost = |shard: &Shard| {
        let silent = shard.replicas.iter().filter(|replica| layout.node(replica.node).is_some_and(Node::is_silent));
        shard.leader.is_none() && 2 * silent.count() >= shard.replicas.len()
    };
    let shards = shards_have(layout, is_lost)?;
    let silent = nodes_that(layout.nodes.iter().filter(|node| node.is_silent()).map(|node| node.node), "is", "are")?;
    Some(format!(
        "{shards} no majority while {silent} silent\n    Bring silent nodes back. If they are lost for good, stop the \
         others and run `kv-server recover` on their data directories. If transactions must stay whole, restore a backup \
         into a new cluster instead."
    ))
}

fn upgrade(layout: &Layout) -> Option<String> {
    if layout.is_level_held {
        return Some(format!(
            "the level is held at {}, so that nodes can go back; `kv upgrade finish` ends that",
            layout.level
        ));
    }
    if layout.level >= Level::NEWEST.0 {
        return None;
    }

    if layout.level >= Level::MEMBERS.0 {
        let silent = layout.nodes.iter().filter(|node| node.report.is_err()).map(|node| node.node);
        let silent = nodes_that(silent, "does not", "do not").map_or_else(String::new, |silent| format!(" ({silent})"));
        return Some(format!(
            "the cluster works at level {}; it rises to {} a minute after all nodes are upgraded and answer{silent}",
            layout.level,
            Level::NEWEST
        ));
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

fn single_copies(layout: &Layout) -> Option<String> {
    let shards = shards_have(layout, |shard| shard.replicas.len() == 1)?;
    let advice = match layout.replication {
        Some(1) if layout.setting("replication").is_some() => "; `kv config set replication 3` adds replicas",
        Some(1) => "; the cluster was founded with `--replication 1`",
        _ => &if_too_few_hosts(layout),
    };
    Some(format!("{shards} only one replica: a single copy, which is lost with its disk{advice}"))
}

fn crowded(layout: &Layout) -> Option<String> {
    let crowded = layout.crowded_shards();
    let shards = shards_have(layout, |shard| crowded.binary_search(&shard.shard).is_ok())?;
    let advice = if layout.level < Level::ZONE_PLACEMENT.0 {
        "Once all nodes are upgraded, the cluster spreads them as far as its zones allow."
    } else {
        "The cluster spreads them as far as its zones allow. Three replicas need three zones, and five need five nodes with at most two in a zone."
    };
    Some(format!("{shards} half of the replicas or more in one zone, and can't survive its loss\n    {advice}"))
}

fn pairs(layout: &Layout) -> Option<String> {
    let shards = shards_have(layout, |shard| shard.planned_nodes().len() == 2)?;
    let advice = if_too_few_hosts(layout);
    Some(format!("{shards} only two replicas, and both must run{advice}"))
}

fn if_too_few_hosts(layout: &Layout) -> String {
    if layout.hosts().len() < 3 { format!("; {} adds a node", layout.command_to_add_node()) } else { String::new() }
}

/// Whether a further member is in a condition that the line of its host does not tell.
pub(crate) fn differs_from_host(layout: &Layout, node: &Node) -> bool {
    layout.node(node.host).is_some_and(|first| {
        (node.report.is_err() && first.report.is_ok())
            || (!node.standing.takes_replicas() && node.standing != first.standing)
    })
}

fn of_node(layout: &Layout, node: &Node) -> Option<String> {
    let id = node.node;
    let takers = layout.active_hosts();
    let is_planned = layout.shards.iter().any(|shard| shard.planned_nodes().contains(&id));

    Some(match node.standing {
        Standing::Dead if node.is_silent() => {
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
        Standing::Leaving => format!("node {id} is being removed; `kv node remove {id} --cancel` takes that back"),
        Standing::Draining if node.replicas == 0 => {
            format!("node {id} is drained; `kv node drain {id} --cancel` gives it its share back")
        }

        Standing::Active | Standing::Filling if node.is_address_taken() => format!(
            "another node has the address of node {id}. An empty one with `--peers` replaces node {id} by itself, unless \
             repairs are paused"
        ),
        Standing::Active | Standing::Filling if node.is_silent() => {
            let has_capacity = layout.shards.iter().all(|shard| shard.shard == META || shard.replicas.len() < takers);
            let first = if has_capacity {
                String::new()
            } else {
                format!("add a node with {}, and ", layout.command_to_add_node())
            };
            format!("node {id} is silent. If it is lost for good, {first}run `kv node remove {id}`")
        }
        Standing::Filling if node.is_unreachable => format!("node {id} gets no replicas until its peers reach it"),
        Standing::Filling if takers == 2 && !is_planned => {
            format!("node {id} waits for a third node: two replicas bear no more failures than one")
        }
        Standing::Filling if takers > 1 => format!("node {id} is getting its share of the replicas and leaderships"),
        _ => return None,
    })
}

/// Paragraphs with the changes of replicas that are under way, and with the notes; empty if there are none.
pub(crate) fn in_progress_text(layout: &Layout) -> String {
    paragraph(&layout.sentences()) + &paragraph(&notes(layout))
}

/// Sentences to go below a table, a line for each.
pub(crate) fn paragraph(sentences: &[String]) -> String {
    if sentences.is_empty() { String::new() } else { format!("\n\n{}", sentences.join("\n")) }
}

/// A version with the beginning of its commit.
pub(crate) fn version(version: &str, commit: Option<&str>) -> String {
    match commit {
        Some(commit) => format!("{version} ({})", commit.get(..COMMIT_SHOWN).unwrap_or(commit)),
        None => version.to_owned(),
    }
}
