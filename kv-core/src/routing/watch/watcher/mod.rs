//! Follows a range of keys through all shards: which replica to ask, and what to tell the caller.
//!
//! Each arc has one request under way at most. A replica that lacks the history behind a place says so, and the other
//! replicas are asked. The history counts as lost when all have said so, or the others have been out of reach for 30
//! seconds and a round. The caller gets progress meanwhile, or it would take the watch for broken and begin the wait
//! anew.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Changes, ChangesRequest, Event, PROGRESS_MICROS, WatchToken,
    token::{Place, cluster_hash, range_hash},
};
use crate::model::{
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::{CheckedMap, ShardRow},
    types::{ClusterId, META_SHARD, NodeId, ShardId, Time},
};

/// A watch ends with an error when the requests of one arc have failed for so many microseconds.
pub const FAILING_MICROS_MAX: u64 = 10_000_000;
/// It has also asked all replicas so many times then. Time alone proves nothing: it passes while the reader stalls.
const FAILING_ROUNDS: u32 = 2;
/// The pause after all replicas of a shard were asked in vain, in microseconds. It doubles up to eightfold.
const BACKOFF_MICROS: u64 = 50_000;
/// Once a replica lacks the history, the others have so many microseconds to show that they have it.
const HISTORY_LOST_TIMEOUT_MICROS: u64 = 30_000_000;
/// Most arcs whose listing has begun and not ended. The others ask nothing until their turn: they have no changes to
/// miss.
const LISTING_MAX: usize = 4;
/// Rounds for which a watch waits until the map has a shard. Then it asks the one that the map names.
const UNKNOWN_ROUNDS: u32 = 8;

/// The beginning of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// With the next change.
    Now,
    /// With the entries that exist.
    Initial,
    /// Behind a place of an earlier watch.
    After(WatchToken),
}

/// News for the caller of a watch, in order. Each comes with the token for all up to and including it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The first news: every change from now on will come.
    Started,
    /// Events; none if only the token is newer. [`WatchToken::pass`] gives the tokens between them.
    Events(Vec<Event>),
    /// No replica has the changes behind the place. All entries that exist follow.
    HistoryLost,
    /// All entries that exist have come.
    Synced,
}

/// A request to send. Its result must be given to [`Watcher::handle_response`], also if it could not be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchCall {
    /// Its number.
    pub id: u64,
    /// Microseconds to wait before it is sent.
    pub backoff_micros: u64,
    /// The node to ask; 0 if the map names none. The request fails then.
    pub node: NodeId,
    /// The shard.
    pub shard: ShardId,
    /// The time that the node gets for its answer, in microseconds.
    pub deadline_micros: u64,
    /// The request.
    pub request: ChangesRequest,
}

/// One watch. The caller sends all [asks](Self::next_calls) and gives it each [answer](Self::handle_response), again and again. It
/// asks for more only when its own caller has taken the news.
#[derive(Debug)]
pub struct Watcher {
    range: KeyRange,
    keys_only: bool,
    token: WatchToken,
    /// The tries of each place of the token, in the same order.
    retries: Vec<RetryState>,
    last_id: u64,
    is_started: bool,
    notified_at: Time,
    /// Whether the caller should get the token although no key has changed.
    is_progress_pending: bool,
}

#[derive(Clone, Debug, Default)]
struct RetryState {
    /// The request under way: its number, and where it went.
    in_flight: Option<(u64, NodeId, ShardId)>,
    /// The node that answered last, or that another has named as the leader.
    node: Option<NodeId>,
    /// Nodes that were asked in vain in this round.
    tried: BTreeSet<NodeId>,
    /// Nodes that lack the history.
    missing_history: BTreeSet<NodeId>,
    /// The time and the round in which the first of them said so.
    missing_history_since: Option<(Time, u32)>,
    rounds: u32,
    failing_since: Option<Time>,
    answered_at: Option<Time>,
    /// Whether the last answer named another shard for the arc. That one exists, even if the map lacks it.
    is_referred: bool,
}

impl Watcher {
    /// A watch of a range in this cluster.
    ///
    /// # Errors
    /// `Invalid` if the range is empty or too long, or the token is that of another watch.
    pub fn new(
        range: KeyRange,
        start: Start,
        keys_only: bool,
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
                let places = first_places(&range, is_listing, map);
                WatchToken { cluster: cluster_hash(cluster), range: range_hash(&range), is_listing, places }
            }
        };

        let retries = vec![RetryState::default(); token.places.len()];
        Ok(Self {
            range,
            keys_only,
            token,
            retries,
            last_id: 0,
            is_started: false,
            notified_at: Time(0),
            is_progress_pending: false,
        })
    }

    /// The requests to send now. Each goes to the replica that answered last. At first it goes to one on the node `near`,
    /// or else in that node's zone.
    #[must_use]
    pub fn next_calls(&mut self, map: &CheckedMap, near: NodeId) -> Vec<WatchCall> {
        debug_assert_eq!(self.retries.len(), self.token.places.len(), "each place has its tries");
        let mut asks = Vec::new();
        let mut listing = self.arcs_being_listed();
        for (place, retries) in self.token.places.iter().zip(&mut self.retries) {
            // An arc that has its place waits until all have one. The caller must hear `Started` before any event.
            if retries.in_flight.is_some() || (!self.is_started && place.after.is_some()) {
                continue;
            }

            // Each arc that is being listed puts a key into the token, so only a few are listed at a time.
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

            let Place { arc, after, generation, unlisted, .. } = place.clone();
            // The answer comes at once unless it waits for changes. After a failure it comes soon, so that the watch
            // finds a replica that works before its time is up.
            let is_patient = after.is_some()
                && unlisted.is_none()
                && retries.failing_since.is_none()
                && retries.missing_history.is_empty();
            let deadline_micros = if is_patient { 2 * PROGRESS_MICROS } else { 2_000_000 };

            let request = ChangesRequest {
                range: self.range.clone(),
                arc,
                after,
                generation,
                unlisted,
                keys_only: self.keys_only,
            };
            asks.push(WatchCall { id: self.last_id, backoff_micros, node, shard, deadline_micros, request });
        }
        asks
    }

    fn arcs_being_listed(&self) -> usize {
        let places = self.token.places.iter().zip(&self.retries).filter(|(place, _)| place.unlisted.is_some());
        places.filter(|(place, retries)| !place.awaits_listing() || retries.in_flight.is_some()).count()
    }

    /// The token, if it is news by itself. Call it when all answers that have come are taken, so that they share one.
    #[must_use]
    pub fn progress(&mut self) -> Vec<(News, WatchToken)> {
        let is_owed = std::mem::take(&mut self.is_progress_pending) && self.is_started;
        is_owed.then(|| (News::Events(Vec::new()), self.token.clone())).into_iter().collect()
    }

    fn is_progress_due(&self, now: Time) -> bool {
        now < self.notified_at || now.micros_since(self.notified_at) >= PROGRESS_MICROS / 2
    }

    /// [`News::Started`], once, as soon as every arc has a place. Call it before the first [`Self::next_calls`].
    #[must_use]
    pub fn started(&mut self) -> Vec<(News, WatchToken)> {
        let mut news = Vec::new();
        if !self.is_started && self.token.places.iter().all(|place| place.after.is_some()) {
            self.is_started = true;
            news.push((News::Started, self.token.clone()));
        }
        if self.is_started && self.token.is_listing && self.token.places.iter().all(|place| place.unlisted.is_none()) {
            self.token.is_listing = false;
            news.push((News::Synced, self.token.clone()));
        }
        news
    }

    /// Takes the result of a request. `Ok(None)` says that the replica lacks the history.
    ///
    /// # Errors
    /// If the watch can't go on. Another one may go on after its last token.
    pub fn handle_response(
        &mut self,
        id: u64,
        result: Result<Option<Changes>, Error>,
        map: &CheckedMap,
        now: Time,
    ) -> Result<Vec<(News, WatchToken)>, Error> {
        // Requests from before a loss of history are forgotten.
        let mut places = self.retries.iter_mut().enumerate();
        let asked = places.find_map(|(at, retries)| Some((at, retries.in_flight.take_if(|asked| asked.0 == id)?)));
        let Some((at, (_, node, shard))) = asked else { return Ok(Vec::new()) };

        let first = self.token.places[at].arc.first;
        let retries = &mut self.retries[at];
        match result {
            Ok(Some(changes)) => {
                let after = self.token.places[at].after;
                // A replica answers early without changes if its history is about to leave the place behind.
                let is_early = retries.answered_at.is_none_or(|last| now.micros_since(last) < PROGRESS_MICROS / 10 * 9);
                self.is_progress_pending |= is_early && after.is_some_and(|after| after < changes.revision);
                let is_referred = changes.shard != shard;

                // Only the leader answers a request without a revision. The watch does not stay with it, since any
                // replica serves the next ones.
                *retries = RetryState {
                    node: after.map(|_| node),
                    answered_at: Some(now),
                    is_referred,
                    ..RetryState::default()
                };
                return self.take(at, changes, now);
            }
            Ok(None) => {
                retries.missing_history.insert(node);
                retries.missing_history_since.get_or_insert((now, retries.rounds));
                retries.node = None;
            }
            Err(error) => retries.failed(node, error, now)?,
        }
        retries.tried.insert(node);

        // One replica's word is not enough to give the history up: another may remember more. While the watch waits for
        // the others, it reports progress so that its caller does not take it for broken.
        let lacks = |row: &ShardRow| row.replicas.iter().all(|place| retries.missing_history.contains(&place.node));
        let waiting_since = retries.missing_history_since.filter(|_| !retries.missing_history.is_empty());
        let has_waited = waiting_since.is_some_and(|(since, round)| {
            now.micros_since(since) >= HISTORY_LOST_TIMEOUT_MICROS && retries.rounds > round
        });
        if !(map.row(shard).is_some_and(lacks) || has_waited) {
            if waiting_since.is_some() && self.is_progress_due(now) {
                self.is_progress_pending = true;
                self.notified_at = now;
            }
            return Ok(Vec::new());
        }

        // The shard may have forgotten that it gave the arc away. Its present owner may have the place.
        if let Some(owner) = map.row_at(first).filter(|row| row.shard != shard) {
            self.token.places[at].shard = owner.shard;
            self.retries[at] = RetryState::default();
            return Ok(Vec::new());
        }
        Ok(self.restart_listing(map))
    }

    fn take(&mut self, at: usize, changes: Changes, now: Time) -> Result<Vec<(News, WatchToken)>, Error> {
        let Changes { arc, shard, revision, generation, changes, listed, unlisted } = changes;
        let place = self.token.places[at].clone();
        if !place.arc.begins_with(arc) || Some(revision) < place.after {
            return Err(Error::not_applied(ErrorKind::Internal, "a shard's changes do not match the watch"));
        }

        let mut news = Vec::new();
        let mut tell = |events: Vec<Event>, token: &WatchToken| news.push((News::Events(events), token.clone()));

        // `WatchToken::pass` derives each token from the one before, and an event carries only its revision. So a new
        // arc or generation must reach the caller as news of its own.
        if let Some(rest) = place.arc.behind(arc) {
            point!(WatchMetASplit);
            self.token.places[at].arc = arc;
            // The split child counts on from the revision of the split, so the old place holds there too.
            self.token.places.insert(at + 1, Place { arc: rest, ..place.clone() });
            self.retries.insert(at + 1, RetryState::default());
            debug_assert!(
                self.token.places.is_sorted_by(|a, b| a.arc.last.next() == b.arc.first),
                "the places of a token are adjacent"
            );
            tell(Vec::new(), &self.token);
        }

        if std::mem::replace(&mut self.token.places[at].generation, generation) != generation {
            tell(Vec::new(), &self.token);
        }

        // The changes go out with the old `unlisted`. A caller that resumes from their token has not seen the listed
        // entries yet.
        self.token.places[at].shard = shard;
        self.token.places[at].after = Some(revision);
        let has_moved = shard != place.shard;
        if !changes.is_empty() || !listed.is_empty() || self.is_progress_due(now) || has_moved {
            tell(changes, &self.token);
            self.notified_at = now;
            self.is_progress_pending = false;
        }

        let has_listed = !listed.is_empty() || unlisted != place.unlisted;
        self.token.places[at].unlisted = unlisted;
        if has_listed {
            tell(listed, &self.token);
        }

        // `Started` must be the first news. Until then the answers only fill in places, and its token has them all.
        if !self.is_started {
            news.clear();
        }
        news.extend(self.started());
        Ok(news)
    }

    fn restart_listing(&mut self, map: &CheckedMap) -> Vec<(News, WatchToken)> {
        point!(WatchLostHistory);
        // The caller has missed changes, so it gets all entries anew.
        self.token.is_listing = true;
        self.token.places = first_places(&self.range, self.token.is_listing, map);
        self.retries = vec![RetryState::default(); self.token.places.len()];
        vec![(News::HistoryLost, self.token.clone())]
    }
}

impl RetryState {
    /// The node to ask, and the pause before.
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

        // All replicas were asked in vain, so a new round begins after a pause.
        self.tried.clear();
        self.rounds = self.rounds.saturating_add(1);
        (untried(self).unwrap_or_default(), BACKOFF_MICROS << (self.rounds - 1).min(3))
    }

    fn failed(&mut self, node: NodeId, error: Error, now: Time) -> Result<(), Error> {
        let since = *self.failing_since.get_or_insert(now);
        // The requests are valid. A node that says otherwise runs an older build, and another replica may serve.
        if error.is_denial() || matches!(error.kind(), ErrorKind::WrongCluster | ErrorKind::Internal) {
            return Err(error);
        }
        // A replica that says that it lacks the history does serve, and the wait for the others has an end of its own.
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

impl Place {
    fn awaits_listing(&self) -> bool {
        self.after.is_some() && self.unlisted.as_ref().is_some_and(Bytes::is_empty)
    }
}

fn first_places(range: &KeyRange, is_listing: bool, map: &CheckedMap) -> Vec<Place> {
    let place =
        |arc| Place { arc, shard: META_SHARD, after: None, generation: None, unlisted: is_listing.then(Bytes::new) };
    range.arcs(map.map()).into_iter().map(place).collect()
}

/// The row of the shard to ask. A shard that the map lacks was just split off, or is gone since a recovery.
fn row_of<'a>(place: &Place, map: &'a CheckedMap, retries: &RetryState) -> Option<&'a ShardRow> {
    if place.shard == META_SHARD || place.after.is_none() {
        return map.row_at(place.arc.first);
    }
    // The parent would only refer the watch again, which would hide that nobody serves it.
    let may_be_gone = retries.rounds >= UNKNOWN_ROUNDS && !retries.is_referred;
    map.row(place.shard).or_else(|| map.row_at(place.arc.first).filter(|_| may_be_gone))
}

#[cfg(test)]
mod tests;
