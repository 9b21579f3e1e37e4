//! Network calls for snapshots. Opening a snapshot goes through the router to find a leader. Every other call can only
//! be served by one specific node.

use std::{sync::Arc, time::Duration};

use kv_common::backoff;
use kv_core::{
    error::ErrorKind as CoreKind,
    range::KeyRange,
    router::{Destination, OperationKind},
    snapshot::{SnapshotAnswer, SnapshotTable},
    types::{Epoch, META_SHARD, NodeId, ShardId, UserId},
};
use kv_proto::{
    convert::{error_from_wire, snapshot_open_to_wire},
    v1,
};
use tokio::time::{Instant, sleep};

use super::{Execution, Failure, Next, admin::with_refusal, congested};
use crate::{
    model::error::{Error, ErrorKind, Outcome, Result},
    net::{
        cluster::{Cluster, Lane},
        convert,
        link::{LinkError, PendingOp, ResponseTimeout},
    },
};

/// Initial backoff between attempts at the same node. It doubles after each attempt, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(250);

impl Cluster {
    /// Opens a snapshot, which the caller must close. Stops retrying once `is_abandoned` returns true.
    pub(crate) async fn open_snapshot(
        self: &Arc<Self>,
        range: &KeyRange,
        deadline: Instant,
        is_abandoned: impl Fn() -> bool,
    ) -> Result<SnapshotTable> {
        let at = |destination| Execution::new(self, OperationKind::Read, destination, deadline);
        let arc = range.arc();
        let mut is_at_tag = arc.first == arc.last;
        let mut execution =
            at(if is_at_tag { Destination::Position(arc.first) } else { Destination::Shard(META_SHARD) });

        let mut refusal = None;
        loop {
            let next = execution.next().await.map_err(|error| with_refusal(error, refusal.as_deref()))?;
            let Next::Send(sending) = next else { continue };
            if is_abandoned() {
                return Err(execution.failure(ErrorKind::Timeout, "the caller is no longer waiting for the snapshot"));
            }
            let Some(result) = execution.send(&sending, snapshot_open_to_wire(range)).await else { continue };

            match convert::snapshot(result) {
                Ok(SnapshotAnswer::Table(table)) => {
                    execution.record_success();
                    return Ok(table);
                }
                Ok(SnapshotAnswer::NeedsCut) if is_at_tag => {
                    execution.record_success();
                    is_at_tag = false;
                    execution = at(Destination::Shard(META_SHARD));
                }
                Ok(_) => execution.record_rejection(convert::mismatch()),
                // Treat this as local backpressure. Otherwise the router would throttle all of this client's calls to
                // the node, even though only the snapshot limit was reached.
                Err(error) if error.kind() == CoreKind::Overloaded => {
                    refusal = Some(error.message().to_owned());
                    execution.last = Some(Failure::LocalBackpressure(error));
                }
                Err(error) => {
                    if error.kind() == CoreKind::NoQuorum {
                        refusal = Some(error.message().to_owned());
                    }
                    execution.record_rejection(error);
                }
            }
        }
    }

    /// Sends a request to a specific node, retrying with backoff until it succeeds, fails with a non-transient error,
    /// or has no time left for another retry.
    pub(crate) async fn call_node(
        self: &Arc<Self>,
        node: NodeId,
        shard: ShardId,
        request: v1::op::Operation,
        deadline: Instant,
    ) -> Result<Option<v1::result::Result>> {
        let mut retries = 0;
        loop {
            // An attempt can last until the deadline, so checking the runtime only after a failure would be too late.
            self.check_runtime();
            let error = match self.call_node_once(node, shard, request.clone(), deadline).await {
                Ok(Some(v1::result::Result::Error(detail))) => error_from_wire(detail).into(),
                Ok(result) => return Ok(result),
                Err(error) => error,
            };

            let wait = backoff(BACKOFF_MIN..=BACKOFF_MAX, retries).max(error.retry_after().unwrap_or_default());
            if !error.is_transient() || wait >= deadline.saturating_duration_since(Instant::now()) {
                return Err(error.with_outcome(Outcome::NotApplied));
            }
            sleep(wait).await;
            retries += 1;
        }
    }

    async fn call_node_once(
        &self,
        node: NodeId,
        shard: ShardId,
        request: v1::op::Operation,
        deadline: Instant,
    ) -> Result<Option<v1::result::Result>> {
        let unreachable = |reason: &str| {
            self.routing.map_wanted.notify_one();
            let message = format!("node {node}, which holds the snapshot, can't be reached ({reason})");
            Error::of_snapshot(ErrorKind::Unavailable, message)
        };
        let link = self.link(node, Lane::Calls).ok_or_else(|| unreachable("its address is not known"))?;

        let timeout = ResponseTimeout::new(Instant::now(), deadline, false);
        let answered = link.call(PendingOp::new(UserId::NOBODY, shard, Epoch(0), request, deadline), timeout).await;
        answered.map_err(|failure| match failure {
            LinkError::NotSent(reason) => unreachable(&self.record_unreachable(node, link.address(), reason)),
            LinkError::Broken(reason) => unreachable(&reason),
            LinkError::Denied(reason) | LinkError::StreamDenied(reason) => {
                Error::not_applied(ErrorKind::Denied, reason.to_string())
            }
            LinkError::TimedOut | LinkError::Unresponsive { .. } => {
                let message = format!("node {node}, which holds the snapshot, did not answer in time");
                Error::of_snapshot(ErrorKind::Timeout, message)
            }
            LinkError::Full | LinkError::Congested | LinkError::NewStream => {
                congested("too many operations are queued for one node").into()
            }
        })
    }
}
