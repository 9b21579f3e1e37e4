//! Availability checks: whether all shards are serving requests, and which failures they can still tolerate.

use std::collections::BTreeSet;

use kv_common::text::shown;
use kv_core::types::ShardId;
use kv_proto::v1::ReplicaRole;

use super::{
    evidence::{Check, Evidence},
    finding::Finding,
};
use crate::admin::{
    format::{count, shard_names},
    status::{
        layout::{Node, Shard, Standing},
        reason::{Reason, sentences},
    },
};

/// The availability checks, ordered so that causes are reported before their effects.
pub(super) const CHECKS: &[Check] = &[
    leaders,
    restore,
    unresponsive_nodes,
    unready_nodes,
    write_stalls,
    links,
    corrupt_replicas,
    tolerance,
    zones,
    stuck,
];

fn leaders(Evidence { layout, .. }: &Evidence<'_>) -> Option<Finding> {
    let unserved: Vec<_> = layout.shards.iter().filter(|shard| !layout.is_served(shard)).collect();
    let lacks_quorum = |shard: &&Shard| {
        let unresponsive =
            shard.replicas.iter().filter(|replica| layout.node(replica.node).is_some_and(Node::is_silent));
        2 * unresponsive.count() >= shard.replicas.len()
    };
    let advice = if unserved.iter().any(lacks_quorum) {
        "Bring the unresponsive nodes back. Only if they are permanently lost, stop the others and run `kv-server \
         recover`. If transactions must stay atomic, restore a backup into a new cluster instead."
    } else if unserved.iter().any(|shard| shard.is_stopped) {
        "See the finding on corrupt replicas."
    } else {
        "An election takes about a second. If this persists, check the links between the nodes, and their disks."
    };
    let shards: Vec<_> = unserved.iter().map(|shard| shard.shard).collect();
    (!shards.is_empty())
        .then(|| Finding::critical("no-leader", format!("No working leader for {}", shard_names(&shards)), advice))
}

fn restore(evidence: &Evidence<'_>) -> Option<Finding> {
    let what = format!("No key is served until backup {} is restored", evidence.layout.restoring.as_ref()?);
    Some(Finding::critical("restore", what, "If `kv restore` has stopped, run it again, or with `--cancel`."))
}

fn unresponsive_nodes(evidence: &Evidence<'_>) -> Option<Finding> {
    let is_needed = |node: &Node| node.replicas > 0 || node.standing != Standing::Draining;
    let (nodes, (is_silent, is_address_taken, reason)) = evidence.nodes_with(|node| {
        let reason = node.report.as_ref().err().filter(|_| is_needed(node))?;
        Some((node.is_silent(), node.is_address_taken(), reason))
    })?;
    let advice = if is_address_taken {
        "An empty node with `--peers` replaces the member automatically, unless repairs are paused. Otherwise bring \
         the member's data directory back, or run `kv node remove NODE`."
    } else if is_silent {
        "Check the process, machine and network. If a node is permanently lost, add another and run `kv node remove \
         NODE`."
    } else {
        "Its peers heard from it a moment ago, so it may have only just failed. If this persists, check its load, and the \
         network from this machine."
    };
    Some(Finding::warning("node-silent", format!("No response from {nodes}: {}", shown(reason.as_bytes())), advice))
}

fn unready_nodes(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, reason) = evidence.nodes_with(|node| node.unready_reason.as_ref())?;
    let advice = "This is normal during startup or shutdown. If it persists, read the node's log.";
    Some(Finding::warning("node-unready", format!("Not ready: {nodes} ({reason})"), advice))
}

fn write_stalls(evidence: &Evidence<'_>) -> Option<Finding> {
    let (nodes, stall) = evidence.vitals_with(|vitals| Some(vitals.write_stall.clone()).filter(|it| !it.is_empty()))?;
    let advice = "A checkpoint needs a majority of the shard's replicas, so bring back any that are down. Otherwise the \
                  disks can't keep up: write less, or raise the memory budget.";
    let what = format!("Writes are rejected on {nodes}: {}", shown(stall.as_bytes()));
    Some(Finding::critical("writes-stalled", what, advice))
}

fn links(evidence: &Evidence<'_>) -> Option<Finding> {
    let links = &evidence.layout.broken_links;
    let worst = links.iter().max_by_key(|link| link.from.len())?;
    let broken = count(links.iter().map(|link| link.from.len() as u64).sum(), "broken link");
    let advice = "Check firewalls, the MTU, and the peer addresses. `kv node list` shows each link.";
    Some(Finding::warning("links", format!("{broken}: {worst}"), advice))
}

fn corrupt_replicas(evidence: &Evidence<'_>) -> Option<Finding> {
    let failed_replicas = |node: &Node| {
        let replicas = evidence.answers.get(&node.node).copied().into_iter().flat_map(|answer| &answer.status.shards);
        replicas.filter(|replica| !replica.trouble.is_empty())
    };
    let (nodes, problem) =
        evidence.nodes_with(|node| failed_replicas(node).next().map(|it| shown(it.trouble.as_bytes())))?;
    let shards: BTreeSet<_> =
        evidence.layout.nodes.iter().flat_map(failed_replicas).map(|it| ShardId(it.shard)).collect();
    let what = format!("Corruption in {} on {nodes}: {problem}", shard_names(&Vec::from_iter(shards)));

    // A replica also leaves service if its leader is missing entries that it has committed. It is then probably the
    // only intact one.
    let is_quarantined = |node: &Node| failed_replicas(node).any(|it| it.role() == ReplicaRole::Quarantined);
    let advice = match evidence.nodes_with(|node| is_quarantined(node).then_some(())) {
        Some((nodes, ())) => format!(
            "Stop {nodes} and copy the data directory before any restart or replacement. If another node was started \
             from an older copy, or its disk ignores syncs, this may be the only copy of acknowledged writes. Then read \
             the node's log, and check its disk and memory."
        ),
        None => "Read the node's log, check its disk and memory, and restart it. A restart does not help if all \
                 replicas of a shard have lost their state. In that case, `kv restore` recovers its keys from a backup."
            .to_owned(),
    };
    Some(Finding::warning("replica-damaged", what, advice))
}

fn tolerance(Evidence { layout, .. }: &Evidence<'_>) -> Option<Finding> {
    let hosts = layout.nodes.iter().filter(|node| node.node == node.host && node.keeps_replicas()).count();
    let wanted = layout.replication.unwrap_or(3);
    let advice = match wanted.max(3).saturating_sub(hosts) {
        lacking @ 1.. => format!("Add {} with {}.", count(lacking as u64, "node"), layout.command_to_add_node()),
        _ if wanted < 3 => "`kv config set replication 3` adds replicas.".to_owned(),
        _ => "Don't stop any node until all replicas are available. `kv status` shows what they are waiting for."
            .to_owned(),
    };
    // Skip this warning if a shard is already unavailable: it would come too late.
    if layout.tolerance.node_failures == 0 && layout.shards.iter().all(|shard| layout.is_served(shard)) {
        return Some(Finding::warning(
            "no-failure-tolerated",
            "One more node failure can make shards unavailable".to_owned(),
            advice,
        ));
    }
    let missing = layout.tolerance.shards_missing_replicas;
    let what = format!("Too few live replicas in {missing} of {} shards, counting the meta shard", layout.shards.len());
    (missing > 0).then(|| Finding::warning("replicas-missing", what, advice))
}

fn zones(evidence: &Evidence<'_>) -> Option<Finding> {
    let shards = evidence.layout.crowded_shards();
    let what = format!("The loss of one zone would stop {}", shard_names(&shards));
    let advice = "Add nodes in another zone: three zones are needed. The cluster then spreads its replicas.";
    (!shards.is_empty()).then(|| Finding::warning("zones", what, advice))
}

fn stuck(evidence: &Evidence<'_>) -> Option<Finding> {
    let steps = evidence.layout.shards.iter().filter_map(Shard::step);
    let steps: Vec<_> = steps.filter(|step| matches!(step.reason, Reason::NoRoom | Reason::DisksFull { .. })).collect();
    let what = format!("A change is stuck; {}", sentences(&steps).first()?);
    let mut holders = evidence.layout.nodes.iter().filter(|node| node.replicas > 0);
    let alternative = holders.find_map(|node| match node.standing {
        Standing::Draining => Some(format!(", or run `kv node drain {} --cancel`", node.node)),
        Standing::Dead if !node.is_rejoining() => Some(format!(", or bring node {} back", node.node)),
        _ => None,
    });
    let advice = format!("Add a node or disk space{}.", alternative.unwrap_or_default());
    Some(Finding::warning("change-stuck", what, advice))
}
