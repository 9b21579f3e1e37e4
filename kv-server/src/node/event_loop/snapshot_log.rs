//! Logs the Raft snapshots that this node sends, so that an operator can see why a replica move is taking a long time.

use kv_core::{message::PeerMessage, types::NodeId};

/// Logs an outgoing peer message if it offers a Raft snapshot, starts sending the snapshot's base file, or ends the
/// transfer.
pub(super) fn log_snapshot(to: NodeId, message: &PeerMessage) {
    match message {
        // Log at debug level, since a leader repeats its offer with every heartbeat while the receiver loads the
        // previous snapshot.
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
