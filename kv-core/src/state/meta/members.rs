//! Adds nodes to the cluster, and changes their member states.
//!
//! Invariant: a host's first member is removed last, because its process runs the other members.

use std::collections::BTreeMap;

use super::{Changes, ClusterState, KIND_HOST, KIND_MEMBER_STATE, KIND_REMOVED, key};
use crate::model::{
    codec::put_varint,
    command::{JoiningNode, NoChangeReason},
    level::Level,
    shard_map::{NodeDescription, Standing},
    types::{MapVersion, NodeId},
};

impl ClusterState {
    pub(super) fn join(
        &mut self,
        newcomer: &JoiningNode,
        level: Level,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Result<NodeDescription, NoChangeReason> {
        // A node that retries its join gets the id that it was assigned before.
        if let Some(known) = nodes.values().find(|node| node.incarnation == newcomer.incarnation) {
            return match self.member_state(known.node) {
                Standing::Removed => Err(NoChangeReason::WasRemoved(known.node)),
                _ => Ok(known.clone()),
            };
        }

        // A replacement may reuse the address of a node that is dead or leaving.
        let is_in_use = |node: &&NodeDescription| {
            let is_departing =
                matches!(self.member_state(node.node), Standing::Dead | Standing::Leaving | Standing::Removed);
            !is_departing && node.peer_address == newcomer.peer_address
        };
        if let Some(known) = nodes.values().find(is_in_use) {
            return Err(NoChangeReason::AddressInUse(known.node));
        }
        if nodes.keys().filter(|node| self.member_state(**node) != Standing::Removed).count() >= level.members_max() {
            return Err(NoChangeReason::TooManyNodes);
        }
        let member_state =
            newcomer.host.map_or(Ok(Standing::Filling), |host| self.initial_member_state(host, level, nodes))?;

        self.last_node = self.last_node.next();
        changes.push(self.counters());
        self.record_member_state(self.last_node, member_state, changes);
        if let Some(host) = newcomer.host {
            self.record_host(self.last_node, host, changes);

            // The host's other members hand replicas to the new one, and may lose all their leaderships in the process,
            // so mark them as filling too.
            self.refill(host, changes);
        }

        Ok(NodeDescription {
            node: self.last_node,
            incarnation: newcomer.incarnation,
            peer_address: newcomer.peer_address.clone(),
            client_address: newcomer.client_address.clone(),
            zone: newcomer.zone.clone(),
            weight: newcomer.weight.max(1),
        })
    }

    /// Triggers a rebalancing of replicas and leaderships among the nodes that run in the server process `host`. It
    /// does so by changing their membership state from `Active` to `Filling`, the state of a newly added node.
    pub(super) fn refill(&mut self, host: NodeId, changes: &mut Changes) {
        for member in self.hosts.members(host) {
            if self.member_state(member) == Standing::Active {
                self.record_member_state(member, Standing::Filling, changes);
            }
        }
    }

    /// Returns the initial membership state for a node that is added to an existing server process. A process can run
    /// several nodes, and `host` is the id of its first one.
    fn initial_member_state(
        &self,
        host: NodeId,
        level: Level,
        nodes: &BTreeMap<NodeId, NodeDescription>,
    ) -> Result<Standing, NoChangeReason> {
        match self.member_state(host) {
            _ if level < Level::HOSTS => Err(NoChangeReason::Level),
            _ if !nodes.contains_key(&host) || self.hosts.of(host) != host => Err(NoChangeReason::NoNode(host)),
            Standing::Removed => Err(NoChangeReason::NoNode(host)),
            going @ (Standing::Draining | Standing::Leaving) => Ok(going),
            Standing::Active | Standing::Filling | Standing::Dead => Ok(Standing::Filling),
        }
    }

    /// Changes a node's membership state, for example to drain it. A server process can run several nodes. An
    /// operator's command for the first node of a process applies to all nodes in that process.
    pub(super) fn set_host_member_states(
        &mut self,
        node: NodeId,
        member_state: Standing,
        level: Level,
        version: MapVersion,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let host = self.hosts.of(node);
        let host_leaves = self.member_state(host) == Standing::Leaving;
        let old_state = self.member_state(node);
        let members = match member_state {
            Standing::Dead | Standing::Removed => vec![node],
            // A single member can't stay on a host that is being removed or drained, so cancel that for the whole host.
            _ if cancels_removal_or_drain(self.member_state(host), member_state) => self.hosts.members(host),
            _ => self.hosts.members(node),
        };

        for member in members {
            let before = self.member_state(member);
            // The removal of an individual member is not overridden by a drain of its host.
            if before == Standing::Leaving && member != node && !host_leaves {
                continue;
            }
            self.set_member_state(member, member_state, nodes, changes)?;
            if level >= Level::PLAN_WITHDRAWAL && cancels_removal_or_drain(before, self.member_state(member)) {
                self.withdraw_plans(member, version, nodes, changes);
            }
        }

        // When a single member leaves, redistribute the load among the host's other members. Otherwise one of them
        // could end up with twice its share.
        let has = self.member_state(node);
        if host != node && has != old_state && matches!(has, Standing::Draining | Standing::Removed) {
            self.refill(host, changes);
        }
        Ok(())
    }

    fn set_member_state(
        &mut self,
        node: NodeId,
        member_state: Standing,
        nodes: &BTreeMap<NodeId, NodeDescription>,
        changes: &mut Changes,
    ) -> Result<(), NoChangeReason> {
        let present = self.member_state(node);
        if present == member_state || (present.takes_replicas() && member_state.takes_replicas()) {
            return Ok(());
        }
        if !nodes.contains_key(&node) || present == Standing::Removed {
            return Err(NoChangeReason::NoNode(node));
        }

        // An operator's command takes precedence over automatic failure detection.
        if member_state == Standing::Dead && !present.takes_replicas() {
            return Ok(());
        }
        // The leader that proposed the removal may not have seen the operator's latest command.
        if member_state == Standing::Removed && present != Standing::Leaving {
            return Ok(());
        }

        if member_state == Standing::Removed {
            // A node can't be removed while any shard may have a replica on it, and a host's first member can't be
            // removed while other members run in its process.
            if self.rows.values().any(|row| row.involves_node(node)) || self.hosts.members(node).len() > 1 {
                return Err(NoChangeReason::HoldsReplicas(node));
            }

            // A removed node will never report that it deleted these replicas, so drop them from the list now.
            for (replica, _) in self.removed.extract_if(.., |_, at| *at == node) {
                changes.push((key(KIND_REMOVED, replica.0), None));
            }
        }

        // The node has lost some or all of its replicas, so it must be refilled.
        let member_state = if member_state == Standing::Active { Standing::Filling } else { member_state };
        self.record_member_state(node, member_state, changes);
        Ok(())
    }

    pub(super) fn record_member_state(&mut self, node: NodeId, member_state: Standing, changes: &mut Changes) {
        // `Active` is the default, and has no record.
        let record = match member_state {
            Standing::Active => {
                self.member_states.remove(&node);
                None
            }
            _ => {
                self.member_states.insert(node, member_state);
                Some(vec![member_state as u8])
            }
        };
        changes.push((key(KIND_MEMBER_STATE, node.0), record));

        if member_state == Standing::Removed && self.hosts.0.remove(&node).is_some() {
            changes.push((key(KIND_HOST, node.0), None));
        }
    }

    pub(super) fn record_host(&mut self, member: NodeId, host: NodeId, changes: &mut Changes) {
        self.hosts.0.insert(member, host);
        let mut record = Vec::new();
        put_varint(&mut record, host.0);
        changes.push((key(KIND_HOST, member.0), Some(record)));
    }
}

/// Returns whether changing a node's member state from `before` to `after` cancels its removal or drain.
fn cancels_removal_or_drain(before: Standing, after: Standing) -> bool {
    use Standing::{Active, Draining, Filling, Leaving};
    matches!((before, after), (Leaving, Draining | Filling | Active) | (Draining, Filling | Active))
}
