//! Tells the core whether a peer is alive.
//!
//! The followers of a lost peer elect at once. But a connection also ends when a proxy resets it. So the contact outlasts
//! its connection until a new one is refused, is not answered in time, or reaches another process. The port of a killed
//! process refuses within a round trip, so that failover stays quick.

use std::{pin::pin, sync::Arc, time::Duration};

use kv_core::{io::Input, level::Level, types::NodeId};
use tokio::time::timeout;

use crate::shared::inbox::{Event, Inbox};

/// The time that a peer gets to answer a new connection. A proxy may hold one for a peer that is dead.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// A distant peer gets these round trips on top: for TCP, TLS and the greeting.
const HANDSHAKE_ROUND_TRIPS: u32 = 3;
/// Failed attempts after which the peer is lost. The reset that has ended the connection may hit the first one too.
const FAILURES_MAX: u32 = 2;

/// The core's contact with one peer. Dropping it ends the contact.
pub(super) struct PeerLiveness {
    inbox: Arc<Inbox>,
    peer: NodeId,
    /// The peer's process, while the core takes it for alive.
    run: Option<u64>,
    failures: u32,
}

impl PeerLiveness {
    pub(super) fn new(inbox: &Arc<Inbox>, peer: NodeId) -> Self {
        Self { inbox: Arc::clone(inbox), peer, run: None, failures: 0 }
    }

    /// Whether the core takes the peer for alive.
    pub(super) fn is_alive(&self) -> bool {
        self.run.is_some()
    }

    /// Notes a new main connection to this process of the peer.
    pub(super) fn connected(&mut self, run: u64, level: Level) {
        // A new process leads none of the shards that the last one led.
        if self.run != Some(run) {
            self.mark_lost();
        }

        self.run = Some(run);
        self.failures = 0;
        self.inbox.push(Event::Input(Input::Contact { peer: self.peer, level: Some(level) }));
    }

    /// Waits for the answer to a greeting, and ends the contact if that takes long.
    pub(super) async fn await_handshake<T>(&mut self, round_trip: Duration, answer: impl Future<Output = T>) -> T {
        let mut answer = pin!(answer);
        if let Ok(answer) = timeout(HANDSHAKE_TIMEOUT + HANDSHAKE_ROUND_TRIPS * round_trip, &mut answer).await {
            return answer;
        }
        self.mark_lost();
        answer.await
    }

    /// Notes a failed attempt to connect.
    pub(super) fn attempt_failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.mark_lost();
        }
    }

    /// Tells the core that the peer is lost, unless it knows.
    pub(super) fn mark_lost(&mut self) {
        if self.run.take().is_some() {
            self.inbox.push(Event::Input(Input::Contact { peer: self.peer, level: None }));
        }
    }
}

impl Drop for PeerLiveness {
    fn drop(&mut self) {
        self.mark_lost();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::support::clock;

    /// Whether the core has been told of a loss since the last call.
    fn was_lost(inbox: &Inbox) -> bool {
        let mut events = Vec::new();
        inbox.take(clock::now(), &mut events);
        events.iter().any(|event| matches!(event, Event::Input(Input::Contact { level: None, .. })))
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_lost_unless_the_same_process_answers_in_time() {
        let inbox = Arc::new(Inbox::default());
        let mut contact = PeerLiveness::new(&inbox, NodeId(2));
        contact.connected(1, Level::NEWEST);

        for (case, failures, round_trip_ms, answer_ms, run, expected) in [
            ("a reset", 0, 0, 200, 1, false),
            ("two resets", 1, 0, 0, 1, false),
            ("a reset far away", 0, 100, 400, 1, false),
            ("a closed port", 2, 0, 0, 1, true),
            ("a proxy that holds the connection", 0, 0, 300, 1, true),
            ("a quick restart", 0, 0, 0, 2, true),
        ] {
            (0..failures).for_each(|_| contact.attempt_failed());
            contact
                .await_handshake(Duration::from_millis(round_trip_ms), sleep(Duration::from_millis(answer_ms)))
                .await;
            contact.connected(run, Level::NEWEST);
            assert_eq!(was_lost(&inbox), expected, "{case}");
        }
    }
}
