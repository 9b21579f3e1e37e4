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
    listed::Listed,
    listening::Listening,
    refusals::{check, greeted_sentence, refusal_sentence},
};
use super::{
    ConfigurationDigest, FoundingMessage, FoundingRecord, FoundingRefusal, FoundingSettings, IdentityFile, Member,
    Placement, Unfounded, WEIGHT_MAX,
};
use crate::model::{
    error::Error,
    level::Level,
    types::{ClusterId, Incarnation, NodeId},
};

/// An action that the shell carries out for a [`Founder`]. Actions are carried out in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FounderOutput {
    /// Sends a message. It may be lost.
    Send {
        /// The member that receives it.
        to: NodeId,
        /// The message.
        message: FoundingMessage,
    },
    /// Writes and syncs the identity file, replacing the previous one. Then the shell calls [`Founder::persisted`].
    Persist(IdentityFile),
    /// The cluster is founded and the record is on disk: the node may start. Sent once.
    Founded(FoundingRecord),
    /// A description, for people, of what the node waits for. Sent whenever it changes.
    Waiting(String),
    /// The node can't take part. The process must end with this message. No other output follows.
    Stop(String),
}

/// The parameters of a [`Founder`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FounderStart {
    /// The node.
    pub node: NodeId,
    /// The settings that must be the same for all members.
    pub settings: FoundingSettings,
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
pub struct Founder {
    start: FounderStart,
    /// The identity file on disk, or the one that is being written.
    file: IdentityFile,
    phase: Phase,
    incarnations_drawn: u64,
    /// At the lowest member: the last announcement of each other member.
    heard: BTreeMap<NodeId, Unfounded>,
    /// Members that were started with another configuration.
    misconfigured: BTreeSet<NodeId>,
    is_misconfigured: bool,
    waiting: String,
    listed: Option<Listed>,
    listening: Option<Listening>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The file is being written. Messages are ignored meanwhile, because members repeat them.
    Persisting,
    Unfounded,
    Founded,
    Joining,
    Stopped,
}

impl Founder {
    /// Starts the protocol, and returns the first outputs.
    ///
    /// # Errors
    /// `Invalid`, with advice for people, if the settings are out of bounds, do not include the node, or differ from
    /// those in the data directory.
    pub fn new(start: FounderStart) -> Result<(Self, Vec<FounderOutput>), Error> {
        Self::begin(start, None, None)
    }

    /// The same for a node that first waits a moment for greetings, and stops rather than found a second cluster.
    ///
    /// # Errors
    /// Those of [`Founder::new`].
    pub fn listening(start: FounderStart, tick_micros: u64) -> Result<(Self, Vec<FounderOutput>), Error> {
        let listening = Listening::new(start.settings.members.len(), tick_micros);
        Self::begin(start, None, Some(listening))
    }

    /// The same for a [listed] node. With the id of a cluster it founds no other.
    ///
    /// # Errors
    /// Those of [`Founder::new`].
    pub fn listed(
        start: FounderStart,
        cluster: Option<ClusterId>,
        tick_micros: u64,
    ) -> Result<(Self, Vec<FounderOutput>), Error> {
        Self::begin(start, Some(Listed::new(cluster, tick_micros)), None)
    }

    fn begin(
        start: FounderStart,
        listed: Option<Listed>,
        listening: Option<Listening>,
    ) -> Result<(Self, Vec<FounderOutput>), Error> {
        check(&start)?;

        let mut founder = Self {
            file: IdentityFile { node: start.node, incarnation: Incarnation(0), lowest: None, record: None },
            start,
            phase: Phase::Unfounded,
            incarnations_drawn: 0,
            heard: BTreeMap::new(),
            misconfigured: BTreeSet::new(),
            is_misconfigured: false,
            waiting: String::new(),
            listed,
            listening,
        };

        let mut outputs = Vec::new();
        match founder.start.on_disk.take() {
            Some(file) => {
                founder.file = file;
                let own = founder.file.incarnation;
                if founder.file.record.is_none() && founder.file.lowest.is_none() && founder.is_lowest() {
                    // The node was started before, with settings in which another member was the lowest.
                    founder.persist(IdentityFile { lowest: Some(own), ..founder.file.clone() }, &mut outputs);
                } else {
                    founder.proceed(&mut outputs);
                }
            }
            None => {
                // The node announces its incarnation only once that is on disk. The lowest member is bound to itself
                // from the start.
                let incarnation = founder.draw_incarnation();
                let lowest = founder.is_lowest().then_some(incarnation);
                founder.persist(IdentityFile { incarnation, lowest, ..founder.file.clone() }, &mut outputs);
            }
        }

        Ok((founder, outputs))
    }

    /// Must be called about every 100 ms.
    #[must_use]
    pub fn tick(&mut self) -> Vec<FounderOutput> {
        let mut outputs = Vec::new();
        if self.phase == Phase::Unfounded {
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
    pub fn greeted_by(&mut self, cluster: ClusterId) {
        if let Some(listed) = &mut self.listed {
            listed.greeted_by(cluster);
        }
        if let Some(listening) = &mut self.listening {
            listening.greeted_by = Some(cluster);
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
    pub fn message(&mut self, from: NodeId, message: FoundingMessage) -> Vec<FounderOutput> {
        let mut outputs = Vec::new();
        match (self.phase, message) {
            (Phase::Founded, FoundingMessage::Unfounded(other)) => self.answer_founded(from, &other, &mut outputs),
            (Phase::Unfounded, FoundingMessage::Unfounded(other)) => self.heard_unfounded(from, other, &mut outputs),
            (Phase::Unfounded, FoundingMessage::Offer(record)) => self.offered(record, &mut outputs),
            // A refusal of an earlier incarnation may still be in the network, and says nothing about this one.
            (Phase::Unfounded, FoundingMessage::Refusal { incarnation, reason })
                if incarnation == self.file.incarnation =>
            {
                // For a listed node this is no error: the cluster exists without this directory, so the node joins it.
                if self.listed.is_some() && !matches!(reason, FoundingRefusal::OtherConfiguration { .. }) {
                    self.phase = Phase::Joining;
                    return outputs;
                }
                self.is_misconfigured = !matches!(reason, FoundingRefusal::Wiped { .. });
                let sentence = refusal_sentence(self.start.node, from, reason);
                self.stop(sentence, &mut outputs);
            }
            (Phase::Persisting | Phase::Joining | Phase::Stopped | Phase::Founded | Phase::Unfounded, _) => {}
        }
        outputs
    }

    /// Must be called when the file of the last [`FounderOutput::Persist`] is written and synced.
    #[must_use]
    pub fn persisted(&mut self) -> Vec<FounderOutput> {
        let mut outputs = Vec::new();
        if self.phase == Phase::Persisting {
            self.phase = Phase::Unfounded;
            self.proceed(&mut outputs);
        }
        outputs
    }

    /// The identity file of the data directory. Valid once persisted.
    #[must_use]
    pub fn identity(&self) -> &IdentityFile {
        &self.file
    }

    /// After [`FounderOutput::Stop`]: whether the reason is the node's configuration, and not its data directory.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        self.is_misconfigured
    }

    /// After [`FounderOutput::Waiting`]: whether the node only listens for a cluster that exists. Every first start has
    /// this pause, so it is no sign of trouble.
    #[must_use]
    pub fn is_in_first_pause(&self) -> bool {
        if let Some(listed) = self.listed.as_ref().filter(|listed| !listed.may_found()) {
            return !listed.knows_cluster();
        }

        let listens = self.listening.as_ref().is_some_and(|listening| listening.ticks_left > 0);
        listens && self.is_lowest() && self.others().iter().all(|node| self.heard.contains_key(node))
    }

    /// Continues with the identity file that is now on disk.
    fn proceed(&mut self, outputs: &mut Vec<FounderOutput>) {
        match self.file.record.clone() {
            None => {
                for to in self.others() {
                    self.send(to, self.announcement(), outputs);
                }
                self.record_if_all_are_bound(outputs);
                self.report_waiting(outputs);
            }
            Some(record) => {
                self.phase = Phase::Founded;
                if self.is_lowest() {
                    for to in self.others() {
                        self.send(to, FoundingMessage::Offer(record.clone()), outputs);
                    }
                }
                outputs.push(FounderOutput::Founded(record));
            }
        }
    }

    fn heard_unfounded(&mut self, from: NodeId, other: Unfounded, outputs: &mut Vec<FounderOutput>) {
        if from == self.start.node || !self.may_found() {
            return;
        }

        // The digest covers the members' ids, but a peer's digest can't be trusted.
        let is_member = self.start.settings.members.contains_key(&from);
        if !is_member || other.digest != self.digest() {
            return self.heard_other_configuration(from, outputs);
        }
        self.misconfigured.remove(&from);

        if self.is_lowest() {
            let was_complete = self.all_are_unfounded();
            let bound = other.lowest == self.file.lowest;
            self.heard.insert(from, other);
            debug_assert!(self.heard.len() < self.start.settings.members.len(), "only other members are heard");

            // The announcement asks for bindings once all are unfounded. It goes out at once, and again to a member
            // that is not bound yet, so that the founding need not wait for ticks.
            if !was_complete && self.all_are_unfounded() {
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
                    if self.file.lowest.is_some() { self.draw_incarnation() } else { self.file.incarnation };
                self.persist(IdentityFile { incarnation, lowest: wanted, ..self.file.clone() }, outputs);
            } else {
                self.send(from, self.announcement(), outputs);
            }
        }

        self.report_waiting(outputs);
    }

    /// Handles a member with another configuration. Of the two, the one with the higher id stops, so that the lowest
    /// member, which founds the cluster, keeps running.
    fn heard_other_configuration(&mut self, from: NodeId, outputs: &mut Vec<FounderOutput>) {
        if from < self.start.node {
            point!(FoundedOtherwise);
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
        self.heard.remove(&from);
        if self.start.settings.members.contains_key(&from) {
            self.misconfigured.insert(from);
        }
        self.report_waiting(outputs);
    }

    fn offered(&mut self, record: FoundingRecord, outputs: &mut Vec<FounderOutput>) {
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
    fn answer_founded(&self, from: NodeId, other: &Unfounded, outputs: &mut Vec<FounderOutput>) {
        let Some(record) = &self.file.record else { return };
        let cluster = record.cluster_id();
        let digest = record.configuration_digest();
        // The digest of a listed node also covers the addresses, so both forms are accepted.
        let digests = [digest, digest.with_addresses(record.members.iter().map(|member| &member.peer_address))];
        let reason = match record.member(from) {
            None => FoundingRefusal::NotNamed { cluster },
            Some(known) if known.incarnation != other.incarnation => {
                point!(WipedMemberRefused);
                FoundingRefusal::Wiped { known: known.incarnation }
            }
            Some(_) if !digests.contains(&other.digest) => FoundingRefusal::OtherConfiguration { cluster },
            Some(_) => return self.send(from, FoundingMessage::Offer(record.clone()), outputs),
        };
        self.send(from, FoundingMessage::Refusal { incarnation: other.incarnation, reason }, outputs);
    }

    fn record_if_all_are_bound(&mut self, outputs: &mut Vec<FounderOutput>) {
        if !self.may_found() {
            return;
        }
        let all_are_bound = self.heard.values().all(|other| other.lowest == self.file.lowest);
        if self.phase != Phase::Unfounded || !self.is_lowest() || !self.all_are_unfounded() || !all_are_bound {
            return;
        }

        // Greetings count only here, where no founder is left that could refuse this node with a better reason.
        match self.listening {
            Some(Listening { greeted_by: Some(cluster), .. }) => {
                return self.stop(greeted_sentence(self.start.node, cluster), outputs);
            }
            Some(Listening { ticks_left: 1.., .. }) => return,
            _ => {}
        }

        let settings = &self.start.settings;
        let member = |(node, address): (&NodeId, &String)| {
            let (incarnation, zone, weight) = match self.heard.get(node) {
                Some(other) => (other.incarnation, &other.zone, other.weight),
                None => (self.file.incarnation, &self.start.zone, self.start.weight),
            };
            let weight = weight.clamp(1, WEIGHT_MAX);
            Member { node: *node, incarnation, peer_address: address.clone(), zone: zone.clone(), weight }
        };
        let members: Vec<Member> = settings.members.iter().map(member).collect();

        // A member other than the lowest sets `bind` to say that it can place by zones.
        let all_can = self.can_place_by_zones() && self.heard.values().all(|other| other.bind);
        let has_zones = members.iter().any(|member| !member.zone.is_empty());
        let has_groups = settings.replication > 1 && members.len() >= 2 * settings.replication as usize;

        let record = FoundingRecord {
            members,
            placement: if all_can && (has_zones || has_groups) { Placement::ByZones } else { Placement::ByLoad },
            shards: settings.shards,
            replication: settings.replication,
            durability: settings.durability,
        };

        self.persist(IdentityFile { record: Some(record), ..self.file.clone() }, outputs);
    }

    fn persist(&mut self, file: IdentityFile, outputs: &mut Vec<FounderOutput>) {
        assert!(self.file.record.is_none(), "a founded node never changes its identity");
        self.file = file.clone();
        self.phase = Phase::Persisting;
        outputs.push(FounderOutput::Persist(file));
    }

    fn stop(&mut self, sentence: String, outputs: &mut Vec<FounderOutput>) {
        self.phase = Phase::Stopped;
        outputs.push(FounderOutput::Stop(sentence));
    }

    fn send(&self, to: NodeId, message: FoundingMessage, outputs: &mut Vec<FounderOutput>) {
        assert!(self.phase != Phase::Persisting, "a member says only what it has synced");
        outputs.push(FounderOutput::Send { to, message });
    }

    fn announcement(&self) -> FoundingMessage {
        FoundingMessage::Unfounded(Unfounded {
            incarnation: self.file.incarnation,
            digest: self.digest(),
            lowest: self.file.lowest,
            bind: if self.is_lowest() { self.all_are_unfounded() } else { self.can_place_by_zones() },
            zone: self.start.zone.clone(),
            weight: self.start.weight,
        })
    }

    fn report_waiting(&mut self, outputs: &mut Vec<FounderOutput>) {
        if self.phase != Phase::Unfounded {
            return;
        }

        let awaited = self.others().into_iter().filter(|node| {
            if self.is_lowest() { !self.heard.contains_key(node) } else { Some(*node) == self.lowest() }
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
            _ if self.is_in_first_pause() => "waiting a moment for members of a cluster that exists".to_owned(),
            (true, true) => "waiting for all members to confirm".to_owned(),
            (true, false) => format!("waiting for {}: a cluster's first start needs all members", names.join(", ")),
            (false, _) => format!("waiting for {} to found the cluster", names.join(", ")),
        };
        let sentence = self.listed.as_ref().and_then(Listed::waits_for).unwrap_or(sentence);

        if self.waiting != sentence {
            self.waiting.clone_from(&sentence);
            outputs.push(FounderOutput::Waiting(sentence));
        }
    }

    fn draw_incarnation(&mut self) -> Incarnation {
        let drawn = self.incarnations_drawn;
        self.incarnations_drawn += 1;
        Incarnation(xxh3_128_with_seed(&self.start.entropy.to_le_bytes(), drawn))
    }

    fn digest(&self) -> ConfigurationDigest {
        let settings = &self.start.settings;
        settings.digest().with_addresses(settings.members.values().filter(|_| self.listed.is_some()))
    }

    fn may_found(&self) -> bool {
        self.listed.as_ref().is_none_or(Listed::may_found)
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

    fn all_are_unfounded(&self) -> bool {
        self.heard.len() + 1 == self.start.settings.members.len()
    }
}

#[cfg(test)]
mod tests;
