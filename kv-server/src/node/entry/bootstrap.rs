//! Takes part in the founding of the cluster: runs the core's protocol, sends its messages and writes the identity
//! file.

use std::sync::Arc;

use kv_core::{
    bootstrap::{BootstrapMessage, BootstrapOutput, BootstrapParams, BootstrapRecord, BootstrapSettings, Bootstrapper},
    shard_map::NodeDescription,
    types::{ClusterId, NodeId},
};

use crate::{
    config::Config,
    disk::DataDirectory,
    node::entry::{joining::JoinDriver, known_cluster::Membership},
    peers::Peers,
    shared::Shared,
    support::stop::{Failure, Trouble},
};

/// The protocol, with the data directory that it writes to.
pub(crate) struct BootstrapDriver {
    bootstrapper: Bootstrapper,
    directory: DataDirectory,
    shared: Arc<Shared>,
    /// Outputs from the start that are carried out once the event loop runs.
    initial_outputs: Vec<BootstrapOutput>,
    /// Configuration, description and entropy, for a listed node that has to join after all.
    as_joiner: Box<(Config, NodeDescription, u128)>,
}

impl BootstrapDriver {
    /// Starts from the state of the directory. The log must exist already.
    ///
    /// # Errors
    /// If the configuration contradicts the directory or is invalid.
    pub(super) fn begin(
        config: &Config,
        directory: DataDirectory,
        entropy: u128,
        shared: &Arc<Shared>,
        own: &NodeDescription,
    ) -> Result<Self, Failure> {
        let record = directory.identity().and_then(|identity| identity.record.as_ref());
        let start = BootstrapParams {
            node: shared.identity.node(),
            settings: record.map_or_else(|| config.bootstrap_settings(), |record| settings(config, record)),
            zone: config.zone.clone(),
            weight: config.weight,
            level: config.settings.level,
            on_disk: directory.identity().cloned(),
            entropy,
        };

        let begun = if !config.peers.is_empty() {
            Bootstrapper::listed(start, config.cluster_id, config.settings.tick_micros)
        } else if config.listens_before_founding {
            Bootstrapper::listening(start, config.settings.tick_micros)
        } else {
            Bootstrapper::new(start)
        };
        let (bootstrapper, initial_outputs) = begun.map_err(|error| {
            let was_used = directory.identity().is_some();
            let trouble = if was_used { Trouble::DataDirectory } else { Trouble::Configuration };
            Failure::new(trouble, error.message().to_owned())
        })?;

        shared.identity.set_incarnation(bootstrapper.identity().incarnation);
        // The low half reveals nothing about the incarnation, which is a hash of the whole.
        shared.peering.starts.count_start(&directory, entropy as u64)?;
        // Incarnations are hashes of the entropy, and that of the joiner must be none that the founding has seen.
        let as_joiner = Box::new((config.clone(), own.clone(), !entropy));
        Ok(Self { bootstrapper, directory, shared: Arc::clone(shared), initial_outputs, as_joiner })
    }

    pub(super) fn on_member_handshake(&mut self, cluster: ClusterId) {
        self.bootstrapper.record_handshake(cluster);
    }

    /// Gives up the node's id and begins to join, if the protocol says so.
    pub(super) fn join_instead(&self) -> Option<JoinDriver> {
        if !self.bootstrapper.must_join() {
            return None;
        }
        tracing::info!("the cluster already exists without this data directory; joining it under a new id");
        self.shared.identity.set_node(NodeId(0));
        let (config, own, entropy) = &*self.as_joiner;
        let joining = JoinDriver::begin(config, self.directory.successor(), *entropy, &self.shared, own);
        joining.map_err(|failure| self.shared.stop.fail_with(failure)).ok()
    }

    pub(super) fn membership(&self) -> Result<Option<Membership>, Failure> {
        let Some(identity) = self.directory.identity() else { return Ok(None) };
        let Some(record) = identity.record.clone() else { return Ok(None) };
        Membership::read(&self.directory, identity.node, record, None).map(Some)
    }

    /// Carries out the outputs from the start. Returns `true` once the cluster is founded.
    pub(super) fn start(&mut self, peers: &Peers) -> bool {
        let outputs = std::mem::take(&mut self.initial_outputs);
        self.perform(outputs, peers)
    }

    /// Handles a tick.
    pub(super) fn tick(&mut self, peers: &Peers) -> bool {
        let outputs = self.bootstrapper.tick();
        self.perform(outputs, peers)
    }

    /// Handles a message.
    pub(super) fn message(&mut self, from: NodeId, message: BootstrapMessage, peers: &Peers) -> bool {
        let outputs = self.bootstrapper.message(from, message);
        self.perform(outputs, peers)
    }

    fn perform(&mut self, mut outputs: Vec<BootstrapOutput>, peers: &Peers) -> bool {
        let mut is_bootstrapped = false;
        // A stored file lets the protocol go on at once, and its new outputs are carried out in the next pass.
        while !outputs.is_empty() {
            for output in std::mem::take(&mut outputs) {
                match output {
                    BootstrapOutput::Send { to, message } => peers.send_bootstrap(to, &message),
                    BootstrapOutput::Persist(file) => {
                        // This blocks the event loop, but the file is small and nothing else is running yet.
                        if let Err(error) = self.directory.write_identity(file) {
                            self.shared.stop.fail_with(error.into());
                            return false;
                        }
                        self.shared.identity.set_incarnation(self.bootstrapper.identity().incarnation);
                        outputs.extend(self.bootstrapper.persisted());
                    }
                    // The record is in the directory by now.
                    BootstrapOutput::Bootstrapped(_) => {
                        is_bootstrapped = true;
                        // No older build has run here, and the new cluster would stay at the first level.
                        self.shared.peering.hold.release();
                    }
                    BootstrapOutput::Waiting(reason) => {
                        let addresses = &self.shared.view.addresses;
                        let reason = if self.bootstrapper.is_in_initial_wait() {
                            addresses.with_known_cause(reason)
                        } else {
                            addresses.with_likely_cause(reason)
                        };
                        tracing::info!(%reason, "the cluster is not bootstrapped yet");
                        self.shared.lifecycle.set_unready(Some(reason));
                    }
                    BootstrapOutput::Stop(sentence) => {
                        let is_mistake = self.bootstrapper.is_misconfigured();
                        let trouble = if is_mistake { Trouble::Configuration } else { Trouble::DataDirectory };
                        self.shared.stop.fail(trouble, sentence);
                    }
                }
            }
        }
        is_bootstrapped
    }
}

/// The settings with which a member of a founded cluster starts. Members come and go, so the configured ones may differ
/// from those of the founding. The other settings can't be changed, and are checked if they are given.
fn settings(config: &Config, record: &BootstrapRecord) -> BootstrapSettings {
    let members = record.members.iter().map(|member| (member.node, member.peer_address.clone())).collect();
    let (shards, replication, durability) = match config.join.is_empty() {
        true => (config.shards, config.replication, config.durability),
        false => (record.shards, record.replication, record.durability),
    };
    BootstrapSettings { members, shards, replication, durability }
}
