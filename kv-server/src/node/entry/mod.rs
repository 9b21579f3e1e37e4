//! How a node becomes part of a cluster: it either bootstraps one together with other nodes, or joins an existing one.
//!
//! The data directory determines which. A node with an empty directory joins if its configuration lists nodes to
//! contact, and otherwise waits for `kv init`. A node that already has an identity continues the way it started,
//! and uses the configured addresses only as hints for finding members. The one exception is a node listed in
//! `--peers`, which switches to joining if it learns that the cluster already exists.

mod bootstrap;
mod joining;
pub(crate) mod known_cluster;

use std::sync::Arc;

use kv_common::text::shown_path;
use kv_core::{
    bootstrap::{Admittance, BootstrapMessage},
    shard_map::NodeDescription,
    types::{ClusterId, Incarnation, NodeId},
};

use crate::{
    config::Config,
    disk::DataDirectory,
    node::entry::{bootstrap::BootstrapDriver, joining::JoinDriver, known_cluster::Membership},
    peers::Peers,
    shared::Shared,
    support::stop::{Failure, Trouble, config_error},
};

/// The way in which a node becomes a member of its cluster: by bootstrapping or by joining.
pub(crate) enum ClusterEntry {
    /// The node is taking part, or took part, in bootstrapping the cluster.
    Bootstrap(BootstrapDriver),
    /// The node is joining, or has joined, an existing cluster.
    Joining(JoinDriver),
}

impl ClusterEntry {
    /// Starts or resumes bootstrapping or joining, depending on the state of the data directory. The WAL must already
    /// exist. `entropy` is a random number, and `own` describes how to reach this node.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or conflicts with the data directory, or on a disk error.
    pub(crate) fn begin(
        config: &Config,
        directory: DataDirectory,
        entropy: u128,
        shared: &Arc<Shared>,
        own: &NodeDescription,
    ) -> Result<Self, Failure> {
        let path = shown_path(directory.path());
        let wrong = |what: &str| Err(Failure::new(Trouble::DataDirectory, format!("{path} {what}")));
        let joins = !config.join.is_empty();

        match (directory.identity(), directory.joiner()) {
            (_, Some(joiner)) if joiner.admittance.is_none() && !joins => wrong(
                "has asked to join a cluster and got no answer yet; start it with --peers or --join as before, or give \
                 this node an empty directory",
            ),
            (Some(identity), None) if identity.record.is_none() && joins => wrong(&format!(
                "is taking part in the bootstrap of a cluster as node {node}; start it with the same --peers and \
                 --peer, or --node {node} and --cluster, as before; or give the node that joins an empty directory",
                node = identity.node
            )),
            (None, None) if joins && config.node != NodeId(0) => {
                Err(config_error("the cluster assigns the id of a joining node; leave --node out"))
            }

            (_, Some(_)) => JoinDriver::begin(config, directory, entropy, shared, own).map(Self::Joining),
            (None, None) if joins => JoinDriver::begin(config, directory, entropy, shared, own).map(Self::Joining),
            _ => BootstrapDriver::begin(config, directory, entropy, shared, own).map(Self::Bootstrap),
        }
    }

    /// Reads the node's cluster membership from its data directory. Returns `None` if the node is not a member yet.
    ///
    /// # Errors
    /// Fails in the same cases as [`Membership::read`].
    pub(crate) fn membership(&self) -> Result<Option<Membership>, Failure> {
        match self {
            Self::Bootstrap(bootstrap) => bootstrap.membership(),
            Self::Joining(joining) => joining.membership(),
        }
    }

    /// Starts bootstrapping or joining once the event loop is running. Returns `true` if the node may now start as a
    /// member.
    pub(crate) fn start(&mut self, peers: &Peers) -> bool {
        match self {
            Self::Bootstrap(bootstrap) => bootstrap.start(peers),
            Self::Joining(joining) => {
                joining.start();
                false
            }
        }
    }

    /// Handles a timer tick. Returns `true` if the node may now start as a member.
    pub(crate) fn tick(&mut self, peers: &Peers) -> bool {
        match self {
            Self::Bootstrap(bootstrap) => bootstrap.tick(peers),
            Self::Joining(_) => false,
        }
    }

    /// Handles a bootstrap message, which joining nodes ignore. Returns `true` if the node may now start as a member.
    pub(crate) fn message(&mut self, from: NodeId, message: BootstrapMessage, peers: &mut Peers) -> bool {
        let Self::Bootstrap(bootstrap) = self else { return false };
        let is_member = bootstrap.message(from, message, peers);
        if let Some(joining) = bootstrap.join_instead() {
            // The existing connections identified this node by the id that it just gave up.
            peers.disconnect();
            joining.start();
            *self = Self::Joining(joining);
        }
        is_member
    }

    /// Returns the token with which [`Self::init`] would create the cluster, if the node is ready for that.
    pub(crate) fn init_token(&self) -> Option<Incarnation> {
        let Self::Bootstrap(bootstrap) = self else { return None };
        bootstrap.init_token()
    }

    /// Handles an operator's request to create the cluster. Returns `true` if the node may now start as a member.
    pub(crate) fn init(&mut self, token: Incarnation, peers: &Peers) -> bool {
        let Self::Bootstrap(bootstrap) = self else { return false };
        bootstrap.init(token, peers)
    }

    /// Records that a member of the existing cluster `cluster` sent this node a handshake.
    pub(crate) fn on_member_handshake(&mut self, cluster: ClusterId) {
        if let Self::Bootstrap(bootstrap) = self {
            bootstrap.on_member_handshake(cluster);
        }
    }

    /// Handles the node's admission to the cluster. Returns `true` if the node may now start as a member.
    pub(crate) fn on_admitted(&mut self, admittance: Admittance) -> bool {
        match self {
            Self::Bootstrap(_) => false,
            Self::Joining(joining) => joining.on_admitted(admittance),
        }
    }
}
