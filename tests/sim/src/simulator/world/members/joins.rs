//! Machines that join the cluster while it runs.
//!
//! A machine draws an incarnation, and asks the members whose addresses it has in turn, until one answers. The answer has its
//! id and the map. It stores both, and only then begins as a node. If it crashes before, it asks again with the same
//! incarnation, and gets the same id.
//!
//! The machines behind the founding ones are there from the beginning, and each belongs to one id. So a machine that joins
//! is bound to its place when it hears its id.
//!
//! *Never produced*: a request to join that a member of release 0.1.0 answers.

use fastrand::Rng;
use kv_core::{
    bootstrap::BootstrapRecord,
    command::{self, ClusterCommand},
    disk::FileDisk,
    error::{Error, ErrorKind},
    level::Level,
    shard_map::ShardMap,
    types::{Incarnation, NodeId},
};

use super::{MemberEvent, World, maps::client_address, operator::AdminOperation};
use crate::simulator::plan::Plan;
use crate::simulator::world::cluster::{
    machine::{IDENTITY, Machine},
    member::JoinResponse,
    network::Delivery,
};

/// A machine that got no answer asks the next member after so many microseconds.
const RETRY_DELAY_MICROS: u64 = 1_000_000;

/// A machine that joins.
#[derive(Debug)]
pub(super) struct Joiner {
    incarnation: Incarnation,
    /// The address of the member that it wants to replace.
    pub(super) claims: Option<String>,
    /// The founder whose host it shares.
    host: Option<NodeId>,
    /// How often it has asked.
    attempts: usize,
    /// The machine that it has become.
    node: Option<usize>,
    /// An operator had the node removed before the machine had heard of its id, and it ended.
    pub(super) was_removed: bool,
}

/// The answer to a machine that joins.
#[derive(Debug)]
pub(crate) struct JoinAccepted {
    joiner: usize,
    node: NodeId,
    record: BootstrapRecord,
    map: ShardMap,
}

impl Joiner {
    pub(super) fn new(plan: &Plan, number: u64, rng: &mut Rng) -> Self {
        let is_hosted = number < plan.members.hosted && plan.members.newest() >= Level::HOSTS;
        let host = is_hosted.then(|| NodeId(1 + (plan.seed % plan.nodes + number / 2) % plan.nodes));
        Self { incarnation: Incarnation(rng.u128(..)), claims: None, host, attempts: 0, node: None, was_removed: false }
    }
}

impl Machine {
    /// Whether the machine has joined, and crashed before it had stored what it was told.
    pub(crate) fn lost_join_response(&self) -> bool {
        let has_no_map = self.join_response.as_ref().is_some_and(|newcomer| newcomer.map.is_none());
        has_no_map && matches!(self.disk.files().size(IDENTITY), Ok(None))
    }
}

impl World {
    /// The host on which a node really runs.
    pub(crate) fn host_of(&self, node: NodeId) -> NodeId {
        let newcomer = self.machines.get(node.0 as usize - 1).and_then(|machine| machine.join_response.as_ref());
        let is_it = |joiner: &&Joiner| newcomer.is_some_and(|it| it.description.incarnation == joiner.incarnation);
        self.membership.joiners.iter().find(is_it).and_then(|joiner| joiner.host).unwrap_or(node)
    }

    /// The machines that fail together with one, itself included.
    pub(crate) fn host_with(&self, node: usize) -> Vec<usize> {
        let host = |node: usize| self.host_of(NodeId(node as u64 + 1));
        (0..self.machines.len()).filter(|other| host(*other) == host(node)).collect()
    }

    /// Schedules all joins of the plan, in the first two thirds of the phase with faults.
    pub(super) fn schedule_joins(&mut self) {
        for joiner in 0..self.membership.joiners.len() {
            let after = self.membership.joins_rng.u64(..=self.plan.faults_micros * 2 / 3);
            self.push_member_event(after, MemberEvent::Join { joiner });
        }
    }

    /// Lets an empty machine ask to join in the place of the member at this address.
    pub(crate) fn ask_to_replace(&mut self, joiner: usize, address: String) {
        self.membership.joiners[joiner].claims = Some(address);
        self.ask_to_join(joiner);
    }

    /// Lets a machine ask the next member, unless it has joined.
    pub(crate) fn ask_to_join(&mut self, joiner: usize) {
        let here = &mut self.membership.joiners[joiner];
        if here.node.is_some() || here.was_removed {
            return;
        }
        if here.host.is_some() && self.membership.map.members.level < Level::HOSTS {
            return self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Join { joiner });
        }

        here.attempts += 1;
        // It does not know its id yet, and stands where the last machine would.
        let place = self.plan.nodes as usize + joiner;
        let contact = here.attempts % self.plan.nodes as usize;
        let newcomer = command::JoiningNode {
            incarnation: here.incarnation,
            peer_address: here.claims.clone().unwrap_or_else(|| format!("joins-{joiner}:7201")),
            client_address: client_address(NodeId(place as u64 + 1)),
            zone: String::new(),
            weight: 1,
            host: here.host,
        };

        let operation = AdminOperation::new(ClusterCommand::Join(newcomer)).by_joiner(joiner);
        if let Delivery::Arrives(at, _) = self.network.send(self.now, place, contact, 0) {
            self.push_operation(at - self.now, contact, operation);
        }
        self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Join { joiner });
    }

    /// A machine that asks to join is refused for good if it or its host was removed meanwhile.
    pub(super) fn join_refused(&mut self, joiner: usize, error: &Error) {
        let here = &mut self.membership.joiners[joiner];
        let is_final =
            ["was removed from the cluster", "has no node"].iter().any(|words| error.message().contains(words));
        here.was_removed |= error.kind() == ErrorKind::Invalid && is_final;
    }

    /// Sends a machine its id and the map, from the node that has led the join.
    pub(super) fn send_join_accepted(&mut self, from: usize, joiner: usize, node: NodeId) {
        let map = self.machines[from].process.as_ref().map(|process| process.node.map().clone());
        let place = self.plan.nodes as usize + joiner;
        if let (Some(map), Delivery::Arrives(at, _)) = (map, self.network.send(self.now, from, place, 0)) {
            let record = self.machines[from].record().clone();
            let welcome = Box::new(JoinAccepted { joiner, node, record, map });
            self.push_member_event(at - self.now, MemberEvent::JoinAccepted(welcome));
        }
    }

    /// A machine hears its id, and begins as that node.
    pub(super) fn join(&mut self, welcome: JoinAccepted) {
        let JoinAccepted { joiner, node: id, record, map } = welcome;
        let here = &mut self.membership.joiners[joiner];
        let node = id.0 as usize - 1;
        if here.node.is_some() || here.was_removed {
            return;
        }

        let named = map.nodes.iter().find(|known| known.node == id && known.incarnation == here.incarnation);
        let Some(description) = named.cloned().filter(|_| node < self.machines.len()) else {
            let what = format!("a machine joined as node {id}, and the map with the answer has {:?}", map.nodes);
            return self.fail("who joins is a member", what);
        };

        here.node = Some(node);
        let machine = &mut self.machines[node];
        let is_taken =
            machine.join_response.as_ref().is_some_and(|known| known.description.incarnation != here.incarnation);
        if is_taken || id.0 <= self.plan.nodes {
            return self.fail("who joins is a member", format!("node {id} is another machine already"));
        }

        machine.adopt_bootstrap_record(record);
        machine.join_response = Some(JoinResponse { description, map: Some(map) });
        self.counts.joined += 1;
        self.trace.mark(self.now, Some(node), || "joins".to_owned());
        // It starts when it comes back.
        if !self.is_away(node) {
            self.schedule_start(node, 0);
        }
    }

    /// A machine that has lost what it was told asks again, unless it does so already.
    pub(crate) fn retry_join(&mut self, node: usize) {
        if let Some(joiner) = self.membership.joiners.iter().position(|joiner| joiner.node == Some(node)) {
            self.membership.joiners[joiner].node = None;
            self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Join { joiner });
        }
    }

    /// Machines that have not joined give up, and those that are lost with all that they were told.
    pub(crate) fn give_up_joining(&mut self, is_lost: impl Fn(usize) -> bool) {
        for joiner in self.membership.joiners.iter_mut().filter(|joiner| joiner.node.is_none_or(&is_lost)) {
            joiner.was_removed = true;
        }
    }

    /// Gives each member whose first one is lost a machine of its own, as the report of a recovery demands.
    pub(crate) fn leave_lost_hosts(&mut self, is_lost: impl Fn(usize) -> bool) {
        for joiner in &mut self.membership.joiners {
            joiner.host.take_if(|host| is_lost(host.0 as usize - 1));
        }
    }

    /// Describes a machine that still waits to join.
    pub(crate) fn still_joining(&self) -> Option<String> {
        let is_waiting = |joiner: &Joiner| joiner.node.is_none() && !joiner.was_removed;
        let waits = self.membership.joiners.iter().position(is_waiting)?;
        let is_possible = self.plan.members.newest() >= Level::MEMBERS;
        is_possible.then(|| format!("machine {waits} has not joined"))
    }
}
