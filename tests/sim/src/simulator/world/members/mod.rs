//! Members that change: builds of different levels, nodes that join and leave, and replicas that move.
//!
//! [`connections`] has what a shell tells the core about its peers, and what it keeps away from them. [`builds`] upgrades
//! nodes one by one, and sometimes back. [`joins`] has machines that join, [`splits`] shards that are split, [`operator`] an operator who asks for replicas and
//! standings, and [`maps`] the maps on disks. [`groups`] says which replicas have to stay whole meanwhile, and [`convergence`]
//! judges the end. [`users`] has users that come and go.
//!
//! All choices come from random streams of their own, so that a seed has the same other faults with and without them.
//!
//! *Never produced*: two directories with one incarnation, a machine that joins a second cluster, a removed node that is
//! started with an empty directory (it would be a machine that joins).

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

/// An event about members.
#[derive(Debug)]
pub(crate) enum MemberEvent {
    /// A node looks at its connections.
    Connections { node: usize, start: u64 },
    /// A node hears that the process of a peer has ended.
    Closed { node: usize, peer: usize, start: u64 },
    /// Some node gets another build.
    Build,
    /// A machine asks a member to join.
    Join { joiner: usize },
    /// A machine hears that it has joined.
    JoinAccepted(Box<JoinAccepted>),
    /// The operator has a shard split.
    Split,
    /// The operator lets an upgraded cluster change by itself.
    Accept,
    /// The operator changes the users.
    Users,
    /// A node tries again to store a table of users.
    StoreUsers { node: usize, start: u64, users: Arc<Users> },
    /// An event about the operator's operations.
    Operator(OperatorEvent),
}

/// All that is known about members and their changes.
#[derive(Debug)]
pub(crate) struct Membership {
    /// The newest map that any node has had.
    pub(crate) map: ShardMap,
    /// The plans of each shard that a leader may still carry out, by their number.
    plans: BTreeMap<ShardId, Vec<Replicas>>,
    contacts: Contacts,
    joiners: Vec<Joiner>,
    /// Operations without an answer.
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

    /// Looks at a node's new map.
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
    /// Schedules the first of these events.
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

    /// Schedules an event about members.
    fn push_member_event(&mut self, after: u64, event: MemberEvent) {
        self.queue.push(self.now + after, Event::Members(event));
    }

    /// Whether a machine belongs to the cluster: a founding member, or one that has joined.
    pub(crate) fn is_member(&self, node: usize) -> bool {
        (node as u64) < self.plan.nodes || self.machines[node].join_response.is_some()
    }
}
