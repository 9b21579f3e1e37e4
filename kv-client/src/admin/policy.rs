//! The standing decisions of administrators: the hold of the cluster's level, invitations without an end, and settings.

use futures_util::future::join_all;
use kv_core::{level::Level, types::NodeId};
use kv_proto::v1::{ChangePolicyRequest, SettingChange, change_policy_request::Change, cluster_client::ClusterClient};
use tokio::time::timeout_at;
use tonic::Code;

use super::{
    handle::Admin,
    status::fetch_cluster_detail,
    users::{error_of, nodes_to_ask},
};
use crate::model::error::{Error, ErrorKind, Outcome, Result};

impl Admin {
    /// Keeps the cluster's level where it is, so that upgraded nodes can go back, until [`Admin::finish_upgrade`].
    ///
    /// # Errors
    /// `Unsupported` below level 3, where only the servers' `--hold-level` can do that.
    pub async fn hold_upgrade(&self) -> Result<()> {
        let level = self.layout().await?.level;
        if level < Level::POLICY.0 {
            let message = format!(
                "a cluster at level {level} can't store a hold; start each upgraded node with --hold-level instead"
            );
            return Err(Error::not_applied(ErrorKind::Unsupported, message));
        }
        self.change_policy(Some(Change::HoldLevel(true))).await.map(drop)
    }

    /// Ends that hold, and the `--hold-level` of every node that answers. The level rises for good a minute after all do.
    ///
    /// # Errors
    /// `Unsupported` if a node is not upgraded. After an unknown outcome, repeat the call.
    pub async fn finish_upgrade(&self) -> Result<()> {
        let mut nodes = self.nodes().await?;
        nodes.retain(|node| node.report.is_ok());
        if nodes.is_empty() {
            return Err(Error::not_applied(ErrorKind::Unavailable, "no node answers"));
        }
        // The read finds nodes that are not upgraded, before any hold ends.
        for change in [None, Some(Change::HoldLevel(false))] {
            let told = join_all(nodes.iter().map(|node| self.send_policy_change(node.node, change.clone()))).await;
            let outcome = if change.is_none() { Outcome::NotApplied } else { Outcome::Unknown };
            told.into_iter().try_for_each(|told| told.map(drop).map_err(|error| error.with_outcome(outcome)))?;
        }
        Ok(())
    }

    /// Lets nodes join a cluster with TLS on all hosts that match a pattern, in which one `*` stands for any text without a
    /// dot. They also need a node's certificate that names their host. Returns all such patterns.
    ///
    /// # Errors
    /// `Invalid` if the cluster has no TLS or 64 patterns, or the text is none.
    pub async fn invite_standing(&self, pattern: &str) -> Result<Vec<String>> {
        self.change_policy(Some(Change::Invite(pattern.to_owned()))).await
    }

    /// Takes a standing invitation back. Returns the patterns that are left.
    ///
    /// # Errors
    /// If the meta shard does not answer.
    pub async fn withdraw_standing(&self, pattern: &str) -> Result<Vec<String>> {
        self.change_policy(Some(Change::Withdraw(pattern.to_owned()))).await
    }

    /// The patterns of the standing invitations.
    ///
    /// # Errors
    /// If the meta shard does not answer.
    pub async fn standing_invitations(&self) -> Result<Vec<String>> {
        self.change_policy(None).await
    }

    /// Gives all nodes a value for one of [`Layout::settings`](super::Layout::settings), in place of their own. A lower
    /// `replication` deletes replicas.
    ///
    /// # Errors
    /// `Invalid` for a wrong name or value, with the nearest right one. After an unknown outcome, repeat the call.
    pub async fn set(&self, name: &str, value: &str) -> Result<()> {
        let change = SettingChange { name: name.to_owned(), value: Some(value.to_owned()) };
        self.change_policy(Some(Change::Setting(change))).await.map(drop)
    }

    /// Lets each node go by its own value again. No shard gives up a replica for that.
    ///
    /// # Errors
    /// As [`Admin::set`].
    pub async fn unset(&self, name: &str) -> Result<()> {
        let change = SettingChange { name: name.to_owned(), value: None };
        self.change_policy(Some(Change::Setting(change))).await.map(drop)
    }

    async fn change_policy(&self, change: Option<Change>) -> Result<Vec<String>> {
        let detail = fetch_cluster_detail(self.backend.cluster(self.backend.call_deadline(None)).await?).await?;
        match nodes_to_ask(&detail.status).first() {
            Some(node) => self.send_policy_change(*node, change).await,
            None => Err(Error::not_applied(ErrorKind::Unavailable, "no node answers")),
        }
    }

    async fn send_policy_change(&self, node: NodeId, change: Option<Change>) -> Result<Vec<String>> {
        let deadline = self.backend.call_deadline(None);
        let cluster = self.backend.cluster(deadline).await?;
        let address = cluster.routing.address(node).unwrap_or_default();
        let channel = cluster.dialer.channel(&address).await;
        let channel =
            channel.map_err(|reason| Error::not_applied(ErrorKind::Unavailable, format!("{address}: {reason}")))?;
        let request = cluster.dialer.request(ChangePolicyRequest { change, forwarded: false });
        match timeout_at(deadline, ClusterClient::new(channel).change_policy(request)).await {
            Ok(Ok(policy)) => Ok(policy.into_inner().invited),
            Ok(Err(status)) if status.code() == Code::Unimplemented => Err(Error::not_applied(
                ErrorKind::Unsupported,
                format!("node {node} runs an older version; upgrade it first"),
            )),
            Ok(Err(status)) => Err(error_of(node, &status)),
            Err(_) => Err(Error::not_applied(ErrorKind::Timeout, format!("node {node} has not answered in time"))
                .with_outcome(Outcome::Unknown)),
        }
    }
}
