//! Read-only node state that is available to all of a node's components.

use crate::{
    model::{
        level::Level,
        shard_map::{CheckedMap, Members},
        types::NodeId,
    },
    turn::{Context, settings::Settings},
};

/// A read-only view of a node's id, settings and shard map.
#[derive(Clone, Copy)]
pub(crate) struct NodeView<'a> {
    pub(crate) node: NodeId,
    pub(crate) settings: &'a Settings,
    pub(crate) map: &'a CheckedMap,
}

impl<'a> NodeView<'a> {
    pub(crate) fn of(cx: &Context<'a>) -> Self {
        Self { node: cx.node, settings: cx.settings, map: cx.map }
    }

    pub(crate) fn members(self) -> &'a Members {
        &self.map.map().members
    }

    /// Returns the cluster's feature level.
    pub(crate) fn level(self) -> Level {
        self.members().level
    }

    /// Returns the ids of all nodes in the shard map.
    pub(crate) fn nodes(self) -> impl Iterator<Item = NodeId> + 'a {
        self.map.map().nodes.iter().map(|known| known.node)
    }

    /// Returns the ids of all nodes in the shard map except this node.
    pub(crate) fn peers(self) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes().filter(move |node| *node != self.node)
    }
}
