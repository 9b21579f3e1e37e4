//! Runs a watch against a cluster. It keeps one `Watch` call open to some node, and whenever that call fails, starts a
//! new one that resumes from the last token.
//!
//! Nodes are tried one after another, with a randomized exponential backoff after each round. No task is spawned: all
//! work happens while the application is waiting for an event.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use kv_common::backoff;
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
use tonic::{Status, Streaming};

use super::connections::{Connection, Connections};
use crate::{
    model::{
        error::{Error, ErrorKind, Result},
        operation::{Feed, Subscription},
    },
    net::{cluster::Cluster, convert, transport::NotConnected},
};

/// Initial timeout for a node to start a watch. The timeout doubles each time all nodes have been tried, up to
/// [`SILENCE_MAX`].
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a watch call may receive no response before it is considered broken. Nodes send a response about every 5
/// seconds.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Interval at which an error is reported to the application while a watch keeps failing.
const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum time that a node takes to cancel a watch when one of the watched shards is unavailable. The other shards may
/// keep delivering events until then.
const SERVER_CANCEL_TIMEOUT: Duration = Duration::from_secs(25);
/// Upper bound of the first randomized backoff, which a watch takes after all nodes have failed once. The bound doubles
/// with each round of failures, up to 32 times this value.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

/// Starts a watch. Returns its initial token and the stream of updates that follow it.
///
/// # Errors
/// Returns the last failure if the watch didn't start before the deadline. Fails immediately on an error that trying
/// another node wouldn't fix.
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
        let should_continue = !news.as_ref().is_err_and(is_fatal);
        Some((news, should_continue.then_some(follower)))
    });
    Ok((token, feed.fuse().boxed()))
}

fn is_fatal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Denied)
}

/// Returns an error that summarizes a watch's repeated failures. It has the same error kind as `last`, the most recent
/// failure. If that kind would terminate the watch, `Unavailable` is used instead.
fn summary_error(message: &str, last: &Error) -> Error {
    let kind = if is_fatal(last) { ErrorKind::Unavailable } else { last.kind() };
    Error::not_applied(kind, format!("{message} ({})", last.message()))
}

struct Follower {
    cluster: Arc<Cluster>,
    connections: Arc<Connections>,
    /// The watch's parameters. The start position advances past each update that is received.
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

/// Tracks the failures of a watch since it last worked.
#[derive(Default)]
struct FailureState {
    /// The time of the watch's earliest failure that has not been reported to the application yet.
    since: Option<Instant>,
    last: Option<Error>,
    /// The nodes on which the watch has failed in the current pass over the cluster's nodes.
    tried: BTreeSet<NodeId>,
    rounds: u32,
    denials: u32,
    /// The nodes with which the TLS handshake failed because a certificate was rejected. Failures are tracked per node,
    /// because one node's certificate may have expired while the other nodes still work.
    failed_handshakes: BTreeSet<NodeId>,
    /// Whether a node cancelled the watch during the current series of failures.
    ///
    /// If so, the resumed watch must run for `SERVER_CANCEL_TIMEOUT` before it counts as healthy. Receiving events is
    /// not enough, because one of the watched shards may still be unavailable.
    was_cancelled_by_server: bool,
}

impl Follower {
    /// Returns the next update and its resume token, failing over to other nodes as necessary. Each new `Watch` call
    /// first yields [`News::Started`].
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
                    // The next call resumes after this token on any node, so no event is lost or duplicated.
                    self.subscription.start = Start::After(token.clone());
                    self.has_started = true;
                    return Ok((news, token));
                }
                Ok(Err(error)) => error,
                Err(_) => broken_connection_error(&connection, "no answer in time"),
            };
            tracing::debug!(node = %connection.node, %error, "a watch failed on a node");
            self.failures.tried.insert(connection.node);
            self.record_failure(error)?;
        }
    }

    /// Records a failed attempt to run the watch.
    ///
    /// # Errors
    /// Returns an error if the application must be notified, either because the failure is fatal or because the watch
    /// has been failing for 30 seconds.
    fn record_failure(&mut self, error: Error) -> Result<()> {
        let failures = &mut self.failures;
        failures.denials += u32::from(error.kind() == ErrorKind::Denied);
        // The node may have an outdated user table, so retry once after a denial.
        if error.kind() == ErrorKind::Invalid || failures.denials > 1 {
            return Err(error);
        }

        self.cluster.routing.map_wanted.notify_one();
        let last = failures.last.insert(error);
        if self.has_started && failures.since.get_or_insert_with(Instant::now).elapsed() >= ERROR_REPORT_INTERVAL {
            failures.since = Some(Instant::now());
            return Err(summary_error(
                "the watch has failed for 30 seconds; it keeps retrying, and no event is lost",
                last,
            ));
        }
        Ok(())
    }

    /// Returns a connection to the next node to try. If all nodes failed in this round, backs off first.
    async fn connection(&mut self) -> Result<Arc<Connection>> {
        loop {
            if let Some(connection) = self.connections.take(&self.cluster, &self.failures.tried) {
                return Ok(connection);
            }

            let has_no_node = std::mem::take(&mut self.failures.tried).is_empty();
            sleep(backoff(INITIAL_BACKOFF..=32 * INITIAL_BACKOFF, self.failures.rounds)).await;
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
        let Subscription { range, start, options } = &self.subscription;
        let request = self.cluster.dialer.request(stream::iter([watch_to_wire(range, start, *options)]));
        let opened = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).watch(request).await;
        let responses = opened.map_err(|status| status_error(&connection, &status))?.into_inner();

        let (news, token) =
            self.read(Call { responses, connection: connection.clone(), began: Instant::now() }).await?;
        let is_ours = token.check(self.cluster.routing.cluster(), &self.subscription.range).is_ok();
        if news != News::Started || !is_ours {
            self.call = None;
            return Err(broken_connection_error(&connection, "it does not respond like a node of this cluster"));
        }
        Ok((news, token))
    }

    /// Reads one response from the streaming `Watch` call. On success, stores `call` for the next read. On error, drops
    /// it.
    async fn read(&mut self, mut call: Call) -> Result<(News, WatchToken)> {
        let response = call.responses.message().await.map_err(|status| status_error(&call.connection, &status))?;
        let response =
            response.ok_or_else(|| broken_connection_error(&call.connection, "the node closed the watch"))?;
        let (news, token) = convert::news(response).inspect_err(|_| self.failures.was_cancelled_by_server = true)?;
        // A node resumes a watch from a token without contacting any shard, so `Started` and a repeated `CatchingUp`
        // don't show that the watch works.
        if !matches!(news, News::Started | News::CatchingUp)
            && (!self.failures.was_cancelled_by_server || call.began.elapsed() >= SERVER_CANCEL_TIMEOUT)
        {
            self.failures = FailureState::default();
        }
        self.call = Some(call);
        Ok((news, token))
    }

    fn not_connected(&mut self, connection: &Connection, reason: &NotConnected) -> Error {
        connection.mark_broken();
        // One node's certificate may be bad while the others work, so only report `Denied` once the handshake has
        // failed with every node.
        let failed_handshakes = &mut self.failures.failed_handshakes;
        failed_handshakes.extend(matches!(reason, NotConnected::Denied(_)).then_some(connection.node));
        let is_denied = failed_handshakes.is_superset(&self.cluster.routing.members());
        let kind = if is_denied { ErrorKind::Denied } else { ErrorKind::Unavailable };
        let reason = format!("{}: {reason}", connection.address).into();
        Error::not_applied(
            kind,
            self.cluster.record_unreachable(connection.node, &connection.address, reason).to_string(),
        )
    }
}

/// Converts the gRPC status of a failed watch call into an error. Marks the connection as broken after a denial or a
/// transport failure.
fn status_error(connection: &Connection, status: &Status) -> Error {
    if convert::is_denial(status) {
        // Force a new connection, which presents the client certificate again.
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

/// Marks the connection as broken so that no new watch uses it, and returns an `Unavailable` error with `reason`.
fn broken_connection_error(connection: &Connection, reason: &str) -> Error {
    connection.mark_broken();
    Error::not_applied(ErrorKind::Unavailable, format!("{}: {reason}", connection.address))
}
