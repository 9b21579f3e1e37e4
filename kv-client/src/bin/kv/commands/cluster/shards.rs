//! `shard`: lists and splits shards, moves replicas and transfers leadership.

use std::time::Duration;

use clap::Subcommand;
use kv_client::{
    NodeId, ShardId,
    admin::{Layout, Shard, format::shard_names},
};
use serde_json::{Value, json};

use super::notes::{META, notes, paragraph};
use crate::{
    options::{Common, typed},
    output::{
        Format, Output, bytes,
        exit::Exit,
        progress::{OperationMessages, report, submit},
        table,
    },
};

/// The subcommands of `shard`.
#[derive(Debug, Subcommand)]
pub(crate) enum ShardCommand {
    /// List all shards with their hash range, size, leader, replicas and changes in progress
    List,
    /// Move a replica from one node to another
    Move {
        /// The shard id, such as 7
        #[arg(value_parser = typed::shard)]
        shard: ShardId,
        /// The node that currently holds the replica
        #[arg(long, value_name = "NODE", value_parser = typed::node)]
        from: NodeId,
        /// The node to move the replica to
        #[arg(long, value_name = "NODE", value_parser = typed::node)]
        to: NodeId,
        /// Wait up to this long, such as 10m, until the replica has moved
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
    },
    /// Split a shard in two, without interrupting reads and writes
    Split {
        /// The shard id, such as 7
        #[arg(value_parser = typed::shard)]
        shard: ShardId,
        /// Split the shard again even if it was the last shard to be split; without this flag, such a command is
        /// treated as a retry and does nothing
        #[arg(long)]
        again: bool,
        /// Split the shard only if it has never been split, so that a script can safely be rerun
        #[arg(long, conflicts_with = "again")]
        once: bool,
        /// Wait up to this long, such as 10m, until the split is complete
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
    },
    /// Transfer a shard's leadership to another node that holds a replica
    Transfer {
        /// The shard id, such as 7
        #[arg(value_parser = typed::shard)]
        shard: ShardId,
        /// The node that should become the leader
        #[arg(long, value_name = "NODE", value_parser = typed::node)]
        to: NodeId,
        /// Wait up to this long, such as 30s, until the node is the leader
        #[arg(long, value_name = "DURATION", value_parser = typed::duration)]
        wait: Option<Duration>,
    },
}

/// Runs a `kv shard` subcommand.
pub(crate) async fn run(common: &Common, command: ShardCommand, output: &Output) -> Result<(), Exit> {
    let admin = common.connect().await?.admin();
    let status_command = "kv shard list";

    match command {
        ShardCommand::List => {
            let layout = admin.layout().await?;
            output.line(match output.format {
                Format::Json => as_json(&layout).to_string(),
                Format::Table | Format::Raw => as_table(&layout),
            })
        }
        ShardCommand::Move { shard, from, to, wait } => {
            let layout = admin.layout().await?;
            if let Some(known) = layout.shard(shard).filter(|known| known.plan.is_none())
                && !known.nodes().contains(&from)
                && known.nodes().contains(&to)
            {
                let name = shard_names(&[shard]);
                let message = format!("nothing to move: node {to} has a replica of {name}, and node {from} has none");
                return report(&message, true, output);
            }

            let before = layout.shard(shard).map_or_default(Shard::planned_nodes);
            let after: Vec<_> = before.iter().map(|node| if *node == from { to } else { *node }).collect();
            if !before.contains(&to) && layout.crowding(&after) > layout.crowding(&before) {
                eprintln!("this puts more replicas into one zone; the cluster will spread them again");
            }

            let replica = format!("the replica of {}", shard_names(&[shard]));
            let begun = format!("{replica} moves from node {from} to node {to}");
            let done = format!("{replica} is on node {to}");
            submit(admin.move_replica(shard, from, to), wait, OperationMessages { begun, done, status_command }, output)
                .await
        }
        ShardCommand::Split { shard, again, once, wait } => {
            let name = shard_names(&[shard]);
            let layout = admin.layout().await?;
            let is_over = layout.shard(shard).is_some_and(|known| known.splits_into.is_none());
            let is_last = |half: &ShardId| layout.shards.last().is_some_and(|last| last.shard == *half);
            if let Some(half) = layout.split_off(shard).filter(|half| is_over && !again && (once || is_last(half))) {
                let message = format!(
                    "{name} is already split, and shard {half} has its upper half; --again splits it once more"
                );
                return report(&message, true, output);
            }

            let begun = format!("{name} is being split");
            let done = format!("{name} is split in two");
            submit(admin.split(shard), wait, OperationMessages { begun, done, status_command }, output).await
        }
        ShardCommand::Transfer { shard, to, wait } => {
            let name = shard_names(&[shard]);
            let begun = format!("node {to} will lead {name}");
            let done = format!("node {to} leads {name}");
            let transfer = admin.transfer_leadership(shard, to);
            submit(transfer, wait, OperationMessages { begun, done, status_command }, output).await
        }
    }
}

fn as_table(layout: &Layout) -> String {
    // List the meta shard last, because it holds no user keys.
    let (meta, shards): (Vec<_>, Vec<_>) = layout.shards.iter().partition(|shard| shard.shard == META);
    let rows = shards.iter().chain(&meta).map(|shard| row(shard)).collect();
    table(["SHARD", "ARC", "EPOCH", "DATA", "LEADER", "REPLICAS ON", "TO BE ON", "UNDER WAY"], rows)
        + &paragraph(&notes(layout))
}

fn row(shard: &Shard) -> [String; 8] {
    let nodes = |nodes: Vec<NodeId>| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ");
    [
        if shard.shard == META { "meta".to_owned() } else { shard.shard.to_string() },
        shard.arc.as_ref().map_or_else(|| "-".to_owned(), |arc| format!("{:016x}-{:016x}", arc.start(), arc.end())),
        shard.epoch.to_string(),
        shard.data_bytes.map_or_else(|| "-".to_owned(), bytes),
        shard.leader.map_or_else(|| "-".to_owned(), |leader| leader.to_string()),
        nodes(shard.nodes()),
        shard.plan.as_ref().map_or_default(|_| nodes(shard.planned_nodes())),
        shard.reason.as_ref().map_or_default(ToString::to_string),
    ]
}

fn as_json(layout: &Layout) -> Value {
    let ids = |nodes: Vec<NodeId>| nodes.iter().map(|node| node.0).collect::<Vec<_>>();
    let shards = layout.shards.iter().map(|shard| {
        json!({
            "shard": shard.shard.0,
            "arc": shard.arc.as_ref().map(|arc| json!({ "first": arc.start(), "last": arc.end() })),
            "epoch": shard.epoch.0,
            "data_bytes": shard.data_bytes,
            "leader": shard.leader.map(|leader| leader.0),
            "nodes": ids(shard.nodes()),
            "planned_nodes": shard.plan.as_ref().map(|_| ids(shard.planned_nodes())),
            "splits_into": shard.splits_into.map(|into| into.0),
            "under_way": shard.reason.as_ref().map(ToString::to_string),
        })
    });
    json!({ "map_version": layout.map_version.0, "shards": shards.collect::<Vec<_>>() })
}
