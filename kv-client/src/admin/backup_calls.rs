//! Calls to the `Backup` service over dedicated connections, and the other client internals that backups need.
//!
//! The client's regular connections carry only batch streams, and its router retries a single call to a single shard. A
//! backup step may be sent to many nodes concurrently, and its caller decides what to retry. [`Nodes`] therefore keeps
//! its own channel to each node, and `Retries` only provides the backoff between attempts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use kv_common::backoff;
use kv_core::{
    backup::{BackupAnswer, Call, CutId},
    error::{Error, ErrorKind},
    router::Remedy,
    shard_map::{CheckedMap, ShardRow},
    types::{ClusterId, NodeId, ShardId},
    users::User,
};
use kv_proto::{
    convert::{backup_result_from_wire, backup_step_to_wire, unexpected_answer},
    limits::BACKUP_STEPS_MAX,
    v1::{self, backup_client::BackupClient, change_user_request::Change},
};
use tokio::{
    sync::OnceCell,
    time::{Instant, sleep, timeout},
};
use tonic::{Request, Response, Status, transport::Channel};

use super::activity::Activity;
use crate::{
    api::client::Client,
    model::{
        poison::lock,
        types::{KeyEntry, Revision, TIMEOUT_MAX},
    },
    net::{cluster::Cluster, convert},
};

/// Minimum time for which a failing backup step is retried. The client's deadline is used instead if it is longer.
const RETRY_TIMEOUT_MIN: Duration = Duration::from_mins(1);
/// Maximum backoff between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum backoff while a node is overloaded, unless the node requests a much longer delay. The backoff is kept short
/// so that the node doesn't sit idle once it has caught up.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(50);
const TIMEOUT_MESSAGE: &str = "no answer in time";

/// Connections to the `Backup` service of a cluster's nodes.
pub struct Nodes {
    cluster: Arc<Cluster>,
    /// Timeout for one backup step, including retries.
    pub(crate) patience: Duration,
    channels: Mutex<BTreeMap<NodeId, Arc<OnceCell<Channel>>>>,
    /// The node that is believed to lead each shard. The next backup request for the shard goes to that node, or to the
    /// shard's preferred leader if there is no entry.
    leaders: Mutex<BTreeMap<ShardId, NodeId>>,
    activity: Mutex<Activity>,
}

/// Retry and backoff state for one request of a backup or restore.
pub(crate) struct Retries<'a> {
    nodes: &'a Nodes,
    until: Instant,
    retries: u32,
}

impl Nodes {
    /// Creates a set of connections to the nodes of the client's cluster. Each connection is opened on first use.
    pub async fn of(client: &Client) -> crate::model::error::Result<Self> {
        let cluster = Arc::clone(client.backend.cluster(client.backend.call_deadline(None)).await?);
        let patience = client.backend.deadline().min(TIMEOUT_MAX).max(RETRY_TIMEOUT_MIN);
        let (channels, leaders, activity) = Default::default();
        Ok(Self { cluster, patience, channels, leaders, activity })
    }

    /// Returns the id of the cluster that the nodes belong to.
    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.cluster.routing.cluster()
    }

    /// Calls `inspect` with the client's shard map. Fails with `StaleEpoch` if there is no map or `inspect` returns
    /// `None`.
    pub(crate) fn with_map<T>(&self, inspect: impl FnOnce(&CheckedMap) -> Option<T>) -> Result<T, Error> {
        let found = self.cluster.routing.router().checked_map().and_then(inspect);
        found.ok_or_else(|| Error::not_applied(ErrorKind::StaleEpoch, "a shard is missing from the shard map"))
    }

    /// Returns whether the nodes have served almost no requests for keys or topics since the first backup step.
    pub fn are_idle(&self) -> bool {
        !lock(&self.activity).is_busy
    }

    /// Returns the retry state for a new request of a backup or restore. The retry timeout starts now.
    pub(crate) fn retries(&self) -> Retries<'_> {
        Retries { nodes: self, until: Instant::now() + self.patience, retries: 0 }
    }

    /// Sends the backup requests in `calls` to their nodes concurrently, without retries, and returns each with its
    /// result. Requests for the same node keep their relative order. A request that gets no response within `wait`
    /// fails with `Timeout`.
    pub async fn run(
        &self,
        cut: CutId,
        mut calls: Vec<Call>,
        wait: Duration,
    ) -> Vec<(Call, Result<BackupAnswer, Error>)> {
        calls.sort_by_key(|call| call.node);
        let mut batches = Vec::new();
        for to_one in calls.chunk_by(|one, next| one.node == next.node) {
            batches.extend(to_one.chunks(BACKUP_STEPS_MAX).map(|calls| self.run_on_node(cut, calls, wait)));
        }
        join_all(batches).await.concat()
    }

    async fn run_on_node(
        &self,
        cut: CutId,
        calls: &[Call],
        wait: Duration,
    ) -> Vec<(Call, Result<BackupAnswer, Error>)> {
        let steps = calls.iter().map(|call| backup_step_to_wire(call.shard, call.step)).collect();
        let node = calls[0].node;
        let request = v1::RunStepsRequest { cut: cut.0, steps };
        let calling = self.call(node, request, |mut node, request| async move { node.run_steps(request).await });
        let response = timeout(wait, calling)
            .await
            .unwrap_or_else(|_| Err(self.drop_connection(node, ErrorKind::Timeout, TIMEOUT_MESSAGE)));

        if let Ok(response) = &response {
            lock(&self.activity).record(node, response.served_requests());
        }

        let mut results = response.map(|response| response.results.into_iter());
        let mut next = || {
            let results = results.as_mut().map_err(|error| error.clone())?;
            backup_result_from_wire(results.next().ok_or_else(unexpected_answer)?)
        };
        calls.iter().map(|call| (*call, next())).collect()
    }

    /// Records `node` as the likely leader of `shard`, so that it receives the next call for that shard.
    pub(crate) fn expect_leader(&self, shard: ShardId, node: NodeId) {
        lock(&self.leaders).insert(shard, node);
    }

    /// Sends one request to the likely leader of a shard, without retries. If the error suggests trying another node,
    /// the next call goes to the leader named in the error, or else to the next replica.
    pub(crate) async fn call_leader<M, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        shard: ShardId,
        message: M,
        send: impl FnOnce(BackupClient<Channel>, Request<M>) -> F,
    ) -> Result<A, Error> {
        let nodes = self.with_map(|map| map.row(shard).map(ShardRow::nodes).filter(|nodes| !nodes.is_empty()))?;
        let node = lock(&self.leaders).get(&shard).copied().unwrap_or(nodes[0]);

        // Use only part of the timeout, so that a hung leader leaves time to try the other nodes.
        let called = timeout(self.patience / 6, self.call(node, message, send)).await;
        called.unwrap_or_else(|_| Err(self.drop_connection(node, ErrorKind::NoQuorum, TIMEOUT_MESSAGE))).inspect_err(
            |error| {
                if Remedy::of(error.kind()) == Remedy::AnotherNode {
                    let next = nodes.iter().position(|other| *other == node).map_or(0, |at| (at + 1) % nodes.len());
                    lock(&self.leaders).insert(shard, error.leader().unwrap_or(nodes[next]));
                }
            },
        )
    }

    async fn call<M, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        node: NodeId,
        message: M,
        send: impl FnOnce(BackupClient<Channel>, Request<M>) -> F,
    ) -> Result<A, Error> {
        let Cluster { routing, dialer, .. } = &*self.cluster;
        let address = routing.address(node).unwrap_or_default();
        let unreachable_error = |reason: &str| self.drop_connection(node, ErrorKind::NoQuorum, reason);
        let channel = Arc::clone(lock(&self.channels).entry(node).or_default());
        let channel = channel.get_or_try_init(|| dialer.cluster_bound_channel(&address)).await;
        let client = BackupClient::new(channel.map_err(|reason| unreachable_error(&reason.to_string()))?.clone());

        let sent = send(client, dialer.request(message)).await;
        sent.map(Response::into_inner).map_err(|status| {
            if convert::is_denial(&status) {
                Error::denied(status.message().to_owned())
            } else if status.details().is_empty() {
                unreachable_error(status.message())
            } else {
                convert::status(&status)
            }
        })
    }

    /// Drops the connection to a node, and returns an error that describes the failure.
    fn drop_connection(&self, node: NodeId, kind: ErrorKind, reason: &str) -> Error {
        lock(&self.channels).remove(&node);
        let address = self.cluster.routing.address(node).unwrap_or_default();
        let reason = self.cluster.record_unreachable(node, &address, reason.into());
        Error::not_applied(kind, format!("node {node} at {address}: {reason}"))
    }
}

/// Builds a `KeyEntry`, the type returned by the client's scans, from the fields of an entry in a backup.
pub fn key_entry(key: Bytes, value: Bytes, revision: Revision, ttl: Option<Duration>) -> KeyEntry {
    KeyEntry { key, value, revision, ttl }
}

/// Restores a user from a backup, including the user's tokens.
pub(crate) async fn restore_user(client: &Client, user: &User) -> crate::model::error::Result<()> {
    client.admin().change(&user.name, Change::Restore(user.encode().into())).await.map(drop)
}

/// Returns the backoff to use before retrying a request that an overloaded node rejected.
pub(crate) fn overload_pause(refusal: &Error) -> Duration {
    Duration::from_millis(refusal.retry_after_ms().unwrap_or(0) / 2).clamp(OVERLOAD_BACKOFF, BACKOFF_MAX)
}

impl Retries<'_> {
    /// Sleeps for the backoff delay before the next attempt. Also requests a refresh of the shard map, unless `error`
    /// is an overload or a full disk.
    ///
    /// # Errors
    /// Returns `error` if it is not retryable or the retry timeout has expired.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        match Remedy::of(error.kind()) {
            _ if Instant::now() >= self.until => return Err(error),
            Remedy::Nothing => return Err(error),
            Remedy::Backoff => {}
            _ => self.nodes.cluster.routing.map_wanted.notify_one(),
        }
        tracing::debug!(%error, "retrying a backup or restore step");
        let max = if error.kind() == ErrorKind::Overloaded { overload_pause(&error) } else { BACKOFF_MAX };
        sleep(backoff(Duration::from_millis(10)..=max, self.retries)).await;
        self.retries += 1;
        Ok(())
    }
}
