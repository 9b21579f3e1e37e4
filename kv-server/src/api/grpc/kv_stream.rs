//! The server side of a client's batch stream. After a handshake, the stream carries operations in one direction and
//! results in the other, in any order.
//!
//! All operations in one message are admitted together, and all results from one event loop turn are sent together. An
//! operation that can't be admitted fails immediately, so every operation gets exactly one result as long as the stream
//! stays open.

use std::{sync::Arc, time::Duration};

use kv_core::{
    error::{Error, ErrorKind},
    io::Request,
    types::{Epoch, MapVersion, RequestId, ShardId, UserId},
};
use kv_proto::{
    PROTOCOL,
    limits::{BATCH_BYTES_MAX, DEADLINE_MAX, OUTSTANDING_MAX},
    v1::{self, batch_request_message::Message},
};
use tokio::time::{sleep, timeout};
use tonic::{Status, Streaming};

use crate::{
    access::{Admission, Caller},
    api::gateway::{Gateway, Recipient, RemoteOperation},
    convert::{
        error_to_status, id_from_wire, id_to_wire, map_to_wire, map_to_wire_since, method_of, operation_from_wire,
    },
    net::{
        admission::ConnectionState,
        replies::{
            pending_charge::PendingCharge,
            response_stream::{ReplyTo, ResponseSender, ResponseStream},
        },
    },
    shared::Shared,
    support::clock,
    telemetry::metrics::Method,
};
#[cfg(feature = "traces")]
use crate::{
    api::gateway::traced,
    convert::answer_to_wire,
    telemetry::traces::{Trace, within},
};

/// Timeout for a client to send its handshake message, after which the stream is closed.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval for checking whether all operations have completed after a client has finished sending.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to pause reading from a rate-limited user's stream after rejecting one of its operations. This throttles
/// the client, since even rejected operations cost the node time.
const RATE_LIMIT_DELAY: Duration = Duration::from_millis(2);

/// Opens a batch stream and spawns the task that reads its requests. Returns the stream of responses.
pub(crate) fn open(
    gateway: &Gateway,
    connection: &Arc<ConnectionState>,
    caller: Caller,
    inbound: Streaming<v1::BatchRequestMessage>,
) -> ResponseStream {
    let (sender, messages) = ResponseSender::new(connection);
    spawn(StreamReader { shared: Arc::clone(gateway.shared()), gateway: gateway.clone(), caller, sender }.run(inbound));
    messages
}

/// Spawns a task that inherits the current task's trace context.
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    #[cfg(feature = "traces")]
    let task = within(Trace::current(), task);
    tokio::spawn(task);
}

struct StreamReader {
    gateway: Gateway,
    shared: Arc<Shared>,
    sender: Arc<ResponseSender>,
    caller: Caller,
}

impl StreamReader {
    async fn run(self, inbound: Streaming<v1::BatchRequestMessage>) {
        let shared = Arc::clone(&self.shared);
        let caller = self.caller.clone();
        let sender = Arc::downgrade(&self.sender);
        let served = async {
            self.read(inbound).await;
            // Keep running, so that operations still in flight are also aborted if the client loses a permission.
            while shared.security.tls.is_some() && sender.upgrade().is_some_and(|sender| !sender.is_closed()) {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        // This must run before `served` is dropped, which would close the stream without an error.
        let revoked = async {
            let error = caller.until_revoked(&shared.security, &shared.view).await;
            if let Some(sender) = sender.upgrade() {
                sender.close(Some(error_to_status(&error)));
            }
        };
        tokio::select! {
            biased;
            () = shared.lifecycle.closing.cancelled() => {}
            () = revoked, if shared.security.tls.is_some() => {}
            () = served => {}
        }
    }

    async fn read(self, mut inbound: Streaming<v1::BatchRequestMessage>) {
        if let Err(status) = self.handshake(&mut inbound).await {
            return self.sender.close(Some(status));
        }
        loop {
            match inbound.message().await {
                Ok(Some(v1::BatchRequestMessage { message: Some(Message::Batch(batch)) })) => {
                    if self.admit_batch(batch) {
                        sleep(RATE_LIMIT_DELAY).await;
                    }
                }
                Ok(Some(_)) => {
                    return self.sender.close(Some(Status::invalid_argument("only batches may follow the handshake")));
                }
                // The client has finished sending. Its operations still get results, and the last result drops the
                // sender.
                Ok(None) => return,
                // The client disconnected or sent an invalid message.
                Err(status) => return self.sender.close(Some(status)),
            }
            if self.sender.is_closed() {
                return;
            }
        }
    }

    async fn handshake(&self, inbound: &mut Streaming<v1::BatchRequestMessage>) -> Result<(), Status> {
        let hello = match timeout(HANDSHAKE_TIMEOUT, inbound.message()).await {
            Ok(Ok(Some(v1::BatchRequestMessage { message: Some(Message::Hello(hello)) }))) => hello,
            Ok(Err(status)) => return Err(status),
            Ok(_) => return Err(Status::invalid_argument("the first message of a stream must be the handshake")),
            Err(_) => return Err(Status::deadline_exceeded("the handshake did not arrive in time")),
        };
        if hello.protocol != PROTOCOL {
            return Err(Status::failed_precondition(format!(
                "the client uses protocol version {} and this node uses {PROTOCOL}; run compatible versions",
                hello.protocol
            )));
        }

        let map = self.shared.view.known_map().map_err(|error| error_to_status(&error))?;
        let cluster = self.shared.identity.cluster_id();
        if !hello.cluster.is_empty() {
            let theirs = id_from_wire(&hello.cluster, "a cluster id").map_err(|error| error_to_status(&error))?;
            if theirs != cluster.0 {
                return Err(error_to_status(&Error::not_applied(
                    ErrorKind::WrongCluster,
                    format!("this node belongs to cluster {cluster}, not {theirs:032x}; check the addresses"),
                )));
            }
        }

        let since = MapVersion(if hello.takes_map_changes { hello.map_version } else { 0 });
        let welcome = v1::Welcome {
            cluster: id_to_wire(cluster.0),
            node: self.shared.identity.node().0,
            limits: Some(v1::Limits {
                outstanding_max: OUTSTANDING_MAX as u32,
                message_bytes_max: BATCH_BYTES_MAX as u32,
            }),
            map: (map.map().version.0 > hello.map_version || hello.map_version == 0)
                .then(|| map_to_wire_since(&map, since)),
        };
        self.sender.welcome(&hello, welcome);

        // Register only now, so that no map update overtakes the welcome message. A map that another event loop
        // published in the meantime may be sent twice, but is never missed.
        self.shared.clients.streams.add(&self.sender);
        if let Some(newer) = self.shared.view.known_map().ok().filter(|newer| newer.map().version > map.map().version) {
            self.sender.push_map(map_to_wire(newer.map()));
        }
        Ok(())
    }

    /// Authorizes, rate-limits and submits the operations in a batch message. Returns `true` if the user has rate
    /// limits and at least one operation was rejected.
    fn admit_batch(&self, batch: v1::BatchRequest) -> bool {
        let now = clock::now();
        self.shared.metrics.requests.record_received(batch.ops.len(), self.sender.is_from_node());
        let mut asked = Vec::with_capacity(batch.ops.len());
        let mut refused = false;
        let admission = Admission::new(&self.shared.security, &self.caller);

        for op in batch.ops {
            let id = op.id;
            let method = Method::of_wire(op.operation.as_ref());
            let relay = match Recipient::decode(Epoch(op.epoch)) {
                Recipient::RelayTo(to) if self.caller.is_forwarded() || self.shared.security.tls.is_none() => {
                    op.operation.clone().map(|call| (to, call))
                }
                Recipient::RelayTo(_) | Recipient::Replica(_) => None,
            };
            let admitted = if self.sender.begin_operation() {
                operation_from_wire(op.operation)
                    .and_then(|mut operation| Ok((admission.admit(&mut operation, UserId(op.user))?, operation)))
            } else {
                Err(Error::overloaded("the stream has 1,024 operations outstanding; wait for responses", 10))
            };

            match admitted {
                Ok((charge, operation)) => {
                    let deadline = match op.deadline_ms {
                        0 => DEADLINE_MAX,
                        ms => Duration::from_millis(u64::from(ms)).min(DEADLINE_MAX),
                    };

                    if let Some((to, call)) = relay {
                        let user = if self.caller.is_forwarded() { UserId(op.user) } else { UserId::NOBODY };
                        // The sender can't reach the node `to`, so relay the operation.
                        let remote = RemoteOperation {
                            to,
                            shard: ShardId(op.shard),
                            user,
                            call,
                            timeout: deadline,
                            fails_if_unresponsive: false,
                        };
                        let gateway = self.gateway.clone();
                        self.answer_later(id, charge, async move { gateway.relay_operation(remote).await });
                        continue;
                    }

                    let request = Request {
                        id: RequestId(0),
                        shard: ShardId(op.shard),
                        epoch: (op.epoch != 0).then_some(Epoch(op.epoch)),
                        deadline: now.plus_micros(deadline.as_micros() as u64),
                        operation,
                    };
                    #[cfg(feature = "traces")]
                    if self.sender.is_from_node() && Trace::current().is_some() {
                        let shared = Arc::clone(&self.shared);
                        let work = async move { traced::ask_local(&shared, request).await.and_then(answer_to_wire) };
                        self.answer_later(id, charge, work);
                        continue;
                    }
                    asked.push((ReplyTo::Stream(Arc::clone(&self.sender), id, charge), request));
                }
                Err(error) => {
                    refused = true;
                    self.refuse(id, method, error);
                }
            }
        }

        if let Err(asked) = self.shared.inbox.push_requests(asked) {
            refused = true;
            for (reply_to, request) in asked {
                if let ReplyTo::Stream(_, id, charge) = reply_to {
                    if let Some(charge) = charge {
                        charge.settle(&Err(self.shared.inbox.overloaded()));
                    }
                    self.refuse(id, method_of(&request.operation), self.shared.inbox.overloaded());
                }
            }
        }

        if refused {
            self.sender.flush();
        }
        refused && admission.is_limited()
    }

    /// Runs `work` in a separate task, and sends its result as the response to operation `id`.
    fn answer_later(
        &self,
        id: u64,
        charge: Option<Box<PendingCharge>>,
        work: impl Future<Output = Result<v1::result::Result, Error>> + Send + 'static,
    ) {
        let sender = Arc::clone(&self.sender);
        spawn(async move {
            let result = work.await;
            if let Some(charge) = charge {
                charge.settle(&result);
            }
            sender.push_forwarded(id, result);
            sender.flush();
        });
    }

    fn refuse(&self, id: u64, method: Method, error: Error) {
        if !self.sender.is_from_node() {
            self.shared.metrics.requests.record_response(method, Duration::ZERO, Some(&error));
        }
        self.sender.answer(id, Err(error));
    }
}
