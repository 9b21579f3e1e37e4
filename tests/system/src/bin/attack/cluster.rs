//! The cluster under attack: three server processes on loopback, and the directory that holds their data and logs.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_client::{Client, ClusterStatus};
use kv_tests::harness::{LocalCluster, until};
use tempfile::TempDir;

/// Number of nodes in the cluster under attack.
pub(crate) const NODES: usize = 3;
const SHARDS: u32 = 12;
/// Maximum time to wait for every shard to be led by its preferred leader. On timeout, the run continues anyway.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);

/// The server binary and the temporary directory that an attack run uses.
#[derive(Debug)]
pub(crate) struct Layout {
    server: PathBuf,
    directory: TempDir,
}

impl Layout {
    /// Creates a temporary directory for a run that uses the `server` binary.
    pub(crate) fn new(server: PathBuf) -> Result<Self, String> {
        let directory = tempfile::Builder::new().prefix("kv-attack-").tempdir();
        let directory = directory.map_err(|error| format!("a temporary directory can't be made: {error}"))?;
        Ok(Self { server, directory })
    }

    /// Returns a human-readable description of the server binary, the shard count and the run directory.
    pub(crate) fn describe(&self) -> String {
        format!("{} with {SHARDS} shards in {}", self.server.display(), self.directory().display())
    }

    /// Returns the path of the run's temporary directory.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Prevents the run's temporary directory from being deleted, and returns its path.
    pub(crate) fn keep(self) -> PathBuf {
        self.directory.keep()
    }

    /// Starts a cluster with the given extra server flags, and waits until it serves requests.
    pub(crate) async fn start(&self, flags: &[&str]) -> Result<LocalCluster, String> {
        let shards = SHARDS.to_string();
        LocalCluster::start(&self.server, self.directory(), NODES, &[&["--shards", &shards], flags].concat()).await
    }
}

/// Waits until every shard is led by its preferred leader, so that later leader changes can be attributed to the
/// attack. A timeout is not an error.
pub(crate) async fn settle(client: &Client) -> Result<(), String> {
    let is_led = |status: &ClusterStatus| {
        status.shards.iter().all(|shard| shard.leader.is_some() && shard.leader == shard.owner)
    };
    let check = async || match client.detailed_status().await {
        // A new cluster reassigns some preferred leaders after a few seconds.
        Ok(detail) if detail.layout.is_placing_leaders() || !is_led(&detail.status) => Err(()),
        detail => Ok(detail.map(drop).map_err(|error| error.to_string())),
    };
    until(SETTLE_TIMEOUT, check).await.unwrap_or(Ok(()))
}

/// Returns the sum of the Raft terms of all shards, which increases with every election.
pub(crate) fn terms(status: &ClusterStatus) -> u64 {
    status.shards.iter().map(|shard| shard.term).sum()
}
