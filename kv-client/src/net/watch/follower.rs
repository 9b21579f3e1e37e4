//! Follows a watch in a cluster: one `Watch` call at some node, and a new one behind the last token whenever it fails.
//!
//! The nodes are tried in turn. After each round the watch waits a random time that grows. No task is spawned: everything
//! happens while the application waits for an event.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use kv_core::{
    types::NodeId,
    watch::{News, Start, WatchToken},
};
use kv_proto::{
    convert::watch_to_wire,
    limits::MESSAGE_BYTES_MAX,
    v1::{self, kv_client::KvClient},
};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Code, Status, Streaming};

use super::connections::{Connection, Connections};
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Feed, Subscription},
    },
    net::{cluster::Cluster, convert, transport::NotConnected},
};

/// A node has this long to start a watch. The time doubles with each round over the nodes, up to [`SILENCE_MAX`].
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// A call counts as broken after so long without a response. A node sends one about every 5 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The application gets an error each time a watch has failed for this long.
const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// A node gives up a watch within this time if a shard does not serve it, although other shards bring news meanwhile.
const SERVER_CANCEL_TIMEOUT: Duration = Duration::from_secs(25);
/// The longest pause after the first round over the nodes. It doubles with each round, up to 32-fold.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Starts a watch. Returns its first token, and its news from there on.
///
/// # Errors
/// The last failure before the deadline, or one that no other node would fix.
pub(crate) async fn follow(
    cluster: Arc<Cluster>,
    connections: Arc<Connections>,
    subscription: Subscription,
    deadline: Instant,
) -> Result<(WatchToken, Feed)> {
    if let Start::After(token) = &subscription.start {
        token.check(cluster.routing.cluster(), &subscription.range)?;
    }

    let mut follower = Follower {
        cluster,
        connections,
        subscription,
        call: None,
        has_started: false,
        failures: FailureState::default(),
    };
    let Ok(started) = timeout_at(deadline, follower.next()).await else {
        let message = "the watch did not start before the deadline";
        return Err(match follower.failures.last {
            Some(last) => summary_error(message, &last),
            None => Error::not_applied(ErrorKind::Timeout, message),
        });
    };
    let (_, token) = started?;

    follower.failures = FailureState::default();
    let feed = stream::unfold(Some(follower), |follower| async {
        let mut follower = follower?;
        let news = follower.next().await;
        let goes_on = !news.as_ref().is_err_and(ends_the_watch);
        Some((news, goes_on.then_some(follower)))
    });
    Ok((token, feed.fuse().boxed()))
}

fn ends_the_watch(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied)
}

/// An error that sums up failures, of the kind of the last one.
fn summary_error(message: &str, last: &Error) -> Error {
    let kind = if ends_the_watch(last) { ErrorKind::Unavailable } else { last.kind() };
    Error::not_applied(kind, format!("{message} ({})", last.message()))
}

struct Follower {
    cluster: Arc<Cluster>,
    connections: Arc<Connections>,
    /// Its start is behind the last news.
    subscription: Subscription,
    call: Option<Call>,
    has_started: bool,
    failures: FailureState,
}

struct Call {
    responses: Streaming<v1::WatchResponse>,
    connection: Arc<Connection>,
    began: Instant,
}

/// The failures since the watch last worked.
#[derive(Default)]
struct FailureState {
    /// The first failure that the application has not been told of.
    since: Option<Instant>,
    last: Option<Error>,
    /// The nodes that failed in this round.
    tried: BTreeSet<NodeId>,
    rounds: u32,
    denials: u32,
    /// The nodes with which a handshake has failed. One node's certificate may have expired, and the others serve.
    failed_handshakes: BTreeSet<NodeId>,
    /// Whether a node that knows watches has failed, or may have.
    is_supported: bool,
    /// Whether a node has given up the watch. News of a young call does not prove then that all shards serve it.
    was_cancelled_by_server: bool,
}

impl Follower {
    /// The next news. Each call begins with [`News::Started`].
    async fn next(&mut self) -> Result<(News, WatchToken)> {
        loop {
            let (connection, read) = match self.call.take() {
                Some(call) => (call.connection.clone(), timeout(SILENCE_MAX, self.read(call)).await),
                None => {
                    let connection = self.connection().await?;
                    let start_timeout = (START_TIMEOUT * (1 << self.failures.rounds.min(3))).min(SILENCE_MAX);
                    (connection.clone(), timeout(start_timeout, self.begin(connection)).await)
                }
            };
            let error = match read {
                Ok(Ok((news, token))) => {
                    // The next call, at whichever node, goes on behind this token, so no event is lost or repeated.
                    self.subscription.start = Start::After(token.clone());
                    self.has_started = true;
                    return Ok((news, token));
                }
                Ok(Err(error)) => error,
                Err(_) => broken_connection_error(&connection, "no answer in time"),
            };
            tracing::debug!(node = %connection.node, %error, "a watch has failed at a node");
            self.failures.tried.insert(connection.node);
            self.record_failure(error)?;
        }
    }

    /// Notes a failure.
    ///
    /// # Errors
    /// If the application must hear of it.
    fn record_failure(&mut self, error: Error) -> Result<()> {
        let failures = &mut self.failures;
        failures.denials += u32::from(error.kind() == ErrorKind::Denied);
        failures.is_supported |= error.kind() != ErrorKind::Unsupported;
        // One node may have missed a change of the users, so a denial gets a second attempt.
        if error.kind() == ErrorKind::Invalid || failures.denials > 1 {
            return Err(error);
        }

        self.cluster.routing.map_wanted.notify_one();
        let last = failures.last.insert(error);
        if self.has_started && failures.since.get_or_insert_with(Instant::now).elapsed() >= ERROR_REPORT_INTERVAL {
            failures.since = Some(Instant::now());
            return Err(summary_error("the watch has failed for 30 seconds; it tries on, and no event is lost", last));
        }
        Ok(())
    }

    /// A connection to the next node. Waits first if all nodes have failed.
    async fn connection(&mut self) -> Result<Arc<Connection>> {
        loop {
            if let Some(connection) = self.connections.take(&self.cluster, &self.failures.tried) {
                return Ok(connection);
            }
            // All nodes were tried, and none of them knows watches. Another round would not help.
            if let Some(last) = self.failures.last.as_ref().filter(|_| !self.has_started && !self.failures.is_supported)
            {
                return Err(last.clone());
            }

            let has_no_node = std::mem::take(&mut self.failures.tried).is_empty();
            sleep((INITIAL_BACKOFF * (1 << self.failures.rounds.min(5))).mul_f64(0.5 + fastrand::f64() / 2.0)).await;
            self.failures.rounds = self.failures.rounds.saturating_add(1);
            if has_no_node {
                self.record_failure(Error::not_applied(
                    ErrorKind::Unavailable,
                    "no node has announced an address for clients",
                ))?;
            }
        }
    }

    async fn begin(&mut self, connection: Arc<Connection>) -> Result<(News, WatchToken)> {
        let channel = connection.channel.clone().await.map_err(|reason| self.not_connected(&connection, &reason))?;
        let Subscription { range, start, keys_only } = &self.subscription;
        let request = self.cluster.dialer.request(stream::iter([watch_to_wire(range, start, *keys_only)]));
        let opened = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).watch(request).await;
        let responses = opened.map_err(|status| status_error(&connection, &status))?.into_inner();

        let (news, token) =
            self.read(Call { responses, connection: connection.clone(), began: Instant::now() }).await?;
        let is_ours = token.check(self.cluster.routing.cluster(), &self.subscription.range).is_ok();
        if news != News::Started || !is_ours {
            self.call = None;
            return Err(broken_connection_error(&connection, "it does not answer as a node of this cluster does"));
        }
        Ok((news, token))
    }

    /// Reads one response. The call is kept only if it goes on.
    async fn read(&mut self, mut call: Call) -> Result<(News, WatchToken)> {
        let response = call.responses.message().await.map_err(|status| status_error(&call.connection, &status))?;
        let response =
            response.ok_or_else(|| broken_connection_error(&call.connection, "the node closed the watch"))?;
        let (news, token) = convert::news(response).inspect_err(|_| self.failures.was_cancelled_by_server = true)?;
        // A node starts a watch behind a token without asking any shard, so that alone proves nothing.
        if news != News::Started
            && (!self.failures.was_cancelled_by_server || call.began.elapsed() >= SERVER_CANCEL_TIMEOUT)
        {
            self.failures = FailureState::default();
        }
        self.call = Some(call);
        Ok((news, token))
    }

    fn not_connected(&mut self, connection: &Connection, reason: &NotConnected) -> Error {
        connection.mark_broken();
        // One node's certificate may be bad while the others serve, so the watch is denied only if all handshakes fail.
        let distrusted = &mut self.failures.failed_handshakes;
        distrusted.extend(matches!(reason, NotConnected::Denied(_)).then_some(connection.node));
        let is_denied = distrusted.is_superset(&self.cluster.routing.members());
        let kind = if is_denied { ErrorKind::Denied } else { ErrorKind::Unavailable };
        let reason = format!("{}: {reason}", connection.address).into();
        Error::not_applied(
            kind,
            self.cluster.record_unreachable(connection.node, &connection.address, reason).to_string(),
        )
    }
}

/// The error for a call that has ended with a status.
fn status_error(connection: &Connection, status: &Status) -> Error {
    if status.code() == Code::Unimplemented {
        let message = format!("node {} runs an older version, which has no watches; upgrade it first", connection.node);
        Error::not_applied(ErrorKind::Unsupported, message)
    } else if convert::is_denial(status) {
        // A new connection shows the certificate anew.
        connection.mark_broken();
        Error::not_applied(ErrorKind::Denied, format!("{}: {}", connection.address, status.message()))
    } else if kv_proto::status::from_details(status.details()).is_some() {
        convert::status(status).with_outcome(kv_core::error::Outcome::NotApplied).into()
    } else {
        broken_connection_error(
            connection,
            if status.message().is_empty() { status.code().description() } else { status.message() },
        )
    }
}

/// The error for a connection that no further watch should use.
fn broken_connection_error(connection: &Connection, reason: &str) -> Error {
    connection.mark_broken();
    Error::not_applied(ErrorKind::Unavailable, format!("{}: {reason}", connection.address))
}
