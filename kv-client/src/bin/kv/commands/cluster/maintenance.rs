//! `upgrade` and `node can-stop`: the commands used during a rolling upgrade or restart.

use std::time::{Duration, Instant};

use clap::Subcommand;
use kv_client::{
    Client, NodeId,
    admin::{Layout, Node},
};
use serde_json::json;

use super::notes::shards_have;
use crate::{
    options::{Common, typed},
    output::{Format, Output, exit::Exit, progress::report},
};

/// How often `--wait` polls the cluster status.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Keep the new release's features and data formats disabled during an upgrade, so that upgraded nodes can be
    /// rolled back
    Hold,
    /// Finalize the upgrade; older versions can then no longer open the data, so rollback is impossible
    Finish,
}

/// Identifies a node on the command line, by id or by peer address.
#[derive(Clone, Debug)]
pub(crate) enum NodeSelector {
    Id(NodeId),
    /// The node's peer address. Unlike the id, the address stays the same when a node is replaced.
    Peer(String),
}

impl NodeSelector {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let text = kv_common::text::pasted::text(text);
        if text.contains(':') { Ok(Self::Peer(text)) } else { typed::node(&text).map(Self::Id) }
    }

    pub(super) fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        if text.contains(':') {
            text.split(',').map(Self::parse).collect()
        } else {
            Ok(typed::nodes(text)?.into_iter().map(Self::Id).collect())
        }
    }

    /// Resolves the selector to a node id. A peer address can match several nodes, because a replacement node briefly
    /// shares the address of the node it replaces. In that case, only the nodes for which `counts` returns true are
    /// considered.
    pub(super) fn find(&self, layout: &Layout, counts: impl Fn(&Node) -> bool) -> Result<NodeId, Exit> {
        let address = match self {
            Self::Id(node) => return Ok(*node),
            Self::Peer(address) => address,
        };
        let mut found: Vec<_> = layout.nodes.iter().filter(|node| node.peer_address == *address).collect();
        if found.len() > 1 {
            found.retain(|node| counts(node));
        }
        match found[..] {
            [node] => Ok(node.node),
            [] => Err(Exit::Usage(format!("no node has the address {address:?} for peers; see `kv node list`"))),
            _ => Err(Exit::Usage(format!("several nodes have the address {address:?}; name one by its number"))),
        }
    }
}

pub(crate) async fn upgrade(common: &Common, command: UpgradeCommand, output: &Output) -> Result<(), Exit> {
    let admin = common.connect().await?.admin();
    let (changed, sentence) = match command {
        UpgradeCommand::Hold => (admin.hold_upgrade().await, "the level stays where it is until `kv upgrade finish`"),
        UpgradeCommand::Finish => {
            (admin.finish_upgrade().await, "the level rises within a minute, if all nodes answer")
        }
    };
    changed.map_err(Exit::Admin)?;
    report(sentence, true, output)
}

/// Checks whether every shard keeps an up-to-date quorum without the given node, polling for up to `wait`. Open
/// snapshots only cause a warning, since otherwise any reader could block a restart for hours.
pub(super) async fn can_stop(
    client: &Client,
    named: &NodeSelector,
    wait: Duration,
    output: &Output,
) -> Result<(), Exit> {
    let began = Instant::now();
    loop {
        let detail = client.detailed_status().await?;
        let node = named.find(&detail.layout, |node| node.standing.takes_replicas())?;
        if detail.layout.node(node).is_none() {
            return Err(Exit::Usage(format!("the cluster has no node {node}; see `kv node list`")));
        }
        let needing = detail.shards_that_need(node);
        if !needing.is_empty() && began.elapsed() + POLL_INTERVAL <= wait {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        // All nodes of a host stop together, and they mostly hold parts of the same snapshots, so take the maximum
        // rather than the sum.
        let stopping = detail.layout.members_of(detail.layout.host_of(node));
        let snapshots = stopping.iter().filter_map(|member| detail.nodes.get(member)?.snapshots).max();
        if let Some(count @ 1..) = snapshots {
            let noun = if count == 1 { "snapshot" } else { "snapshots" };
            eprintln!(
                "kv: stopping node {node} ends {count} open {noun}; an export or scan that reads one fails, and must \
                 start again"
            );
        }

        let ids: Vec<_> = needing.iter().map(|shard| shard.0).collect();
        match output.format {
            Format::Json => output.line(
                json!({ "node": node.0, "can_stop": ids.is_empty(), "needed_by": ids, "ends_snapshots": snapshots }),
            )?,
            _ if ids.is_empty() => output.line(format!("node {node} can stop"))?,
            _ => {}
        }
        if stopping.iter().any(|member| detail.layout.node(*member).is_some_and(|member| member.lacks_files)) {
            return Err(Exit::Failure(format!(
                "node {node} is missing data files, and would not be able to restart; see `kv doctor`"
            )));
        }
        return shards_have(&detail.layout, |shard| needing.contains(&shard.shard)).map_or(Ok(()), |shards| {
            Err(Exit::Failure(format!("without node {node}, {shards} no majority that has caught up; see `kv status`")))
        });
    }
}
