//! The addresses that members have announced in their greetings.
//!
//! The map records a new address only while the meta shard has a leader, and that needs connections. These addresses lead
//! to the peers until then. They are only dialled: no right follows from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, OnceLock},
};

use kv_core::{shard_map::ADDRESS_BYTES_MAX, types::NodeId};

use crate::{
    config::{Config, has_machine_name},
    support::locks::lock,
};

/// This node's address for peers, and those that it has heard of others.
#[derive(Debug)]
pub(crate) struct PeerAddresses {
    /// The address that this node announces.
    pub(crate) own: String,
    /// The addresses in `--cluster` and `--join`.
    pub(crate) configured: Vec<String>,
    /// Set at the start if the node's name has put its port for peers on loopback.
    pub(crate) loopback_advice: OnceLock<String>,
    /// At most one for each member.
    announced: Mutex<BTreeMap<NodeId, String>>,
}

impl PeerAddresses {
    pub(super) fn new(config: &Config) -> Self {
        let own = config.own_address().unwrap_or_default().to_owned();
        Self { own, configured: config.seed_addresses(), loopback_advice: OnceLock::new(), announced: Mutex::default() }
    }

    /// Adds to the reason why a new node waits that a name may lead to loopback. Clients on other machines can't ask the
    /// node that has such a name, so its peers must mention it too.
    pub(crate) fn with_likely_cause(&self, reason: String) -> String {
        if self.loopback_advice.get().is_some() || !self.configured.iter().any(|address| has_machine_name(address)) {
            return self.with_known_cause(reason);
        }
        format!("{reason}; if that lasts while all nodes run, check that no /etc/hosts maps a node's name to 127.0.1.1")
    }

    /// Adds to the reason only that this node's own name leads to loopback, if it does.
    pub(crate) fn with_known_cause(&self, reason: String) -> String {
        match self.loopback_advice.get() {
            Some(advice) => format!("{reason}; {advice}"),
            None => reason,
        }
    }

    /// Notes the address of a member. Builds before 0.1.2 announce none.
    pub(crate) fn record(&self, member: NodeId, address: &str) {
        if (1..=ADDRESS_BYTES_MAX).contains(&address.len()) {
            lock(&self.announced).insert(member, address.to_owned());
        }
    }

    /// The address that a member has announced last.
    pub(crate) fn of(&self, member: NodeId) -> Option<String> {
        lock(&self.announced).get(&member).cloned()
    }

    /// Forgets the nodes that are no members any more.
    pub(crate) fn retain(&self, members: &BTreeSet<NodeId>) {
        lock(&self.announced).retain(|node, _| members.contains(node));
    }
}
