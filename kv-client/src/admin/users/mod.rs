//! User management and audit events.
//!
//! A change is only retried if it certainly was not applied. A change can take up to 10 s longer than the client's
//! deadline, because the node waits for all members to confirm it.

pub(super) mod rights;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_core::types::{META_SHARD, NodeId};
use kv_proto::{
    limits::CONFIRM_WAIT,
    v1::{self, access_client::AccessClient, change_user_request::Change},
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status, transport::Channel};

use self::rights::{Limits, Rights};
use super::{
    handle::Admin,
    status::{fetch_cluster_detail, report::ClusterStatus},
};
use crate::{
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        types::{Secret, TIMEOUT_MAX},
    },
    net::{cluster::Cluster, convert},
};

/// Delay before retrying a failed request on the next node.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The result of a successful change to the cluster's users.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Changed {
    /// Nodes that didn't confirm the user change within 10 s. Such a node keeps enforcing the old permissions until it
    /// can reach another node.
    pub unconfirmed: Vec<NodeId>,
    /// Whether authentication is enabled on the cluster.
    pub is_enabled: bool,
}

/// The result of a user change that issued a new access token.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewToken {
    /// The new access token. No node stores it, so it can't be retrieved again.
    pub token: Secret,
    /// The result of the user change that issued the token.
    pub changed: Changed,
    /// After a rotation with an overlap, when the old token expires, by the clock of the node that received the
    /// request. Nodes before release 0.1.9 don't report this time.
    pub old_token_until: Option<SystemTime>,
}

/// The list of a cluster's users.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UserList {
    /// Whether authentication is enabled on the cluster.
    pub is_enabled: bool,
    /// All users, sorted by name.
    pub users: Vec<User>,
    /// Nodes that didn't confirm, within one second, that they have this version of the user list.
    pub unconfirmed: Vec<NodeId>,
}

/// A user account in the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct User {
    /// The user's unique name.
    pub name: String,
    /// The user's permissions.
    pub rights: Rights,
    /// The user's rate and connection limits.
    pub limits: Limits,
    /// When the user's previous access token expires, if a token rotation left it valid for an overlap period.
    pub old_token_until: Option<SystemTime>,
}

/// An audit event, which records either a change to the cluster's users or the submission of an admin operation.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Act {
    /// The event's sequence number, starting at 1.
    pub number: u64,
    /// The time of the event, according to the clock of the node that received the request.
    pub time: SystemTime,
    /// The node that received the request.
    pub node: NodeId,
    /// The name of the user who made the request. Empty if the client was anonymous.
    pub user: String,
    /// The network address of the client that made the request.
    pub address: String,
    /// A human-readable description of the event.
    pub what: String,
}

impl Admin {
    /// Permanently enables authentication. Creates the user `administrator` with all permissions, and removes all other
    /// users except those listed in `keep`.
    ///
    /// # Errors
    /// Fails with `Invalid` if authentication is already enabled, or if a member is down or doesn't require TLS.
    pub async fn enable_authentication(&self, administrator: &str, keep: &[&str]) -> Result<NewToken> {
        let names = keep.iter().map(|name| (*name).to_owned()).collect();
        self.change(administrator, Change::Enable(v1::KeptUsers { names })).await
    }

    /// Adds a user with the given permissions, and returns the user's token.
    ///
    /// ```no_run
    /// # async fn example(admin: kv_client::admin::Admin) -> kv_client::Result<()> {
    /// use kv_client::{Client, admin::Rights};
    ///
    /// let added = admin.add_user("app", Rights::default().write("orders/").read("prices/")).await?;
    /// let app = Client::builder().url("kv://host1:7101?tls=ca.pem")?.token(added.token.reveal()).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Fails with `Invalid` if the name is already taken or not allowed, or if a prefix is empty or
    /// [doesn't end in a separator](Rights::unterminated()).
    pub async fn add_user(&self, name: &str, rights: Rights) -> Result<NewToken> {
        self.change(name, Change::Add(rights.into_wire())).await
    }

    /// Replaces a user's permissions. If the user loses any permission, their open calls are terminated.
    ///
    /// # Errors
    /// Fails with `Invalid` if the user doesn't exist, if no administrator would remain, or if a new prefix
    /// [doesn't end in a separator](Rights::unterminated()).
    pub async fn set_rights(&self, name: &str, rights: Rights) -> Result<Changed> {
        Ok(self.change(name, Change::Rights(rights.into_wire())).await?.changed)
    }

    /// Sets a user's rate and connection limits. Limits that are `None` are left unchanged.
    ///
    /// # Errors
    /// Fails with `Invalid` if the user doesn't exist.
    pub async fn limit_user(&self, name: &str, Limits { operations, bytes, connections }: Limits) -> Result<Changed> {
        Ok(self.change(name, Change::Limits(v1::UserLimits { operations, bytes, connections })).await?.changed)
    }

    /// Issues a new access token for a user. The current token remains valid for `overlap`, rounded down to whole
    /// seconds. Any older tokens that are still valid also expire by the end of `overlap`.
    ///
    /// # Errors
    /// Fails with `Invalid` if the user doesn't exist, if four old tokens are still valid, or if `overlap` is longer
    /// than a year.
    pub async fn rotate_token(&self, name: &str, overlap: Duration) -> Result<NewToken> {
        self.change(name, Change::Rotate(overlap.as_secs())).await
    }

    /// Removes a user and terminates their open calls.
    ///
    /// # Errors
    /// Fails with `Invalid` if the user doesn't exist or is the last administrator.
    pub async fn revoke_user(&self, name: &str) -> Result<Changed> {
        Ok(self.change(name, Change::Revoke(true)).await?.changed)
    }

    /// Returns all users of the cluster.
    ///
    /// # Errors
    /// Fails with `Invalid` if the cluster doesn't require TLS.
    pub async fn users(&self) -> Result<UserList> {
        let list = self
            .call_with_failover(v1::ListUsersRequest {}, false, |mut node, request| async move {
                node.list_users(request).await
            })
            .await?;
        let users = list.users.into_iter().map(|user| {
            let v1::UserLimits { operations, bytes, connections } = user.limits.unwrap_or_default();
            User {
                name: user.name,
                rights: Rights::from_wire(user.rights.unwrap_or_default()),
                limits: Limits { operations, bytes, connections },
                old_token_until: (user.old_token_until > 0).then(|| time(user.old_token_until)),
            }
        });
        let unconfirmed = list.unconfirmed.into_iter().map(NodeId).collect();
        Ok(UserList { is_enabled: list.enabled, users: users.collect(), unconfirmed })
    }

    /// Returns the last 2,048 audit events, oldest first.
    ///
    /// # Errors
    /// Fails with `Invalid` if the cluster doesn't require TLS.
    pub async fn acts(&self) -> Result<Vec<Act>> {
        let list = self
            .call_with_failover(v1::ListActsRequest {}, false, |mut node, request| async move {
                node.list_acts(request).await
            })
            .await?;
        let act = |v1::Act { number, seconds, node, user, address, what }| Act {
            number,
            time: time(seconds),
            node: NodeId(node),
            user,
            address,
            what,
        };
        Ok(list.acts.into_iter().map(act).collect())
    }

    /// Applies a change to the user `name`. The returned token is empty if the change doesn't issue one.
    pub(crate) async fn change(&self, name: &str, change: Change) -> Result<NewToken> {
        let message = v1::ChangeUserRequest { name: name.to_owned(), change: Some(change) };
        let response = self
            .call_with_failover(message, true, |mut node, request| async move { node.change_user(request).await })
            .await?;
        let unconfirmed = response.unconfirmed.into_iter().map(NodeId).collect();
        let changed = Changed { unconfirmed, is_enabled: response.enabled };
        let old_token_until = (response.old_token_until > 0).then(|| time(response.old_token_until));
        Ok(NewToken { token: Secret(response.token), changed, old_token_until })
    }

    /// Sends a user management request, trying one node after another until the request succeeds, fails with a
    /// non-retryable error, or reaches its deadline. Set `changes` if the request modifies the users.
    async fn call_with_failover<M: Clone, A, F: Future<Output = std::result::Result<Response<A>, Status>>>(
        &self,
        message: M,
        changes: bool,
        call: impl Fn(AccessClient<Channel>, Request<M>) -> F,
    ) -> Result<A> {
        let timeout = self.backend.deadline().min(TIMEOUT_MAX);
        let cluster = self.backend.cluster(Instant::now() + timeout).await?;
        let nodes = match fetch_cluster_detail(cluster).await {
            Ok(detail) => nodes_to_ask(&detail.status),
            // The status query may have been denied. Send the request anyway: if it is denied too, that error names the
            // required permission.
            Err(_) => cluster.routing.members().into_iter().collect(),
        };

        let deadline = Instant::now() + timeout;
        let mut last = Error::not_applied(ErrorKind::Unavailable, "no node answers");
        for node in nodes.iter().cycle().take_while(|_| Instant::now() < deadline) {
            let mut request = cluster.dialer.request(message.clone());
            let wait = deadline.saturating_duration_since(Instant::now());
            request.set_timeout(if changes { wait + CONFIRM_WAIT } else { wait });

            // Only a change can have an unknown outcome. A failed read never applies anything.
            let error = match connect(cluster, *node).await {
                Ok(channel) => match call(AccessClient::new(channel), request).await {
                    Ok(answer) => return Ok(answer.into_inner()),
                    Err(status) if changes => error_of(*node, &status),
                    Err(status) => error_of(*node, &status).with_outcome(Outcome::NotApplied),
                },
                Err(error) => error,
            };

            if !error.is_retryable() {
                return Err(error);
            }
            last = error;
            sleep(RETRY_DELAY).await;
        }

        Err(Error::not_applied(
            last.kind(),
            format!("this needs the meta shard's leader, but none served the request: {last}"),
        ))
    }
}

/// Opens a connection to a node for an admin request. Fails with `Unavailable` if the node can't be reached.
pub(super) async fn connect(cluster: &Cluster, node: NodeId) -> Result<Channel> {
    let address = cluster.routing.address(node).unwrap_or_default();
    let channel = cluster.dialer.channel(&address).await;
    channel.map_err(|reason| Error::not_applied(ErrorKind::Unavailable, format!("{address}: {reason}")))
}

/// Converts the gRPC status of a failed user management call to an error.
pub(super) fn error_of(node: NodeId, status: &Status) -> Error {
    match status.code() {
        Code::Unimplemented => {
            Error::not_applied(ErrorKind::Unsupported, format!("node {node} runs an older version; upgrade it first"))
        }
        _ if convert::is_denial(status) => Error::not_applied(ErrorKind::Denied, status.message().to_owned()),
        _ => convert::status(status).into(),
    }
}

/// Returns the nodes to send an admin request to: those that responded to the status query, starting with the leader of
/// the meta shard (the shard that stores cluster metadata). The order matters because a node that is partitioned from
/// its peers would leave the request hanging until the deadline.
pub(super) fn nodes_to_ask(status: &ClusterStatus) -> Vec<NodeId> {
    let leader = status.shards.iter().find(|shard| shard.shard == META_SHARD).and_then(|meta| meta.leader);
    let mut nodes: Vec<_> = status.nodes.iter().filter(|node| node.report.is_ok()).map(|node| node.node).collect();
    nodes.sort_by_key(|node| Some(*node) != leader);
    nodes
}

fn time(seconds: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH)
}
