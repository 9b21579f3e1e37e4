//! What every part of a node may read.

use crate::{
    model::{
        level::Level,
        shard_map::{CheckedMap, Members},
        types::NodeId,
    },
    turn::{Context, settings::Settings},
};

/// The node's number, its settings and its map.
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

    /// The level of the cluster.
    pub(crate) fn level(self) -> Level {
        self.members().level
    }

    /// The nodes on the map.
    pub(crate) fn nodes(self) -> impl Iterator<Item = NodeId> + 'a {
        self.map.map().nodes.iter().map(|known| known.node)
    }

    /// The same without this node.
    pub(crate) fn peers(self) -> impl Iterator<Item = NodeId> + 'a {
        self.nodes().filter(move |node| *node != self.node)
    }
}
