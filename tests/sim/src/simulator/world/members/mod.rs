//! Simulates membership changes: builds of different levels, nodes that join and leave, and replicas that move.
//!
//! - [`connections`] reports peer connection state to the core and withholds messages from peers, as the server does.
//! - [`builds`] performs rolling upgrades, and sometimes downgrades.
//! - [`joins`] adds machines to the cluster.
//! - [`splits`] requests shard splits.
//! - [`operator`] simulates an operator who moves replicas and changes member states.
//! - [`maps`] stores shard maps on disk.
//! - [`groups`] tracks which replicas must stay intact during these changes.
//! - [`convergence`] checks the final state of the cluster.
//! - [`users`] adds and revokes users.
//!
//! All choices come from dedicated random streams, so a seed produces the same other faults with or without membership
//! changes.
//!
//! *Never produced*: two data directories with the same incarnation, a machine that joins a second cluster, and a
//! removed node that restarts with an empty directory (which is equivalent to a new machine joining).

pub(crate) mod builds;
pub(crate) mod connections;
pub(crate) mod convergence;
pub(crate) mod groups;
pub(crate) mod joins;
pub(crate) mod maps;
pub(crate) mod operator;
mod splits;
#[cfg(test)]
mod tests;
mod users;

use std::{collections::BTreeMap, sync::Arc};

use fastrand::Rng;
use kv_core::{
    shard_map::{Plan as Replicas, ShardMap},
    types::{RequestId, ShardId},
    users::Users,
};

use self::{
    connections::Contacts,
    joins::{JoinAccepted, Joiner},
    operator::{AdminOperation, OperatorEvent},
    users::UserChanges,
};
use super::{Event, World};
use crate::simulator::plan::Plan;

/// A simulator event related to membership changes, upgrades or administrative operations.
#[derive(Debug)]
pub(crate) enum MemberEvent {
    /// A node polls the state of its peer connections.
    Connections { node: usize, start: u64 },
    /// A node detects that its connection to `peer` closed because the peer's process exited.
    Closed { node: usize, peer: usize, start: u64 },
    /// A random node is upgraded or downgraded to a different build.
    Build,
    /// A new machine sends a join request to a cluster member.
    Join { joiner: usize },
    /// A joining machine receives the response that its join request was accepted.
    JoinAccepted(Box<JoinAccepted>),
    /// The operator requests a shard split.
    Split,
    /// The operator checks whether an upgraded cluster is waiting for approval to replace nodes and split shards
    /// automatically, and gives that approval.
    Accept,
    /// The operator sends a user management operation, such as adding or revoking a user.
    Users,
    /// A node retries storing the user table after its disk was full.
    StoreUsers { node: usize, start: u64, users: Arc<Users> },
    /// The operator issues an administrative operation, or such an operation arrives at a node.
    Operator(OperatorEvent),
}

/// The simulator's state for cluster membership and for the operations that change it.
#[derive(Debug)]
pub(crate) struct Membership {
    /// The newest shard map observed on any node.
    pub(crate) map: ShardMap,
    /// For each shard, the target replica sets of the planned moves that its leader may still carry out, oldest plan
    /// first.
    plans: BTreeMap<ShardId, Vec<Replicas>>,
    contacts: Contacts,
    joiners: Vec<Joiner>,
    /// Administrative operations that are awaiting a response or whose outcome is unknown, by request id.
    operations: BTreeMap<RequestId, AdminOperation>,
    operations_rng: Rng,
    builds_rng: Rng,
    joins_rng: Rng,
    splits_rng: Rng,
    pub(crate) users: UserChanges,
}

impl Membership {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut joins_rng = plan.stream("joins");
        Self {
            map: ShardMap::default(),
            plans: BTreeMap::new(),
            contacts: Contacts::new(plan.machines() as usize, plan.stream("connections")),
            joiners: (0..plan.members.joins).map(|number| Joiner::new(plan, number, &mut joins_rng)).collect(),
            operations: BTreeMap::new(),
            operations_rng: plan.stream("orders"),
            builds_rng: plan.stream("builds"),
            joins_rng,
            splits_rng: plan.stream("splits"),
            users: UserChanges::new(plan.stream("users")),
        }
    }

    /// Records a node's new shard map and its replica placement plans, unless the map is no newer than the newest one
    /// observed.
    fn observe_map(&mut self, map: &ShardMap) {
        if map.version <= self.map.version {
            return;
        }
        for (shard, plan) in &map.members.plans {
            let known = self.plans.entry(*shard).or_default();
            if known.last().is_none_or(|last| last.number < plan.number) {
                known.push(plan.clone());
            }
        }
        self.map = map.clone();
    }
}

impl World {
    /// Schedules the initial events for upgrades, joins, splits, operator actions and user changes.
    pub(crate) fn schedule_members(&mut self) {
        self.schedule_build();
        self.schedule_joins();
        self.schedule_operations();
        self.schedule_splits();
        self.accept_plan();
        self.request_users();
    }

    pub(crate) fn member_event(&mut self, event: MemberEvent) {
        match event {
            MemberEvent::Connections { node, start } => self.poll_connections(node, start),
            MemberEvent::Closed { node, peer, start } => self.connection_closed(node, peer, start),
            MemberEvent::Build => self.change_build(),
            MemberEvent::Join { joiner } => self.ask_to_join(joiner),
            MemberEvent::JoinAccepted(welcome) => self.join(*welcome),
            MemberEvent::Accept => self.accept_plan(),
            MemberEvent::Users => self.request_users(),
            MemberEvent::StoreUsers { node, start, users } => self.store_users(node, start, users),
            MemberEvent::Split => self.request_split(),
            MemberEvent::Operator(event) => self.operator_event(event),
        }
    }

    /// Schedules a membership event to occur in `after` microseconds.
    fn push_member_event(&mut self, after: u64, event: MemberEvent) {
        self.queue.push(self.now + after, Event::Members(event));
    }

    /// Returns whether a machine belongs to the cluster, either as an initial member or because it joined later.
    pub(crate) fn is_member(&self, node: usize) -> bool {
        (node as u64) < self.plan.nodes || self.machines[node].join_response.is_some()
    }
}
