//! The client side of a watch, which follows a key range across all shards. Decides which replica to query, and what to
//! report to the caller.
//!
//! Each hash ring arc has at most one request in flight. If a replica reports that it no longer has the history after
//! the watch's position, the other replicas are tried. The history counts as lost once all of them have reported this,
//! or once the remaining ones have been unreachable for 30 seconds and at least one round of retries. In the meantime
//! the caller receives progress notifications, because otherwise it would consider the watch broken and restart it,
//! which would reset the wait.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Changes, ChangesRequest, Event, PROGRESS_MICROS, WatchToken,
    token::{ArcPosition, cluster_hash, range_hash},
};
use crate::model::{
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::{Arc, CheckedMap, ShardRow},
    types::{ClusterId, META_SHARD, NodeId, Revision, ShardId, Time},
};

/// How long a watch's requests for one hash range may keep failing before the whole watch returns an error, in
/// microseconds.
pub const FAILING_MICROS_MAX: u64 = 10_000_000;
/// Minimum number of times that a watch must try every replica before it gives up. A timeout alone is not enough,
/// because no requests are sent while the application isn't reading from the watch.
const FAILING_ROUNDS: u32 = 2;
/// Initial backoff after all replicas of a shard were tried without success, in microseconds. It doubles with each
/// round, up to eight times this value.
const BACKOFF_MICROS: u64 = 50_000;
/// How long a watch keeps trying a shard's other replicas after one replica reports that it has discarded the changes
/// that the watch needs, in microseconds.
const HISTORY_LOST_TIMEOUT_MICROS: u64 = 30_000_000;
/// Maximum number of hash ranges for which a watch lists the existing entries concurrently. The other ranges send no
/// requests while they wait. They can't miss any changes, because their listing will reflect them.
const LISTING_MAX: usize = 4;
/// Number of retry rounds for which a watch waits for an unknown shard to appear in the shard map. After that, the
/// watch queries whichever shard owns the hash range according to the map.
const UNKNOWN_ROUNDS: u32 = 8;

/// Where a watch starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Start with the next change.
    Now,
    /// Start by listing the existing entries, and then deliver changes.
    Initial,
    /// Resume after the position in a token from an earlier watch.
    After(WatchToken),
}

/// The options of a watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Whether to leave the values out of events.
    pub keys_only: bool,
    /// Whether the caller accepts only the latest change of each key when its position has left the history.
    pub catch_up: bool,
}

/// A notification from a watch to its caller. Notifications are ordered, and each comes with a token that covers
/// everything up to and including it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The watch is established, and will deliver every change from now on. This is always the first notification.
    Started,
    /// A batch of events, which is empty if the notification only delivers a newer resume token. Use
    /// [`WatchToken::pass`] to derive the token after each event.
    Events(Vec<Event>),
    /// No replica still has the changes after the watch's position. A listing of all existing entries follows. This
    /// also ends a catch-up.
    HistoryLost,
    /// The listing of the existing entries is complete.
    Synced,
    /// The watch's position has left the history. Until `CaughtUp`, a key's earlier changes may be omitted. A watch that
    /// resumes in the middle of a catch-up receives this again.
    CatchingUp,
    /// The catch-up is complete, and every change is delivered again. Another shard may start a new catch-up.
    CaughtUp,
}

/// A watch request for the caller to send. Its result must be passed to [`Watcher::handle_response`], even if the
/// request could not be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchCall {
    /// The id to pass back together with the request's result.
    pub id: u64,
    /// How long to wait before sending the request, in microseconds.
    pub backoff_micros: u64,
    /// The node to send the request to. If the shard map has none, this is 0 and the request fails.
    pub node: NodeId,
    /// The shard that the request is addressed to.
    pub shard: ShardId,
    /// The request's timeout, in microseconds.
    pub deadline_micros: u64,
    /// The request for changes to send to the shard.
    pub request: ChangesRequest,
}

/// The client-side state machine of one watch. The caller repeatedly sends all [calls](Self::next_calls) and passes
/// back each [response](Self::handle_response). For backpressure, it only requests more calls once the application has
/// consumed the notifications.
#[derive(Debug)]
pub struct Watcher {
    range: KeyRange,
    options: WatchOptions,
    token: WatchToken,
    /// The retry state for each hash range in the watch token, in the same order as `token.positions`.
    retries: Vec<RetryState>,
    last_id: u64,
    /// The id of the last request that was sent before the watch could catch up, because it was still listing.
    last_listing_id: u64,
    is_started: bool,
    /// Whether this watcher has delivered the `CatchingUp` of the current catch-up. One that resumed has not.
    has_announced_catch_up: bool,
    notified_at: Time,
    /// Whether the caller should be sent the current token even though no key has changed.
    is_progress_pending: bool,
}

#[derive(Clone, Debug, Default)]
struct RetryState {
    /// The id, node and shard of the request in flight, if any.
    in_flight: Option<(u64, NodeId, ShardId)>,
    /// The node to try first, which is either the last one that responded or the leader named in an error.
    node: Option<NodeId>,
    /// The nodes that were tried without success in the current retry round.
    tried: BTreeSet<NodeId>,
    /// The nodes that reported that they no longer have the change history for the watch's position.
    missing_history: BTreeSet<NodeId>,
    /// When a replica first reported that it no longer has the changes that the watch needs, given as the time and the
    /// retry round.
    missing_history_since: Option<(Time, u32)>,
    rounds: u32,
    failing_since: Option<Time>,
    answered_at: Option<Time>,
    /// Whether the last response said to query a different shard for this hash range. If so, that shard is known to
    /// exist, even if it is not in the shard map yet.
    is_referred: bool,
}

impl Watcher {
    /// Creates a watch on `range` in the given cluster.
    ///
    /// # Errors
    /// Returns `Invalid` if the range is empty or its bounds are too long, or if the token in `start` belongs to a
    /// different watch.
    pub fn new(
        range: KeyRange,
        start: Start,
        options: WatchOptions,
        cluster: ClusterId,
        map: &CheckedMap,
    ) -> Result<Self, Error> {
        range.check()?;
        if range.is_empty() {
            return Err(Error::invalid("the range is empty: its end is not above its beginning"));
        }

        let token = match start {
            Start::After(token) => token.check(cluster, &range).map(|()| token)?,
            Start::Now | Start::Initial => {
                let is_listing = start == Start::Initial;
                let positions = initial_positions(range.arcs(map.map()), is_listing);
                WatchToken {
                    cluster: cluster_hash(cluster),
                    range: range_hash(&range),
                    is_listing,
                    is_catching_up: false,
                    positions,
                }
            }
        };

        let retries = vec![RetryState::default(); token.positions.len()];
        Ok(Self {
            range,
            options,
            token,
            has_announced_catch_up: false,
            retries,
            last_id: 0,
            last_listing_id: 0,
            is_started: false,
            notified_at: Time(0),
            is_progress_pending: false,
        })
    }

    /// Returns the watch requests to send now. Each goes to the replica of its shard that responded most recently.
    /// Before any replica has responded, one on node `near` is preferred, and then one in the same zone as `near`.
    #[must_use]
    pub fn next_calls(&mut self, map: &CheckedMap, near: NodeId) -> Vec<WatchCall> {
        debug_assert_eq!(self.retries.len(), self.token.positions.len(), "each place has its tries");
        let mut calls = Vec::new();
        let mut listing = self.arcs_being_listed();
        for (place, retries) in self.token.positions.iter().zip(&mut self.retries) {
            // An arc that has its starting position waits until all arcs have one, because the caller must receive
            // `Started` before any event.
            if retries.in_flight.is_some() || (!self.is_started && place.after.is_some()) {
                continue;
            }

            // Each arc that is being listed adds a key to the token, so only list a few at a time.
            if place.awaits_listing() {
                if listing >= LISTING_MAX {
                    continue;
                }
                listing += 1;
            }

            let row = row_of(place, map, retries);
            let shard = row.map_or(place.shard, |row| row.shard);
            let (node, backoff_micros) = retries.next_node(row, near, map);
            self.last_id += 1;
            retries.in_flight = Some((self.last_id, node, shard));

            let ArcPosition { arc, after, generation, unlisted, since, next_since, .. } = place.clone();
            // Only a request that waits for changes needs a long timeout. After a failure, use a short timeout so that
            // the watch finds a working replica before it has to give up.
            let is_long_poll = after.is_some()
                && unlisted.is_none()
                && retries.failing_since.is_none()
                && retries.missing_history.is_empty();
            let deadline_micros = if is_long_poll { 2 * PROGRESS_MICROS } else { 2_000_000 };

            // The next pass of a catch-up covers the keys before the cursor, so their live changes aren't needed.
            let from = next_since.and(unlisted.clone()).unwrap_or_default();
            let request = ChangesRequest {
                range: self.range.clone().and(KeyRange { from, to: None }),
                arc,
                after,
                generation,
                unlisted,
                keys_only: self.options.keys_only,
                catch_up: self.options.catch_up && !self.token.is_listing,
                since,
            };
            calls.push(WatchCall { id: self.last_id, backoff_micros, node, shard, deadline_micros, request });
        }
        calls
    }

    fn arcs_being_listed(&self) -> usize {
        let places = self.token.positions.iter().zip(&self.retries).filter(|(place, _)| place.unlisted.is_some());
        places.filter(|(place, retries)| !place.awaits_listing() || retries.in_flight.is_some()).count()
    }

    /// Returns a progress notification with the current token, if one is pending. Call this after handling all
    /// available responses, so that they share a single notification.
    #[must_use]
    pub fn progress(&mut self) -> Vec<(News, WatchToken)> {
        let should_notify = std::mem::take(&mut self.is_progress_pending) && self.is_started;
        should_notify.then(|| (News::Events(Vec::new()), self.token.clone())).into_iter().collect()
    }

    fn is_progress_due(&self, now: Time) -> bool {
        now < self.notified_at || now.micros_since(self.notified_at) >= PROGRESS_MICROS / 2
    }

    /// Returns the watch's pending lifecycle notifications: [`News::Started`] once every hash range has a starting
    /// revision, `News::Synced` once a listing of existing entries completes, and the markers of a catch-up. None is
    /// repeated by later calls. Must be called before the first [`Self::next_calls`].
    #[must_use]
    pub fn started(&mut self) -> Vec<(News, WatchToken)> {
        let mut notifications = Vec::new();
        if !self.is_started && self.token.positions.iter().all(|place| place.after.is_some()) {
            self.is_started = true;
            notifications.push((News::Started, self.token.clone()));
        }
        if self.is_started && self.token.is_listing && self.token.positions.iter().all(|place| place.unlisted.is_none())
        {
            self.token.is_listing = false;
            notifications.push((News::Synced, self.token.clone()));

            // A replica that has reported missing history so far may be able to serve a catch-up.
            if self.options.catch_up {
                self.last_listing_id = self.last_id;
                for retries in &mut self.retries {
                    retries.missing_history.clear();
                    retries.missing_history_since = None;
                }
            }
        }

        if self.is_started && self.token.is_catching_up {
            notifications.extend(self.catch_up_markers());
        }
        notifications
    }

    /// Returns the markers that are due during a catch-up.
    fn catch_up_markers(&mut self) -> Vec<(News, WatchToken)> {
        // A caller that resumes without the option doesn't accept the gaps that the catch-up leaves.
        if !self.options.catch_up {
            return self.restart_listing(self.token.positions.iter().map(|place| place.arc).collect());
        }

        let mut markers = Vec::new();
        if !std::mem::replace(&mut self.has_announced_catch_up, true) {
            markers.push((News::CatchingUp, self.token.clone()));
        }
        if !self.token.has_missed_changes() {
            self.token.is_catching_up = false;
            self.has_announced_catch_up = false;
            markers.push((News::CaughtUp, self.token.clone()));
        }
        markers
    }

    /// Handles the result of a request, and returns the resulting notifications. A result of `Ok(None)` means that the
    /// replica no longer has the change history.
    ///
    /// # Errors
    /// Fails if the watch can't continue. A new watch may be able to resume from the last token.
    pub fn handle_response(
        &mut self,
        id: u64,
        result: Result<Option<Changes>, Error>,
        map: &CheckedMap,
        now: Time,
    ) -> Result<Vec<(News, WatchToken)>, Error> {
        // Ignore responses to requests that were sent before the history was lost.
        let mut places = self.retries.iter_mut().enumerate();
        let asked = places.find_map(|(at, retries)| Some((at, retries.in_flight.take_if(|asked| asked.0 == id)?)));
        let Some((at, (_, node, shard))) = asked else { return Ok(Vec::new()) };

        let first = self.token.positions[at].arc.first;
        let retries = &mut self.retries[at];
        match result {
            Ok(Some(changes)) => {
                let after = self.token.positions[at].after;
                // A replica responds early without changes when the watch's position is about to fall out of its
                // history.
                let is_early = retries.answered_at.is_none_or(|last| now.micros_since(last) < PROGRESS_MICROS / 10 * 9);
                self.is_progress_pending |= is_early && after.is_some_and(|after| after < changes.revision);
                let is_referred = changes.shard != shard;

                // Only the leader can serve a request without a revision. Don't stick with the leader afterwards, since
                // any replica can serve the later requests.
                *retries = RetryState {
                    node: after.map(|_| node),
                    answered_at: Some(now),
                    is_referred,
                    ..RetryState::default()
                };
                return self.handle_changes(at, changes, now);
            }
            Ok(None) if id <= self.last_listing_id => return Ok(Vec::new()),
            Ok(None) => {
                retries.missing_history.insert(node);
                retries.missing_history_since.get_or_insert((now, retries.rounds));
                retries.node = None;
            }
            Err(error) => retries.failed(node, error, now)?,
        }
        retries.tried.insert(node);

        // A report from one replica doesn't mean that the history is lost, because another may have kept more. While
        // waiting for the others, report progress so that the caller doesn't consider the watch broken.
        let all_miss_history =
            |row: &ShardRow| row.replicas.iter().all(|place| retries.missing_history.contains(&place.node));
        let waiting_since = retries.missing_history_since.filter(|_| !retries.missing_history.is_empty());
        let has_waited = waiting_since.is_some_and(|(since, round)| {
            now.micros_since(since) >= HISTORY_LOST_TIMEOUT_MICROS && retries.rounds > round
        });
        if !(map.row(shard).is_some_and(all_miss_history) || has_waited) {
            if waiting_since.is_some() && self.is_progress_due(now) {
                self.is_progress_pending = true;
                self.notified_at = now;
            }
            return Ok(Vec::new());
        }

        // The shard may no longer have a record of splitting off the arc. The arc's current owner may still have the
        // history.
        if let Some(owner) = map.row_at(first).filter(|row| row.shard != shard) {
            self.token.positions[at].shard = owner.shard;
            self.retries[at] = RetryState::default();
            return Ok(Vec::new());
        }
        Ok(self.restart_listing(self.range.arcs(map.map())))
    }

    fn handle_changes(&mut self, at: usize, changes: Changes, now: Time) -> Result<Vec<(News, WatchToken)>, Error> {
        let Changes { arc, shard, revision, generation, changes, missed_after, mut listed, mut unlisted } = changes;
        let place = self.token.positions[at].clone();
        let may_catch_up = |missed: Revision| {
            self.options.catch_up && !self.token.is_listing && place.after <= Some(missed) && missed <= revision
        };
        if !place.arc.begins_with(arc) || Some(revision) < place.after || !missed_after.is_none_or(may_catch_up) {
            return Err(Error::not_applied(ErrorKind::Internal, "a shard's changes do not match the watch"));
        }

        let mut notifications = Vec::new();
        let events = |events: Vec<Event>, token: &WatchToken| (News::Events(events), token.clone());

        // `WatchToken::pass` derives each token from the previous one, and an event only carries its revision. A new
        // arc or generation therefore needs a separate notification.
        if let Some(rest) = place.arc.behind(arc) {
            point!(WatchMetASplit);
            self.token.positions[at].arc = arc;
            // The child shard continues from the revision of the split, so the old position is valid there too.
            self.token.positions.insert(at + 1, ArcPosition { arc: rest, ..place.clone() });
            self.retries.insert(at + 1, RetryState::default());
            debug_assert!(
                self.token.positions.is_sorted_by(|a, b| a.arc.last.next() == b.arc.first),
                "the places of a token are adjacent"
            );
            notifications.push(events(Vec::new(), &self.token));
        }

        if std::mem::replace(&mut self.token.positions[at].generation, generation) != generation {
            notifications.push(events(Vec::new(), &self.token));
        }

        if let Some(missed_after) = missed_after {
            // Each cursor adds a key to the token, so drop the first page if too many arcs are being listed already.
            if place.since.is_none() && unlisted.is_some() && self.arcs_being_listed() >= LISTING_MAX {
                listed.clear();
                unlisted = Some(Bytes::new());
            }
            self.token.positions[at].miss_changes(missed_after, revision);
            self.token.is_catching_up = true;
            notifications.extend(self.catch_up_markers());
        }

        // Deliver the changes with the old `unlisted`, because a caller that resumes from their token has not seen the
        // listed entries yet.
        self.token.positions[at].shard = shard;
        self.token.positions[at].after = Some(revision);
        if !changes.is_empty() || !listed.is_empty() || self.is_progress_due(now) {
            notifications.push(events(changes, &self.token));
            self.notified_at = now;
            self.is_progress_pending = false;
        }

        let has_listed = !listed.is_empty() || unlisted != self.token.positions[at].unlisted;
        self.token.positions[at].move_cursor(unlisted);
        if has_listed {
            notifications.push(events(listed, &self.token));
        }

        // `Started` must be the first notification. Earlier responses only fill in positions, all of which are in its
        // token.
        if !self.is_started {
            notifications.clear();
        }
        notifications.extend(self.started());
        Ok(notifications)
    }

    fn restart_listing(&mut self, arcs: Vec<Arc>) -> Vec<(News, WatchToken)> {
        point!(WatchLostHistory);
        // The caller has missed changes, so list all entries again.
        self.token.is_listing = true;
        self.token.is_catching_up = false;
        self.has_announced_catch_up = false;
        self.token.positions = initial_positions(arcs, true);
        self.retries = vec![RetryState::default(); self.token.positions.len()];
        vec![(News::HistoryLost, self.token.clone())]
    }
}

impl RetryState {
    /// Returns the node to try next, and the backoff in microseconds before sending to it.
    fn next_node(&mut self, row: Option<&ShardRow>, near: NodeId, map: &CheckedMap) -> (NodeId, u64) {
        let nodes = || row.into_iter().flat_map(|row| &row.replicas).map(|place| place.node);
        let untried = |retries: &Self| {
            let preferred = retries.node.into_iter().chain(nodes().find(|node| *node == near));
            let in_zone = nodes().filter(|node| map.map().share_zone(*node, near));
            preferred.chain(in_zone).chain(nodes()).find(|node| !retries.tried.contains(node))
        };
        if let Some(node) = untried(self) {
            return (node, 0);
        }

        // All replicas were tried without success, so start a new round after a backoff.
        self.tried.clear();
        self.rounds = self.rounds.saturating_add(1);
        (untried(self).unwrap_or_default(), BACKOFF_MICROS << (self.rounds - 1).min(3))
    }

    fn failed(&mut self, node: NodeId, error: Error, now: Time) -> Result<(), Error> {
        let since = *self.failing_since.get_or_insert(now);
        // `Invalid` is not fatal, because the watch's requests are valid. A node that rejects them is running an older
        // build, and another replica may accept them.
        if error.is_denial() || matches!(error.kind(), ErrorKind::WrongCluster | ErrorKind::Internal) {
            return Err(error);
        }
        // Don't fail while any replica reports missing history. That replica is responding, and the wait for the others
        // has its own timeout.
        self.missing_history.remove(&node);
        if now.micros_since(since) >= FAILING_MICROS_MAX
            && self.rounds >= FAILING_ROUNDS
            && self.missing_history.is_empty()
        {
            let message = format!("a shard has not served the watch for 10 seconds; last: {}", error.message());
            return Err(Error::not_applied(ErrorKind::NoQuorum, message));
        }
        self.node = error.leader().filter(|leader| *leader != node);
        Ok(())
    }
}

impl ArcPosition {
    /// Moves on to `revision` without the changes after `missed_after`, and leaves them to a catch-up.
    fn miss_changes(&mut self, missed_after: Revision, revision: Revision) {
        if self.since.is_none() {
            self.since = Some(missed_after);
            self.unlisted = Some(Bytes::new());
        } else {
            point!(CatchUpFellBehind);
            self.next_since.get_or_insert(missed_after);
        }
        self.after = Some(revision);
    }

    /// Sets the key at which the listing continues. If there is none, a catch-up ends or starts its next pass.
    fn move_cursor(&mut self, unlisted: Option<Bytes>) {
        if unlisted.is_none() {
            self.since = self.next_since.take();
        }
        self.unlisted = unlisted.or(self.since.map(|_| Bytes::new()));
    }

    fn awaits_listing(&self) -> bool {
        self.after.is_some() && self.unlisted.as_ref().is_some_and(Bytes::is_empty)
    }
}

fn initial_positions(arcs: Vec<Arc>, is_listing: bool) -> Vec<ArcPosition> {
    let place = |arc| ArcPosition {
        arc,
        shard: META_SHARD,
        after: None,
        generation: None,
        unlisted: is_listing.then(Bytes::new),
        since: None,
        next_since: None,
    };
    arcs.into_iter().map(place).collect()
}

/// Looks up the shard to query for the watch position `place` in the shard map.
///
/// The shard may be missing from the map, because a split just created it or a recovery from quorum loss removed it. In
/// that case this returns `None` at first. After enough retries, it returns the shard that owns the hash range
/// according to the map, unless the last response redirected the watch to the missing shard.
fn row_of<'a>(place: &ArcPosition, map: &'a CheckedMap, retries: &RetryState) -> Option<&'a ShardRow> {
    if place.shard == META_SHARD || place.after.is_none() {
        return map.row_at(place.arc.first);
    }
    // After a redirect, the parent shard would only redirect the watch again, which would hide that no shard is serving
    // it.
    let may_be_gone = retries.rounds >= UNKNOWN_ROUNDS && !retries.is_referred;
    map.row(place.shard).or_else(|| map.row_at(place.arc.first).filter(|_| may_be_gone))
}

#[cfg(test)]
mod tests;
