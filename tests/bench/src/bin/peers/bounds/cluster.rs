//! Starts and connects to the cluster for a single benchmark run. Dropping the cluster kills its processes and removes
//! its directory.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_bench::kind::Kind;
use kv_client::{Client, Transaction};
use tempfile::TempDir;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

use super::{PATIENCE, store::Store, text, with_timeout};
use crate::{
    etcd::wire::{StatusRequest, maintenance_client::MaintenanceClient},
    systems::{NODES, System, UNARY_CONNECTIONS},
};

/// Polling interval while waiting for a cluster to become ready.
const PAUSE: Duration = Duration::from_millis(100);

/// A running three-node cluster. Nodes are identified by their zero-based index.
pub(super) struct Cluster {
    /// The server processes. Declared before `directory`, so that they are killed before it is removed.
    pub(super) system: System,
    directory: TempDir,
}

impl Cluster {
    /// Starts a cluster in a new subdirectory of `data`, and waits until it is ready to be measured.
    pub(super) async fn start(
        kind: Kind,
        server: Option<PathBuf>,
        settings: &[&str],
        data: &Path,
    ) -> Result<Self, String> {
        let directory = tempfile::tempdir_in(data).map_err(|error| format!("{}: {error}", data.display()))?;
        let cluster = Self { system: System::start(kind, server, settings, directory.path()).await?, directory };
        if kind.is_kv() {
            with_timeout("settled cluster", cluster.settled()).await?;
        }
        Ok(cluster)
    }

    /// Waits until every kv shard is led by its preferred leader and the cluster's feature level allows transactions.
    async fn settled(&self) -> Result<(), String> {
        let client = self.client().await?;
        loop {
            let detail = client.detailed_status().await.map_err(text)?;
            let status = &detail.status;
            let is_placed = !detail.layout.is_placing_leaders();
            let is_led = status.is_whole() && status.shards.iter().all(|shard| shard.leader == shard.owner);
            if is_placed && is_led && client.transact(Transaction::new().delete("probe")).await.is_ok() {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
    }

    /// Returns the path for a scratch file that is deleted along with the cluster.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Connects a new kv client to the cluster.
    pub(super) async fn client(&self) -> Result<Client, String> {
        Client::builder().endpoints(self.system.addresses.clone()).deadline(PATIENCE).connect().await.map_err(text)
    }

    /// Opens a new gRPC channel to the given node.
    pub(super) async fn channel(&self, node: usize) -> Result<Channel, String> {
        let address = self.system.addresses[node].trim_start_matches("http://");
        Endpoint::from_shared(format!("http://{address}"))
            .map_err(text)?
            .timeout(PATIENCE)
            .connect()
            .await
            .map_err(text)
    }

    /// Opens a new `Store` that sends its requests to the cluster's leaders.
    pub(super) async fn store(&self) -> Result<Store, String> {
        match self.system.kind {
            Kind::Etcd => Ok(Store::Etcd(self.channel(self.etcd_leader().await?).await?)),
            _ => Ok(Store::Kv(self.client().await?)),
        }
    }

    /// Returns one `Store` handle for each of `callers` concurrent tasks. The handles share a single kv client, or a
    /// few etcd connections.
    pub(super) async fn stores(&self, callers: usize) -> Result<Vec<Store>, String> {
        let mut stores = Vec::new();
        for _ in 0..if self.system.kind == Kind::Etcd { UNARY_CONNECTIONS } else { 1 } {
            stores.push(self.store().await?);
        }
        Ok(stores.into_iter().cycle().take(callers).collect())
    }

    /// Returns the index of the node that leads the shard containing `key`. For etcd, returns the index of the
    /// cluster's leader.
    pub(super) async fn leader(&self, key: &str) -> Result<usize, String> {
        if self.system.kind == Kind::Etcd {
            return self.etcd_leader().await;
        }
        let position = kv_core::ring::position(key.as_bytes()).0;
        let shards = self.client().await?.detailed_status().await.map_err(text)?.layout.shards;
        let shard = shards.iter().find(|shard| shard.arc.as_ref().is_some_and(|arc| arc.contains(&position)));
        let leader = shard.and_then(|shard| shard.leader).ok_or("the key's shard has no leader")?;
        Ok(leader.0 as usize - 1)
    }

    async fn etcd_leader(&self) -> Result<usize, String> {
        for node in 0..NODES {
            let status = MaintenanceClient::new(self.channel(node).await?).status(StatusRequest {}).await;
            let status = status.map_err(text)?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(node);
            }
        }
        Err("no member leads".to_owned())
    }
}
