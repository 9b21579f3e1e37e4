//! Persistent cluster policy set by administrators: upgrade holds, standing invitations and settings.

use kv_proto::v1::{ChangePolicyRequest, SettingChange, change_policy_request::Change, cluster_client::ClusterClient};
use tokio::time::timeout_at;

use super::{
    handle::Admin,
    status::fetch_cluster_detail,
    users::{connect, error_of, nodes_to_ask},
};
use crate::model::error::{Error, ErrorKind, Outcome, Result};

impl Admin {
    /// Holds the cluster at its current feature level until [`Admin::finish_upgrade`] is called, so that upgraded nodes
    /// can still be rolled back.
    ///
    /// # Errors
    /// Fails if the meta shard is unavailable. If the outcome is unknown, retry the call.
    pub async fn hold_upgrade(&self) -> Result<()> {
        self.change_policy(Some(Change::HoldLevel(true))).await.map(drop)
    }

    /// Lifts the upgrade hold, which keeps the cluster at its current feature level. Once all nodes are upgraded and have
    /// been responding for a minute, the feature level rises irreversibly.
    ///
    /// # Errors
    /// Same as [`Admin::hold_upgrade`].
    pub async fn finish_upgrade(&self) -> Result<()> {
        self.change_policy(Some(Change::HoldLevel(false))).await.map(drop)
    }

    /// Adds a standing invitation, which allows nodes on any host that matches `pattern` to join a TLS-enabled cluster.
    /// A single `*` in the pattern matches any text without a dot. Joining nodes also need a node certificate for their
    /// host. Returns the patterns of all standing invitations.
    ///
    /// # Errors
    /// Fails with `Invalid` if the cluster doesn't use TLS or already has 64 patterns, or if the pattern is malformed.
    pub async fn invite_standing(&self, pattern: &str) -> Result<Vec<String>> {
        self.change_policy(Some(Change::Invite(pattern.to_owned()))).await
    }

    /// Withdraws a standing invitation to join the cluster. Returns the remaining host patterns.
    ///
    /// # Errors
    /// Fails if the meta shard is unavailable.
    pub async fn withdraw_standing(&self, pattern: &str) -> Result<Vec<String>> {
        self.change_policy(Some(Change::Withdraw(pattern.to_owned()))).await
    }

    /// Returns the host patterns of all standing invitations, which allow nodes on matching hosts to join the cluster.
    ///
    /// # Errors
    /// Fails if the meta shard is unavailable.
    pub async fn standing_invitations(&self) -> Result<Vec<String>> {
        self.change_policy(None).await
    }

    /// Sets a cluster-wide value for one of [`Layout::settings`](super::Layout::settings), overriding each node's own
    /// value. Lowering `replication` deletes replicas.
    ///
    /// # Errors
    /// Fails with `Invalid` for an unknown name or an invalid value, and suggests the closest valid one. Lowering
    /// `replication` also fails with `Invalid` while a replica is damaged. If the outcome is unknown, check the
    /// setting, and retry the call if necessary.
    pub async fn set(&self, name: &str, value: &str) -> Result<()> {
        let change = SettingChange { name: name.to_owned(), value: Some(value.to_owned()) };
        self.change_policy(Some(Change::Setting(change))).await.map(drop)
    }

    /// Removes the cluster-wide value of a setting, so that each node uses its own value again. This never causes a
    /// shard to lose a replica.
    ///
    /// # Errors
    /// Same as [`Admin::set`].
    pub async fn unset(&self, name: &str) -> Result<()> {
        let change = SettingChange { name: name.to_owned(), value: None };
        self.change_policy(Some(Change::Setting(change))).await.map(drop)
    }

    async fn change_policy(&self, change: Option<Change>) -> Result<Vec<String>> {
        let cluster = self.backend.cluster(self.backend.call_deadline(None)).await?;
        let nodes = nodes_to_ask(&fetch_cluster_detail(cluster).await?.status);
        let &node = nodes.first().ok_or_else(|| Error::not_applied(ErrorKind::Unavailable, "no node answers"))?;

        let deadline = self.backend.call_deadline(None);
        let channel = connect(cluster, node).await?;
        let request = cluster.dialer.request(ChangePolicyRequest { change, forwarded: false });
        match timeout_at(deadline, ClusterClient::new(channel).change_policy(request)).await {
            Ok(Ok(policy)) => Ok(policy.into_inner().invited),
            Ok(Err(status)) => Err(error_of(node, &status)),
            Err(_) => Err(Error::not_applied(ErrorKind::Timeout, format!("node {node} did not answer in time"))
                .with_outcome(Outcome::Unknown)),
        }
    }
}
