//! The attacked cluster: three server processes on loopback, and the directory with their data and output.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_client::{Client, ClusterStatus};
use kv_tests::harness::{LocalCluster, until};
use tempfile::TempDir;

/// Number of nodes.
pub(crate) const NODES: usize = 3;
const SHARDS: u32 = 12;
/// Time until the preferred leaders lead. The run goes on without them after it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);

/// The program and the files of a run.
#[derive(Debug)]
pub(crate) struct Layout {
    server: PathBuf,
    directory: TempDir,
}

impl Layout {
    /// Makes a temporary directory for the run.
    pub(crate) fn new(server: PathBuf) -> Result<Self, String> {
        let directory = tempfile::Builder::new().prefix("kv-attack-").tempdir();
        let directory = directory.map_err(|error| format!("a temporary directory can't be made: {error}"))?;
        Ok(Self { server, directory })
    }

    /// The program, the number of shards and the directory, for people.
    pub(crate) fn describe(&self) -> String {
        format!("{} with {SHARDS} shards in {}", self.server.display(), self.directory().display())
    }

    /// The directory of the run.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps the directory, and returns its path.
    pub(crate) fn keep(self) -> PathBuf {
        self.directory.keep()
    }

    /// Starts the nodes, with further flags, and waits until they serve.
    pub(crate) async fn start(&self, flags: &[&str]) -> Result<LocalCluster, String> {
        let shards = SHARDS.to_string();
        LocalCluster::start(&self.server, self.directory(), NODES, &[&["--shards", &shards], flags].concat()).await
    }
}

/// Waits until every shard has its preferred leader. Later changes are then due to the attack.
pub(crate) async fn settle(client: &Client) -> Result<(), String> {
    let is_led = |status: &ClusterStatus| {
        status.shards.iter().all(|shard| shard.leader.is_some() && shard.leader == shard.owner)
    };
    let look = async || match client.detailed_status().await {
        // A new cluster changes some of its preferred leaders after a few seconds.
        Ok(detail) if detail.layout.is_placing_leaders() || !is_led(&detail.status) => Err(()),
        detail => Ok(detail.map(drop).map_err(|error| error.to_string())),
    };
    until(SETTLE_TIMEOUT, look).await.unwrap_or(Ok(()))
}

/// The sum of all shards' terms, which rises with each election.
pub(crate) fn terms(status: &ClusterStatus) -> u64 {
    status.shards.iter().map(|shard| shard.term).sum()
}
