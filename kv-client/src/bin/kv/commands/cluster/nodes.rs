//! `node`: lists, invites, drains and removes the cluster's nodes.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Subcommand;
use kv_client::{
    NodeId,
    admin::{Admin, Forecast, Layout, Node, Standing},
};
use serde_json::{Value, json};

use super::{
    maintenance::{NodeSelector, can_stop},
    notes::{differs_from_host, in_progress_text, lost_quorums, nodes_with_verb, notes, version},
};
use crate::{
    input,
    options::{Common, typed},
    output::{
        Format, Output, bytes,
        exit::Exit,
        progress::{OperationMessages, report, submit},
        table,
    },
};

/// The subcommands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List all nodes with their addresses, state, replicas, data size, log size, free space and version
    List {
        /// Show the automatic changes that the cluster plans: node replacements and shard splits
        #[arg(long)]
        plan: bool,
        /// Approve the planned node replacements and shard splits, if the cluster is waiting for approval
        #[arg(long, requires = "plan")]
        accept: bool,
        /// Show one row per node, instead of one combined row for all nodes of a server process
        #[arg(long, conflicts_with = "plan")]
        members: bool,
    },
    /// Allow new nodes from the given host to join the cluster during the next hour (for clusters that use TLS)
    Invite {
        /// The host name or IP address in the new node's --peer option
        #[arg(required_unless_present = "standing")]
        host: Option<String>,
        /// Create a standing invitation, which lets nodes from HOST join until it is cancelled. HOST may contain one
        /// wildcard, as in '*.kv.example'. Without HOST, list the standing invitations
        #[arg(long)]
        standing: bool,
        /// Cancel a standing invitation
        #[arg(long, requires_all = ["standing", "host"])]
        cancel: bool,
    },
    /// Check whether a node can be stopped safely. Exits with 0 if every shard keeps an up-to-date quorum without the
    /// node, and with 1 if not
    CanStop {
        /// The node's id, such as 2, or its peer address
        #[arg(env = "KV_PEER", value_parser = NodeSelector::parse)]
        node: NodeSelector,
        /// Wait up to this long, such as 2m, until the node can stop
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
    },
    /// Move all replicas and leaders off a node; the node remains a cluster member
    Drain {
        /// The id of the node to drain, such as 2 or n2
        #[arg(value_parser = typed::node)]
        node: NodeId,
        /// Wait up to this long, such as 10m, until the node holds no replicas
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
        /// Cancel the drain, so that the node accepts replicas again
        #[arg(long)]
        cancel: bool,
    },
    /// Decommission nodes, alive or dead; their replicas are rebuilt on other nodes first
    Remove {
        /// The nodes to remove, by id (such as 2 3) or by peer address
        #[arg(required = true, value_name = "NODE", value_parser = NodeSelector::parse_list)]
        nodes: Vec<Vec<NodeSelector>>,
        /// Do not ask for confirmation if shards will be left with fewer replicas
        #[arg(short, long)]
        yes: bool,
        /// Cancel the removal; the nodes keep their remaining replicas and accept new ones again
        #[arg(long)]
        cancel: bool,
        /// Wait up to this long, such as 1h30m, until the nodes are removed
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
    },
}

/// Runs a `kv node` subcommand.
pub(crate) async fn run(common: &Common, command: NodeCommand, output: &Output) -> Result<(), Exit> {
    let client = common.connect().await?;
    let admin = client.admin();
    match command {
        NodeCommand::List { plan: true, accept, .. } => plan(&admin, accept, output).await,
        NodeCommand::List { members, .. } => {
            let layout = admin.layout().await?;
            output.line(match output.format {
                Format::Json => as_json(&layout).to_string(),
                Format::Table | Format::Raw => as_table(&layout, members),
            })
        }

        NodeCommand::Invite { host: Some(host), standing: false, .. } => invite(&admin, &host, output).await,
        NodeCommand::Invite { host, cancel, .. } => invite_standing(&admin, host.as_deref(), cancel, output).await,
        NodeCommand::CanStop { node, wait } => can_stop(&client, &node, wait.unwrap_or_default(), output).await,

        NodeCommand::Drain { node, wait, cancel: false } => {
            let begun = format!("node {node} is being drained");
            let done = format!("node {node} holds no replica any more");
            submit(admin.drain(node), wait, messages(begun, done), output).await
        }
        NodeCommand::Drain { node, wait, cancel: true } => {
            let done = format!("node {node} takes replicas again");
            submit(admin.cancel_drain(node), wait, messages(done.clone(), done), output).await
        }
        NodeCommand::Remove { nodes, yes, cancel, wait } => {
            let layout = admin.layout().await?;
            let nodes =
                nodes.iter().flatten().map(|named| named.find(&layout, |_| true)).collect::<Result<Vec<_>, _>>()?;
            if cancel {
                cancel_removal(&admin, &nodes, wait, output).await
            } else {
                remove(&admin, nodes, yes, wait, output).await
            }
        }
    }
}

/// Returns the messages for an operation whose progress `kv node list` shows.
fn messages(begun: String, done: String) -> OperationMessages {
    OperationMessages { begun, done, status_command: "kv node list" }
}

/// Cancels the removal of the given nodes. Nodes that are not being removed, such as drained or dead ones, are left
/// unchanged.
async fn cancel_removal(admin: &Admin, nodes: &[NodeId], wait: Option<Duration>, output: &Output) -> Result<(), Exit> {
    let layout = admin.layout().await?;
    let (members, non_members): (Vec<NodeId>, Vec<NodeId>) =
        nodes.iter().partition(|node| layout.node(**node).is_some());
    let is_leaving = |node: &NodeId| layout.node(*node).is_some_and(|node| node.standing == Standing::Leaving);
    let leaving: Vec<_> = members.iter().copied().filter(is_leaving).collect();

    // Cancel all removals before waiting for any of them. Unknown node ids go last, so that the cluster's error for
    // them doesn't prevent the other cancellations.
    for node in leaving.iter().chain(&non_members) {
        admin.cancel_drain(*node).await.map_err(Exit::Admin)?;
    }

    let Some(nodes_stay) = nodes_with_verb(leaving.iter().copied(), "stays, and takes", "stay, and take") else {
        let nodes_are = nodes_with_verb(members.into_iter(), "is", "are").unwrap_or_default();
        return report(&format!("nothing to cancel: {nodes_are} not being removed"), true, output);
    };
    let done = format!("{nodes_stay} replicas again");
    match leaving.last().filter(|_| wait.is_some()) {
        // Waiting for the last node is enough, because the cluster only marks nodes as having their share once no
        // replica is moving.
        Some(last) => submit(admin.cancel_drain(*last), wait, messages(done.clone(), done), output).await,
        None => report(&done, true, output),
    }
}

async fn invite(admin: &Admin, host: &str, output: &Output) -> Result<(), Exit> {
    let invitation = admin.invite(host).await.map_err(Exit::Admin)?;
    for (node, error) in &invitation.missed {
        eprintln!("node {node} has not confirmed the invitation: {error}");
    }
    let ids: Vec<_> = invitation.through.iter().map(|node| node.0).collect();
    let nodes_let = nodes_with_verb(invitation.through.iter().copied(), "lets", "let").unwrap_or_default();
    output.line(match output.format {
        Format::Json => json!({ "host": host, "through": ids }).to_string(),
        Format::Table | Format::Raw => format!("{nodes_let} {host} join within an hour"),
    })
}

async fn invite_standing(admin: &Admin, pattern: Option<&str>, cancel: bool, output: &Output) -> Result<(), Exit> {
    let patterns = match pattern {
        Some(pattern) if cancel => admin.withdraw_standing(pattern).await,
        Some(pattern) => admin.invite_standing(pattern).await,
        None => admin.standing_invitations().await,
    };
    let patterns = patterns.map_err(Exit::Admin)?;
    output.line(match output.format {
        Format::Json => json!({ "standing": patterns }).to_string(),
        _ if patterns.is_empty() => "there is no standing invitation".to_owned(),
        _ => format!("nodes may join on {}", patterns.join(", ")),
    })
}

async fn plan(admin: &Admin, accept: bool, output: &Output) -> Result<(), Exit> {
    let layout = admin.layout().await?;
    let Some(plan) = layout.plan() else {
        let cause = "there is no plan: the meta shard has no leader, or not all nodes are upgraded";
        return Err(Exit::Failure(format!("{cause}{}", in_progress_text(&layout))));
    };
    if accept {
        admin.accept_plan().await.map_err(Exit::Admin)?;
    }
    let is_accepted = accept || !layout.awaits_acceptance;
    output.line(match output.format {
        Format::Json => json!({ "plan": plan, "accepted": is_accepted }).to_string(),
        _ if is_accepted => format!("{}\n\nthe cluster does this automatically", plan.join("\n")),
        _ => format!("{}\n\nnone of this happens before `kv node list --plan --accept`", plan.join("\n")),
    })
}

async fn remove(
    admin: &Admin,
    nodes: Vec<NodeId>,
    yes: bool,
    wait: Option<Duration>,
    output: &Output,
) -> Result<(), Exit> {
    let mut removal = admin.remove(nodes);
    let forecast = removal.forecast().await.map_err(Exit::Admin)?;
    if forecast.removed.is_empty() {
        return report("removed already", true, output);
    }

    eprintln!("{forecast}");
    if let Some(lost) = lost_quorums(&admin.layout().await?) {
        eprintln!("{lost}");
    }

    if forecast.weakened().next().is_some() {
        if !yes {
            confirm_fewer_replicas(&forecast)?;
        }
        removal = removal.allow_fewer_replicas();
    }

    let nodes_are = nodes_with_verb(forecast.removed.iter().copied(), "is", "are").unwrap_or_default();
    let begun = format!("{nodes_are} being removed");
    let done = format!("{nodes_are} removed");
    submit(removal, wait, messages(begun, done), output).await
}

/// Asks the user to confirm a node removal that reduces the fault tolerance of some shards. Fails if the user declines,
/// or if there is no terminal.
fn confirm_fewer_replicas(forecast: &Forecast) -> Result<(), Exit> {
    if !io::stdin().is_terminal() {
        return Err(Exit::Usage(
            "nothing was changed: add a node first, or accept fewer replicas with --yes".to_owned(),
        ));
    }
    let them = if forecast.removed.len() == 1 { "it" } else { "them" };
    let silent = nodes_with_verb(forecast.silent.iter().copied(), "is", "are");
    let although = silent.map_or_else(|| " anyway".to_owned(), |silent| format!(" although {silent} down"));
    input::confirm(&format!("Remove {them}{although}?"), "nothing was changed")
}

fn as_table(layout: &Layout, by_member: bool) -> String {
    let header = [
        "NODE",
        "CLIENTS",
        "PEERS",
        "ZONE",
        "WEIGHT",
        "STATE",
        "REPLICAS",
        "LEADS",
        "DATA",
        "LOG",
        "DISK FREE",
        "VERSION",
    ];

    let name = |node: &Node| match &layout.members_of(node.node)[1..] {
        _ if node.host != node.node => format!("{} on {}", node.node, node.host),
        further if by_member || further.is_empty() => node.node.to_string(),
        further => format!("{} +{}", node.node, Vec::from_iter(further.iter().map(NodeId::to_string)).join(",")),
    };
    let mut nodes = if by_member { layout.nodes.clone() } else { layout.hosts() };
    nodes.sort_by_key(|node| node.host);
    let meta_leader = layout.shards.iter().find(|shard| shard.arc.is_none()).and_then(|meta| meta.leader);
    let meta_leader = meta_leader.map(|leader| if by_member { leader } else { layout.host_of(leader) });
    let rows = nodes.iter().map(|node| row(name(node), node, meta_leader == Some(node.node)));
    let mut text = table(header, rows.collect());

    for node in layout.nodes.iter().filter(|node| node.node == node.host || differs_from_host(layout, node)) {
        if let Err(reason) = &node.report {
            let leader_contact = match node.is_heard {
                Some(true) => "; other nodes can reach it",
                Some(false) => "; other nodes can't reach it either",
                None => "",
            };
            text += &format!("\n\nnode {} does not answer: {reason}{leader_contact}", node.node);
        }
    }

    text + &in_progress_text(layout)
}

fn row(name: String, node: &Node, leads_meta: bool) -> [String; 12] {
    let member_state = (node.standing != Standing::Active).then(|| node.standing_label());
    let contact = match &node.report {
        Err(_) if node.is_silent() => "down",
        Err(_) => "no status",
        Ok(_) if node.is_unreachable => "unreachable",
        Ok(report) if report.ready => "ready",
        Ok(_) => "not ready",
    };
    let state = member_state.map_or_else(|| contact.to_owned(), |member_state| format!("{contact}, {member_state}"));

    let report = node.report.as_ref().ok();
    let of = |field: Option<String>| field.unwrap_or_else(|| "-".to_owned());
    [
        name,
        node.client_address.clone(),
        node.peer_address.clone(),
        node.zone.clone(),
        node.weight.to_string(),
        state,
        node.replicas.to_string(),
        if leads_meta { format!("{} + meta", node.leads.saturating_sub(1)) } else { node.leads.to_string() },
        of(node.data_bytes.map(bytes)),
        of(report.map(|report| bytes(report.log_bytes))),
        of(report.map(|report| bytes(report.disk_free_bytes))),
        of(report.map(|report| version(&report.version, node.commit.as_deref()))),
    ]
}

fn as_json(layout: &Layout) -> Value {
    let nodes = layout.nodes.iter().map(|node| {
        let mut object = json!({
            "node": node.node.0,
            "host": node.host.0,
            "client_address": node.client_address,
            "peer_address": node.peer_address,
            "asked_at": node.asked_at,
            "zone": node.zone,
            "weight": node.weight,
            "standing": node.standing.name(),
            "rejoining": node.is_rejoining(),
            "replicas": node.replicas,
            "leads": node.leads,
            "data_bytes": node.data_bytes,
            "room_bytes": node.room_bytes,
            "silent_minutes": layout.outlook.as_ref().and_then(|outlook| outlook.silent.get(&node.node)),
            "heard_by_others": node.is_heard,
            "unreachable": node.is_unreachable,
            "unready_reason": node.unready_reason,
        });
        match &node.report {
            Err(reason) => object["error"] = json!(reason),
            Ok(report) => {
                object["ready"] = json!(report.ready);
                object["version"] = json!(report.version);
                object["commit"] = json!(node.commit);
                object["log_bytes"] = json!(report.log_bytes);
                object["disk_free_bytes"] = json!(report.disk_free_bytes);
            }
        }
        object
    });

    let links = layout.broken_links.iter().map(|link| {
        let from: Vec<_> = link.from.iter().map(|node| node.0).collect();
        json!({ "from": from, "to": link.to.0, "address": link.address, "reason": link.reason })
    });

    json!({
        "broken_links": links.collect::<Vec<_>>(),
        "map_version": layout.map_version.0,
        "level": layout.level,
        "level_held": layout.is_level_held,
        "awaits_acceptance": layout.awaits_acceptance,
        "nodes": nodes.collect::<Vec<_>>(),
        "removed": layout.removed.iter().map(|node| node.0).collect::<Vec<_>>(),
        "under_way": layout.sentences(),
        "notes": notes(layout),
    })
}
