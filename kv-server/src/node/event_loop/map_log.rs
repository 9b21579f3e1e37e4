//! Logs changes to members, shards and settings by comparing each new version with the previous one, so that every
//! node's log contains all changes.

use kv_core::{
    cluster_settings::ClusterSettings,
    shard_map::{CheckedMap, NodeDescription, ShardMap, Standing},
    types::NodeId,
};
use tokio::sync::watch;

use crate::admin::settings;

/// Logs and publishes the cluster settings if their version changed.
pub(super) fn publish_settings(now: &ClusterSettings, map: &ShardMap, published: &watch::Sender<ClusterSettings>) {
    if published.borrow().version() != now.version() {
        let changes = settings::changes(&published.borrow(), now, map).join("; ");
        tracing::info!(changes, "applied new cluster settings");
        published.send_replace(*now);
    }
}

/// Logs the differences between the previous shard map and a new one. `own` is this node's id, and `before` is `None`
/// at startup.
pub(super) fn log_changes(own: NodeId, before: Option<&CheckedMap>, map: &ShardMap) {
    let has_new_zone = |node: &&NodeDescription| {
        before.and_then(|before| before.node(node.node)).is_none_or(|known| known.zone != node.zone)
    };
    for node in map.nodes.iter().filter(has_new_zone) {
        if let Some(other) = map.nodes.iter().find(|other| are_alike(&node.zone, &other.zone)) {
            let zone = &node.zone;
            let other_zone = &other.zone;
            let node = node.node;
            let other = other.node;
            tracing::warn!(
                %node,
                ?zone,
                %other,
                ?other_zone,
                "two zones differ only in spelling, but count as separate zones"
            );
            break;
        }
    }

    let Some(before) = before else { return };
    for node in &map.nodes {
        match before.node(node.node) {
            Some(known) => log_description(own, known, node),
            None => {
                let NodeDescription { node, peer_address, zone, weight, .. } = node;
                tracing::info!(%node, ?peer_address, ?zone, weight, "a node has joined the cluster");
            }
        }
    }

    for node in before.map().nodes.iter().map(|known| known.node) {
        log_member_state(own, node, before.map().members.standing(node), map.members.standing(node));
    }

    for row in map.shards.iter().filter(|row| before.row(row.shard).is_none()) {
        tracing::info!(shard = %row.shard, "a split created a new shard");
    }
}

fn log_description(own: NodeId, before: &NodeDescription, now: &NodeDescription) {
    let NodeDescription { node, peer_address, client_address, zone, weight, .. } = now;
    let zone_before = &before.zone;
    let weight_before = before.weight;
    if (zone_before, weight_before) != (zone, *weight) {
        if *node == own {
            tracing::warn!(?zone, ?zone_before, weight, weight_before, "--zone or --weight has changed this node");
        } else {
            tracing::info!(%node, ?zone, ?zone_before, weight, weight_before, "a node's zone or weight changed");
        }
    }
    // The initial shard map has no client addresses.
    let has_moved = (&before.peer_address, &before.client_address) != (peer_address, client_address);
    if has_moved && !before.client_address.is_empty() {
        tracing::info!(%node, ?peer_address, ?client_address, "a node has new addresses");
    }
}

fn log_member_state(own: NodeId, node: NodeId, before: Standing, now: Standing) {
    match (before, now) {
        _ if before == now => {}
        (_, Standing::Dead) if node == own => {
            tracing::warn!("this node was declared dead during an outage, and is rejoining")
        }
        (_, Standing::Dead) => {
            tracing::warn!(%node, "a node was declared dead; its replicas will be rebuilt on other nodes")
        }
        (_, Standing::Draining) => tracing::info!(%node, "a node is being drained"),
        (_, Standing::Leaving) => tracing::info!(%node, "a node is being removed"),
        (_, Standing::Removed) => tracing::info!(%node, "a node was removed from the cluster"),
        (Standing::Dead, _) => tracing::info!(%node, "a node that was declared dead is back"),
        (Standing::Filling, _) => tracing::info!(%node, "a node has its share of the replicas"),
        (_, Standing::Active | Standing::Filling) => tracing::info!(%node, "a node accepts replicas again"),
    }
}

/// Checks whether two different zone names are probably meant to be the same zone, because they differ only in case,
/// punctuation or Unicode normalization. As an approximation of normalization, any two accented letters match if
/// exactly one of the names uses combining accents.
fn are_alike(one: &str, other: &str) -> bool {
    let is_accent = |letter: char| ('\u{300}'..='\u{36f}').contains(&letter);
    let has_accents = one.contains(is_accent) != other.contains(is_accent);
    let letters = |zone: &str| {
        let mut letters = Vec::new();
        for letter in zone.chars().flat_map(char::to_lowercase) {
            if is_accent(letter) {
                letters.pop();
                letters.push('?');
            } else if !letter.is_alphanumeric() {
                letters.push('-');
            } else {
                letters.push(if has_accents && !letter.is_ascii() { '?' } else { letter });
            }
        }
        letters.into_iter().collect::<String>().trim_matches('-').to_owned()
    };
    one != other && letters(one) == letters(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_that_differ_only_in_spelling_are_alike() {
        for (one, other) in [("eu-1", "EU-1"), ("eu 1", "eu_1"), ("a\u{a0}", "a"), ("Zürich", "Zu\u{308}rich")] {
            assert!(are_alike(one, other), "{one} {other}");
        }
        for (one, other) in [("a", "a"), ("", ""), ("a", "b"), ("1-11", "11-1"), ("東京", "大阪")] {
            assert!(!are_alike(one, other), "{one} {other}");
        }
    }
}
