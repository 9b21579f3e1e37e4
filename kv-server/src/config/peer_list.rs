//! Implements `--peers`: every node gets the same address list, and uses it to decide whether to bootstrap the cluster
//! or join it.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{bootstrap::BootstrapSettings, types::NodeId};

use super::{Config, check_peer_address};

/// Returns the initial members listed in `peers`. Each member's node id is its position in the sorted address list,
/// starting at 1.
fn initial_members(config: &Config) -> BTreeMap<NodeId, String> {
    (1..).map(NodeId).zip(BTreeSet::from_iter(config.peers.clone())).collect()
}

pub(super) fn check(config: &Config) -> Result<(), String> {
    if config.node != NodeId(0) || !config.members.is_empty() || !config.join.is_empty() {
        return Err("`peers` replaces `node`, `cluster` and `join`; leave those out".to_owned());
    }
    if config.peer_address.is_none() {
        return Err("`peers` needs this node's own address too; pass --peer HOST:PORT, spelt as in the list".to_owned());
    }
    config.peers.iter().try_for_each(|address| check_peer_address(address))?;
    let members = initial_members(config);
    if members.len() < config.peers.len() {
        return Err("`peers` names an address twice".to_owned());
    }
    BootstrapSettings { members, ..config.bootstrap_settings() }.check().map_err(|error| error.message().to_owned())
}

/// Translates `config.peers` into the other membership settings. If this node is in the list and `may_bootstrap` is
/// true, sets `node` and `members` so that it bootstraps the cluster. Otherwise sets `join`.
pub(crate) fn resolve_peers(config: &mut Config, may_bootstrap: bool) {
    let members = initial_members(config);
    let place = members.iter().find(|(_, address)| config.peer_address.as_ref() == Some(address));
    if place.is_none() && may_bootstrap {
        tracing::info!("--peer is not among --peers, so this node only joins");
    }
    (config.node, config.members, config.join) = match place {
        Some((&node, _)) if may_bootstrap => (node, members, Vec::new()),
        _ => (NodeId(0), BTreeMap::new(), config.peers.clone()),
    };
}
