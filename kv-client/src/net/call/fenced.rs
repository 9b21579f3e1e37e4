//! Sends operations that depend on fencing tokens: fenced transactions, lock renewals and lock releases. Before such an
//! operation is sent on a new stream, each token is revalidated, because the cluster may have been restored since the
//! previous stream.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kv_proto::v1;
use tokio::{runtime::Handle, time::Instant};

use super::{Execution, Failure, PlannedAttempt, retries::Call, trace::Trace};
use crate::{
    model::{
        error::{ErrorKind, Outcome, Result},
        operation::{Answer, KeyRead, Operation, key_of, unexpected_answer},
        types::Consistency,
    },
    net::{claim::Claim, cluster::Cluster, link::StreamOrdinal},
};

impl Cluster {
    /// Sends the operation like [`Execution::send`], protected by the locks in `claims`. If the stream to the node was
    /// opened after the locks were last validated, revalidates them first, since the cluster may have been restored in
    /// between.
    ///
    /// # Errors
    /// Fails if a cluster restore invalidated one of the locks, or if the validation read fails.
    pub(super) fn send_fenced<'a>(
        self: &'a Arc<Self>,
        execution: &'a mut Execution,
        sending: &'a PlannedAttempt,
        operation: v1::op::Operation,
        claims: &'a [Arc<Claim>],
    ) -> BoxFuture<'a, Result<Option<Option<v1::result::Result>>>> {
        Box::pin(async move {
            loop {
                for claim in claims {
                    let streams_max = claim.streams_max().map_err(|lost| match execution.outcome() {
                        Outcome::NotApplied => lost,
                        // Don't return `Conflict`, which would imply that nothing was written.
                        Outcome::Unknown => execution.failure(ErrorKind::SessionExpired, lost.message().to_owned()),
                    })?;
                    execution.streams_max = execution.streams_max.min(streams_max);
                }

                let sent = execution.send(sending, operation.clone()).await;
                execution.streams_max = StreamOrdinal::ANY;
                if execution.last.take_if(|last| matches!(last, Failure::NewStream)).is_none() {
                    return Ok(sent);
                }

                // The operation was not sent because the stream is new, and the cluster may have been restored in the
                // meantime. Revalidate the locks.
                for claim in claims {
                    let checked = self.check(claim, execution.deadline).await;
                    checked.map_err(|error| error.with_outcome(execution.outcome()))?;
                }
            }
        })
    }

    async fn check(self: &Arc<Self>, claim: &Claim, deadline: Instant) -> Result<()> {
        // Capture this before the read. A stream opened later could be connected to a restored cluster, which the read
        // says nothing about.
        let newest = StreamOrdinal::newest();
        let get =
            Operation::Get { key: key_of(&claim.name)?, consistency: Consistency::Linearizable, read: KeyRead::Entry };
        let mut call = Call::new(self, get, deadline, self.routing.time(deadline), Trace::start());
        call.execution.attempt.set_urgent();
        match call.spawn(&Handle::current(), Vec::new()).await? {
            Answer::Read(read) => claim.check(&read, newest),
            other => return Err(unexpected_answer(&other)),
        }
        Ok(())
    }
}
