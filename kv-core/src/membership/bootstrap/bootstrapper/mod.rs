//! The protocol by which members agree on one founding record, without IO.
//!
//! 1. At each tick, every unfounded member announces its incarnation and a digest of its configuration.
//! 2. When all others have announced to the lowest member that they are unfounded, with the same digest as its own, it
//!    asks them to *bind* to its incarnation: to accept a record from this incarnation only. A member stores the
//!    binding, synced, before it confirms it.
//! 3. When all are bound to it, the lowest member stores the record, synced, and offers it. A member adopts the record,
//!    synced, if and only if it names the member's own incarnation and digest and comes from the incarnation to which
//!    the member is bound.
//! 4. Every founded member offers the record to unfounded members that it names, and tells others why they can't join.
//!
//! **At most one record is in force.** A record names one incarnation of the lowest member, which made no other record.
//! If the lowest member is wiped, its new incarnation asks the others to bind again. A member that was bound before
//! then draws a new incarnation for itself, so that a record of the old lowest member, which may still be in the
//! network, names no existing member. All members must bind before a record is made, and a founded member binds to no
//! other: so no second record is made while a member has adopted the first. And since the lowest member asks for
//! bindings only after all have announced that they are unfounded, no member gives up a record that others have
//! adopted.
//!
//! *Caveats.* The first start needs all members. A member that is wiped after the record names it and before it has
//! adopted the record is refused, which leaves the cluster one node short until it is replaced. Two processes with the
//! lowest id can found two clusters, of which at most one gets followers.

mod listed;
mod listening;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_128_with_seed;

use self::{
    listed::ListedNodeState,
    listening::ExistingClusterCheck,
    refusals::{check, existing_cluster_message, refusal_message},
};
use super::{
    Announcement, BootstrapMessage, BootstrapRecord, BootstrapRefusal, BootstrapSettings, ConfigurationDigest,
    IdentityFile, Member, Placement, WEIGHT_MAX,
};
use crate::model::{
    error::Error,
    level::Level,
    types::{ClusterId, Incarnation, NodeId},
};

/// An action that the shell carries out for a [`Bootstrapper`]. Actions are carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapOutput {
    /// Sends a message. It may be lost.
    Send {
        /// The member that receives it.
        to: NodeId,
        /// The message.
        message: BootstrapMessage,
    },
    /// Writes and syncs the identity file, replacing the previous one. Then the shell calls [`Bootstrapper::persisted`].
    Persist(IdentityFile),
    /// The cluster is founded and the record is on disk: the node may start. Sent once.
    Bootstrapped(BootstrapRecord),
    /// A description, for people, of what the node waits for. Sent whenever it changes.
    Waiting(String),
    /// The node can't take part. The process must end with this message. No other output follows.
    Stop(String),
}

/// The parameters of a [`Bootstrapper`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapParams {
    /// The node.
    pub node: NodeId,
    /// The settings that must be the same for all members.
    pub settings: BootstrapSettings,
    /// The node's failure domain. An empty zone means that the node is a failure domain of its own.
    pub zone: String,
    /// Its share of the load relative to the other nodes; at least 1.
    pub weight: u32,
    /// The level of its build.
    pub level: Level,
    /// The identity file in the data directory; `None` if the directory is empty.
    pub on_disk: Option<IdentityFile>,
    /// 128 random bits, drawn at this start. Incarnations are derived from them.
    pub entropy: u128,
}

/// The protocol's state at one member.
#[derive(Clone, Debug)]
pub struct Bootstrapper {
    start: BootstrapParams,
    /// The identity file on disk, or the one that is being written.
    file: IdentityFile,
    phase: Phase,
    incarnations_generated: u64,
    /// At the lowest member: the last announcement of each other member.
    announcements: BTreeMap<NodeId, Announcement>,
    /// Members that were started with another configuration.
    misconfigured: BTreeSet<NodeId>,
    is_misconfigured: bool,
    waiting: String,
    listed: Option<ListedNodeState>,
    listening: Option<ExistingClusterCheck>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The file is being written. Messages are ignored meanwhile, because members repeat them.
    Persisting,
    Unbootstrapped,
    Bootstrapped,
    Joining,
    Stopped,
}

impl Bootstrapper {
    /// Starts the protocol, and returns the first outputs.
    ///
    /// # Errors
    /// `Invalid`, with advice for people, if the settings are out of bounds, do not include the node, or differ from
    /// those in the data directory.
    pub fn new(start: BootstrapParams) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        Self::begin(start, None, None)
    }

    /// The same for a node that first waits a moment for greetings, and stops rather than found a second cluster.
    ///
    /// # Errors
    /// Those of [`Bootstrapper::new`].
    pub fn listening(start: BootstrapParams, tick_micros: u64) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        let listening = ExistingClusterCheck::new(start.settings.members.len(), tick_micros);
        Self::begin(start, None, Some(listening))
    }

    /// The same for a [listed] node. With the id of a cluster it founds no other.
    ///
    /// # Errors
    /// Those of [`Bootstrapper::new`].
    pub fn listed(
        start: BootstrapParams,
        cluster: Option<ClusterId>,
        tick_micros: u64,
    ) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        Self::begin(start, Some(ListedNodeState::new(cluster, tick_micros)), None)
    }

    fn begin(
        start: BootstrapParams,
        listed: Option<ListedNodeState>,
        listening: Option<ExistingClusterCheck>,
    ) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        check(&start)?;

        let mut bootstrapper = Self {
            file: IdentityFile { node: start.node, incarnation: Incarnation(0), lowest: None, record: None },
            start,
            phase: Phase::Unbootstrapped,
            incarnations_generated: 0,
            announcements: BTreeMap::new(),
            misconfigured: BTreeSet::new(),
            is_misconfigured: false,
            waiting: String::new(),
            listed,
            listening,
        };

        let mut outputs = Vec::new();
        match bootstrapper.start.on_disk.take() {
            Some(file) => {
                bootstrapper.file = file;
                let own = bootstrapper.file.incarnation;
                if bootstrapper.file.record.is_none() && bootstrapper.file.lowest.is_none() && bootstrapper.is_lowest()
                {
                    // The node was started before, with settings in which another member was the lowest.
                    bootstrapper.persist(IdentityFile { lowest: Some(own), ..bootstrapper.file.clone() }, &mut outputs);
                } else {
                    bootstrapper.proceed(&mut outputs);
                }
            }
            None => {
                // The node announces its incarnation only once that is on disk. The lowest member is bound to itself
                // from the start.
                let incarnation = bootstrapper.generate_incarnation();
                let lowest = bootstrapper.is_lowest().then_some(incarnation);
                bootstrapper.persist(IdentityFile { incarnation, lowest, ..bootstrapper.file.clone() }, &mut outputs);
            }
        }

        Ok((bootstrapper, outputs))
    }

    /// Must be called about every 100 ms.
    #[must_use]
    pub fn tick(&mut self) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        if self.phase == Phase::Unbootstrapped {
            for to in self.others() {
                self.send(to, self.announcement(), &mut outputs);
            }
            if let Some(listed) = &mut self.listed {
                // The time for listening may end with this tick, and no message would prompt the record then.
                listed.tick();
                self.record_if_all_are_bound(&mut outputs);
            }
            if let Some(listening) = &mut self.listening {
                listening.ticks_left = listening.ticks_left.saturating_sub(1);
                self.record_if_all_are_bound(&mut outputs);
            }
            self.report_waiting(&mut outputs);
        }
        outputs
    }

    /// A member of this cluster has greeted the node, whichever node it expected.
    pub fn record_handshake(&mut self, cluster: ClusterId) {
        if let Some(listed) = &mut self.listed {
            listed.record_handshake(cluster);
        }
        if let Some(listening) = &mut self.listening {
            listening.contacted_by = Some(cluster);
        }
    }

    /// Whether a listed node has learnt that its cluster exists without this directory. It has left the protocol, and
    /// must join with a new incarnation.
    #[must_use]
    pub fn must_join(&self) -> bool {
        self.phase == Phase::Joining
    }

    /// Handles a message from a member, or from a node that believes it is one.
    #[must_use]
    pub fn message(&mut self, from: NodeId, message: BootstrapMessage) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        match (self.phase, message) {
            (Phase::Bootstrapped, BootstrapMessage::Announcement(other)) => {
                self.answer_as_bootstrapped(from, &other, &mut outputs)
            }
            (Phase::Unbootstrapped, BootstrapMessage::Announcement(other)) => {
                self.handle_announcement(from, other, &mut outputs)
            }
            (Phase::Unbootstrapped, BootstrapMessage::Offer(record)) => self.handle_offer(record, &mut outputs),
            // A refusal of an earlier incarnation may still be in the network, and says nothing about this one.
            (Phase::Unbootstrapped, BootstrapMessage::Refusal { incarnation, reason })
                if incarnation == self.file.incarnation =>
            {
                // For a listed node this is no error: the cluster exists without this directory, so the node joins it.
                if self.listed.is_some() && !matches!(reason, BootstrapRefusal::OtherConfiguration { .. }) {
                    self.phase = Phase::Joining;
                    return outputs;
                }
                self.is_misconfigured = !matches!(reason, BootstrapRefusal::Wiped { .. });
                let sentence = refusal_message(self.start.node, from, reason);
                self.stop(sentence, &mut outputs);
            }
            (Phase::Persisting | Phase::Joining | Phase::Stopped | Phase::Bootstrapped | Phase::Unbootstrapped, _) => {}
        }
        outputs
    }

    /// Must be called when the file of the last [`BootstrapOutput::Persist`] is written and synced.
    #[must_use]
    pub fn persisted(&mut self) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        if self.phase == Phase::Persisting {
            self.phase = Phase::Unbootstrapped;
            self.proceed(&mut outputs);
        }
        outputs
    }

    /// The identity file of the data directory. Valid once persisted.
    #[must_use]
    pub fn identity(&self) -> &IdentityFile {
        &self.file
    }

    /// After [`BootstrapOutput::Stop`]: whether the reason is the node's configuration, and not its data directory.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        self.is_misconfigured
    }

    /// After [`BootstrapOutput::Waiting`]: whether the node only listens for a cluster that exists. Every first start has
    /// this pause, so it is no sign of trouble.
    #[must_use]
    pub fn is_in_initial_wait(&self) -> bool {
        if let Some(listed) = self.listed.as_ref().filter(|listed| !listed.may_bootstrap()) {
            return !listed.knows_cluster();
        }

        let listens = self.listening.as_ref().is_some_and(|listening| listening.ticks_left > 0);
        listens && self.is_lowest() && self.others().iter().all(|node| self.announcements.contains_key(node))
    }

    /// Continues with the identity file that is now on disk.
    fn proceed(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        match self.file.record.clone() {
            None => {
                for to in self.others() {
                    self.send(to, self.announcement(), outputs);
                }
                self.record_if_all_are_bound(outputs);
                self.report_waiting(outputs);
            }
            Some(record) => {
                self.phase = Phase::Bootstrapped;
                if self.is_lowest() {
                    for to in self.others() {
                        self.send(to, BootstrapMessage::Offer(record.clone()), outputs);
                    }
                }
                outputs.push(BootstrapOutput::Bootstrapped(record));
            }
        }
    }

    fn handle_announcement(&mut self, from: NodeId, other: Announcement, outputs: &mut Vec<BootstrapOutput>) {
        if from == self.start.node || !self.may_bootstrap() {
            return;
        }

        // The digest covers the members' ids, but a peer's digest can't be trusted.
        let is_member = self.start.settings.members.contains_key(&from);
        if !is_member || other.digest != self.digest() {
            return self.handle_configuration_mismatch(from, outputs);
        }
        self.misconfigured.remove(&from);

        if self.is_lowest() {
            let was_complete = self.all_are_unbootstrapped();
            let bound = other.lowest == self.file.lowest;
            self.announcements.insert(from, other);
            debug_assert!(self.announcements.len() < self.start.settings.members.len(), "only other members are heard");

            // The announcement asks for bindings once all are unfounded. It goes out at once, and again to a member
            // that is not bound yet, so that the founding need not wait for ticks.
            if !was_complete && self.all_are_unbootstrapped() {
                for to in self.others() {
                    self.send(to, self.announcement(), outputs);
                }
            } else if was_complete && !bound {
                self.send(from, self.announcement(), outputs);
            }

            self.record_if_all_are_bound(outputs);
        } else if Some(from) == self.lowest() {
            let wanted = Some(other.incarnation);
            if other.bind && self.file.lowest != wanted {
                // The node was bound to another incarnation. That one's record may name this node's incarnation, so it
                // needs a new one.
                point!(BoundAnew if self.file.lowest.is_some());
                let incarnation =
                    if self.file.lowest.is_some() { self.generate_incarnation() } else { self.file.incarnation };
                self.persist(IdentityFile { incarnation, lowest: wanted, ..self.file.clone() }, outputs);
            } else {
                self.send(from, self.announcement(), outputs);
            }
        }

        self.report_waiting(outputs);
    }

    /// Handles a member with another configuration. Of the two, the one with the higher id stops, so that the lowest
    /// member, which founds the cluster, keeps running.
    fn handle_configuration_mismatch(&mut self, from: NodeId, outputs: &mut Vec<BootstrapOutput>) {
        if from < self.start.node {
            point!(BootstrapSettingsDiffered);
            let members = if self.listed.is_some() { "--peers" } else { "member ids" };
            let sentence = format!(
                "node {} was started with another configuration than node {from}: {members}, number of shards, \
                 replication, durability and ring version must be the same; start both alike",
                self.start.node
            );
            self.is_misconfigured = true;
            return self.stop(sentence, outputs);
        }

        // The member's earlier announcement is void, and must not count towards a record.
        self.announcements.remove(&from);
        if self.start.settings.members.contains_key(&from) {
            self.misconfigured.insert(from);
        }
        self.report_waiting(outputs);
    }

    fn handle_offer(&mut self, record: BootstrapRecord, outputs: &mut Vec<BootstrapOutput>) {
        if self.listed.as_ref().is_some_and(|listed| !listed.may_adopt(record.cluster_id())) {
            return;
        }
        let names_this_node =
            record.member(self.start.node).is_some_and(|own| own.incarnation == self.file.incarnation);
        let is_from_the_bound_member =
            record.members.first().is_some_and(|lowest| Some(lowest.incarnation) == self.file.lowest);
        let same_settings = record.configuration_digest() == self.start.settings.digest();
        // Any other record was made for an earlier incarnation of this node, or by one of the lowest member.
        if names_this_node && is_from_the_bound_member && same_settings {
            self.persist(IdentityFile { record: Some(record), ..self.file.clone() }, outputs);
        } else {
            point!(RecordNotAdopted);
        }
    }

    /// Offers the record to an unfounded member that it names, and tells any other node why it can't join.
    fn answer_as_bootstrapped(&self, from: NodeId, other: &Announcement, outputs: &mut Vec<BootstrapOutput>) {
        let Some(record) = &self.file.record else { return };
        let cluster = record.cluster_id();
        let digest = record.configuration_digest();
        // The digest of a listed node also covers the addresses, so both forms are accepted.
        let digests = [digest, digest.with_addresses(record.members.iter().map(|member| &member.peer_address))];
        let reason = match record.member(from) {
            None => BootstrapRefusal::NotNamed { cluster },
            Some(known) if known.incarnation != other.incarnation => {
                point!(WipedMemberRefused);
                BootstrapRefusal::Wiped { known: known.incarnation }
            }
            Some(_) if !digests.contains(&other.digest) => BootstrapRefusal::OtherConfiguration { cluster },
            Some(_) => return self.send(from, BootstrapMessage::Offer(record.clone()), outputs),
        };
        self.send(from, BootstrapMessage::Refusal { incarnation: other.incarnation, reason }, outputs);
    }

    fn record_if_all_are_bound(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        if !self.may_bootstrap() {
            return;
        }
        let all_are_bound = self.announcements.values().all(|other| other.lowest == self.file.lowest);
        if self.phase != Phase::Unbootstrapped || !self.is_lowest() || !self.all_are_unbootstrapped() || !all_are_bound
        {
            return;
        }

        // Greetings count only here, where no founder is left that could refuse this node with a better reason.
        match self.listening {
            Some(ExistingClusterCheck { contacted_by: Some(cluster), .. }) => {
                return self.stop(existing_cluster_message(self.start.node, cluster), outputs);
            }
            Some(ExistingClusterCheck { ticks_left: 1.., .. }) => return,
            _ => {}
        }

        let settings = &self.start.settings;
        let member = |(node, address): (&NodeId, &String)| {
            let (incarnation, zone, weight) = match self.announcements.get(node) {
                Some(other) => (other.incarnation, &other.zone, other.weight),
                None => (self.file.incarnation, &self.start.zone, self.start.weight),
            };
            let weight = weight.clamp(1, WEIGHT_MAX);
            Member { node: *node, incarnation, peer_address: address.clone(), zone: zone.clone(), weight }
        };
        let members: Vec<Member> = settings.members.iter().map(member).collect();

        // A member other than the lowest sets `bind` to say that it can place by zones.
        let all_can = self.can_place_by_zones() && self.announcements.values().all(|other| other.bind);
        let has_zones = members.iter().any(|member| !member.zone.is_empty());
        let has_groups = settings.replication > 1 && members.len() >= 2 * settings.replication as usize;

        let record = BootstrapRecord {
            members,
            placement: if all_can && (has_zones || has_groups) { Placement::ByZones } else { Placement::ByLoad },
            shards: settings.shards,
            replication: settings.replication,
            durability: settings.durability,
        };

        self.persist(IdentityFile { record: Some(record), ..self.file.clone() }, outputs);
    }

    fn persist(&mut self, file: IdentityFile, outputs: &mut Vec<BootstrapOutput>) {
        assert!(self.file.record.is_none(), "a founded node never changes its identity");
        self.file = file.clone();
        self.phase = Phase::Persisting;
        outputs.push(BootstrapOutput::Persist(file));
    }

    fn stop(&mut self, sentence: String, outputs: &mut Vec<BootstrapOutput>) {
        self.phase = Phase::Stopped;
        outputs.push(BootstrapOutput::Stop(sentence));
    }

    fn send(&self, to: NodeId, message: BootstrapMessage, outputs: &mut Vec<BootstrapOutput>) {
        assert!(self.phase != Phase::Persisting, "a member says only what it has synced");
        outputs.push(BootstrapOutput::Send { to, message });
    }

    fn announcement(&self) -> BootstrapMessage {
        BootstrapMessage::Announcement(Announcement {
            incarnation: self.file.incarnation,
            digest: self.digest(),
            lowest: self.file.lowest,
            bind: if self.is_lowest() { self.all_are_unbootstrapped() } else { self.can_place_by_zones() },
            zone: self.start.zone.clone(),
            weight: self.start.weight,
        })
    }

    fn report_waiting(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        if self.phase != Phase::Unbootstrapped {
            return;
        }

        let awaited = self.others().into_iter().filter(|node| {
            if self.is_lowest() { !self.announcements.contains_key(node) } else { Some(*node) == self.lowest() }
        });
        let names: Vec<_> = awaited
            .map(|node| {
                let how = if self.misconfigured.contains(&node) {
                    ", which was started with another configuration"
                } else {
                    ""
                };
                format!("node {node} at {}{how}", self.start.settings.members[&node])
            })
            .collect();

        let sentence = match (self.is_lowest(), names.is_empty()) {
            _ if self.is_in_initial_wait() => "waiting a moment for members of a cluster that exists".to_owned(),
            (true, true) => "waiting for all members to confirm".to_owned(),
            (true, false) => format!("waiting for {}: a cluster's first start needs all members", names.join(", ")),
            (false, _) => format!("waiting for {} to found the cluster", names.join(", ")),
        };
        let sentence = self.listed.as_ref().and_then(ListedNodeState::wait_reason).unwrap_or(sentence);

        if self.waiting != sentence {
            self.waiting.clone_from(&sentence);
            outputs.push(BootstrapOutput::Waiting(sentence));
        }
    }

    fn generate_incarnation(&mut self) -> Incarnation {
        let drawn = self.incarnations_generated;
        self.incarnations_generated += 1;
        Incarnation(xxh3_128_with_seed(&self.start.entropy.to_le_bytes(), drawn))
    }

    fn digest(&self) -> ConfigurationDigest {
        let settings = &self.start.settings;
        settings.digest().with_addresses(settings.members.values().filter(|_| self.listed.is_some()))
    }

    fn may_bootstrap(&self) -> bool {
        self.listed.as_ref().is_none_or(ListedNodeState::may_bootstrap)
    }

    fn lowest(&self) -> Option<NodeId> {
        self.start.settings.members.keys().next().copied()
    }

    fn can_place_by_zones(&self) -> bool {
        self.start.level >= Level::ZONE_PLACEMENT
    }

    fn is_lowest(&self) -> bool {
        self.lowest() == Some(self.start.node)
    }

    fn others(&self) -> Vec<NodeId> {
        self.start.settings.members.keys().copied().filter(|node| *node != self.start.node).collect()
    }

    fn all_are_unbootstrapped(&self) -> bool {
        self.announcements.len() + 1 == self.start.settings.members.len()
    }
}

#[cfg(test)]
mod tests;
