//! Peer handshakes, and the connections that depend on them, in runs that simulate cluster bootstrap.
//!
//! A connection leads from one process to another, and its handshake describes the sender at the time it connected. The
//! core validates the handshake and decides how to handle a rejection. A message to an earlier process is lost along
//! with its connection. A message *from* an earlier process may still arrive, since its bytes may be buffered in the
//! receiver's socket.

use std::rc::Rc;

use kv_core::{
    bootstrap::BootstrapMessage,
    identity::{self, Admission, Hello, Identity, LocalNodeState, PEER_PROTOCOL, Refusal},
    types::NodeId,
};

use super::BootstrapEvent;
use crate::simulator::world::{
    Event, World,
    cluster::{
        machine::Machine,
        network::{Connection, Delivery},
    },
};

/// Index of the peer connection (lane) that carries bootstrap messages.
const LANE: usize = 0;

impl Machine {
    /// Returns the local state against which the node validates incoming handshakes, or `None` if no process is
    /// running.
    fn handshake_state(&self) -> Option<LocalNodeState<'_>> {
        let member = self.member.as_ref()?;
        let record = self.record();
        match &self.process {
            Some(_) => {
                let cluster = record.cluster_id();
                let incarnation = member.incarnation();
                let cluster_incarnation = member.starts.cluster_incarnation();
                let own = Identity { cluster, node: self.id(), incarnation, cluster_incarnation };
                Some(LocalNodeState::Bootstrapped { own, record })
            }
            None => member.bootstrapper.as_ref().map(|_| LocalNodeState::Unbootstrapped(self.id())),
        }
    }

    /// Returns the handshake message that this node sends, or `None` if the node doesn't take part in the simulated
    /// bootstrap.
    fn hello(&self) -> Option<Hello> {
        let member = self.member.as_ref()?;
        let cluster = self.process.as_ref().map(|_| self.record().cluster_id());
        let incarnation = member.incarnation();
        let cluster_incarnation = member.starts.cluster_incarnation();
        Some(Hello { protocol: PEER_PROTOCOL, cluster, node: self.id(), incarnation, cluster_incarnation })
    }
}

impl World {
    pub(crate) fn receive_bootstrap_message(
        &mut self,
        from: usize,
        to: usize,
        connection: Connection,
        message: BootstrapMessage,
    ) {
        let until = self.machines[to].frozen_until(self.now);
        if until > self.now {
            let event = BootstrapEvent::Message { from, to, connection, message };
            return self.queue.push(until, Event::Bootstrap(event));
        }

        self.counts.bootstrap_messages += 1;
        self.inject_bootstrap_fault_if_due();
        if self.admit(from, to, &connection).is_none() {
            return;
        }

        self.trace.record([self.now, from as u64, to as u64, message.encode().len() as u64]);
        self.trace.log(self.now, || format!("n{} hears of n{}: {}", to + 1, from + 1, summarize(&message)));
        let message = BootstrapMessage::decode(message.encode());
        let Ok(message) = message else {
            return self.fail("what is sent decodes", format!("{message:?}"));
        };
        self.with_bootstrapper(to, |founder| founder.message(NodeId(from as u64 + 1), message));
    }

    /// Returns a new connection from one node to another, with its handshake. Returns `None` if the handshake is not
    /// simulated, which is the case in runs that start with a bootstrapped cluster and for nodes that joined later.
    pub(crate) fn connection(&self, from: usize, to: usize) -> Option<Connection> {
        self.machines[to].member.as_ref()?;
        let hello = self.machines[from].hello()?;
        let introduction = Rc::new(self.machines[from].member.as_ref()?.starts.own().clone());
        let (to_start, from_start) = (self.machines[to].start, self.machines[from].start);
        Some(Connection { to_start, from_start, hello, introduction })
    }

    /// Validates a connection's handshake, and returns whether the receiver admits the sender as a member or only for
    /// bootstrap. Returns `None` if the receiving process has exited or rejects the connection.
    pub(crate) fn admit(&mut self, from: usize, to: usize, connection: &Connection) -> Option<Admission> {
        let receiver = &self.machines[to];
        if receiver.start != connection.to_start {
            return None;
        }

        let handshake_state =
            identity::check_handshake(receiver.handshake_state()?, NodeId(to as u64 + 1), &connection.hello);
        let checked = handshake_state.and_then(|admission| match admission {
            // A message may arrive long after its connection's handshake, which was validated at the time.
            Admission::Member if self.has_counted_since(to, from, &connection.introduction) => Ok(admission),
            Admission::Member => self.receive_introduction(to, from, &connection.introduction).map(|()| admission),
            Admission::BootstrapOnly => Ok(admission),
        });

        match checked {
            Ok(admission) => {
                if let Some(member) = &mut self.machines[from].member {
                    member.refusals.record_acceptance(NodeId(to as u64 + 1));
                }
                Some(admission)
            }
            Err(refusal) => {
                self.trace.log(self.now, || format!("n{} refuses n{}: {refusal}", to + 1, from + 1));
                let at = self.now + self.plan.links.delay_micros_min;
                let event = BootstrapEvent::Refused { node: from, start: connection.from_start, by: to, refusal };
                self.queue.push(at, Event::Bootstrap(event));
                None
            }
        }
    }

    pub(crate) fn bootstrap_refused(&mut self, node: usize, start: u64, by: usize, refusal: Refusal) {
        let nodes = self.plan.nodes as usize;
        let machine = &mut self.machines[node];
        let runs = machine.process.is_some() || machine.is_bootstrapping();
        let Some(member) = machine.member.as_mut().filter(|_| runs && machine.start == start) else { return };
        let reason = refusal.to_string();
        let now = machine.clock.at(self.now);
        if let Some(expelled) =
            member.refusals.record_refusal(now, NodeId(by as u64 + 1), refusal.kind(), &reason, nodes)
        {
            self.exit_with_reason(node, expelled.message);
        }
    }

    pub(crate) fn send_bootstrap_message(&mut self, from: usize, to: NodeId, message: BootstrapMessage) {
        let to = to.0 as usize - 1;
        // Wrong settings may list a node that does not exist.
        if to >= self.plan.nodes as usize || !self.machines[to].runs() {
            return;
        }

        let connection = self.connection(from, to).expect("who sends it is a member");
        let event = || {
            Event::Bootstrap(BootstrapEvent::Message {
                from,
                to,
                connection: connection.clone(),
                message: message.clone(),
            })
        };
        if let Delivery::Arrives(at, again) = self.network.send(self.now, from, to, LANE) {
            if let Some(again) = again {
                self.queue.push(again, event());
            }
            self.queue.push(at, event());
        }
    }
}

fn summarize(message: &BootstrapMessage) -> String {
    match message {
        BootstrapMessage::Announcement(other) => format!(
            "unfounded {:08x}, bound to {:08x?}{}",
            other.incarnation.0 as u32,
            other.lowest.map(|lowest| lowest.0 as u32),
            if other.bind { ", bind" } else { "" }
        ),
        BootstrapMessage::Init(token) => format!("init for {:08x}", token.0 as u32),
        BootstrapMessage::Offer(record) => format!("the record of {}", record.cluster_id()),
        BootstrapMessage::Refusal { reason, .. } => format!("{reason:?}"),
    }
}
