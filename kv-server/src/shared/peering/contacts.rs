//! Tracks the state of inbound and outbound peer connections, for status reports and logging.
//!
//! Each change is logged once, no matter how often a connection is retried. Restarts, joins and removals briefly break
//! connections and cause rejections, so those are only logged as warnings if they persist.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kv_core::types::{NodeId, Time};
use tokio::sync::Notify;

use crate::support::locks::lock;

/// Maximum number of rejections to track, counting each peer and reason once. The table is cleared when it is full, so
/// that unknown callers can't make it grow without bound.
const REFUSED_MAX: usize = 64;
/// Maximum number of distinct connection errors logged during one outage of a peer.
const REASONS_MAX: usize = 8;
/// How long a peer may be unreachable before a warning is logged, in microseconds. A restart takes less time.
pub(crate) const OUTAGE_GRACE_MICROS: u64 = 30_000_000;
/// Maximum gap between two failures of the same streak, in microseconds. A longer gap starts a new streak.
const STREAK_GAP_MICROS_MAX: u64 = 5_000_000;

/// A peer address that this node can't connect to, with the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnreachablePeer {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    pub(crate) reason: String,
}

/// Tracks for how long the same failure has kept recurring.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailureStreak {
    since: Time,
    last: Time,
}

impl FailureStreak {
    pub(super) fn new(now: Time) -> Self {
        Self { since: now, last: now }
    }

    /// Records another failure, and returns the duration of the current streak in microseconds.
    pub(super) fn record(&mut self, now: Time) -> u64 {
        if now.micros_since(std::mem::replace(&mut self.last, now)) > STREAK_GAP_MICROS_MAX {
            self.since = now;
        }
        now.micros_since(self.since)
    }
}

/// The connection failures recorded for a peer since its main connection was last up.
#[derive(Debug)]
struct PeerOutage {
    since: Time,
    /// The most recent connection error for each of the peer's addresses.
    reasons: BTreeMap<String, String>,
    logged: BTreeSet<String>,
    has_warned: bool,
}

#[derive(Debug)]
struct RefusedCaller {
    streak: FailureStreak,
    has_warned: bool,
}

/// The level at which a connection failure is logged.
#[derive(Debug, PartialEq, Eq)]
enum FailureLogLevel {
    Silent,
    Info,
    Warning,
}

/// The connection status of all peers, used for status reports and to avoid repeating log messages.
#[derive(Debug, Default)]
pub(crate) struct PeerContacts {
    outages: Mutex<BTreeMap<NodeId, PeerOutage>>,
    reached: Mutex<BTreeSet<NodeId>>,
    /// For each peer, its most recent rejection of this node that was logged as an error.
    refused_by: Mutex<BTreeMap<NodeId, String>>,
    /// Peers whose handshakes this node rejected, keyed by the node id they claimed and the reason.
    refused: Mutex<BTreeMap<(u64, String), RefusedCaller>>,
    had_inbound_peer: AtomicBool,
    /// The fastest handshake round trip measured for each peer.
    handshake_times: Mutex<BTreeMap<NodeId, Duration>>,
    reconnect_signals: Mutex<BTreeMap<NodeId, Arc<Notify>>>,
}

impl PeerContacts {
    /// Returns the signal that forces the main connection to `peer` to reconnect. Reconnecting tests whether the
    /// network path still delivers large packets, because the handshake is padded to a large size.
    pub(crate) fn reconnect_signal(&self, peer: NodeId) -> Arc<Notify> {
        Arc::clone(lock(&self.reconnect_signals).entry(peer).or_default())
    }

    /// Records that the main connection to `peer` is up.
    pub(crate) fn record_connected(&self, peer: NodeId, address: &str) {
        lock(&self.refused_by).remove(&peer);
        let was_absent = lock(&self.outages).remove(&peer).is_some();
        if lock(&self.reached).insert(peer) || was_absent {
            tracing::info!(%peer, address, "connected to a peer");
        }
    }

    /// Records and logs a failure to open the main connection to a peer. A prolonged outage is logged as a warning,
    /// unless `is_expected` says that it is normal for the peer to be offline.
    pub(crate) fn record_connect_failure(
        &self,
        failure: &UnreachablePeer,
        addresses: &[String],
        is_expected: bool,
        now: Time,
    ) {
        let UnreachablePeer { node: peer, address, reason } = failure;
        match self.update_outage(failure, addresses, is_expected, now) {
            FailureLogLevel::Silent => {}
            FailureLogLevel::Info => {
                tracing::info!(%peer, address, reason, "not connected to a peer yet; the node keeps retrying")
            }
            FailureLogLevel::Warning => {
                tracing::warn!(%peer, address, reason, "a peer can't be reached; the node keeps retrying");
            }
        }
    }

    fn update_outage(
        &self,
        failure: &UnreachablePeer,
        addresses: &[String],
        is_expected: bool,
        now: Time,
    ) -> FailureLogLevel {
        let mut absent = lock(&self.outages);
        let outage = absent.entry(failure.node).or_insert_with(|| PeerOutage {
            since: now,
            reasons: BTreeMap::new(),
            logged: BTreeSet::new(),
            has_warned: false,
        });
        outage.reasons.retain(|address, _| addresses.contains(address));
        outage.reasons.insert(failure.address.clone(), failure.reason.clone());
        if is_expected {
            outage.since = now;
        }
        if now.micros_since(outage.since) >= OUTAGE_GRACE_MICROS && !std::mem::replace(&mut outage.has_warned, true) {
            return FailureLogLevel::Warning;
        }
        let is_new_reason = outage.logged.len() < REASONS_MAX
            && outage.logged.insert(format!("{} {}", failure.address, failure.reason));
        if is_new_reason { FailureLogLevel::Info } else { FailureLogLevel::Silent }
    }

    /// Returns the peers that this node can't connect to, with one entry for each address it tried.
    pub(crate) fn unreachable_peers(&self) -> Vec<UnreachablePeer> {
        let absent = lock(&self.outages);
        let all = absent.iter().flat_map(|(node, outage)| outage.reasons.iter().map(move |reason| (*node, reason)));
        all.map(|(node, (address, reason))| UnreachablePeer { node, address: address.clone(), reason: reason.clone() })
            .collect()
    }

    /// Discards the state of all nodes that are not in `peers`.
    pub(crate) fn retain(&self, peers: &BTreeSet<NodeId>) {
        lock(&self.outages).retain(|node, _| peers.contains(node));
        lock(&self.reconnect_signals).retain(|node, _| peers.contains(node));
        lock(&self.reached).retain(|node| peers.contains(node));
        lock(&self.refused_by).retain(|node, _| peers.contains(node));
        lock(&self.handshake_times).retain(|node, _| peers.contains(node));
    }

    /// Records how long a handshake with `peer` took. Only the fastest time is kept.
    pub(crate) fn record_handshake_time(&self, peer: NodeId, time: Duration) {
        lock(&self.handshake_times).entry(peer).and_modify(|least| *least = time.min(*least)).or_insert(time);
    }

    /// Returns the fastest handshake round trip to `peer` since this node started.
    pub(crate) fn handshake_time(&self, peer: NodeId) -> Option<Duration> {
        lock(&self.handshake_times).get(&peer).copied()
    }

    /// Returns the fastest handshake round trip to each peer since this node started.
    pub(crate) fn handshake_times(&self) -> BTreeMap<NodeId, Duration> {
        lock(&self.handshake_times).clone()
    }

    /// Logs an error for a peer that rejects this node for a non-transient reason. Repeats of the same reason are not
    /// logged.
    pub(crate) fn log_refusal_by_peer(&self, peer: NodeId, reason: &str) {
        if lock(&self.refused_by).insert(peer, reason.to_owned()).is_none_or(|before| before != reason) {
            tracing::error!(%peer, reason, "a peer rejected this node");
        }
    }

    /// Records that this node rejected a peer's handshake. Logs one warning once the same reason has persisted for
    /// `grace_micros`.
    pub(crate) fn record_refused_caller(&self, from: u64, reason: &str, grace_micros: u64, now: Time) {
        if self.should_log_refusal(from, reason, grace_micros, now) {
            tracing::warn!(from, reason, "rejected a node");
        } else {
            tracing::debug!(from, reason, "rejected a handshake");
        }
    }

    fn should_log_refusal(&self, from: u64, reason: &str, grace_micros: u64, now: Time) -> bool {
        let mut refused = lock(&self.refused);
        let key = (from, reason.to_owned());
        if refused.len() >= REFUSED_MAX && !refused.contains_key(&key) {
            refused.clear();
        }
        let caller = refused.entry(key).or_insert(RefusedCaller { streak: FailureStreak::new(now), has_warned: false });
        caller.streak.record(now) >= grace_micros && !std::mem::replace(&mut caller.has_warned, true)
    }

    /// Records that this node accepted a handshake from peer `from`.
    pub(crate) fn record_accepted_caller(&self, from: NodeId) {
        lock(&self.refused).retain(|(node, _), _| *node != from.0);
        self.had_inbound_peer.store(true, Ordering::Relaxed);
    }

    /// Returns whether any peer on another host has opened a regular connection to this node since it started.
    pub(crate) fn had_inbound_peer(&self) -> bool {
        self.had_inbound_peer.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(number: u64) -> Time {
        Time(number * 1_000_000)
    }

    fn unreachable_peer(address: &str, reason: &str) -> UnreachablePeer {
        UnreachablePeer { node: NodeId(2), address: address.to_owned(), reason: reason.to_owned() }
    }

    #[test]
    fn an_outage_is_logged_once_per_reason_and_warns_if_it_persists() {
        let contacts = PeerContacts::default();
        let addresses = ["a:1".to_owned()];
        let log_level =
            |reason, at| contacts.update_outage(&unreachable_peer("a:1", reason), &addresses, false, second(at));
        assert_eq!(
            [log_level("refused", 0), log_level("refused", 1)],
            [FailureLogLevel::Info, FailureLogLevel::Silent]
        );
        assert_eq!(
            [log_level("no answer", 2), log_level("refused", 29)],
            [FailureLogLevel::Info, FailureLogLevel::Silent]
        );
        assert_eq!(
            [log_level("refused", 30), log_level("refused", 90)],
            [FailureLogLevel::Warning, FailureLogLevel::Silent]
        );
        contacts.record_connected(NodeId(2), "a:1");
        assert_eq!(log_level("refused", 91), FailureLogLevel::Info);
        let expected = contacts.update_outage(&unreachable_peer("a:1", "refused"), &addresses, true, second(900));
        assert_eq!(expected, FailureLogLevel::Silent, "a drained node may be off");
    }

    #[test]
    fn the_status_has_the_last_reason_at_each_address_that_is_still_tried() {
        let contacts = PeerContacts::default();
        let addresses = ["a:1", "b:1"].map(str::to_owned);
        for (address, reason) in [("a:1", "one"), ("b:1", "two"), ("a:1", "three")] {
            contacts.record_connect_failure(&unreachable_peer(address, reason), &addresses, false, second(0));
        }
        assert_eq!(contacts.unreachable_peers(), [unreachable_peer("a:1", "three"), unreachable_peer("b:1", "two")]);
        contacts.record_connect_failure(&unreachable_peer("b:1", "two"), &addresses[1..], false, second(0));
        assert_eq!(contacts.unreachable_peers(), [unreachable_peer("b:1", "two")]);
        contacts.retain(&BTreeSet::new());
        assert_eq!(contacts.unreachable_peers(), []);
    }

    #[test]
    fn a_rejected_unknown_peer_is_logged_once_per_reason() {
        let contacts = PeerContacts::default();
        let is_due = |from, reason| contacts.should_log_refusal(from, reason, 0, second(0));
        assert!(is_due(7, "one reason"));
        assert!(!is_due(7, "one reason"));
        assert!(is_due(7, "another"));
        contacts.record_accepted_caller(NodeId(7));
        assert!(is_due(7, "another"));
        (0..1_000).for_each(|from| assert!(is_due(100 + from, "x")));
        assert!(contacts.refused.lock().unwrap().len() <= REFUSED_MAX);
    }

    #[test]
    fn a_possibly_transient_rejection_is_logged_only_if_it_persists() {
        let contacts = PeerContacts::default();
        let due = [0, 3, 20, 23, 26, 27].map(|at| contacts.should_log_refusal(7, "still runs", 6_000_000, second(at)));
        assert_eq!(due, [false, false, false, false, true, false]);
    }

    #[test]
    fn alternating_refusals_are_each_logged_once() {
        let contacts = PeerContacts::default();
        let is_due = |at: &u64| {
            let reason = if at.is_multiple_of(2) { "one reason" } else { "another" };
            contacts.should_log_refusal(7, reason, 6_000_000, second(*at))
        };
        assert_eq!((0..60).filter(is_due).collect::<Vec<_>>(), [6, 7]);
    }
}
