//! Logs the snapshots that this node sends, so that an operator can tell why a move takes long.

use kv_core::{message::PeerMessage, types::NodeId};

/// Logs a message to a peer if it offers a snapshot, begins its base, or ends its stream.
pub(super) fn log_snapshot(to: NodeId, message: &PeerMessage) {
    match message {
        // A leader repeats its offer with each heartbeat while the receiver loads the last one.
        PeerMessage::SnapshotOffer { shard, manifest, .. } => {
            let base = manifest.files.first().map(|file| file.name.as_str());
            let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
            let index = manifest.index;
            let files = manifest.files.len();
            tracing::debug!(%shard, %to, %index, base, files, bytes, "offering a Raft snapshot");
        }
        PeerMessage::SnapshotChunk { shard, file: 0, offset: 0, .. } => {
            tracing::info!(%shard, %to, "starting to send a Raft snapshot of a whole shard");
        }
        PeerMessage::SnapshotEnd { shard, complete, .. } => {
            tracing::debug!(%shard, from = %to, complete, "ending a Raft snapshot stream");
        }
        _ => {}
    }
}
