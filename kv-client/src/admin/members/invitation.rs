//! Invites a host to join the cluster. Nodes keep invitations only in memory, so the invitation is sent to every node.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kv_core::types::NodeId;
use kv_proto::v1::{InviteRequest, cluster_client::ClusterClient};
use tokio::time::{Instant, timeout_at};

use crate::{
    admin::users::{connect, error_of},
    model::error::{Error, ErrorKind, Outcome, Result},
    net::cluster::Cluster,
};

/// The result of inviting a host to join the cluster, returned by [`Admin::invite`](crate::admin::Admin::invite).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Invitation {
    /// The members that confirmed the invitation. The invited host can join the cluster through any of them. Never
    /// empty.
    pub through: Vec<NodeId>,
    /// The nodes that didn't confirm the invitation, each with its error.
    pub missed: BTreeMap<NodeId, Error>,
}

pub(crate) async fn invite(cluster: &Cluster, host: &str, deadline: Instant) -> Result<Invitation> {
    let asked = cluster.routing.members().into_iter().map(|node| async move {
        let late = || Error::not_applied(ErrorKind::Timeout, "no answer in time").with_outcome(Outcome::Unknown);
        (node, timeout_at(deadline, send_invitation(cluster, node, host)).await.unwrap_or_else(|_| Err(late())))
    });
    let mut invitation = Invitation { through: Vec::new(), missed: BTreeMap::new() };
    for (node, results) in join_all(asked).await {
        match results {
            Ok(()) => invitation.through.push(node),
            Err(error) => drop(invitation.missed.insert(node, error)),
        }
    }
    // If all nodes failed, report an unknown outcome in preference to a rejection, and a rejection in preference to a
    // node being down.
    match invitation.missed.values().min_by_key(|error| (error.outcome() != Outcome::Unknown, error.is_transient())) {
        Some(error) if invitation.through.is_empty() => Err(error.clone()),
        _ => Ok(invitation),
    }
}

async fn send_invitation(cluster: &Cluster, node: NodeId, host: &str) -> Result<()> {
    let channel = connect(cluster, node).await?;
    let request = cluster.dialer.request(InviteRequest { host: host.to_owned() });
    ClusterClient::new(channel).invite(request).await.map(drop).map_err(|status| error_of(node, &status))
}
