//! Simulates machines that join a running cluster.
//!
//! A joining machine generates an incarnation id and contacts the members whose addresses it knows, one after another,
//! until one responds. The response contains its node id and the shard map. The machine stores both, and only then
//! starts as a node. If it crashes before that, it retries with the same incarnation and gets the same id.
//!
//! The simulated machines beyond the initial members exist from the start of the run, and each corresponds to one node
//! id. A joiner is therefore bound to one of these machines only when it learns its id.
//!
//! *Never produced*: a join request that is answered by a member on release 0.1.0.

use fastrand::Rng;
use kv_core::{
    bootstrap::BootstrapRecord,
    command::{self, ClusterCommand},
    disk::FileDisk,
    error::{Error, ErrorKind},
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

/// Delay before a joining machine retries its request with the next member, in microseconds.
const RETRY_DELAY_MICROS: u64 = 1_000_000;

/// The state of a machine that joins the running cluster.
#[derive(Debug)]
pub(super) struct Joiner {
    incarnation: Incarnation,
    /// The peer address of the member that the joining machine is to replace, if any.
    pub(super) claims: Option<String>,
    /// The initial cluster member that shares its server process with the joining node, if any.
    host: Option<NodeId>,
    /// Number of join requests sent so far.
    attempts: usize,
    /// Index of the simulated machine assigned to the joining node, or `None` until the node has received its id.
    node: Option<usize>,
    /// Whether the joining node gave up, for example because an operator removed it from the cluster before it learned
    /// its id.
    pub(super) was_removed: bool,
}

/// A successful response to a join request, with the new node's id, the bootstrap record and the shard map.
#[derive(Debug)]
pub(crate) struct JoinAccepted {
    joiner: usize,
    node: NodeId,
    record: BootstrapRecord,
    map: ShardMap,
}

impl Joiner {
    pub(super) fn new(plan: &Plan, number: u64, rng: &mut Rng) -> Self {
        let is_hosted = number < plan.members.hosted;
        let host = is_hosted.then(|| NodeId(1 + (plan.seed % plan.nodes + number / 2) % plan.nodes));
        Self { incarnation: Incarnation(rng.u128(..)), claims: None, host, attempts: 0, node: None, was_removed: false }
    }
}

impl Machine {
    /// Checks whether the machine joined the cluster but crashed before it stored the join response.
    pub(crate) fn lost_join_response(&self) -> bool {
        let has_no_map = self.join_response.as_ref().is_some_and(|newcomer| newcomer.map.is_none());
        has_no_map && matches!(self.disk.files().size(IDENTITY), Ok(None))
    }
}

impl World {
    /// Returns the host (server process) in which a node actually runs. A host is identified by the id of its first
    /// node.
    pub(crate) fn host_of(&self, node: NodeId) -> NodeId {
        let newcomer = self.machines.get(node.0 as usize - 1).and_then(|machine| machine.join_response.as_ref());
        let is_this_joiner =
            |joiner: &&Joiner| newcomer.is_some_and(|it| it.description.incarnation == joiner.incarnation);
        self.membership.joiners.iter().find(is_this_joiner).and_then(|joiner| joiner.host).unwrap_or(node)
    }

    /// Returns the machines that share a host with `node` and therefore fail together with it, including `node` itself.
    pub(crate) fn host_with(&self, node: usize) -> Vec<usize> {
        let host = |node: usize| self.host_of(NodeId(node as u64 + 1));
        (0..self.machines.len()).filter(|other| host(*other) == host(node)).collect()
    }

    /// Schedules all the plan's joins at random times in the first two thirds of the fault phase.
    pub(super) fn schedule_joins(&mut self) {
        for joiner in 0..self.membership.joiners.len() {
            let after = self.membership.joins_rng.u64(..=self.plan.faults_micros * 2 / 3);
            self.push_member_event(after, MemberEvent::Join { joiner });
        }
    }

    /// Makes an empty machine request to join as the replacement for the member at `address`.
    pub(crate) fn ask_to_replace(&mut self, joiner: usize, address: String) {
        self.membership.joiners[joiner].claims = Some(address);
        self.ask_to_join(joiner);
    }

    /// Sends a machine's join request to the next member and schedules a retry, unless the machine already joined or
    /// gave up.
    pub(crate) fn ask_to_join(&mut self, joiner: usize) {
        let here = &mut self.membership.joiners[joiner];
        if here.node.is_some() || here.was_removed {
            return;
        }

        here.attempts += 1;
        // The joiner doesn't know its id yet, so it borrows the network endpoint of one of the machines after the
        // initial members.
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

    /// Handles a rejected join request. The joining machine gives up permanently if it was removed from the cluster in
    /// the meantime, or if the member whose server process it was to share was removed.
    pub(super) fn join_refused(&mut self, joiner: usize, error: &Error) {
        let here = &mut self.membership.joiners[joiner];
        let is_final =
            ["was removed from the cluster", "has no node"].iter().any(|phrase| error.message().contains(phrase));
        here.was_removed |= error.kind() == ErrorKind::Invalid && is_final;
    }

    /// Sends a joining machine its node id and the shard map, from the leader that handled the join.
    pub(super) fn send_join_accepted(&mut self, from: usize, joiner: usize, node: NodeId) {
        let map = self.machines[from].process.as_ref().map(|process| process.node.map().clone());
        let place = self.plan.nodes as usize + joiner;
        if let (Some(map), Delivery::Arrives(at, _)) = (map, self.network.send(self.now, from, place, 0)) {
            let record = self.machines[from].record().clone();
            let accepted = Box::new(JoinAccepted { joiner, node, record, map });
            self.push_member_event(at - self.now, MemberEvent::JoinAccepted(accepted));
        }
    }

    /// Handles a successful join response: checks the assigned node id and starts the machine as that node.
    pub(super) fn join(&mut self, accepted: JoinAccepted) {
        let JoinAccepted { joiner, node: id, record, map } = accepted;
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
        // An absent machine starts when it is brought back.
        if !self.is_away(node) {
            self.schedule_start(node, 0);
        }
    }

    /// Makes a machine send its join request again because it lost the response. Does nothing if the machine is already
    /// retrying.
    pub(crate) fn retry_join(&mut self, node: usize) {
        if let Some(joiner) = self.membership.joiners.iter().position(|joiner| joiner.node == Some(node)) {
            self.membership.joiners[joiner].node = None;
            self.push_member_event(RETRY_DELAY_MICROS, MemberEvent::Join { joiner });
        }
    }

    /// Permanently stops the join attempts of all machines that have not joined yet, and of the joined machines for
    /// which `is_lost` returns true.
    pub(crate) fn give_up_joining(&mut self, is_lost: impl Fn(usize) -> bool) {
        for joiner in self.membership.joiners.iter_mut().filter(|joiner| joiner.node.is_none_or(&is_lost)) {
            joiner.was_removed = true;
        }
    }

    /// Moves each joined node into its own server process, if it shared one with an initial member for which `is_lost`
    /// returns true. This simulates what an operator is told to do after a cluster recovery.
    pub(crate) fn leave_lost_hosts(&mut self, is_lost: impl Fn(usize) -> bool) {
        for joiner in &mut self.membership.joiners {
            joiner.host.take_if(|host| is_lost(host.0 as usize - 1));
        }
    }

    /// Describes a machine that is still waiting to join the cluster, or returns `None` if there is none.
    pub(crate) fn still_joining(&self) -> Option<String> {
        let is_waiting = |joiner: &Joiner| joiner.node.is_none() && !joiner.was_removed;
        let waits = self.membership.joiners.iter().position(is_waiting)?;
        Some(format!("machine {waits} has not joined"))
    }
}
