//! Persists the start history of this node's data directory, and the last known start of each peer's directory.
//! `kv_core::identity` uses these to detect a node that runs on a stale copy of its directory.
//!
//! Invariant: this node fsyncs its own start before it sends any handshake, and persists a peer's new start before it
//! accepts messages from that peer. If the disk is full, the starts are kept in memory only. They are written on a
//! separate thread, so that the event loop doesn't block on the disk.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use kv_core::{
    disk::DiskError,
    identity::{ClusterIncarnation, INCREMENT_INTERVAL_MICROS, Introduction, Refusal, Start, Starts},
    types::NodeId,
};
use kv_proto::v1;
use tokio::{sync::watch, time::sleep};

use crate::{
    disk::{DataDirectory, DirectoryError, starts_error},
    shared::{small_files::SmallFiles, view::ClusterView},
    support::{locks::lock, stop::StopSignal},
};

/// Tracks how often this node and each peer were started on their data directories. A node that runs on a stale copy of
/// its directory is detected by its outdated start number.
pub(crate) struct DirectoryStarts {
    /// The start history of this node's data directory, and the last known start number of each peer. This matches the
    /// file on disk, unless the disk was too full to write it.
    known: watch::Sender<Starts>,
    /// Serializes updates to the start history in `known`. The lock is held from the decision to make a change until
    /// the change is persisted.
    changing: tokio::sync::Mutex<()>,
    files: SmallFiles,
    /// The peers to which this node has an open main connection, each with the random id that its process chose at
    /// startup.
    connected: Mutex<BTreeMap<NodeId, u64>>,
}

/// Marks a peer's process as connected and running until the guard is dropped.
pub(crate) struct ConnectedGuard<'a> {
    starts: &'a DirectoryStarts,
    peer: NodeId,
}

impl Drop for ConnectedGuard<'_> {
    fn drop(&mut self) {
        lock(&self.starts.connected).remove(&self.peer);
    }
}

impl DirectoryStarts {
    pub(super) fn new(files: SmallFiles) -> Self {
        let (known, changing, connected) = Default::default();
        Self { known, changing, files, connected }
    }

    /// Adds this startup to the data directory's start history and fsyncs the history, which peers use to detect stale
    /// copies of the directory. Must be called before any handshake is sent.
    ///
    /// # Errors
    /// Fails if the start history can't be read or written.
    pub(crate) fn count_start(&self, directory: &DataDirectory, run: u64) -> Result<(), DirectoryError> {
        let mut files = self.files.at_start();
        let is_used = directory.identity().is_some();
        let starts = Starts::start(&mut files, is_used, run).map_err(|error| starts_error(directory.path(), error))?;
        if starts.own().start.number == 0 {
            tracing::warn!("the starts of this data directory are not counted until its disk has free space");
        }
        self.known.send_replace(starts);
        Ok(())
    }

    /// Returns this node's startup history, which identifies its current and earlier runs. The history is sent in
    /// handshakes, so that peers can detect a stale copy of the data directory.
    pub(crate) fn own(&self) -> Introduction {
        self.known.borrow().own().clone()
    }

    /// Returns the cluster incarnation that this node belongs to. Each recovery from a loss of quorum begins a new
    /// incarnation.
    pub(crate) fn cluster_incarnation(&self) -> ClusterIncarnation {
        self.known.borrow().cluster_incarnation()
    }

    /// Records on disk which incarnation of the cluster this node is joining. A cluster gets a new incarnation each
    /// time it is recovered from quorum loss. Returns `false` if the record could not be stored, for example because
    /// the disk is full.
    ///
    /// # Errors
    /// Fails on an IO error.
    pub(crate) async fn join(&self, cluster_incarnation: ClusterIncarnation) -> Result<bool, DiskError> {
        let _changing = self.changing.lock().await;
        let mut starts = self.known.borrow().clone();
        if starts.cluster_incarnation() == cluster_incarnation {
            return Ok(true);
        }
        starts.join(cluster_incarnation);
        let is_stored = self.store(&starts).await?;
        if is_stored {
            self.known.send_replace(starts);
        }
        Ok(is_stored)
    }

    /// Marks the main connection to `peer` as up until the returned guard is dropped. `start` identifies the peer's
    /// current process.
    pub(crate) fn mark_connected(&self, peer: NodeId, start: Start) -> ConnectedGuard<'_> {
        lock(&self.connected).insert(peer, start.run);
        ConnectedGuard { starts: self, peer }
    }

    /// Returns whether the main connection to `peer` is up.
    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        lock(&self.connected).contains_key(&peer)
    }

    /// Returns the peers whose main connection is up.
    pub(crate) fn connected_peers(&self) -> Vec<NodeId> {
        lock(&self.connected).keys().copied().collect()
    }

    /// Waits until the run of `peer` that `start` identifies is superseded by another run, for example because the peer
    /// restarted.
    pub(crate) async fn until_replaced(&self, peer: NodeId, start: Start) {
        let mut known = self.known.subscribe();
        // The sender lives as long as `self`, so this only returns once the condition holds.
        let _closed = known.wait_for(|known| known.is_over(peer, start)).await;
    }

    /// Waits until this node's start number exceeds `last_reported`, and returns the new number. The start number is a
    /// counter in the data directory that increases at each startup and periodically while the node runs.
    pub(crate) async fn until_number_exceeds(&self, last_reported: u64) -> u64 {
        let mut known = self.known.subscribe();
        let counted = known.wait_for(|known| known.own().start.number > last_reported).await;
        counted.map_or(last_reported, |known| known.own().start.number)
    }

    /// Waits for any write in progress and prevents further writes, because another process may take over the data
    /// directory afterwards.
    pub(crate) fn close(&self) {
        self.files.close();
    }

    /// Marks this node's data directory as unusable, because peer `by` rejected it as a duplicate or stale copy. No
    /// node can start from the directory again. This node is about to exit, and writes no metadata files after this
    /// call.
    pub(crate) fn mark_as_copy(&self, by: NodeId) {
        let Some(mut files) = self.files.close() else { return };
        let mut starts = self.known.borrow().clone();
        starts.mark_as_copy(by);
        if let Err(error) = starts.store(&mut files) {
            tracing::warn!(%error, "the data directory can't be marked as a copy; never start a node from it");
        }
    }

    /// Writes the start history of this node and its peers to disk. Returns `false` if the disk is full or the node is
    /// stopping.
    async fn store(&self, starts: &Starts) -> Result<bool, DiskError> {
        let starts = starts.clone();
        self.files.write(move |files| starts.store(files)).await
    }

    /// Checks the start history in a peer's handshake, to detect a peer that runs on a stale copy of its data
    /// directory.
    ///
    /// On success, the peer's messages may be accepted. The peer's current start number is persisted, so that older
    /// copies of its directory are rejected from now on, even after this node restarts.
    ///
    /// # Errors
    /// Returns the reason the peer is rejected.
    pub(crate) async fn check_peer(
        &self,
        peer: NodeId,
        introduced: &Introduction,
        view: &ClusterView,
        stop: &StopSignal,
    ) -> Result<(), Refusal> {
        let _changing = self.changing.lock().await;
        let mut starts = self.known.borrow().clone();
        let known = starts.known(peer).map(|known| known.run);
        let answers = lock(&self.connected).get(&peer).copied();
        if let Ok(map) = view.known_map() {
            starts.make_room(|known| known == peer || map.node(known).is_some());
        }

        if starts.meet(peer, introduced, answers.is_some() && answers == known)? {
            match self.store(&starts).await {
                // If the disk is full, the start is only kept in memory until this node exits.
                Ok(_) => drop(self.known.send_replace(starts)),
                Err(error) => {
                    // Never return: the node must not accept messages from a peer whose start would be lost on restart.
                    stop.fail_with(error.into());
                    return std::future::pending().await;
                }
            }
        }
        Ok(())
    }

    /// Periodically increments the start number (the startup counter) in this node's data directory. Any copy of the
    /// directory then has a lower number, which lets peers detect it. Runs for the lifetime of the node.
    pub(crate) async fn increment_periodically(&self, stop: &StopSignal) {
        loop {
            sleep(Duration::from_micros(INCREMENT_INTERVAL_MICROS)).await;
            let _changing = self.changing.lock().await;
            let mut starts = self.known.borrow().clone();
            starts.count_up();
            match self.store(&starts).await {
                Ok(true) => drop(self.known.send_replace(starts)),
                Ok(false) => {}
                Err(error) => stop.fail_with(error.into()),
            }
        }
    }
}

/// Converts the records of a node's earlier startups to their wire format.
pub(crate) fn earlier_to_wire(earlier: Vec<Start>) -> Vec<v1::DirectoryStart> {
    earlier.into_iter().map(|start| v1::DirectoryStart { number: start.number, run: start.run }).collect()
}

/// Builds a peer's startup history from the fields of its handshake. `number` (the startup counter) and `run` (a random
/// id) identify the peer's current process, and `earlier` lists its previous ones.
pub(crate) fn introduction(number: u64, run: u64, earlier: &[v1::DirectoryStart]) -> Introduction {
    let earlier = earlier.iter().map(|start| Start { number: start.number, run: start.run }).collect();
    Introduction { start: Start { number, run }, earlier }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealFiles;

    #[test]
    fn the_file_exceeds_the_size_limit_of_old_releases_only_in_large_clusters() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = RealFiles::at(directory.path());
        let mut starts = Starts::default();
        let introduced = Introduction { start: Start { number: u64::MAX / 2, run: 1 }, earlier: Vec::new() };
        for (peers, bytes) in [(100, 8 << 10), (101, 64 << 10), (1_024, 64 << 10)] {
            let mut peers = (0..peers).map(|peer| NodeId(u64::MAX - peer));
            assert!(peers.clone().all(|peer| starts.meet(peer, &introduced, false).is_ok()));
            starts.store(&mut files).unwrap();
            let stored = Starts::load(&mut files).unwrap().unwrap();
            assert!(peers.all(|peer| stored.known(peer) == Some(introduced.start)));
            assert_eq!(directory.path().join("starts").metadata().unwrap().len(), bytes);
        }
    }
}
