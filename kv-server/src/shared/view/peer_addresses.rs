//! The addresses that members announced in their handshakes.
//!
//! The shard map can only record a new address while the meta shard has a leader, and electing one requires
//! connections. Until then, the announced addresses are the way to reach the peers. They are only used for dialling and
//! don't grant any permission.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock},
};

use kv_core::{shard_map::ADDRESS_BYTES_MAX, types::NodeId};

use crate::{
    config::{Config, has_machine_name},
    support::locks::lock,
};

/// This node's own peer address, the configured seed addresses, and the addresses that other members announced.
#[derive(Debug)]
pub(crate) struct PeerAddresses {
    /// The peer address that this node announces in its handshakes.
    pub(crate) own: String,
    /// The seed addresses from the configuration, such as those in `--cluster` and `--join`.
    pub(crate) configured: Vec<String>,
    /// Troubleshooting advice for the operator. It is set at startup if the node's host name resolved to a loopback
    /// address, which leaves its peer port unreachable from other machines.
    pub(crate) loopback_advice: OnceLock<String>,
    /// The most recent address announced by each member.
    announced: Mutex<BTreeMap<NodeId, String>>,
}

impl PeerAddresses {
    pub(super) fn new(config: &Config) -> Self {
        let own = config.own_address().unwrap_or_default().to_owned();
        Self { own, configured: config.seed_addresses(), loopback_advice: OnceLock::new(), announced: Mutex::default() }
    }

    /// Appends a troubleshooting hint to `reason`, which explains why a new node is still waiting. The hint suggests
    /// checking whether some node's host name resolves to a loopback address.
    ///
    /// A node gives this hint even if its own name resolves correctly, because clients on other machines can't reach
    /// the misconfigured node to get the hint from it.
    pub(crate) fn with_likely_cause(&self, reason: String) -> String {
        if self.loopback_advice.get().is_some() || !self.configured.iter().any(|address| has_machine_name(address)) {
            return self.with_known_cause(reason);
        }
        format!(
            "{reason}; if this persists while all nodes are running, check that no /etc/hosts maps a node's name \
             to 127.0.1.1"
        )
    }

    /// Appends troubleshooting advice to `reason` if this node's own host name resolves to loopback.
    pub(crate) fn with_known_cause(&self, reason: String) -> String {
        match self.loopback_advice.get() {
            Some(advice) => format!("{reason}; {advice}"),
            None => reason,
        }
    }

    /// Records the address that `member` announced. An empty or oversized address is ignored.
    pub(crate) fn record(&self, member: NodeId, address: &str) {
        if (1..=ADDRESS_BYTES_MAX).contains(&address.len()) {
            lock(&self.announced).insert(member, address.to_owned());
        }
    }

    /// Returns the address that `member` most recently announced.
    pub(crate) fn of(&self, member: NodeId) -> Option<String> {
        lock(&self.announced).get(&member).cloned()
    }

    /// Discards the announced addresses of all nodes that are not in `members`.
    pub(crate) fn retain(&self, members: &BTreeSet<NodeId>) {
        lock(&self.announced).retain(|node, _| members.contains(node));
    }
}
