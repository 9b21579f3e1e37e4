//! The way from a [`Client`] to its cluster's state, and the [`Admin`] that changes it.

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
    /// The state of all nodes and shards of the cluster. Asks every node; a node that does not answer is listed with
    /// the reason.
    ///
    /// # Errors
    /// `Invalid` for a client in memory; after [`ClientBuilder::connect_lazy`](crate::ClientBuilder::connect_lazy),
    /// those of [`ClientBuilder::connect`](crate::ClientBuilder::connect).
    pub async fn status(&self) -> Result<ClusterStatus> {
        Ok(self.detailed_status().await?.status)
    }

    /// The same as [`Client::status`], with more about each node: the commit that it was built from, and whether it has
    /// caught up.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn detailed_status(&self) -> Result<ClusterDetail> {
        let deadline = self.backend.call_deadline(None);
        fetch_cluster_detail(self.backend.cluster(deadline).await?).await
    }

    /// A handle to look at the members of the cluster and to change them: to drain and remove nodes, and to move
    /// replicas and leaderships. See [`admin`](crate::admin).
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin { backend: self.backend.clone() }
    }
}

/// Looks at the members of a cluster and changes them; made by [`Client::admin`].
#[derive(Clone, Debug)]
pub struct Admin {
    pub(super) backend: Backend,
}

impl Admin {
    /// The members of the cluster, and where its replicas are. Asks every node.
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn layout(&self) -> Result<Layout> {
        let deadline = self.backend.call_deadline(None);
        Ok(fetch_cluster_detail(self.backend.cluster(deadline).await?).await?.layout)
    }

    /// The nodes of [`Admin::layout`].
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn nodes(&self) -> Result<Vec<Node>> {
        Ok(self.layout().await?.nodes)
    }

    /// The shards of [`Admin::layout`].
    ///
    /// # Errors
    /// Those of [`Client::status`].
    pub async fn shards(&self) -> Result<Vec<Shard>> {
        Ok(self.layout().await?.shards)
    }
}
