//! Drives this node's part in bootstrapping a cluster: runs the core's bootstrap protocol, sends its messages and
//! writes the identity file.

use std::sync::Arc;

use kv_core::{
    bootstrap::{BootstrapMessage, BootstrapOutput, BootstrapParams, BootstrapRecord, BootstrapSettings, Bootstrapper},
    shard_map::NodeDescription,
    types::{ClusterId, Incarnation, NodeId},
};

use crate::{
    config::Config,
    disk::DataDirectory,
    node::entry::{joining::JoinDriver, known_cluster::Membership},
    peers::Peers,
    shared::Shared,
    support::stop::{Failure, Trouble},
};

/// Runs the core's bootstrap protocol, and persists its state in the node's data directory.
pub(crate) struct BootstrapDriver {
    bootstrapper: Bootstrapper,
    directory: DataDirectory,
    shared: Arc<Shared>,
    /// The bootstrap protocol's initial outputs, which are executed once the event loop is running.
    initial_outputs: Vec<BootstrapOutput>,
    /// The configuration, node description and random seed for joining a cluster. Used if a node listed in `--peers`
    /// finds that the cluster already exists, and so has to join instead of bootstrapping.
    as_joiner: Box<(Config, NodeDescription, u128)>,
}

impl BootstrapDriver {
    /// Starts the bootstrap protocol from the state in the data directory. The WAL must already exist.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or conflicts with the data directory, or if the start can't be recorded on
    /// disk.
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
        // The low half of the entropy reveals nothing about the incarnation, which is a hash of the whole value.
        shared.peering.starts.count_start(&directory, entropy as u64)?;
        // Incarnations are hashes of the entropy. Invert it, so that the joiner's incarnation differs from any used
        // during bootstrap.
        let as_joiner = Box::new((config.clone(), own.clone(), !entropy));
        Ok(Self { bootstrapper, directory, shared: Arc::clone(shared), initial_outputs, as_joiner })
    }

    pub(super) fn on_member_handshake(&mut self, cluster: ClusterId) {
        self.bootstrapper.record_handshake(cluster);
    }

    /// Switches to joining if the bootstrap protocol found that the cluster already exists. In that case, clears the
    /// node's id, since the cluster will assign a new one, and returns the driver for the join.
    pub(super) fn join_instead(&self) -> Option<JoinDriver> {
        if !self.bootstrapper.must_join() {
            return None;
        }
        tracing::info!("the cluster already exists without this data directory; joining it under a new id");
        self.shared.identity.set_node(NodeId(0));
        let (config, own, entropy) = &*self.as_joiner;
        let joining = JoinDriver::begin(config, self.directory.clone_handle(), *entropy, &self.shared, own);
        joining.map_err(|failure| self.shared.stop.fail_with(failure)).ok()
    }

    pub(super) fn membership(&self) -> Result<Option<Membership>, Failure> {
        let Some(identity) = self.directory.identity() else { return Ok(None) };
        let Some(record) = identity.record.clone() else { return Ok(None) };
        Membership::read(&self.directory, identity.node, record, None).map(Some)
    }

    /// Executes the bootstrap protocol's initial outputs. Returns `true` once the cluster is bootstrapped.
    pub(super) fn start(&mut self, peers: &Peers) -> bool {
        let outputs = std::mem::take(&mut self.initial_outputs);
        self.perform(outputs, peers)
    }

    /// Advances the bootstrap protocol by one tick. Returns `true` if that completed the bootstrap.
    pub(super) fn tick(&mut self, peers: &Peers) -> bool {
        let outputs = self.bootstrapper.tick();
        self.perform(outputs, peers)
    }

    pub(super) fn init_token(&self) -> Option<Incarnation> {
        self.bootstrapper.init_token()
    }

    /// Handles an operator's request to create the cluster. Returns `true` if that completed the bootstrap.
    pub(super) fn init(&mut self, token: Incarnation, peers: &Peers) -> bool {
        let outputs = self.bootstrapper.init(token);
        self.perform(outputs, peers)
    }

    /// Handles a bootstrap message from another node. Returns `true` if that completed the bootstrap.
    pub(super) fn message(&mut self, from: NodeId, message: BootstrapMessage, peers: &Peers) -> bool {
        let outputs = self.bootstrapper.message(from, message);
        self.perform(outputs, peers)
    }

    fn perform(&mut self, mut outputs: Vec<BootstrapOutput>, peers: &Peers) -> bool {
        let mut is_bootstrapped = false;
        // Persisting the identity file lets the protocol continue immediately. Its new outputs are executed in the next
        // iteration.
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
                    // The bootstrap record was already persisted.
                    BootstrapOutput::Bootstrapped(_) => {
                        is_bootstrapped = true;
                    }
                    BootstrapOutput::Waiting(reason) => {
                        let addresses = &self.shared.view.addresses;
                        let reason = if self.bootstrapper.awaits_other_nodes() {
                            addresses.with_likely_cause(reason)
                        } else {
                            addresses.with_known_cause(reason)
                        };
                        tracing::info!(%reason, "the cluster is not bootstrapped yet");
                        self.shared.lifecycle.set_unready(Some(reason));
                    }
                    BootstrapOutput::Stop(sentence) => {
                        let is_misconfigured = self.bootstrapper.is_misconfigured();
                        let trouble = if is_misconfigured { Trouble::Configuration } else { Trouble::DataDirectory };
                        self.shared.stop.fail(trouble, sentence);
                    }
                }
            }
        }
        is_bootstrapped
    }
}

/// Returns the bootstrap settings for restarting a member of an existing cluster. The member list comes from the stored
/// bootstrap record, since the configured list may differ after membership changes. The other settings can never
/// change, so they come from the configuration if it provides them, to be validated against the record.
fn settings(config: &Config, record: &BootstrapRecord) -> BootstrapSettings {
    let members = record.members.iter().map(|member| (member.node, member.peer_address.clone())).collect();
    let (shards, replication, durability) = match config.join.is_empty() {
        true => (config.shards, config.replication, config.durability),
        false => (record.shards, record.replication, record.durability),
    };
    BootstrapSettings { members, shards, replication, durability }
}
