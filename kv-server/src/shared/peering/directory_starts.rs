//! Stores the starts of this node's data directory, and the last start that it has seen of each peer's.
//! `kv_core::identity` judges them; an older copy of a directory is recognized by them.
//!
//! Invariant: this node syncs its own start before it greets anybody, and stores a new start of a peer before it
//! listens to that peer. Without room on the disk, it keeps them in memory only. A thread of its own writes them, so
//! that the event loop does not wait for the disk.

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

/// The known starts of this node and its peers.
#[derive(Debug)]
pub(crate) struct DirectoryStarts {
    /// The starts as they are on disk, or would be if the disk had room.
    known: watch::Sender<Starts>,
    /// Held by whoever changes them, from the decision until the result is stored.
    changing: tokio::sync::Mutex<()>,
    files: SmallFiles,
    /// Peers whose main connection from here is open, with the run that answers on it.
    connected: Mutex<BTreeMap<NodeId, u64>>,
}

/// A start of a peer counts as running until this is dropped.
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

    /// Counts a new start of the directory and syncs it, before any peer is greeted.
    ///
    /// # Errors
    /// If the starts can't be read or stored.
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

    /// The start that this node introduces itself with.
    pub(crate) fn own(&self) -> Introduction {
        self.known.borrow().own().clone()
    }

    /// The life of the cluster in which this node takes part.
    pub(crate) fn cluster_incarnation(&self) -> ClusterIncarnation {
        self.known.borrow().cluster_incarnation()
    }

    /// Stores in which life of its cluster the node joins it. False if the disk has no room.
    ///
    /// # Errors
    /// If the disk fails.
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

    /// Notes that this start of a peer answers on the main connection.
    pub(crate) fn mark_connected(&self, peer: NodeId, start: Start) -> ConnectedGuard<'_> {
        lock(&self.connected).insert(peer, start.run);
        ConnectedGuard { starts: self, peer }
    }

    /// Whether this peer answers on its main connection.
    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        lock(&self.connected).contains_key(&peer)
    }

    /// The peers that answer on their main connections.
    pub(crate) fn connected_peers(&self) -> Vec<NodeId> {
        lock(&self.connected).keys().copied().collect()
    }

    /// Waits until another start of the peer is seen.
    pub(crate) async fn until_replaced(&self, peer: NodeId, start: Start) {
        let mut known = self.known.subscribe();
        // The sender lives as long as `self`, so the wait ends only when the condition holds.
        let _closed = known.wait_for(|known| known.is_over(peer, start)).await;
    }

    /// Waits until the number of this node's start exceeds `told`, and returns the new one.
    pub(crate) async fn until_number_exceeds(&self, told: u64) -> u64 {
        let mut known = self.known.subscribe();
        let counted = known.wait_for(|known| known.own().start.number > told).await;
        counted.map_or(told, |known| known.own().start.number)
    }

    /// Waits for a running write and allows no more, since another process may use the directory after that.
    pub(crate) fn close(&self) {
        self.files.close();
    }

    /// Marks the directory as a copy that this peer has refused, so that it never starts again. The node is about to
    /// end, and stores nothing after that.
    pub(crate) fn mark_as_copy(&self, by: NodeId) {
        let Some(mut files) = self.files.close() else { return };
        let mut starts = self.known.borrow().clone();
        starts.mark_as_copy(by);
        if let Err(error) = starts.store(&mut files) {
            tracing::warn!(%error, "the data directory can't be marked as a copy; never start a node from it");
        }
    }

    /// Stores the starts. False if the disk has no room or the node is ending.
    async fn store(&self, starts: &Starts) -> Result<bool, DiskError> {
        let starts = starts.clone();
        self.files.write(move |files| starts.store(files)).await
    }

    /// Judges the start that a peer of this cluster introduces itself with. After `Ok` the peer may be listened to: its
    /// start is stored, so that no older copy of its directory will be accepted later, even if this node restarts.
    ///
    /// # Errors
    /// Why the peer is refused.
    pub(crate) async fn check_peer(
        &self,
        peer: NodeId,
        met: &Introduction,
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

        if starts.meet(peer, met, answers.is_some() && answers == known)? {
            match self.store(&starts).await {
                // Without room on the disk, the start is remembered until this node ends.
                Ok(_) => drop(self.known.send_replace(starts)),
                Err(error) => {
                    // Until it ends, the node listens to no peer whose start it may have forgotten by then.
                    stop.fail_with(error.into());
                    return std::future::pending().await;
                }
            }
        }
        Ok(())
    }

    /// Raises the number of this node's start for as long as it runs, so that copies of its directory fall behind.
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

/// Encodes earlier starts.
pub(crate) fn earlier_to_wire(earlier: Vec<Start>) -> Vec<v1::DirectoryStart> {
    earlier.into_iter().map(|start| v1::DirectoryStart { number: start.number, run: start.run }).collect()
}

/// Decodes the start in a greeting.
pub(crate) fn introduction(number: u64, run: u64, earlier: &[v1::DirectoryStart]) -> Introduction {
    let earlier = earlier.iter().map(|start| Start { number: start.number, run: start.run }).collect();
    Introduction { start: Start { number, run }, earlier }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealFiles;

    #[test]
    fn the_file_grows_beyond_what_releases_read_only_in_a_larger_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = RealFiles::at(directory.path());
        let mut starts = Starts::default();
        let met = Introduction { start: Start { number: u64::MAX / 2, run: 1 }, earlier: Vec::new() };
        for (peers, bytes) in [(100, 8 << 10), (101, 64 << 10), (1_024, 64 << 10)] {
            let mut peers = (0..peers).map(|peer| NodeId(u64::MAX - peer));
            assert!(peers.clone().all(|peer| starts.meet(peer, &met, false).is_ok()));
            starts.store(&mut files).unwrap();
            let stored = Starts::load(&mut files).unwrap().unwrap();
            assert!(peers.all(|peer| stored.known(peer) == Some(met.start)));
            assert_eq!(directory.path().join("starts").metadata().unwrap().len(), bytes);
        }
    }
}
