//! The background task of a link. It waits until there is something to send, connects, reads results, and starts over
//! when the stream breaks.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use kv_core::types::NodeId;
use kv_proto::{
    PROTOCOL,
    limits::OUTSTANDING_MAX,
    v1::{self, batch_response_message::Message},
};
use tokio::{sync::Mutex, time::timeout};
use tonic::{Extensions, Request, Streaming, transport::Channel};

use super::{Host, StreamOrdinal, codec::open_batch, outgoing::Outgoing, shared::Shared};
use crate::net::{convert, dial::dialer::explain_timeout, transport::Dial};

/// A connection that several links can share. It is closed when the last of their streams closes.
pub(crate) type Connection = Arc<Mutex<Weak<Channel>>>;

/// The state of a link's background task.
pub(super) struct Task {
    pub(super) node: NodeId,
    pub(super) connect_timeout: Duration,
    pub(super) dialer: Arc<dyn Dial>,
    pub(super) connection: Option<Connection>,
    pub(super) shared: Arc<Shared>,
    pub(super) host: Arc<dyn Host>,
}

/// A stream that has completed its handshake. Dropping it notifies the host that the stream closed, even if the task is
/// aborted.
struct OpenStream<'a> {
    incoming: Streaming<v1::BatchResponseMessage>,
    _connection: Arc<Channel>,
    host: &'a dyn Host,
    ordinal: StreamOrdinal,
    alive_at: StreamOrdinal,
}

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.host.stream_ended(self.ordinal, self.alive_at);
    }
}

/// Closes the link, which fails its pending operations. This is needed because the task is dropped when its runtime
/// shuts down, and callers on other runtimes may still be waiting for results.
impl Drop for Task {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Task {
    /// Connects to the node and reads results, reconnecting as needed until the link is dropped. There is no reconnect
    /// backoff, because this task only connects when operations are queued, and the router sends none to a node that
    /// just failed.
    pub(super) async fn run(self) {
        let address = &self.shared.address;
        for stream in 1..u64::MAX {
            self.shared.wait_for_demand().await;
            let reason = match timeout(self.connect_timeout, self.open(stream)).await {
                Ok(Ok(open)) => {
                    tracing::debug!(node = %self.node, address, "connected to a node");
                    self.read(open).await
                }
                Ok(Err(reason)) => reason,
                Err(_) => explain_timeout(address, self.connect_timeout).await,
            };
            tracing::debug!(node = %self.node, address, reason, "a connection failed or closed");
            self.shared.fail_broken(&format!("{address}: {reason}"));
        }
    }

    /// Returns the shared connection if another link already opened it, and otherwise opens a new one.
    async fn connect(&self) -> Result<Arc<Channel>, String> {
        let address = &self.shared.address;
        let Some(connection) = &self.connection else {
            // On a dedicated connection, all incoming data belongs to this link.
            let shared = Arc::clone(&self.shared);
            let on_data = Arc::new(move || shared.record_partial_message());
            let dialing = self.dialer.dial_observed(self.node, address, on_data);
            return dialing.await.map(Arc::new).map_err(|reason| reason.to_string());
        };

        let mut connection = connection.lock().await;
        if let Some(channel) = connection.upgrade() {
            return Ok(channel);
        }

        let channel = Arc::new(self.dialer.dial(self.node, address).await.map_err(|reason| reason.to_string())?);
        *connection = Arc::downgrade(&channel);
        Ok(channel)
    }

    /// Connects, opens the batch stream, and waits for the node's `Welcome` message.
    async fn open(&self, stream: u64) -> Result<OpenStream<'_>, String> {
        let channel = self.connect().await?;
        let (cluster, map_version) = self.host.cluster_and_map_version();
        let cluster = cluster.0.to_be_bytes().to_vec().into();
        let hello =
            v1::Hello { protocol: PROTOCOL, map_version, cluster, takes_map_changes: true, takes_progress: true };
        self.shared.begin(stream);
        let outgoing = Outgoing::new(hello, stream, self.shared.clone());

        let request = Request::from_parts(self.dialer.metadata(), Extensions::new(), outgoing);
        let opened = open_batch(Channel::clone(&channel), request).await;
        if let Some(denial) = opened.as_ref().err().filter(|status| convert::is_denial(status)) {
            self.shared.fail_denied(denial.message());
        }
        let mut incoming = opened.map_err(|status| describe(&status))?.into_inner();

        let first = incoming.message().await.map_err(|status| describe(&status))?.and_then(|first| first.message);
        let Some(Message::Welcome(welcome)) = first else {
            return Err("it does not respond like a kv node".to_owned());
        };
        // The address may now belong to a different node, whose responses the router must not attribute to this one.
        if welcome.node != self.node.0 {
            return Err(format!("node {} answers where node {} is expected", welcome.node, self.node));
        }

        self.host.on_message(self.node);
        if let Some(map) = welcome.map {
            self.host.on_map(map);
        }

        let allowed = welcome.limits.map_or(OUTSTANDING_MAX, |limits| limits.outstanding_max as usize);
        let ordinal = StreamOrdinal::allocate();
        self.host.stream_opened(ordinal);
        self.shared.opened(ordinal, allowed.clamp(1, OUTSTANDING_MAX));
        Ok(OpenStream { incoming, _connection: channel, host: &*self.host, ordinal, alive_at: ordinal })
    }

    /// Reads and delivers results until the stream closes, and returns the reason why it closed.
    async fn read(&self, mut open: OpenStream<'_>) -> String {
        loop {
            match self.receive(&mut open.incoming).await {
                Ok(Some(v1::BatchResponseMessage { message: Some(Message::Batch(batch)) })) => {
                    open.alive_at = StreamOrdinal::newest();
                    self.host.on_message(self.node);
                    // An empty batch signals that the node is still receiving a large message from this link.
                    if batch.results.is_empty() && batch.map.is_none() {
                        self.shared.record_progress();
                    }
                    // Apply the shard map first, so that redirected callers already see the newer map.
                    if let Some(map) = batch.map {
                        self.host.on_map(map);
                    }
                    self.shared.complete(batch.results);
                }
                Ok(Some(_)) => return "it sent an unexpected message".to_owned(),
                Ok(None) => return "the node closed the stream".to_owned(),
                Err(status) => return describe(&status),
            }
        }
    }

    /// Waits for the next message, recording progress if it arrives slowly.
    async fn receive(
        &self,
        incoming: &mut Streaming<v1::BatchResponseMessage>,
    ) -> Result<Option<v1::BatchResponseMessage>, tonic::Status> {
        let mut message = pin!(incoming.message());
        let mut was_woken = false;

        // tonic only exposes complete messages. However, only the stream wakes this task, so a wake-up without a
        // message means that part of one has arrived.
        poll_fn(|context| {
            let polled = message.as_mut().poll(context);
            if polled.is_pending() && was_woken {
                self.shared.record_partial_message();
            }
            was_woken = true;
            polled
        })
        .await
    }
}

fn describe(status: &tonic::Status) -> String {
    let error = convert::status(status);
    if error.message().is_empty() { status.code().description().to_owned() } else { error.message().to_owned() }
}
