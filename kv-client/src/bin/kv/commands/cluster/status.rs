//! `status`: shows nodes, shards, leaders, terms and lag.

use std::time::{Duration, Instant};

use kv_client::{
    ClusterDetail, NodeDetail, NodeId, NodeStatus, ReplicaStatus, Role, ShardStatus,
    admin::{Layout, Node, Reason, Shard, Standing},
};
use kv_core::level::Level;
use serde_json::{Value, json};

use super::notes::{META, in_progress_text, nodes_with_verb, notes, shards_have, tolerance, version};
use crate::{
    options::{Common, typed},
    output::{Format, Output, bytes, exit::Exit, progress::Display, table},
};

/// Arguments of `kv status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Wait up to this long until every shard has a leader, all required nodes are ready and caught up, and no restore
    /// is in progress
    #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
    pub(crate) wait: Option<Duration>,
    /// Also wait until rebalancing and splits have finished, and shards are led by their preferred leaders
    #[arg(long, requires = "wait")]
    pub(crate) settled: bool,
}

/// How often `--wait` polls the cluster status.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the cluster status. With `--wait`, first waits until every shard has a leader, all nodes have caught up and
/// no restore is blocking clients, or until the timeout expires.
pub(crate) async fn run(common: &Common, args: Status, output: &Output) -> Result<(), Exit> {
    let mut display = args.wait.map(|_| Display::new("waiting"));
    let detail = poll(common, &args, display.as_mut()).await;
    display.iter().for_each(Display::clear);
    let detail = detail?;

    let status = &detail.status;
    match output.format {
        Format::Json => output.line(as_json(&detail))?,
        Format::Table | Format::Raw => output.line(as_table(&detail))?,
    }

    let leaderless: Vec<_> = status.shards.iter().filter(|shard| shard.leader.is_none()).map(shard_name).collect();
    if !leaderless.is_empty() {
        let message = format!("no leader: shard {}; a majority of its replicas must run", leaderless.join(", "));
        return Err(Exit::NotReady { message, waited: args.wait.is_some() });
    }

    if let Some(wait) = args.wait
        && let Some(awaited) = unmet_conditions(&detail, args.settled)
    {
        let problem = match (status.is_whole(), detail.is_caught_up()) {
            _ if detail.layout.restoring.is_some() => "the cluster was still closed",
            (_, true) => "the cluster had not settled",
            (false, false) => "not every node was ready",
            (true, false) => "not every node had caught up",
        };
        let message = format!("{problem} after {}: {awaited}", humantime::format_duration(wait));
        return Err(Exit::NotReady { message, waited: true });
    }
    Ok(())
}

/// Polls the cluster status until all `--wait` conditions are met or the timeout expires, and returns the last status.
async fn poll(common: &Common, args: &Status, mut display: Option<&mut Display>) -> Result<ClusterDetail, Exit> {
    let began = Instant::now();
    let wait = args.wait.unwrap_or_default();
    let mut show_progress = |percent, awaited| {
        if let Some(display) = &mut display {
            display.show_wait(percent, awaited);
        }
    };

    let mut connecting = std::pin::pin!(common.builder().deadline(wait.max(common.timeout)).connect());
    let client = loop {
        match tokio::time::timeout(POLL_INTERVAL, &mut connecting).await {
            Ok(client) => break client?,
            Err(_) => show_progress(0, format!("no node at {} is serving yet", common.endpoints)),
        }
    };

    let mut most = 1;
    loop {
        let detail = client.detailed_status().await?;
        let awaited = unmet_conditions(&detail, args.settled).filter(|_| began.elapsed() + POLL_INTERVAL <= wait);
        let Some(awaited) = awaited else { return Ok(detail) };

        // Progress is relative to the highest number of remaining steps seen so far, and stays below 100 % while any
        // condition is unmet.
        let left = steps_left(&detail, args.settled);
        most = most.max(left);
        show_progress((100 * (most - left) / most).min(99), awaited);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the conditions that `kv status --wait` is still waiting for, or returns `None` if all are met.
fn unmet_conditions(detail: &ClusterDetail, settled: bool) -> Option<String> {
    let layout = &detail.layout;
    if let Some(closed) = restore_notice(layout) {
        return Some(closed);
    }
    if detail.is_caught_up() {
        return unjoined(detail).or_else(|| unsettled(layout)).filter(|_| settled);
    }

    let nodes = |ready: Option<bool>| {
        let matching =
            layout.nodes.iter().filter(move |node| node.report.as_ref().ok().map(|report| report.ready) == ready);
        matching.map(|node| node.node).filter(|node| !layout.can_spare(*node))
    };
    let is_behind = |node: &NodeId| detail.nodes.get(node).is_some_and(|node| node.caught_up == Some(false));
    let is_leaving = |node: &NodeId| member_state(layout, *node).is_some_and(|standing| !standing.takes_replicas());

    let parts = [
        nodes_with_verb(nodes(None), "does not answer", "do not answer"),
        nodes_with_verb(nodes(None).filter(is_leaving), "still has", "still have")
            .map(|nodes| format!("{nodes} replicas of shards that would stop if another node stopped")),
        nodes_with_verb(nodes(Some(false)), "is not ready", "are not ready"),
        nodes_with_verb(nodes(Some(true)).filter(is_behind), "is catching up", "are catching up"),
        shards_have(layout, |shard| shard.leader.is_none()).map(|shards| format!("{shards} no leader")),
    ];
    let links = layout.broken_links.iter().map(ToString::to_string);
    Some(parts.into_iter().flatten().chain(links).chain(layout.sentences()).collect::<Vec<_>>().join("; "))
}

/// Describes the server processes in which some nodes have not joined the cluster yet, or returns `None` if there are
/// none.
fn unjoined(detail: &ClusterDetail) -> Option<String> {
    let layout = &detail.layout;
    let hosts = detail
        .nodes
        .iter()
        .filter(|(id, node)| layout.host_of(**id) == **id && node.host_members > Some(layout.members_of(**id).len()));
    nodes_with_verb(hosts.map(|(id, _)| *id), "runs", "run")
        .map(|hosts| format!("{hosts} members that have not joined yet"))
}

/// Describes the cluster changes that `kv status --wait --settled` is still waiting for, or returns `None` if there are
/// none.
fn unsettled(layout: &Layout) -> Option<String> {
    // In a single-host cluster, nodes stay in the filling state until other hosts join. Such a cluster counts as
    // settled once its shards are split and spread about evenly across the host's nodes.
    let mut active_nodes = layout.nodes.iter().filter(|node| node.standing.takes_replicas());
    let shards = layout.shards.len().saturating_sub(1);
    let has_split =
        layout.awaits_acceptance || layout.outlook.as_ref().is_none_or(|outlook| shards as u64 >= outlook.shards_min);
    let share = shards / active_nodes.clone().count().max(1);
    let is_filled = layout.hosts().len() <= 1 && has_split && active_nodes.all(|node| node.replicas >= share);
    let is_changing = |standing| standing == Standing::Leaving || (standing == Standing::Filling && !is_filled);
    // If no other node can take a dead node's replica, the replica stays where it is, which counts as settled. Drains
    // and removals were requested by an operator, so keep waiting for those.
    let is_stable = |shard: &Shard| {
        let drains = shard.nodes().into_iter().any(|node| member_state(layout, node) == Some(Standing::Draining));
        shard.reason.as_ref().is_none_or(|reason| *reason == Reason::NoRoom && !drains)
    };
    if !layout.shards.iter().all(is_stable) || layout.nodes.iter().any(|node| is_changing(node.standing)) {
        return Some([layout.sentences(), notes(layout)].concat().join("; "));
    }

    if layout.is_level_rising() {
        return Some(format!("the cluster is about to rise to level {}", Level::NEWEST));
    }
    if layout.is_placing_leaders() {
        return Some("the preferred leaders are being placed".to_owned());
    }

    // A node that is slow or has a full disk transfers its leaderships away, so don't wait for it to lead.
    let can_lead = |node: &Node| node.standing.takes_replicas() && node.room_bytes != Some(0) && !node.is_slow;
    let awaits_leader = |shard: &Shard| {
        let preferred = shard.replicas.first().map(|replica| replica.node);
        shard.leader != preferred && preferred.and_then(|node| layout.node(node)).is_some_and(can_lead)
    };
    shards_have(layout, awaits_leader).map(|shards| format!("{shards} another leader, not the preferred one"))
}

/// Estimates the remaining work for the progress bar of `kv status --wait`. Counts the shards without a leader, and the
/// replicas that still have to be loaded or moved.
fn steps_left(detail: &ClusterDetail, settled: bool) -> usize {
    let shards = &detail.status.shards;
    let nodes = &detail.layout.nodes;
    let replicas = shards.iter().flat_map(|shard| &shard.replicas);
    let loading = replicas.clone().filter(|replica| replica.report.as_ref().is_none_or(|report| !report.verified));
    let active_nodes = nodes.iter().filter(|node| node.standing.takes_replicas());
    let total = replicas.count();
    let weights = active_nodes.map(|node| node.weight as usize).sum::<usize>().max(1);
    let to_move = nodes.iter().filter(|_| settled).map(|node| match node.standing {
        Standing::Active => 0,
        Standing::Filling => (total * node.weight as usize / weights).saturating_sub(node.replicas),
        _ => node.replicas,
    });
    shards.iter().filter(|shard| shard.leader.is_none()).count() + loading.count() + to_move.sum::<usize>()
}

fn as_table(detail: &ClusterDetail) -> String {
    let status = &detail.status;
    let nodes = status.nodes.iter().map(|node| node_row(detail, node)).collect();
    // List the meta shard last, because it holds no user keys.
    let (meta, shards): (Vec<_>, Vec<_>) = status.shards.iter().partition(|shard| shard.shard == META);
    let rows = shards.iter().chain(&meta).map(|shard| shard_row(shard)).collect();
    let hosts = detail.layout.hosts().len();
    let hosts = if hosts < detail.layout.nodes.len() { format!(" on {hosts} hosts") } else { String::new() };
    let gathered = if detail.layout.gathers_leaders() { "  leaders gathered" } else { "" };
    format!(
        "cluster {}  map {}  {} nodes{hosts}  {} shards{gathered}\n\n{}\n\n{}\n\n{}{}{}",
        status.cluster,
        status.map_version,
        status.nodes.len(),
        shards.len(),
        table(["NODE", "ADDRESS", "ZONE", "STATE", "LEADS", "UPTIME", "LOG", "DISK FREE", "VERSION"], nodes),
        table(["SHARD", "PREFERRED", "LEADER", "TERM", "COMMIT", "REPLICAS (node: entries behind)"], rows),
        tolerance(&detail.layout),
        backups(&detail.layout),
        in_progress_text(&detail.layout),
    )
}

/// Formats the status lines about the last backup and about any restore in progress.
fn backups(layout: &Layout) -> String {
    let last = layout.last_backup.map(|time| {
        let age = time.elapsed().map_or("which is in the future".to_owned(), |age| {
            format!("{} ago", humantime::format_duration(Duration::from_secs(age.as_secs())))
        });
        format!("\nthe last backup is of {}, {age}", humantime::format_rfc3339_seconds(time))
    });
    last.into_iter().chain(restore_notice(layout).map(|closed| format!("\n{closed}"))).collect()
}

/// Returns a message for the operator if the cluster is rejecting client requests because a backup is being restored.
fn restore_notice(layout: &Layout) -> Option<String> {
    let id = layout.restoring.as_ref()?;
    Some(format!(
        "no key is served until backup {id} is restored; if that was interrupted, run the same `kv restore` again, or `kv \
         restore --cancel`"
    ))
}

fn shard_name(shard: &ShardStatus) -> String {
    if shard.shard == META { "meta".to_owned() } else { shard.shard.to_string() }
}

fn shard_row(shard: &ShardStatus) -> [String; 6] {
    let node = |node: Option<NodeId>| node.map_or_else(|| "-".to_owned(), |node| node.to_string());
    let replicas: Vec<_> = shard.replicas.iter().map(replica_text).collect();
    let term = shard.term.to_string();
    let commit = shard.commit.to_string();
    [shard_name(shard), node(shard.owner), node(shard.leader), term, commit, replicas.join("  ")]
}

fn node_row(cluster: &ClusterDetail, node: &NodeStatus) -> [String; 9] {
    let leads = |shard: &&ShardStatus| shard.leader == Some(node.node);
    let shards = cluster.status.shards.iter().filter(leads);
    let (meta, shards): (Vec<_>, Vec<_>) = shards.partition(|shard| shard.shard == META);
    let leads = if meta.is_empty() { shards.len().to_string() } else { format!("{} + meta", shards.len()) };

    let id = node.node.to_string();
    let address = node.address.clone();
    let zone = node.zone.clone();
    let member = cluster.layout.node(node.node);
    let standing = member.filter(|member| member.standing != Standing::Active).map(Node::standing_label);
    let state = |state: &str| standing.map_or_else(|| s(state), |standing| format!("{state}, {standing}"));

    match &node.report {
        Err(reason) => {
            let contact = if member.is_some_and(Node::is_silent) { "down" } else { "no status" };
            [id, address, zone, state(&format!("{contact} ({reason})")), leads, s("-"), s("-"), s("-"), s("-")]
        }
        Ok(report) => {
            let detail = cluster.nodes.get(&node.node);
            let ready = match detail.and_then(|detail| detail.caught_up) {
                _ if member.is_some_and(|node| node.is_unreachable) => "unreachable",
                _ if !report.ready => "not ready",
                Some(false) => "catching up",
                _ if member.is_some_and(|node| node.is_stalled) => "stalled",
                _ if member.is_some_and(|node| node.is_slow) => "slow",
                _ => "ready",
            };

            let uptime = humantime::format_duration(Duration::from_secs(report.uptime.as_secs())).to_string();
            let log = bytes(report.log_bytes);
            let free = bytes(report.disk_free_bytes);
            let version = version(&report.version, detail.and_then(|detail| detail.commit.as_deref()));
            [id, address, zone, state(ready), leads, uptime, log, free, version]
        }
    }
}

fn member_state(layout: &Layout, node: NodeId) -> Option<Standing> {
    layout.node(node).map(|node| node.standing)
}

fn s(text: &str) -> String {
    text.to_owned()
}

fn replica_text(replica: &ReplicaStatus) -> String {
    let node = replica.node;
    let mut notes = Vec::new();
    let behind = match &replica.report {
        None => "?".to_owned(),
        Some(report) if !report.trouble.is_empty() => report.trouble.clone(),
        Some(report) => {
            notes.extend((!report.verified).then_some("loading"));
            report.lag.to_string()
        }
    };
    if let Some(followed) = &replica.followed {
        notes.extend((!followed.active).then_some("unreachable"));
        notes.extend(followed.snapshot.then_some("snapshot"));
    }
    match notes.is_empty() {
        true => format!("{node}: {behind}"),
        false => format!("{node}: {behind} ({})", notes.join(", ")),
    }
}

fn as_json(detail: &ClusterDetail) -> Value {
    let status = &detail.status;
    let nodes = status.nodes.iter().map(|node| {
        let mut object = node_json(node, detail.nodes.get(&node.node));
        object["standing"] = json!(member_state(&detail.layout, node.node).map(Standing::name));
        object["rejoining"] = json!(detail.layout.node(node.node).is_some_and(Node::is_rejoining));
        object["stalled"] = json!(detail.layout.node(node.node).is_some_and(|node| node.is_stalled));
        object["slow"] = json!(detail.layout.node(node.node).is_some_and(|node| node.is_slow));
        object
    });

    let shards: Vec<_> = status
        .shards
        .iter()
        .map(|shard| {
            json!({
                "shard": shard.shard.0,
                "owner": shard.owner.map(|node| node.0),
                "leader": shard.leader.map(|node| node.0),
                "term": shard.term,
                "commit": shard.commit,
                "under_way": detail.layout.shard(shard.shard).and_then(|shard| Some(shard.step()?.to_string())),
                "replicas": shard.replicas.iter().map(replica_json).collect::<Vec<_>>(),
            })
        })
        .collect();

    json!({
        "cluster": status.cluster.to_string(),
        "map_version": status.map_version.0,
        "last_backup": detail.layout.last_backup.map(|time| humantime::format_rfc3339_seconds(time).to_string()),
        "restoring": detail.layout.restoring,
        "leaders_gathered": detail.layout.gathers_leaders(),
        "whole": status.is_whole(),
        "caught_up": detail.is_caught_up(),
        "node_failures_tolerated": detail.layout.tolerance.node_failures,
        "zone_failures_tolerated": detail.layout.tolerance.zone_failures,
        "shards_missing_replicas": detail.layout.tolerance.shards_missing_replicas,
        "nodes": nodes.collect::<Vec<_>>(),
        "shards": shards,
        "notes": notes(&detail.layout),
    })
}

fn node_json(node: &NodeStatus, detail: Option<&NodeDetail>) -> Value {
    let mut object = json!({ "node": node.node.0, "address": node.address, "zone": node.zone });
    match &node.report {
        Err(reason) => object["error"] = json!(reason),
        Ok(report) => {
            object["version"] = json!(report.version);
            object["commit"] = json!(detail.and_then(|detail| detail.commit.as_deref()));
            object["ready"] = json!(report.ready);
            object["caught_up"] = json!(detail.and_then(|detail| detail.caught_up));
            object["uptime_seconds"] = json!(report.uptime.as_secs());
            object["log_bytes"] = json!(report.log_bytes);
            object["disk_free_bytes"] = json!(report.disk_free_bytes);
            object["requests_outstanding"] = json!(report.requests_outstanding);
            object["log_syncs"] = json!(report.log_syncs);
            object["log_written_bytes"] = json!(report.log_written_bytes);
            if let Some(process) = &report.process {
                object["process"] = json!({
                    "id": process.process,
                    "cpu_seconds": process.cpu.as_secs_f64(),
                    "resident_bytes": process.resident_bytes,
                    "voluntary_switches": process.voluntary_switches,
                });
            }
        }
    }
    object
}

fn replica_json(replica: &ReplicaStatus) -> Value {
    let mut object = json!({ "node": replica.node.0 });
    if let Some(report) = &replica.report {
        let role = match report.role {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Learner => "learner",
            Role::Candidate => "candidate",
            Role::Quarantined => "quarantined",
            _ => "unknown",
        };
        object["role"] = json!(role);
        object["applied"] = json!(report.applied);
        object["lag"] = json!(report.lag);
        object["revision"] = json!(report.revision.0);
        object["verified"] = json!(report.verified);
        if !report.trouble.is_empty() {
            object["trouble"] = json!(report.trouble);
        }
    }

    if let Some(followed) = &replica.followed {
        object["matched"] = json!(followed.matched);
        object["active"] = json!(followed.active);
        object["snapshot"] = json!(followed.snapshot);
    }
    object
}
