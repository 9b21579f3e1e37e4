//! Asks one shard for its revision, or for its changes, with the same retries as operations on keys.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::ErrorKind,
    router::{Destination, OperationKind},
    watch::{Changes, ChangesRequest},
};
use kv_proto::{convert::changes_request_to_wire, v1};
use tokio::time::Instant;

use super::{Execution, Next};
use crate::{
    model::error::Result,
    net::{cluster::Cluster, convert},
};

/// A replica without changes in the range answers after half of the deadline that it is told, in whole ticks. This one makes
/// it answer at its next tick, if that has the default of 50 ms. The time doubles whenever a node misses it.
const INITIAL_SERVER_TIMEOUT: Duration = Duration::from_millis(190);

impl Cluster {
    /// The changes that the shard has now; it does not wait for later ones. `None` if the replica lacks the history.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub(crate) async fn changes(
        self: &Arc<Self>,
        request: &ChangesRequest,
        deadline: Instant,
    ) -> Result<Option<Changes>> {
        let mut execution =
            Execution::new(self, OperationKind::Read, Destination::Position(request.arc.first), deadline);
        let mut timeout = INITIAL_SERVER_TIMEOUT;

        loop {
            let Next::Send(sending) = execution.next().await? else { continue };
            // A replica without changes would wait for some. A short deadline makes it answer soon, and the client
            // still waits for the full time.
            let server_deadline =
                if request.after.is_some() { deadline.min(Instant::now() + timeout) } else { deadline };
            let operation = v1::op::Operation::Changes(changes_request_to_wire(request.clone()));
            let Some(result) = execution.send_with_server_deadline(&sending, operation, server_deadline).await else {
                continue;
            };

            match convert::changes(request, result) {
                Ok(changes) => {
                    // Any replica tells its changes, so only the answer with the revision shows who leads.
                    if request.after.is_none() {
                        execution.record_success();
                    }
                    return Ok(changes);
                }
                Err(error) => {
                    if error.kind() == ErrorKind::Timeout && server_deadline < deadline {
                        timeout *= 2;
                    }
                    execution.record_rejection(error);
                }
            }
        }
    }
}
