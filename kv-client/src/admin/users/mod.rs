//! Users and audit events.
//!
//! A change is sent again only while it is certain that it was not made. It may take 10 s longer than the client's deadline,
//! because the node waits for all members to confirm it.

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
    api::backend::TIMEOUT_MAX,
    model::{
        error::{Error, ErrorKind, Outcome, Result},
        types::Secret,
    },
    net::convert,
};

/// Pause before the next node is asked.
const NEXT_PAUSE: Duration = Duration::from_millis(200);

/// A change of users that was made.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Changed {
    /// Members that have not confirmed it within 10 s. They decide as before until they hear another member.
    pub unconfirmed: Vec<NodeId>,
    /// Whether authentication is on.
    pub is_enabled: bool,
}

/// A change that has made a token.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NewToken {
    /// The token. No node keeps it.
    pub token: Secret,
    /// The change.
    pub changed: Changed,
}

/// The users of a cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UserList {
    /// Whether authentication is on.
    pub is_enabled: bool,
    /// The users, ascending by name.
    pub users: Vec<User>,
    /// Members that have not confirmed these users within a second.
    pub unconfirmed: Vec<NodeId>,
}

/// A user.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct User {
    /// Its name.
    pub name: String,
    /// Its rights.
    pub rights: Rights,
    /// Its limits.
    pub limits: Limits,
    /// Its token from before the last rotation is valid until then.
    pub old_token_until: Option<SystemTime>,
}

/// A change of users that was made, or an admin operation that was submitted.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Act {
    /// Its number, from 1 on.
    pub number: u64,
    /// Its time, by the clock of the node that was asked.
    pub time: SystemTime,
    /// That node.
    pub node: NodeId,
    /// The caller's name; empty if it had none.
    pub user: String,
    /// The caller's address.
    pub address: String,
    /// A description for people.
    pub what: String,
}

impl Admin {
    /// Switches authentication on for good. Makes an administrator with all rights, and removes all other users but those in
    /// `keep`.
    ///
    /// # Errors
    /// `Invalid` if it is on already, or a member is down or does not require TLS.
    pub async fn enable_authentication(&self, administrator: &str, keep: &[&str]) -> Result<NewToken> {
        let names = keep.iter().map(|name| (*name).to_owned()).collect();
        self.change(administrator, Change::Enable(v1::KeptUsers { names })).await
    }

    /// Adds a user.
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
    /// `Invalid` if the name is taken or not allowed, or a prefix is empty.
    pub async fn add_user(&self, name: &str, rights: Rights) -> Result<NewToken> {
        self.change(name, Change::Add(rights.into_wire())).await
    }

    /// Replaces the rights of a user. If it loses any, its open calls end.
    ///
    /// # Errors
    /// `Invalid` if there is no such user, or no administrator would be left.
    pub async fn set_rights(&self, name: &str, rights: Rights) -> Result<Changed> {
        Ok(self.change(name, Change::Rights(rights.into_wire())).await?.changed)
    }

    /// Sets limits of a user.
    ///
    /// # Errors
    /// `Invalid` if there is no such user.
    pub async fn limit_user(&self, name: &str, Limits { operations, bytes, connections }: Limits) -> Result<Changed> {
        Ok(self.change(name, Change::Limits(v1::UserLimits { operations, bytes, connections })).await?.changed)
    }

    /// Gives a user a new token. The present one stays valid for `overlap`, in whole seconds, and older ones no longer.
    ///
    /// # Errors
    /// `Invalid` if there is no such user, four old tokens are still valid, or the overlap is longer than a year.
    pub async fn rotate_token(&self, name: &str, overlap: Duration) -> Result<NewToken> {
        self.change(name, Change::Rotate(overlap.as_secs())).await
    }

    /// Removes a user, and ends its open calls.
    ///
    /// # Errors
    /// `Invalid` if there is no such user, or it is the last administrator.
    pub async fn revoke_user(&self, name: &str) -> Result<Changed> {
        Ok(self.change(name, Change::Revoke(true)).await?.changed)
    }

    /// All users.
    ///
    /// # Errors
    /// `Invalid` if the cluster does not require TLS.
    pub async fn users(&self) -> Result<UserList> {
        let list = self
            .ask(v1::ListUsersRequest {}, false, |mut node, request| async move { node.list_users(request).await })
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

    /// The last 2,048 audit events, the oldest first.
    ///
    /// # Errors
    /// `Invalid` if the cluster does not require TLS.
    pub async fn acts(&self) -> Result<Vec<Act>> {
        let list = self
            .ask(v1::ListActsRequest {}, false, |mut node, request| async move { node.list_acts(request).await })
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

    /// The token is empty if the change makes none.
    pub(crate) async fn change(&self, name: &str, change: Change) -> Result<NewToken> {
        let message = v1::ChangeUserRequest { name: name.to_owned(), change: Some(change) };
        let made = self.ask(message, true, |mut node, request| async move { node.change_user(request).await }).await?;
        let unconfirmed = made.unconfirmed.into_iter().map(NodeId).collect();
        Ok(NewToken { token: Secret(made.token), changed: Changed { unconfirmed, is_enabled: made.enabled } })
    }

    /// Asks one node after the other.
    async fn ask<M: Clone, A, F: Future<Output = std::result::Result<Response<A>, Status>>>(
        &self,
        message: M,
        changes: bool,
        call: impl Fn(AccessClient<Channel>, Request<M>) -> F,
    ) -> Result<A> {
        let patience = self.backend.deadline().min(TIMEOUT_MAX);
        let cluster = self.backend.cluster(Instant::now() + patience).await?;
        let nodes = match fetch_cluster_detail(cluster).await {
            Ok(detail) => nodes_to_ask(&detail.status),
            // The denial of the call itself names the right that it needs.
            Err(_) => cluster.routing.members().into_iter().collect(),
        };

        let deadline = Instant::now() + patience;
        let mut last = Error::not_applied(ErrorKind::Unavailable, "no node answers");
        for node in nodes.iter().cycle().take_while(|_| Instant::now() < deadline) {
            let address = cluster.routing.address(*node).unwrap_or_default();
            let mut request = cluster.dialer.request(message.clone());
            let wait = deadline.saturating_duration_since(Instant::now());
            request.set_timeout(if changes { wait + CONFIRM_WAIT } else { wait });

            // Only a change can have an unknown outcome: a failed read has applied nothing.
            let error = match cluster.dialer.channel(&address).await {
                Ok(channel) => match call(AccessClient::new(channel), request).await {
                    Ok(answer) => return Ok(answer.into_inner()),
                    Err(status) if changes => error_of(*node, &status),
                    Err(status) => error_of(*node, &status).with_outcome(Outcome::NotApplied),
                },
                Err(reason) => Error::not_applied(ErrorKind::Unavailable, format!("{address}: {reason}")),
            };

            if !error.is_retryable() {
                return Err(error);
            }
            last = error;
            sleep(NEXT_PAUSE).await;
        }

        Err(Error::not_applied(
            last.kind(),
            format!("this needs a leader of the meta shard, and none has served: {last}"),
        ))
    }
}

/// The error of a call that only versions with TLS know.
pub(super) fn error_of(node: NodeId, status: &Status) -> Error {
    match status.code() {
        Code::Unimplemented => {
            Error::not_applied(ErrorKind::Unsupported, format!("node {node} runs a version without TLS and users"))
        }
        _ if convert::is_denial(status) => Error::not_applied(ErrorKind::Denied, status.message().to_owned()),
        _ => convert::status(status).into(),
    }
}

/// The nodes that answer. A node that is cut off from the others would keep a call until its deadline, so the leader of the
/// meta shard comes first.
pub(super) fn nodes_to_ask(status: &ClusterStatus) -> Vec<NodeId> {
    let leader = status.shards.iter().find(|shard| shard.shard == META_SHARD).and_then(|meta| meta.leader);
    let mut nodes: Vec<_> = status.nodes.iter().filter(|node| node.report.is_ok()).map(|node| node.node).collect();
    nodes.sort_by_key(|node| Some(*node) != leader);
    nodes
}

fn time(seconds: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_secs(seconds)).unwrap_or(UNIX_EPOCH)
}
