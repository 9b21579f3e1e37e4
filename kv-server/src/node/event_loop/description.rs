//! Reports to the core how the shard map should describe this node: its addresses, zone and weight.

use kv_core::{io::Input, shard_map::NodeDescription, types::Incarnation};
use kv_proto::v1;

use crate::{admin::membership, config::Config};

/// This node's configured addresses, zone and weight, and the description that was last reported to the core.
pub(crate) struct OwnDescription {
    /// The node's description according to its configuration. If the zone is empty, the node keeps the zone recorded in
    /// the shard map.
    configured: NodeDescription,
    /// Whether the node keeps the weight recorded in the shard map instead of the configured one.
    keeps_weight: bool,
    /// The description that was most recently reported to the core.
    last_reported: Option<NodeDescription>,
}

impl OwnDescription {
    pub(crate) fn new(configured: NodeDescription, config: &Config) -> Self {
        Self { configured, keeps_weight: config.weight == 1 && !config.sets_weight, last_reported: None }
    }

    /// Builds the request with which this node would join a cluster.
    pub(crate) fn join_request(&self) -> v1::JoinRequest {
        membership::join_request(&self.configured)
    }

    /// Recomputes the node's description from its entry in a new shard map, and returns an input for the core if it
    /// changed. Settings that are not configured follow the map, which may have been outdated at startup.
    pub(super) fn update(&mut self, recorded: &NodeDescription, incarnation: Incarnation) -> Option<Input> {
        let configured = &self.configured;
        let own = NodeDescription {
            node: recorded.node,
            incarnation,
            zone: if configured.zone.is_empty() { &recorded.zone } else { &configured.zone }.clone(),
            weight: if self.keeps_weight { recorded.weight } else { configured.weight },
            ..configured.clone()
        };
        (self.last_reported.as_ref() != Some(&own)).then(|| Input::Describe(self.last_reported.insert(own).clone()))
    }
}
