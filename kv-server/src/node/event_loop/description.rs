//! Reports to the core how the shard map should describe this node: its addresses, zone and weight.

use kv_core::{io::Input, shard_map::NodeDescription, types::Incarnation};
use kv_proto::v1;

use crate::{admin::membership, config::Config};

/// Builds this node's description (addresses, zone and weight) for the shard map. Holds the configured values, and the
/// description that was last passed to kv-core.
pub(crate) struct OwnDescription {
    /// The node's description according to its configuration. If the zone is empty, the node keeps the zone recorded in
    /// the shard map.
    configured: NodeDescription,
    /// Whether the node keeps the weight recorded in the shard map instead of the configured one.
    keeps_weight: bool,
    /// The node's description (addresses, zone and weight) as it was last passed to kv-core for the shard map.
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

    /// Recomputes this node's description (addresses, zone and weight) after a shard map update. `recorded` is the
    /// node's entry in the new map. If the description changed, returns an `Input` that reports it to the kv-core
    /// `Node`.
    ///
    /// If the zone or weight is not configured, it is taken from `recorded` every time, since the map known at startup
    /// may have been outdated.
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
