//! Groups the nodes of a layout by the host that they run on.

use std::collections::BTreeMap;

use kv_core::types::NodeId;

use super::layout::{Layout, Node, Standing};

impl Layout {
    /// Returns one aggregated `Node` per host (a server process, which may run several nodes), sorted by id. Each has
    /// the id of the host's first node, the summed counts of all its nodes, and the worst of their health indicators.
    /// The nodes share a disk, so the smallest reported free space is used.
    #[must_use]
    pub fn hosts(&self) -> Vec<Node> {
        let mut hosts = BTreeMap::<NodeId, Node>::new();
        for node in &self.nodes {
            hosts.entry(node.host).and_modify(|host| host.add(node)).or_insert_with(|| node.clone());
        }
        hosts.into_values().collect()
    }

    /// Returns the nodes that `id` refers to. A server process may run several nodes, and the id of its first node
    /// stands for all of them. Any other id refers to just that node.
    #[must_use]
    pub fn members_of(&self, id: NodeId) -> Vec<NodeId> {
        self.nodes.iter().filter(|node| node.node == id || node.host == id).map(|node| node.node).collect()
    }

    /// Returns the id of the host (the server process) that runs `node`. A host has the same id as its first node.
    #[must_use]
    pub fn host_of(&self, node: NodeId) -> NodeId {
        self.node(node).map_or(node, |node| node.host)
    }

    /// Returns the number of hosts (server processes, each of which may run several nodes) that accept new replicas.
    #[must_use]
    pub fn active_hosts(&self) -> usize {
        self.nodes.iter().filter(|node| node.node == node.host && node.standing.takes_replicas()).count()
    }

    /// Returns the `kv-server` command line that adds a node to this cluster, in backticks, for use in messages to
    /// operators. The command also works for a cluster that was bootstrapped with `--cluster`.
    #[doc(hidden)]
    #[must_use]
    pub fn command_to_add_node(&self) -> String {
        // Leave out unresponsive nodes. The new node may reuse such an address, and a node that is listed in its own
        // `--peers` would wait for `kv init` if the others are down.
        let hosts = self.nodes.iter().filter(|node| node.node == node.host && !node.is_silent());
        let peers: Vec<_> = hosts.take(3).map(|node| kv_common::text::shown(node.peer_address.as_bytes())).collect();
        let peers = if peers.is_empty() { "HOST:PORT".to_owned() } else { peers.join(",") };
        format!(
            "`kv-server serve --peers {peers} --peer HOST:PORT --client HOST:PORT --data DIR` (plus TLS or --insecure, like \
             the others)"
        )
    }

    /// Returns whether any node in `others` runs in the same server process as `node`.
    pub(crate) fn shares_host(&self, node: &Node, others: &[NodeId]) -> bool {
        others.iter().any(|other| self.host_of(*other) == node.host)
    }
}

impl Node {
    fn add(&mut self, member: &Self) {
        self.weight = self.weight.saturating_add(member.weight);
        self.replicas += member.replicas;
        self.leads += member.leads;
        self.data_bytes = self.data_bytes.map(|bytes| bytes.saturating_add(member.data_bytes.unwrap_or(0)));
        self.room_bytes = self.room_bytes.into_iter().chain(member.room_bytes).min();
        self.is_unreachable |= member.is_unreachable;
        if (self.standing, member.standing) == (Standing::Active, Standing::Filling) {
            self.standing = Standing::Filling;
        }
        if let Ok(all) = &mut self.report {
            all.ready &= member.report.as_ref().is_ok_and(|report| report.ready);
            if let Ok(report) = &member.report {
                all.log_bytes = all.log_bytes.saturating_add(report.log_bytes);
                all.disk_free_bytes = all.disk_free_bytes.min(report.disk_free_bytes);
            }
        }
    }
}
