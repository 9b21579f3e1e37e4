//! The retry loop for key operations, including their session stamps.
//!
//! Before a write is first sent it takes a stamp, which is its sequence number in the session with the shard. It keeps
//! the same stamp across attempts, so it is applied at most once. The router decides whether a write with an uncertain
//! outcome is retried as a sync write, and whether a write whose session expired may continue in a new session.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::ErrorKind as CoreKind,
    router::{Attempt, Destination, OperationKind, WINDOW_MAX},
    types::{ShardId, Time},
};
use kv_proto::v1;
use tokio::{
    runtime::Handle,
    task::yield_now,
    time::{Instant, timeout_at},
};
use tracing::Instrument;

use super::{
    Execution, Next, RESPONSE_TIMEOUT_MIN,
    trace::{Trace, span},
};
use crate::{
    model::{
        error::{ErrorKind, Result},
        operation::{Answer, Operation},
        types::{Consistency, Durability, Entry},
    },
    net::{
        claim::Claim,
        cluster::Cluster,
        convert,
        sessions::{LastError, Opening, ShardSession, Stamp, Window},
        spawned_future::SpawnedFuture,
    },
};

/// Grace period for the task that opens a session. If the task is still running this long after its deadline, its Tokio
/// runtime is assumed to have stalled.
const SESSION_OPEN_GRACE: Duration = Duration::from_millis(100);

/// An in-flight key operation. Dropping it frees its value and releases its session stamp.
pub(super) struct Call {
    pub(super) execution: Execution,
    pub(super) operation: Operation,
    stamped: Option<(ShardId, Stamp)>,
}

impl Call {
    /// Creates a call for `operation`. `deadline` and `end` are the same deadline, expressed on Tokio's clock and on
    /// the request router's clock respectively.
    #[inline]
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        operation: Operation,
        deadline: Instant,
        end: Time,
        trace: Option<Box<Trace>>,
    ) -> Self {
        let (kind, destination) = route(&operation);
        let mut attempt = Attempt::new(kind, destination, end);
        if operation.is_renewal() {
            attempt.set_urgent();
        }
        Self { execution: Execution::with_attempt(cluster, kind, attempt, deadline, trace), operation, stamped: None }
    }

    /// Spawns a task that makes all remaining attempts.
    pub(super) fn spawn(self, runtime: &Handle, claims: Vec<Arc<Claim>>) -> SpawnedFuture<Answer> {
        SpawnedFuture::spawn(runtime, self.operation.outcome_if_cancelled(), Box::pin(self.finish(claims)))
    }

    async fn finish(mut self, claims: Vec<Arc<Claim>>) -> Result<Answer> {
        let cluster = Arc::clone(&self.execution.cluster);
        loop {
            // Take the stamp before choosing a node, because the response to opening a session reveals the shard's
            // leader.
            if self.stamped.is_none()
                && let Some(shard) = self.session_shard()
            {
                self.stamped = Some((shard, cluster.take_stamp(shard, &self.execution).await?));
            }

            let mut next = self.execution.next().await?;
            // A session from before a restore is not valid in the restored cluster.
            if self.stamped.as_ref().is_some_and(|(_, stamp)| stamp.is_before(cluster.routing.restores())) {
                next = self.execution.leave_session()?;
            }
            let Next::Send(sending) = next else {
                self.discard_session();
                self.stamped = None;
                continue;
            };

            // A session belongs to one shard, so a write needs a new stamp if its key moved. However, a write that may
            // already have been applied must keep its stamp, which is the only thing that prevents applying it twice.
            let elsewhere = self.stamped.as_ref().is_none_or(|(shard, _)| *shard != sending.shard);
            if self.needs_stamp() && elsewhere && !self.execution.attempt.is_uncertain() {
                self.stamped = Some((sending.shard, cluster.take_stamp(sending.shard, &self.execution).await?));
            }

            // An async write's token wouldn't cover an earlier attempt whose outcome is unknown, so retry as a sync
            // write.
            if let Operation::Write(write) = &mut self.operation
                && self.execution.attempt.must_be_sync()
            {
                write.durability = Some(Durability::Sync);
            }

            let message = self.message();
            let sent = match claims.as_slice() {
                [] => self.execution.send(&sending, message).await,
                claims => cluster.send_fenced(&mut self.execution, &sending, message, claims).await?,
            };
            if let Some(answer) = sent.and_then(|result| self.handle_response(result)) {
                return Ok(answer);
            }
        }
    }

    /// If the call is a write that needs a session stamp (a sequence number for deduplication), tries to take one
    /// without waiting. Returns `false` if a stamp is needed but none is available.
    pub(super) fn try_stamp(&mut self) -> bool {
        if let Some(shard) = self.session_shard() {
            let cluster = &self.execution.cluster;
            self.stamped = cluster.sessions.try_stamp(shard, cluster.routing.restores()).map(|stamp| (shard, stamp));
        }
        self.stamped.is_some() || !self.needs_stamp()
    }

    /// Returns whether the call's session stamp (its sequence number for deduplication), if any, is valid in `shard`. A
    /// shard split or cluster restore since the stamp was taken can invalidate it.
    pub(super) fn is_stamp_valid_in(&self, shard: ShardId) -> bool {
        let routing = &self.execution.cluster.routing;
        self.stamped.as_ref().is_none_or(|(of, stamp)| *of == shard && !stamp.is_before(routing.restores()))
    }

    /// Builds the wire message for the next attempt.
    pub(super) fn message(&self) -> v1::op::Operation {
        convert::operation(&self.operation, self.stamped.as_ref().map(|(_, stamp)| stamp.to_wire()))
    }

    /// Processes a node's response. Returns `None` if the node rejected the operation, in which case the router decides
    /// how to proceed.
    #[inline]
    pub(super) fn handle_response(&mut self, result: Option<v1::result::Result>) -> Option<Answer> {
        match convert::answer(&self.operation, result) {
            Ok(answer) => {
                self.execution.record_success_at(self.execution.cluster.routing.last_contact());
                Some(answer)
            }
            Err(error) => {
                // Discard the session immediately so that other writes don't use it, even if this write isn't retried.
                if error.kind() == CoreKind::SessionExpired {
                    self.discard_session();
                }
                self.execution.current_entry = error.current_entry().cloned().map(Entry::of).map(Box::new);
                self.execution.record_rejection(error);
                None
            }
        }
    }

    fn needs_stamp(&self) -> bool {
        self.execution.kind == OperationKind::SessionWrite
    }

    fn session_shard(&self) -> Option<ShardId> {
        let key = self.operation.session_key()?;
        self.execution.cluster.routing.router().route(key).map(|target| target.shard)
    }

    fn discard_session(&self) {
        if let Some((shard, stamp)) = &self.stamped {
            let cluster = &self.execution.cluster;
            cluster.sessions.of(*shard).expired(stamp.session());
            cluster.renewal_sessions.of(*shard).expired(stamp.session());
        }
    }
}

impl Cluster {
    /// Takes the next stamp (write sequence number) from the client's session on `shard`. Opens a session if there is
    /// none, and waits if too many writes are in flight.
    async fn take_stamp(self: &Arc<Self>, shard: ShardId, execution: &Execution) -> Result<Stamp> {
        let mut window = self.session(shard, self.sessions.of(shard), execution).await?;
        if let Some(stamp) = window.take() {
            return Ok(stamp);
        }
        if execution.attempt.is_urgent() {
            window = self.session(shard, self.renewal_sessions.of(shard), execution).await?;
        }
        timeout_at(execution.deadline, window.take_when_available()).await.map_err(|_| {
            let message = format!("{WINDOW_MAX} writes to shard {shard} are in flight and the oldest has not finished");
            execution.failure(ErrorKind::Overloaded, message)
        })
    }

    /// Returns the window of `session` on `shard`, opening the session if necessary. All concurrent writers share it.
    ///
    /// If the caller's deadline expires, the session continues to be opened in the background. Aborting could leave an
    /// unused session on the shard, where it might evict another client's session. The next write would also have to
    /// open a session all over again.
    async fn session(
        self: &Arc<Self>,
        shard: ShardId,
        session: Arc<ShardSession>,
        execution: &Execution,
    ) -> Result<Arc<Window>> {
        loop {
            if let Some(window) = session.current(self.routing.restores()) {
                return Ok(window);
            }

            let opening = session.opening(|| {
                let (cluster, session) = (Arc::clone(self), Arc::clone(&session));
                // Other callers may wait for this same session, so the first caller's short deadline must not cut the
                // attempt short.
                let deadline = execution.deadline.max(Instant::now() + RESPONSE_TIMEOUT_MIN);
                let open = |last_error| {
                    async move { cluster.open_session(shard, &session, deadline, &last_error).await }
                        .instrument(span(|| "open_session"))
                };
                Opening::begin(deadline, open)
            });

            // Another caller may have started opening the session, so that attempt's deadline can be earlier or later
            // than this caller's.
            let has_less_time = opening.deadline < execution.deadline;
            let until = if opening.deadline > execution.deadline {
                execution.deadline
            } else {
                opening.deadline + SESSION_OPEN_GRACE
            };
            let opened = match timeout_at(until, opening.window).await {
                Ok(Some(opened)) => opened,
                // The opening task was cancelled because its runtime shut down. This task may be on the same runtime,
                // so yield to let it be cancelled too.
                Ok(None) => {
                    yield_now().await;
                    continue;
                }
                Err(_) => Err(execution.no_session_error(&opening.last_error)),
            };

            match opened {
                Ok(window) => return Ok(window),
                // The session was being opened for a caller with an earlier deadline, so retry.
                Err(error) if has_less_time && Instant::now() < execution.deadline && error.is_transient() => {}
                // Report the outcome of the write, not that of opening the session. The write is either unsent or just
                // as uncertain as before.
                Err(error) => return Err(error.with_outcome(execution.outcome())),
            }
        }
    }

    /// Opens a session with `shard`, retrying until the deadline. Keeps `last_error` updated with the reason for the
    /// latest failure.
    async fn open_session(
        self: &Arc<Self>,
        shard: ShardId,
        session: &ShardSession,
        deadline: Instant,
        last_error: &LastError,
    ) -> Result<Arc<Window>> {
        let mut execution = Execution::new(self, OperationKind::SessionWrite, Destination::Shard(shard), deadline);
        execution.attempt.set_urgent();
        loop {
            // `next` never requests a new session here, because opening a session doesn't itself run in a session.
            last_error.set(execution.unreachable.as_ref().or(execution.leaderless.as_ref()).cloned());
            let Next::Send(sending) = execution.next().await? else { continue };
            let open = v1::op::Operation::OpenSession(v1::OpenSessionRequest::default());
            let Some(result) = execution.send(&sending, open).await else { continue };
            match convert::session(result) {
                Ok(id) => {
                    execution.record_success();
                    return Ok(session.opened(id, self.routing.restores()));
                }
                Err(error) => execution.record_rejection(error),
            }
        }
    }
}

/// Returns an operation's kind and destination, which the router uses to choose a node.
fn route(operation: &Operation) -> (OperationKind, Destination) {
    let read = |consistency: &Consistency| match consistency {
        Consistency::Linearizable => OperationKind::Read,
        Consistency::Bounded(_) | Consistency::Stale => OperationKind::ReadAnywhere,
    };
    match operation {
        Operation::Get { key, consistency, .. } => (read(consistency), key.into()),
        Operation::Page { request, consistency } => (read(consistency), Destination::Position(request.arc.first)),
        Operation::Write(write) => (OperationKind::SessionWrite, (&write.key).into()),
        Operation::Transact(transaction) => {
            (OperationKind::SessionWrite, Destination::Position(transaction.position()))
        }
        Operation::AwaitMessages(wait) => (OperationKind::Read, wait.partition.head().into()),
        Operation::WaitDurable(token) => (OperationKind::Read, Destination::Shard(token.shard)),
    }
}
