//! Routes client requests and the node's internal requests to the local replica of their shard.

use super::{
    environment::view::NodeView,
    members::{map_sync::MapSync, peers::Peers},
    replicas::Replicas,
};
use crate::{
    model::{
        error::{Error, ErrorKind, RETRY_SOON_MS},
        types::{Epoch, ShardId},
    },
    turn::{Context, io::Request},
};

/// The node state that is needed to route a request to a shard: the local replicas, the peers' connection state, and a
/// way to fetch a newer shard map.
pub(super) struct LocalShards<'a> {
    pub(super) replicas: &'a mut Replicas,
    pub(super) peers: &'a Peers,
    pub(super) map_sync: &'a mut MapSync,
}

impl LocalShards<'_> {
    /// Submits a request to the local replica of its shard, or redirects the client if there is no such replica. The
    /// request gets exactly one reply, either immediately or later.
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
                Error::not_applied(ErrorKind::NotLeader, format!("shard {shard} has no replica on this node"))
                    .with(|detail| (detail.row, detail.leader) = (Some(row), leader))
            }
            // The shard may have been created by a split since this node got its shard map. Only shards created at
            // bootstrap have epoch 1.
            None if epoch.is_none_or(|epoch| epoch > Epoch(1)) => {
                self.map_sync.fetch_soon();
                Error::not_applied(ErrorKind::NoQuorum, format!("this node does not know shard {shard} yet"))
                    .with(|detail| detail.retry_after_ms = Some(RETRY_SOON_MS))
            }
            None => Error::invalid(format!("there is no shard {shard}")),
        }
    }
}
