//! Tracks whether a peer is alive, and reports changes to the core.
//!
//! When a peer is reported lost, its followers start elections immediately. But a connection can also close just
//! because a proxy reset it. So a peer is still considered alive after its connection closes, until a new connection is
//! refused, times out, or reaches a different process. The port of a killed process refuses connections within one
//! round trip, so failover remains fast.

use std::{pin::pin, sync::Arc, time::Duration};

use kv_core::{io::Input, level::Level, types::NodeId};
use tokio::time::timeout;

use crate::shared::inbox::{Event, Inbox};

/// How long a peer has to complete a new handshake before it is reported lost, not counting the allowance for network
/// round trips. The timeout is needed because a proxy may hold a connection open for a dead peer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// Number of round trips added to the handshake timeout to allow for distant peers: one each for TCP, TLS and the peer
/// handshake.
const HANDSHAKE_ROUND_TRIPS: u32 = 3;
/// Number of consecutive failed connection attempts after which a peer is reported lost. One is not enough, because the
/// reset that closed the connection may also hit the first attempt.
const FAILURES_MAX: u32 = 2;

/// Tracks whether one peer is alive and reports changes to the core. Dropping it reports the peer as lost.
pub(super) struct PeerLiveness {
    inbox: Arc<Inbox>,
    peer: NodeId,
    /// The run id of the peer's process, or `None` if the peer is not considered alive.
    run: Option<u64>,
    failures: u32,
}

impl PeerLiveness {
    pub(super) fn new(inbox: &Arc<Inbox>, peer: NodeId) -> Self {
        Self { inbox: Arc::clone(inbox), peer, run: None, failures: 0 }
    }

    /// Returns whether the peer is currently reported to the core as alive.
    pub(super) fn is_alive(&self) -> bool {
        self.run.is_some()
    }

    /// Records a new main connection to the peer process identified by `run`, and reports the peer as alive.
    pub(super) fn connected(&mut self, run: u64, level: Level) {
        // A restarted peer leads none of the shards that its previous process led.
        if self.run != Some(run) {
            self.mark_lost();
        }

        self.run = Some(run);
        self.failures = 0;
        self.inbox.push(Event::Input(Input::Contact { peer: self.peer, level: Some(level) }));
    }

    /// Waits for a handshake response. If it takes too long, reports the peer as lost and keeps waiting.
    pub(super) async fn await_handshake<T>(&mut self, round_trip: Duration, answer: impl Future<Output = T>) -> T {
        let mut answer = pin!(answer);
        if let Ok(answer) = timeout(HANDSHAKE_TIMEOUT + HANDSHAKE_ROUND_TRIPS * round_trip, &mut answer).await {
            return answer;
        }
        self.mark_lost();
        answer.await
    }

    /// Records a failed connection attempt, and reports the peer as lost after `FAILURES_MAX` consecutive failures.
    pub(super) fn attempt_failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.mark_lost();
        }
    }

    /// Reports the peer to the core as lost, if it was considered alive.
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

    /// Drains the inbox and returns whether it contained a report of a lost peer.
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
