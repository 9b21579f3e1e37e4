//! Sends an operation that relies on the tokens of locks: a fenced transaction, a renewal or a release. On a new stream each
//! token is checked first, because the cluster may have been restored since the last one.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use kv_proto::v1;
use tokio::time::Instant;

use super::{Execution, Failure, PlannedAttempt};
use crate::{
    model::{
        error::{ErrorKind, Outcome, Result},
        operation::{Answer, KeyRead, Operation, key_of, unexpected_answer},
        types::Consistency,
    },
    net::{claim::Claim, cluster::Cluster, link::StreamOrdinal},
};

impl Cluster {
    /// The same as [`Execution::send`].
    ///
    /// # Errors
    /// If a restore has taken one of the locks, or the check fails.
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
                        // A conflict would promise that nothing was written.
                        Outcome::Unknown => execution.failure(ErrorKind::SessionExpired, lost.message().to_owned()),
                    })?;
                    execution.streams_max = execution.streams_max.min(streams_max);
                }

                let sent = execution.send(sending, operation.clone()).await;
                execution.streams_max = StreamOrdinal::ANY;
                if execution.last.take_if(|last| matches!(last, Failure::NewStream)).is_none() {
                    return Ok(sent);
                }

                // The operation was held back from a new stream, since the cluster may have been restored meanwhile.
                for claim in claims {
                    let checked = self.check(claim, execution.deadline).await;
                    checked.map_err(|error| error.with_outcome(execution.outcome()))?;
                }
            }
        })
    }

    async fn check(self: &Arc<Self>, claim: &Claim, deadline: Instant) -> Result<()> {
        // This is taken before the read. A stream that opens later may lead to a restored cluster, of which the read
        // says nothing.
        let newest = StreamOrdinal::newest();
        let get =
            Operation::Get { key: key_of(&claim.name)?, consistency: Consistency::Linearizable, read: KeyRead::Entry };
        match self.run(get, &[], deadline).await? {
            Answer::Read(read) => claim.check(&read, newest),
            other => return Err(unexpected_answer(&other)),
        }
        Ok(())
    }
}
