//! The [`Client`] methods that query the cluster's state, and the [`Admin`] handle for changing it.

use super::status::{
    ClusterDetail, fetch_cluster_detail,
    layout::{Layout, Node, Shard},
    report::ClusterStatus,
};
use crate::{
    api::{backend::Backend, client::Client},
    model::error::Result,
};

impl Client {
    /// Queries every node and returns the state of the cluster's nodes and shards. A node that doesn't respond is
    /// listed with the reason.
    ///
    /// # Errors
    /// Fails with `Invalid` for an in-memory client. A client created by
    /// [`ClientBuilder::connect_lazy`](crate::ClientBuilder::connect_lazy) can also fail with the errors of
    /// [`ClientBuilder::connect`](crate::ClientBuilder::connect).
    pub async fn status(&self) -> Result<ClusterStatus> {
        Ok(self.detailed_status().await?.status)
    }

    /// Like [`Client::status`], but returns more details about each node, such as the commit it was built from and
    /// whether it has caught up.
    ///
    /// # Errors
    /// Same as [`Client::status`].
    pub async fn detailed_status(&self) -> Result<ClusterDetail> {
        let deadline = self.backend.call_deadline(None);
        fetch_cluster_detail(self.backend.cluster(deadline).await?).await
    }

    /// Returns a handle for inspecting and changing the cluster's membership: draining and removing nodes, moving
    /// replicas and transferring leadership. See [`admin`](crate::admin).
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { backend: self.backend.clone() }
    }
}

/// A handle for inspecting and administering a cluster, returned by [`Client::admin`].
#[derive(Clone, Debug)]
pub struct Admin {
    pub(super) backend: Backend,
}

impl Admin {
    /// Queries every node and returns the cluster's members and replica placement.
    ///
    /// # Errors
    /// Same as [`Client::status`].
    pub async fn layout(&self) -> Result<Layout> {
        let deadline = self.backend.call_deadline(None);
        Ok(fetch_cluster_detail(self.backend.cluster(deadline).await?).await?.layout)
    }

    /// Returns the cluster's nodes, as listed by [`Admin::layout`].
    ///
    /// # Errors
    /// Same as [`Client::status`].
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        Ok(self.layout().await?.nodes)
    }

    /// Returns the cluster's shards, as listed by [`Admin::layout`].
    ///
    /// # Errors
    /// Same as [`Client::status`].
    pub async fn shards(&self) -> Result<Vec<Shard>> {
        Ok(self.layout().await?.shards)
    }
}
