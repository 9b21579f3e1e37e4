//! Fetches a shard's current revision or its recent changes, with the same retry logic as key operations.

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

/// Initial server-side timeout for a request that fetches a shard's changes. The client doubles the timeout each time a
/// node exceeds it.
///
/// A replica that has no changes waits for half of the timeout, rounded down to whole Raft ticks, before it responds.
/// With the default tick of 50 ms, this value keeps that wait to a single tick.
const INITIAL_SERVER_TIMEOUT: Duration = Duration::from_millis(190);

impl Cluster {
    /// Fetches the changes that are currently available in the shard, without waiting for new ones. Returns `None` if
    /// the replica no longer has the requested history.
    ///
    /// # Errors
    /// Returns the last attempt's error.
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
            // A replica with no changes would wait for new ones. A short server-side deadline makes it respond
            // promptly, while the client still waits for its full timeout.
            let server_deadline =
                if request.after.is_some() { deadline.min(Instant::now() + timeout) } else { deadline };
            let operation = v1::op::Operation::Changes(changes_request_to_wire(request.clone()));
            let Some(result) = execution.send_with_server_deadline(&sending, operation, server_deadline).await else {
                continue;
            };

            match convert::changes(request, result) {
                Ok(changes) => {
                    // Any replica can serve changes, so only the response to a revision query identifies the leader.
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
