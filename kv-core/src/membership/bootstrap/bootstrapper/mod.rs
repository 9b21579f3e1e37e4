//! The IO-free protocol by which a cluster's initial members agree on a single bootstrap record. The *lowest member* is
//! the one with the lowest node id.
//!
//! 1. On every tick, each unbootstrapped member announces its incarnation and a digest of its configuration.
//! 2. Once all other members have announced to the lowest member that they are unbootstrapped, with a digest that
//!    matches its own, it asks them to *bind* to its incarnation, which means accepting a record only from that
//!    incarnation. A member fsyncs the binding before confirming it.
//! 3. All members wait for an operator's [`Bootstrapper::init`]. If they are all bound at that time, the lowest member
//!    fsyncs the record and offers it. A member adopts and fsyncs the record if and only if it contains the member's
//!    own incarnation and digest, and comes from the incarnation that the member is bound to.
//! 4. Every bootstrapped member offers the record to unbootstrapped members that the record lists, and sends a
//!    rejection with the reason to any other node.
//!
//! **At most one record is in effect.** A record contains one incarnation of the lowest member, and that incarnation
//! creates no other record. If the lowest member is wiped, its new incarnation asks the others to bind again. A member
//! that was already bound then generates a new incarnation for itself, so that a record from the old lowest member,
//! which may still be in flight, doesn't match any existing member. All members must bind before a record is created,
//! and a bootstrapped member never binds again, so no second record is created once a member has adopted the first. And
//! since the lowest member requests bindings only after all members have announced that they are unbootstrapped, no
//! member abandons a record that others have adopted.
//!
//! **One `kv init` creates at most one record.** Its calls all name the same incarnation of the lowest member. No node
//! remembers a call: it takes effect on arrival or not at all, and the command repeats it until the cluster exists.
//!
//! *Caveats.* The first start requires all members. A member that is wiped after the record is created but before
//! adopting it is rejected, which leaves the cluster one node short until that member is replaced. Two processes with
//! the lowest id can bootstrap two clusters, but at most one of them gets followers.

mod existing_cluster;
mod refusals;

use std::collections::{BTreeMap, BTreeSet};

use xxhash_rust::xxh3::xxh3_128_with_seed;

use self::{
    existing_cluster::{ExistingClusterCheck, LISTED_WAIT_MICROS, MULTI_MEMBER_WAIT_MICROS, SINGLE_MEMBER_WAIT_MICROS},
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

/// Number of ticks for which an announcement counts. Nodes can wait for days, and a member that has stopped meanwhile
/// may have another data directory by now.
const ANNOUNCEMENT_TICKS: u64 = 40;

/// An action that the IO layer must perform on behalf of a [`Bootstrapper`]. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapOutput {
    /// Sends a bootstrap message to another member. Delivery is best effort.
    Send {
        /// The member to send the message to.
        to: NodeId,
        /// The bootstrap message to send.
        message: BootstrapMessage,
    },
    /// Writes and fsyncs the identity file, replacing the previous one. The caller must then call
    /// [`Bootstrapper::persisted`].
    Persist(IdentityFile),
    /// The cluster is bootstrapped and the record is on disk, so the node can start. Emitted once.
    Bootstrapped(BootstrapRecord),
    /// A human-readable description of what the node is waiting for. Emitted whenever the description changes.
    Waiting(String),
    /// The node can't take part in the bootstrap, and the process must exit with this message. This is always the last
    /// output.
    Stop(String),
}

/// The parameters for creating a [`Bootstrapper`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapParams {
    /// The id of the local node.
    pub node: NodeId,
    /// The cluster settings, which must be the same on all initial members.
    pub settings: BootstrapSettings,
    /// The name of the node's zone (failure domain). If empty, the node is treated as the only node in its zone.
    pub zone: String,
    /// The node's share of the load relative to the other nodes. Must be at least 1.
    pub weight: u32,
    /// The feature level at which a new cluster starts. The IO layer must only connect initial members that support it.
    pub level: Level,
    /// The identity file found in the data directory, or `None` if the directory is empty.
    pub on_disk: Option<IdentityFile>,
    /// 128 random bits generated at process start, from which new incarnations (data directory ids) are derived.
    pub entropy: u128,
}

/// One member's state machine for the cluster bootstrap protocol.
#[derive(Clone, Debug)]
pub struct Bootstrapper {
    start: BootstrapParams,
    /// The current identity file, which is either on disk or being written.
    file: IdentityFile,
    phase: Phase,
    incarnations_generated: u64,
    ticks: u64,
    /// The latest announcement of each other member, with the value of `ticks` when it arrived.
    announcements: BTreeMap<NodeId, (Announcement, u64)>,
    /// The initial members that were started with bootstrap settings that differ from this node's.
    misconfigured: BTreeSet<NodeId>,
    is_misconfigured: bool,
    waiting: String,
    is_listed: bool,
    existing: ExistingClusterCheck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The node's identity file is being written. Incoming bootstrap messages are ignored in the meantime, since their
    /// senders resend them.
    Persisting,
    Unbootstrapped,
    Bootstrapped,
    Joining,
    Stopped,
}

impl Bootstrapper {
    /// Starts the bootstrap protocol, and returns the bootstrapper with the first actions for the caller to perform.
    ///
    /// # Errors
    /// Returns `Invalid`, with advice for the operator, if the settings are out of range, don't include this node, or
    /// differ from the settings in the data directory.
    pub fn new(start: BootstrapParams) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        Self::begin(start, false, ExistingClusterCheck::default())
    }

    /// Like [`Bootstrapper::new`], but the node waits briefly for handshakes from an existing cluster before it
    /// accepts [`Bootstrapper::init`].
    ///
    /// # Errors
    /// Fails in the same cases as [`Bootstrapper::new`].
    pub fn listening(start: BootstrapParams, tick_micros: u64) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        let is_alone = start.settings.members.len() == 1;
        let wait_micros = if is_alone { SINGLE_MEMBER_WAIT_MICROS } else { MULTI_MEMBER_WAIT_MICROS };
        Self::begin(start, false, ExistingClusterCheck::new(None, wait_micros, tick_micros))
    }

    /// Like [`Bootstrapper::new`], but for a listed node: one whose id is its position in an address list that all
    /// nodes share. If `cluster` is given, the node never bootstraps a different cluster.
    ///
    /// # Errors
    /// Fails in the same cases as [`Bootstrapper::new`].
    pub fn listed(
        start: BootstrapParams,
        cluster: Option<ClusterId>,
        tick_micros: u64,
    ) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        Self::begin(start, true, ExistingClusterCheck::new(cluster, LISTED_WAIT_MICROS, tick_micros))
    }

    fn begin(
        start: BootstrapParams,
        is_listed: bool,
        existing: ExistingClusterCheck,
    ) -> Result<(Self, Vec<BootstrapOutput>), Error> {
        check(&start)?;

        let mut bootstrapper = Self {
            file: IdentityFile { node: start.node, incarnation: Incarnation(0), lowest: None, record: None },
            start,
            phase: Phase::Unbootstrapped,
            incarnations_generated: 0,
            ticks: 0,
            announcements: BTreeMap::new(),
            misconfigured: BTreeSet::new(),
            is_misconfigured: false,
            waiting: String::new(),
            is_listed,
            existing,
        };

        let mut outputs = Vec::new();
        match bootstrapper.start.on_disk.take() {
            Some(file) => {
                bootstrapper.file = file;
                let own = bootstrapper.file.incarnation;
                if bootstrapper.file.record.is_none() && bootstrapper.file.lowest.is_none() && bootstrapper.is_lowest()
                {
                    // The node was previously started with settings in which another member had the lowest id.
                    bootstrapper.persist(IdentityFile { lowest: Some(own), ..bootstrapper.file.clone() }, &mut outputs);
                } else {
                    bootstrapper.proceed(&mut outputs);
                }
            }
            None => {
                // The node announces its incarnation only after persisting it. The lowest member is bound to itself
                // from the start.
                let incarnation = bootstrapper.generate_incarnation();
                let lowest = bootstrapper.is_lowest().then_some(incarnation);
                bootstrapper.persist(IdentityFile { incarnation, lowest, ..bootstrapper.file.clone() }, &mut outputs);
            }
        }

        Ok((bootstrapper, outputs))
    }

    /// Advances the protocol's timers and resends announcements. Must be called about every 100 ms.
    #[must_use]
    pub fn tick(&mut self) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        if self.phase != Phase::Unbootstrapped {
            return outputs;
        }

        self.ticks += 1;
        self.existing.ticks_left = self.existing.ticks_left.saturating_sub(1);
        self.announcements.retain(|_, (_, arrived)| self.ticks - *arrived < ANNOUNCEMENT_TICKS);
        for to in self.others() {
            self.send(to, self.announcement(), &mut outputs);
        }

        // Act on a handshake only when no initial member is left that could reject this node with a more specific
        // reason.
        if let Some(cluster) = self.existing.cluster.filter(|_| !self.is_listed && self.all_are_bound()) {
            self.stop(existing_cluster_message(self.start.node, cluster), &mut outputs);
        }
        self.report_waiting(&mut outputs);
        outputs
    }

    /// Returns the token that [`Bootstrapper::init`] needs, which is the lowest member's incarnation. Returns `None` if
    /// this node already has a cluster, or is not ready to create one.
    #[must_use]
    pub fn init_token(&self) -> Option<Incarnation> {
        let is_ready = match self.is_lowest() {
            true => self.existing.found_none() && self.all_are_bound(),
            false => {
                // The lowest member may have a new directory, to which this node isn't bound yet.
                let lowest = self.announcements.values().next().map(|(lowest, _)| lowest.incarnation);
                self.may_bind() && self.all_are_unbootstrapped() && lowest == self.file.lowest
            }
        };
        self.file.lowest.filter(|_| is_ready && self.phase == Phase::Unbootstrapped)
    }

    /// Creates the cluster on an operator's command, or asks the lowest member to. Does nothing unless `token` is the
    /// current [`Bootstrapper::init_token`], so the caller repeats the call, with the same token, until the cluster
    /// exists.
    #[must_use]
    pub fn init(&mut self, token: Incarnation) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        match self.lowest().filter(|_| self.init_token() == Some(token)) {
            Some(lowest) if lowest == self.start.node => self.create_record(&mut outputs),
            Some(lowest) => self.send(lowest, BootstrapMessage::Init(token), &mut outputs),
            None => {}
        }
        outputs
    }

    /// Records that this node received a handshake from a member of the existing cluster `cluster`, even if the
    /// handshake was addressed to a different node id.
    pub fn record_handshake(&mut self, cluster: ClusterId) {
        self.existing.cluster.get_or_insert(cluster);
    }

    /// Returns whether the node must join an existing cluster instead of bootstrapping one. This happens when a node
    /// started with `--peers` finds that its cluster was bootstrapped without this data directory. The node must then
    /// join with a new data directory id (incarnation).
    #[must_use]
    pub fn must_join(&self) -> bool {
        self.phase == Phase::Joining
    }

    /// Handles a bootstrap message from a member, or from a node that claims to be one, and returns the resulting
    /// outputs.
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
            (Phase::Unbootstrapped, BootstrapMessage::Init(token)) if self.is_lowest() => return self.init(token),
            (Phase::Unbootstrapped, BootstrapMessage::Offer(record)) => self.handle_offer(record, &mut outputs),
            // A rejection of an earlier incarnation may still be in flight, and doesn't apply to the current one.
            (Phase::Unbootstrapped, BootstrapMessage::Refusal { incarnation, reason })
                if incarnation == self.file.incarnation =>
            {
                // For a listed node this isn't an error: the cluster exists without this data directory, so the node
                // joins it.
                if self.is_listed && !matches!(reason, BootstrapRefusal::OtherConfiguration { .. }) {
                    self.phase = Phase::Joining;
                    return outputs;
                }
                self.is_misconfigured = !matches!(reason, BootstrapRefusal::Wiped { .. });
                let description = refusal_message(self.start.node, from, reason);
                self.stop(description, &mut outputs);
            }
            (Phase::Persisting | Phase::Joining | Phase::Stopped | Phase::Bootstrapped | Phase::Unbootstrapped, _) => {}
        }
        outputs
    }

    /// Resumes the protocol after a write. Must be called once the file from the last [`BootstrapOutput::Persist`] is
    /// written and fsynced.
    #[must_use]
    pub fn persisted(&mut self) -> Vec<BootstrapOutput> {
        let mut outputs = Vec::new();
        if self.phase == Phase::Persisting {
            self.phase = Phase::Unbootstrapped;
            self.proceed(&mut outputs);
        }
        outputs
    }

    /// Returns the contents of the data directory's identity file. The result is valid only after the file has been
    /// persisted.
    #[must_use]
    pub fn identity(&self) -> &IdentityFile {
        &self.file
    }

    /// Returns whether a [`BootstrapOutput::Stop`] was caused by the node's configuration rather than by its data
    /// directory.
    #[must_use]
    pub fn is_misconfigured(&self) -> bool {
        self.is_misconfigured
    }

    /// Returns whether the node is waiting for other nodes that it can't reach, and not only for an operator.
    #[must_use]
    pub fn awaits_other_nodes(&self) -> bool {
        self.existing.ticks_left == 0 && !self.all_are_unbootstrapped() || self.awaited_cluster().is_some()
    }

    /// Continues the bootstrap protocol once the identity file is on disk. If the file has a bootstrap record, the
    /// bootstrap is complete. If not, the node announces itself to the other members.
    fn proceed(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        match self.file.record.clone() {
            None => {
                for to in self.others() {
                    self.send(to, self.announcement(), outputs);
                }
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
        if from == self.start.node || !self.may_bind() {
            return;
        }

        // The digest covers the member ids, but check membership anyway, since a peer's digest can't be trusted.
        let is_member = self.start.settings.members.contains_key(&from);
        if !is_member || other.digest != self.digest() {
            return self.handle_configuration_mismatch(from, outputs);
        }
        self.misconfigured.remove(&from);

        let was_complete = self.all_are_unbootstrapped();
        self.announcements.insert(from, (other.clone(), self.ticks));
        debug_assert!(self.announcements.len() < self.start.settings.members.len(), "only other members are heard");

        if self.is_lowest() {
            // Once all members have announced themselves, this node's announcement asks them to bind. Send it
            // immediately, and resend it to any member that isn't bound yet, so that the bootstrap doesn't have to wait
            // for ticks.
            if !was_complete && self.all_are_unbootstrapped() {
                for to in self.others() {
                    self.send(to, self.announcement(), outputs);
                }
            } else if was_complete && other.lowest != self.file.lowest {
                self.send(from, self.announcement(), outputs);
            }
        } else if Some(from) == self.lowest() {
            let wanted = Some(other.incarnation);
            if other.bind && self.file.lowest != wanted {
                // If the node was bound to another incarnation of the lowest member, that incarnation's record may
                // contain this node's incarnation, so generate a new one.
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

    /// Handles an announcement from a node with different bootstrap settings. Of the two nodes, the one with the higher
    /// id stops. The member with the lowest id, which coordinates the bootstrap, therefore keeps running.
    fn handle_configuration_mismatch(&mut self, from: NodeId, outputs: &mut Vec<BootstrapOutput>) {
        if from < self.start.node {
            point!(BootstrapSettingsDiffered);
            let members = if self.is_listed { "--peers" } else { "member ids" };
            let description = format!(
                "node {} was started with a different configuration than node {from}: {members}, number of shards, \
                 replication, durability and ring version must be the same; start both with the same values",
                self.start.node
            );
            self.is_misconfigured = true;
            return self.stop(description, outputs);
        }

        // The member's earlier announcement is no longer valid, and must not count towards creating a record.
        self.announcements.remove(&from);
        if self.start.settings.members.contains_key(&from) {
            self.misconfigured.insert(from);
        }
        self.report_waiting(outputs);
    }

    fn handle_offer(&mut self, record: BootstrapRecord, outputs: &mut Vec<BootstrapOutput>) {
        if self.awaited_cluster().is_some_and(|cluster| cluster != record.cluster_id()) {
            return;
        }
        let names_this_node =
            record.member(self.start.node).is_some_and(|own| own.incarnation == self.file.incarnation);
        let is_from_the_bound_member =
            record.members.first().is_some_and(|lowest| Some(lowest.incarnation) == self.file.lowest);
        let same_settings = record.configuration_digest() == self.start.settings.digest();
        // Any other record was created for an earlier incarnation of this node, or by an earlier incarnation of the
        // lowest member.
        if names_this_node && is_from_the_bound_member && same_settings {
            self.persist(IdentityFile { record: Some(record), ..self.file.clone() }, outputs);
        } else {
            point!(RecordNotAdopted);
        }
    }

    /// Responds to a peer that announces that it is not bootstrapped, when this node already is. Sends the peer the
    /// bootstrap record if the record lists it, and a rejection with the reason if not.
    fn answer_as_bootstrapped(&self, from: NodeId, other: &Announcement, outputs: &mut Vec<BootstrapOutput>) {
        let Some(record) = &self.file.record else { return };
        let cluster = record.cluster_id();
        let digest = record.configuration_digest();
        // A listed node's digest also covers the addresses, so accept both forms.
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

    fn create_record(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        let settings = &self.start.settings;
        let member = |(node, address): (&NodeId, &String)| {
            let (incarnation, zone, weight) = match self.announcements.get(node) {
                Some((other, _)) => (other.incarnation, &other.zone, other.weight),
                None => (self.file.incarnation, &self.start.zone, self.start.weight),
            };
            let weight = weight.clamp(1, WEIGHT_MAX);
            Member { node: *node, incarnation, peer_address: address.clone(), zone: zone.clone(), weight }
        };
        let members: Vec<Member> = settings.members.iter().map(member).collect();

        let has_zones = members.iter().any(|member| !member.zone.is_empty());
        let has_groups = settings.replication > 1 && members.len() >= 2 * settings.replication as usize;

        let record = BootstrapRecord {
            members,
            placement: if has_zones || has_groups { Placement::ByZones } else { Placement::ByLoad },
            shards: settings.shards,
            replication: settings.replication,
            durability: settings.durability,
            level: self.start.level,
        };

        self.persist(IdentityFile { record: Some(record), ..self.file.clone() }, outputs);
    }

    fn persist(&mut self, file: IdentityFile, outputs: &mut Vec<BootstrapOutput>) {
        assert!(self.file.record.is_none(), "a bootstrapped node never changes its identity");
        self.file = file.clone();
        self.phase = Phase::Persisting;
        outputs.push(BootstrapOutput::Persist(file));
    }

    fn stop(&mut self, description: String, outputs: &mut Vec<BootstrapOutput>) {
        self.phase = Phase::Stopped;
        outputs.push(BootstrapOutput::Stop(description));
    }

    fn send(&self, to: NodeId, message: BootstrapMessage, outputs: &mut Vec<BootstrapOutput>) {
        assert!(self.phase != Phase::Persisting, "a member says only what it has synced");
        outputs.push(BootstrapOutput::Send { to, message });
    }

    fn announcement(&self) -> BootstrapMessage {
        BootstrapMessage::Announcement(Announcement {
            incarnation: self.file.incarnation,
            digest: self.digest(),
            // A node that has learned of a cluster since it was bound must not count towards a new one.
            lowest: self.file.lowest.filter(|_| self.awaited_cluster().is_none()),
            bind: self.is_lowest() && self.all_are_unbootstrapped(),
            zone: self.start.zone.clone(),
            weight: self.start.weight,
        })
    }

    fn report_waiting(&mut self, outputs: &mut Vec<BootstrapOutput>) {
        if self.phase != Phase::Unbootstrapped {
            return;
        }

        let name = |node: NodeId| {
            let is_misconfigured = self.misconfigured.contains(&node);
            let how = if is_misconfigured { "was started with a different configuration" } else { "doesn't respond" };
            format!("node {node} at {} {how}", self.start.settings.members[&node])
        };
        let missing = self.others().into_iter().filter(|node| !self.announcements.contains_key(node));

        let description = match self.awaited_cluster() {
            Some(cluster) => format!(
                "waiting for a member of cluster {cluster} among --peers. If all of these are empty, start this node on \
                 a new directory, with only another member in --peers; to create a new cluster, stop the old one's \
                 nodes, restart without --cluster-id, and run `kv init`"
            ),
            None if self.awaits_other_nodes() => {
                let missing: Vec<_> = missing.map(name).collect();
                format!("waiting for `kv init`, which needs all initial nodes: {}", missing.join(", "))
            }
            None => {
                "waiting for `kv init`: this node has no data, and no cluster responds. If it has held data before, \
                     check --data and its disk instead"
                    .to_owned()
            }
        };

        if self.waiting != description {
            self.waiting.clone_from(&description);
            outputs.push(BootstrapOutput::Waiting(description));
        }
    }

    fn generate_incarnation(&mut self) -> Incarnation {
        let generated = self.incarnations_generated;
        self.incarnations_generated += 1;
        Incarnation(xxh3_128_with_seed(&self.start.entropy.to_le_bytes(), generated))
    }

    fn digest(&self) -> ConfigurationDigest {
        let settings = &self.start.settings;
        settings.digest().with_addresses(settings.members.values().filter(|_| self.is_listed))
    }

    fn may_bind(&self) -> bool {
        !self.is_listed || self.existing.found_none()
    }

    /// Returns the existing cluster that a listed node knows of, and waits to enter.
    fn awaited_cluster(&self) -> Option<ClusterId> {
        self.existing.cluster.filter(|_| self.is_listed)
    }

    fn lowest(&self) -> Option<NodeId> {
        self.start.settings.members.keys().next().copied()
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

    /// Returns whether this node is the lowest member, and all other members are bound to it.
    fn all_are_bound(&self) -> bool {
        let is_bound = |(other, _): &(Announcement, u64)| other.lowest == self.file.lowest;
        self.is_lowest() && self.all_are_unbootstrapped() && self.announcements.values().all(is_bound)
    }
}

#[cfg(test)]
mod tests;
