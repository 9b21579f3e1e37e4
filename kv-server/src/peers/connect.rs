//! Maintains one outbound connection to a peer: connects, sends the queued messages, and reconnects on failure.
//!
//! Every attempt starts with gRPC. If the peer supports the framed protocol, a framed connection replaces the gRPC
//! connection before any message is sent. If the framed connection can't be opened, for example behind an HTTP/2 proxy,
//! the gRPC connection is kept.
//!
//! The framed protocol uses the same TLS and the same checks as gRPC, and saves about 10% of the CPU time of a put.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::stream;
use kv_client::transport;
use kv_common::backoff;
use kv_core::{
    identity::{Start, check_level},
    io::Input,
    level::Level,
    message::Lane,
    shard_map::Standing,
    types::NodeId,
};
use kv_proto::v1::{self, envelope::Content};
use tokio::time::{Instant, sleep, timeout};

use super::{
    handshake::{handshake, padded_hello},
    link::{HandshakeResult, Link, LinkError},
    liveness::PeerLiveness,
    queue::LaneQueue,
    refusals::{self, HandshakeRefusals},
};
use crate::{
    convert::{id_to_wire, level_from_wire},
    net::dial::{CONNECT_TIMEOUT, PingFrequency},
    shared::{
        Shared,
        inbox::Event,
        peering::{contacts::UnreachablePeer, directory_starts as starts},
    },
    support::clock,
    telemetry::vitals::disruptions::Cause,
};

/// Initial reconnect backoff. It doubles with each failed attempt, up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(25);
/// Maximum backoff between connection attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The task that maintains one outbound connection (lane) to a peer and reconnects when it breaks.
pub(super) struct LaneTask {
    to: NodeId,
    lane: Lane,
    queue: Arc<LaneQueue>,
    shared: Arc<Shared>,
    refusals: Arc<HandshakeRefusals>,
}

/// An outbound connection whose handshake succeeded, with what the peer reported about itself.
struct EstablishedLink {
    link: Link,
    /// The start number and random run id that identify the peer's current run. `None` unless both nodes already belong
    /// to the same cluster.
    start: Option<Start>,
    /// The feature level that the peer advertised.
    level: Level,
}

/// The reason a peer connection closed or could not be opened.
enum DisconnectReason {
    /// The peer was unreachable or did not complete the handshake.
    ConnectFailed(LinkError),
    /// The peer or the network closed the connection. Messages may have been lost.
    Lost(LinkError),
    /// The local node closed the connection. Messages may have been lost.
    Closed(LinkError),
}

/// The reason why the previous connection to a peer was lost, and the id of the peer's process at the time. If the next
/// connection reaches the same process, the peer didn't restart, so the loss is attributed to the network.
struct ConnectionLoss {
    run: u64,
    reason: LinkError,
}

impl LaneTask {
    pub(super) fn new(
        to: NodeId,
        lane: Lane,
        queue: &Arc<LaneQueue>,
        shared: &Arc<Shared>,
        refusals: &Arc<HandshakeRefusals>,
    ) -> Self {
        Self { to, lane, queue: Arc::clone(queue), shared: Arc::clone(shared), refusals: Arc::clone(refusals) }
    }

    /// Keeps the connection open, reconnecting with backoff, until the task is cancelled.
    pub(super) async fn run(self) {
        let mut contact = PeerLiveness::new(&self.shared.inbox, self.to);
        let mut loss = None;
        let mut failures = 0_u32;
        let mut address_index = 0;
        loop {
            // A peer may have several addresses, such as the configured one and the one in the map. Each failed attempt
            // moves on to the next.
            let addresses = self.shared.view.addresses_to_dial(self.to);
            let address = addresses.get(address_index % addresses.len().max(1)).map_or("", String::as_str);
            if !self.shared.peering.links.allows(self.shared.identity.node(), self.to) {
                contact.mark_lost();
                self.record_connect_failure(address, &addresses, "the link is cut by request".into());
                self.shared.peering.links.until(self.shared.identity.node(), self.to, true).await;
            }

            let began = Instant::now();
            self.queue.begin();
            let broken = self.connect(address, &mut contact, &mut loss).await;
            let lost = self.queue.fail();
            let (was_up, reason) = match broken {
                DisconnectReason::ConnectFailed(reason) => {
                    contact.attempt_failed();
                    (false, reason)
                }
                DisconnectReason::Lost(reason) => (true, reason),
                DisconnectReason::Closed(reason) => {
                    contact.mark_lost();
                    (true, reason)
                }
            };

            // A broken connection may have lost messages that had already left the queue, so notify the core even if
            // the queue was empty.
            if (lost || was_up) && self.shared.identity.cluster().is_some() {
                self.shared.metrics.undelivered();
                self.shared.inbox.push(Event::Input(Input::Undelivered { to: self.to, shard: None }));
            }
            tracing::debug!(peer = %self.to, lane = ?self.lane, address, %reason, "no connection");

            // A failover may be waiting for the result of the next attempt, so skip the backoff unless the connection
            // closed right after it opened.
            if contact.is_alive() && (!was_up || began.elapsed() >= BACKOFF_MIN) {
                failures = 0;
                continue;
            }

            // A connection that breaks and is immediately restored is not logged.
            if !was_up && self.shared.peering.links.allows(self.shared.identity.node(), self.to) {
                self.record_connect_failure(address, &addresses, reason);
                address_index += 1;
            }

            failures = if was_up { 0 } else { failures.saturating_add(1) };
            sleep(backoff(BACKOFF_MIN..=BACKOFF_MAX, failures)).await;
        }
    }

    /// Records why the peer is unreachable at `address`. A node has several connections to each peer, but only failures
    /// of the main connection are recorded, because they determine whether the peer counts as reachable.
    fn record_connect_failure(&self, address: &str, addresses: &[String], reason: LinkError) {
        // A rejection because of a join is not an outage. The peer is reachable, and a later attempt will succeed.
        let is_new =
            |node| self.shared.view.map().is_some_and(|map| map.map().members.standing(node) == Standing::Filling);
        if matches!(reason, LinkError::Joining(node, _) if is_new(node)) {
            return;
        }

        if self.lane == Lane::Main {
            let missed = UnreachablePeer { node: self.to, address: address.to_owned(), reason: reason.to_string() };
            self.shared.peering.contacts.record_connect_failure(
                &missed,
                addresses,
                self.shared.view.may_be_offline(self.to),
                clock::now(),
            );
        } else if matches!(reason, LinkError::LargePacketsLost) {
            // A leader that stepped down no longer sends large messages, so the main connection wouldn't detect the
            // problem without a new handshake.
            self.shared.peering.contacts.reconnect_signal(self.to).notify_waiters();
        }
    }

    /// Connects to the peer and sends queued messages until the connection closes. Returns the reason it closed or
    /// failed to open.
    async fn connect(
        &self,
        address: &str,
        contact: &mut PeerLiveness,
        loss: &mut Option<ConnectionLoss>,
    ) -> DisconnectReason {
        let is_bootstrapped = self.shared.identity.cluster().is_some();
        let round_trip = self.shared.peering.contacts.handshake_time(self.to).unwrap_or_default();
        let established = match contact.await_handshake(round_trip, Box::pin(self.open_by_grpc(address))).await {
            Ok(established) => self.switch_to_frames(address, established).await,
            Err(reason) => return DisconnectReason::ConnectFailed(reason),
        };

        // The required level may have risen during the handshake, so the queue checks it under its own lock.
        if !self.queue.connected(established.level) {
            return DisconnectReason::ConnectFailed(self.too_old_reason(established.level));
        }
        tracing::debug!(peer = %self.to, lane = ?self.lane, %address, "connected");
        if self.lane == Lane::Main {
            self.shared.peering.contacts.record_connected(self.to, address);
        }

        let run = established.start.map(|start| start.run);
        if let Some(loss) = loss.take()
            && run == Some(loss.run)
        {
            self.count_broken_connection(&loss.reason);
        }

        // Only the main connection determines whether the peer is alive.
        let start = established.start.filter(|_| self.lane == Lane::Main);
        // While the connection is open, keepalive pings confirm every second that this start of the peer is running.
        let _answers = start.map(|start| self.shared.peering.starts.mark_connected(self.to, start));
        match start {
            Some(start) => contact.connected(start.run, established.level),
            None => contact.mark_lost(),
        }

        let broken = self.send_queue(established, is_bootstrapped).await;
        if let (DisconnectReason::Lost(reason), Some(run)) = (&broken, run) {
            *loss = Some(ConnectionLoss { run, reason: reason.clone() });
        }
        broken
    }

    async fn open_by_grpc(&self, address: &str) -> Result<EstablishedLink, LinkError> {
        if address.is_empty() {
            return Err("no address is known".into());
        }
        transport::resolve(address).await.map_err(|reason| reason.to_string())?;

        let listed = self.shared.identity.is_listed_without_cluster().then(|| self.shared.identity.incarnation());
        let opening = async {
            let handshake_result = handshake(&self.shared, address, self.to, self.lane).await;
            if let (Ok((_, Some(Content::Refusal(refusal)))), Some(incarnation)) = (&handshake_result, listed) {
                refusals::check_listed(&self.shared, self.to, refusal, incarnation)?;
            }
            self.check_handshake_response(handshake_result).await
        };

        let established = timeout(2 * CONNECT_TIMEOUT, opening).await.map_err(|_| "no answer in time".to_owned())??;
        self.refusals.on_accepted(self.to);
        Ok(established)
    }

    /// Tries to replace a gRPC connection with a framed connection. Returns the gRPC connection if that fails, or if
    /// the nodes don't belong to the same cluster yet.
    async fn switch_to_frames(&self, address: &str, by_grpc: EstablishedLink) -> EstablishedLink {
        if by_grpc.start.is_none() {
            return by_grpc;
        }

        // Commits also depend on large appends, so the bulk lane gets frequent pings too. With frames, keepalives don't
        // get stuck behind a large message.
        let pings = if self.lane == Lane::Snapshot { PingFrequency::Rare } else { PingFrequency::Frequent };
        let hello = || padded_hello(&self.shared, self.to, self.lane);
        let opening = async {
            self.check_handshake_response(Link::open_frames(&self.shared.dialer, address, pings, hello).await).await
        };

        match timeout(CONNECT_TIMEOUT, opening).await.unwrap_or_else(|_| Err("no answer in time".into())) {
            Ok(framed) => {
                if let Link::Frames(sending) = &framed.link {
                    self.shared.peering.contacts.record_handshake_time(self.to, sending.handshake_time);
                }
                framed
            }
            Err(reason) => {
                if self.lane == Lane::Main {
                    tracing::info!(
                        peer = %self.to,
                        %reason,
                        "can't connect to the peer with the framed protocol; staying on gRPC"
                    );
                }
                by_grpc
            }
        }
    }

    fn count_broken_connection(&self, reason: &LinkError) {
        let (cause, text) = if matches!(reason, LinkError::Unresponsive) {
            (Cause::ConnectionSilent, format!("a connection to node {} became unresponsive", self.to))
        } else {
            (
                Cause::ConnectionClosed,
                format!("a connection to node {} closed while that node was running ({reason})", self.to),
            )
        };
        self.shared.vitals.disruptions.record(cause, text, clock::now());
    }

    /// Returns the error message for a peer whose feature level is too low for this cluster.
    fn too_old_reason(&self, level: Level) -> LinkError {
        let refusal = check_level(self.to, level, self.shared.peering.level_needed()).err();
        refusal.map_or_else(|| "the peer's version was too old".to_owned(), |refusal| refusal.to_string()).into()
    }

    /// Validates the peer's handshake response, and returns the established connection or the reason for the failure.
    async fn check_handshake_response(&self, handshake_result: HandshakeResult) -> Result<EstablishedLink, LinkError> {
        let (link, first) = handshake_result?;
        match first {
            Some(Content::Welcome(welcome)) if welcome.node == self.to.0 => {
                let start = self.check_start(&welcome).await?;
                let level = level_from_wire(welcome.level);
                Ok(EstablishedLink { link, start, level })
            }
            Some(Content::Welcome(welcome)) => Err(format!("node {} answered instead", welcome.node).into()),
            Some(Content::Refusal(refusal)) => Err(self.refusals.on_refused(&self.shared, self.to, refusal)),
            _ => Err("the peer sent no handshake".into()),
        }
    }

    /// Checks the startup history in a peer's handshake response, to detect a peer that runs on a stale copy of its
    /// data directory.
    ///
    /// Skips the check and returns `None` unless both nodes already belong to the same cluster. A peer with a wiped
    /// disk has no history, and is handled by the bootstrap protocol instead.
    async fn check_start(&self, welcome: &v1::PeerWelcome) -> Result<Option<Start>, String> {
        let own = self.shared.identity.cluster().map(|cluster| id_to_wire(cluster.id.0));
        if own.is_none_or(|own| own != welcome.cluster) {
            return Ok(None);
        }
        let introduction = starts::introduction(welcome.start, welcome.run, &welcome.earlier);
        self.shared
            .peering
            .starts
            .check_peer(self.to, &introduction, &self.shared.view, &self.shared.stop)
            .await
            .map_err(|refused| refused.to_string())?;
        Ok(Some(introduction.start))
    }

    /// Sends queued messages until the connection closes. Messages that were already dequeued at that point may be
    /// lost.
    async fn send_queue(&self, established: EstablishedLink, is_bootstrapped: bool) -> DisconnectReason {
        let EstablishedLink { link, start, level, .. } = established;
        let starts = &self.shared.peering.starts;
        // When this node increments its start number, it announces the number in an empty batch, so that the peer can
        // reject older copies of this data directory.
        let counted = pin!(starts.until_number_exceeds(starts.own().start.number));
        let envelopes = pin!(stream::unfold(counted, |mut counted| async move {
            let batch = tokio::select! {
                batch = self.queue.next() => batch?,
                number = &mut counted, if self.lane == Lane::Main && is_bootstrapped => {
                    counted.set(starts.until_number_exceeds(number));
                    v1::PeerBatch { start: number, messages: Vec::new() }
                }
            };
            Some((v1::Envelope { content: Some(Content::Batch(batch)) }, counted))
        }));

        let is_over = async {
            match start {
                Some(start) => starts.until_replaced(self.to, start).await,
                None => std::future::pending().await,
            }
        };

        let recheck = self.shared.peering.contacts.reconnect_signal(self.to);
        let reason = tokio::select! {
            reason = link.send(envelopes) => return DisconnectReason::Lost(reason),
            () = recheck.notified(), if self.lane == Lane::Main => return DisconnectReason::Lost(LinkError::LargePacketsLost),
            () = self.shared.peering.links.until(self.shared.identity.node(), self.to, false) => "the link is cut".into(),
            () = is_over => "the peer restarted".into(),
            () = self.shared.peering.until_too_old(level) => self.too_old_reason(level),
            // A handshake without a cluster id is only valid during bootstrap.
            () = self.shared.identity.until_bootstrapped(), if !is_bootstrapped => {
                "the cluster is bootstrapped".into()
            }
        };
        DisconnectReason::Closed(reason)
    }
}
