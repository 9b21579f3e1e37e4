//! The way of a request to the replica of its shard, for clients and for the node's own requests alike.

use super::{
    environment::view::NodeView,
    members::{map_sync::MapSync, peers::Peers},
    replicas::Replicas,
};
use crate::{
    model::{
        error::{Error, ErrorKind, RETRY_SOON_MS},
        level::Level,
        types::{Epoch, ShardId},
    },
    turn::{Context, io::Request},
};

/// What it takes to reach a shard from this node: the replicas here, the peers that it hears, and a newer map on
/// demand.
pub(super) struct LocalShards<'a> {
    pub(super) replicas: &'a mut Replicas,
    pub(super) peers: &'a Peers,
    pub(super) map_sync: &'a mut MapSync,
}

impl LocalShards<'_> {
    /// Gives a request to its replica, or says where the shard is. It is answered now, or later, exactly once.
    #[inline]
    pub(super) fn submit(&mut self, request: Request, cx: &mut Context<'_>) {
        if self.replicas.get(request.shard).is_some() {
            self.replicas.request(request, cx);
        } else {
            let error = self.no_local_replica_error(request.shard, request.epoch, NodeView::of(cx));
            cx.reply(request.id, Err(error));
        }
    }

    #[cold]
    fn no_local_replica_error(&mut self, shard: ShardId, epoch: Option<Epoch>, view: NodeView<'_>) -> Error {
        match view.map.row(shard).cloned() {
            Some(row) => {
                let leader = row.preferred_leader();
                Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} does not stand on this node"))
                    .with(|detail| (detail.row, detail.leader) = (Some(row), leader))
            }
            // The shard may have been split off since this node got its map. Only shards of the founding have epoch 1.
            None if epoch.map_or(view.level() >= Level::MEMBERS, |epoch| epoch > Epoch(1)) => {
                self.map_sync.fetch_soon();
                Error::not_applied(ErrorKind::NoQuorum, format!("this node does not know shard {shard} yet"))
                    .with(|detail| detail.retry_after_ms = Some(RETRY_SOON_MS))
            }
            None => Error::invalid(format!("there is no shard {shard}")),
        }
    }
}
