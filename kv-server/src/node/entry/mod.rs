//! How a node comes to its cluster: it founds one with others, or joins one that exists.
//!
//! The data directory says which. An empty one joins if the configuration names nodes to ask, and otherwise takes part
//! in a founding. One with an identity goes on as it began: then all configured addresses only say where members may be
//! found. Only a node that `--peers` lists changes its way: it joins if it learns that the cluster exists.

mod bootstrap;
mod joining;
pub(crate) mod known_cluster;

use std::sync::Arc;

use kv_client::text::shown_path;
use kv_core::{
    bootstrap::{Admittance, BootstrapMessage},
    shard_map::NodeDescription,
    types::{ClusterId, NodeId},
};

use crate::{
    config::Config,
    disk::DataDirectory,
    node::entry::{bootstrap::BootstrapDriver, joining::JoinDriver, known_cluster::Membership},
    peers::Peers,
    shared::Shared,
    support::stop::{Failure, Trouble},
};

/// The way of a node to its cluster.
pub(crate) enum ClusterEntry {
    /// It takes part in the founding, or took part.
    Bootstrap(BootstrapDriver),
    /// It joins, or has joined.
    Joining(JoinDriver),
}

impl ClusterEntry {
    /// Continues from the state of the directory. The log must exist already. `entropy` is random, and `own` says how
    /// the node is reached.
    ///
    /// # Errors
    /// If the configuration contradicts the directory or is invalid, or if the disk fails.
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
            (None, None) if joins && config.node != NodeId(0) => Err(Failure::new(
                Trouble::Configuration,
                "the cluster assigns the id of a joining node; leave --node out",
            )),

            (_, Some(_)) => JoinDriver::begin(config, directory, entropy, shared, own).map(Self::Joining),
            (None, None) if joins => JoinDriver::begin(config, directory, entropy, shared, own).map(Self::Joining),
            _ => BootstrapDriver::begin(config, directory, entropy, shared, own).map(Self::Bootstrap),
        }
    }

    /// The directory's knowledge of its cluster, if the node has begun before.
    ///
    /// # Errors
    /// Those of [`Membership::read`].
    pub(crate) fn membership(&self) -> Result<Option<Membership>, Failure> {
        match self {
            Self::Bootstrap(founding) => founding.membership(),
            Self::Joining(joining) => joining.membership(),
        }
    }

    /// Begins, once the event loop runs. Like all that follow, returns `true` once the node may begin as a member.
    pub(crate) fn start(&mut self, peers: &Peers) -> bool {
        match self {
            Self::Bootstrap(founding) => founding.start(peers),
            Self::Joining(joining) => {
                joining.start();
                false
            }
        }
    }

    /// Handles a tick.
    pub(crate) fn tick(&mut self, peers: &Peers) -> bool {
        match self {
            Self::Bootstrap(founding) => founding.tick(peers),
            Self::Joining(_) => false,
        }
    }

    /// Handles a founding message. A node that joined leaves them to the founding members.
    pub(crate) fn message(&mut self, from: NodeId, message: BootstrapMessage, peers: &mut Peers) -> bool {
        let Self::Bootstrap(founding) = self else { return false };
        let is_member = founding.message(from, message, peers);
        if let Some(joining) = founding.join_instead() {
            // The connections have greeted their peers under the id that the node has just given up.
            peers.disconnect();
            joining.start();
            *self = Self::Joining(joining);
        }
        is_member
    }

    /// A member of this cluster has greeted the node.
    pub(crate) fn on_member_handshake(&mut self, cluster: ClusterId) {
        if let Self::Bootstrap(founding) = self {
            founding.on_member_handshake(cluster);
        }
    }

    /// The cluster has admitted the node.
    pub(crate) fn on_admitted(&mut self, admittance: Admittance) -> bool {
        match self {
            Self::Bootstrap(_) => false,
            Self::Joining(joining) => joining.on_admitted(admittance),
        }
    }
}
