//! Tells the core how the map should describe this node: its addresses, zone and weight.

use kv_core::{io::Input, shard_map::NodeDescription, types::Incarnation};
use kv_proto::v1;

use crate::{admin::membership, config::Config};

/// The node as it is configured, and what the core has heard of that.
pub(crate) struct OwnDescription {
    /// With an empty zone the node keeps the one that the map has.
    configured: NodeDescription,
    /// Whether it also keeps the weight that the map has.
    keeps_weight: bool,
    /// The description that the core has got last.
    last_reported: Option<NodeDescription>,
}

impl OwnDescription {
    pub(crate) fn new(configured: NodeDescription, config: &Config) -> Self {
        Self { configured, keeps_weight: config.weight == 1 && !config.sets_weight, last_reported: None }
    }

    /// The request with which this node would join a cluster.
    pub(crate) fn join_request(&self) -> v1::JoinRequest {
        membership::join_request(&self.configured)
    }

    /// The input for the core if a new map changes the description. Settings that are left out follow the map, which may
    /// have been an old one at the start.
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
