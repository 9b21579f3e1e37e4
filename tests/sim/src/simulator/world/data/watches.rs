//! Simulated watches, which use the production `Watcher`. Their readers pause at random, and restart from the token of
//! an arbitrary event. In runs with catch-ups, they also stay offline for a while before they restart.

use std::collections::BTreeMap;

use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Operation, Request},
    range::KeyRange,
    ring,
    shard_map::CheckedMap,
    topic::TOPICS,
    types::{ClusterId, Key, NodeId, RequestId, Revision, ShardId, Time},
    watch::{Changes, ChangesRequest, News, Start, WatchCall, WatchOptions, WatchToken, Watcher},
};
use kv_judge::history::Moment;

use super::DataEvent;
use crate::{
    invariants::{
        data::watch::{self, WatchChecker},
        facts::versions::Version,
    },
    simulator::world::{Event, World, cluster::requests::WATCHES},
};

/// Staleness threshold for watch responses, in microseconds. A response is stale if it reports no changes although the
/// replica has been missing a committed change for longer than this.
const BEHIND_MICROS: u64 = 10_000_000;
/// Maximum number of consecutive stale responses that a watch may receive. A few are allowed because a deposed leader
/// that resumes after a pause needs a moment to detect that it was deposed.
const BEHIND_ANSWERS_MAX: u32 = 3;

/// The state of a simulated watch, which persists across its restarts.
#[derive(Debug)]
pub(crate) struct ActiveWatch {
    client: usize,
    near: NodeId,
    range: KeyRange,
    start: Start,
    map: Option<CheckedMap>,
    watcher: Option<Watcher>,
    /// Simulated time until which the watch's reader is paused and consumes nothing.
    paused_until: u64,
    /// For each hash range that the watch covers, the number of consecutive stale responses. Keyed by the start of the
    /// range.
    behind: BTreeMap<u64, u32>,
    /// Number of times that the watch was notified that its position is no longer in the change history
    /// (`HistoryLost`).
    pub(crate) losses: u32,
    /// Number of times that the watch received `CatchingUp`.
    pub(crate) catch_ups: u32,
    pub(crate) checker: WatchChecker,
}

/// A watch request that is in flight.
#[derive(Debug)]
pub(super) struct PendingCall {
    /// The index of the watch that sent the request.
    number: usize,
    /// The watcher's own id for the request.
    id: u64,
    shard: ShardId,
    request: ChangesRequest,
}

impl ActiveWatch {
    /// Returns the revision in the watch's latest resume token, if there is one. A token has one revision per hash
    /// range and this returns the first, so the result is only meaningful if the watch follows a single shard.
    pub(crate) fn token_revision(&self) -> Option<Revision> {
        if let Start::After(token) = &self.start { token.first_place().0 } else { None }
    }
}

impl World {
    pub(super) fn draw_watch(&mut self) {
        let range = self.data.range();
        let is_initial = self.data.rng.bool();
        let is_on_topic = self.plan.data.partitions > 0 && self.data.watches.is_empty();
        let range = if is_on_topic { KeyRange { from: TOPICS.into(), to: None } } else { range };
        self.add_watch(range, is_initial, self.plan.faults_micros / 4);

        // Runs without catch-ups must not consume a random number here, or their seeds would change their meaning.
        let percent = self.plan.data.catch_up_percent;
        let allows_catch_up = percent > 0 && self.data.rng.u32(..100) < percent;
        self.data.watches.last_mut().expect("it was just added").checker.allows_catch_up = allows_catch_up;
    }

    /// Adds a watch on `range` that starts at a random time within `micros_max` microseconds.
    pub(crate) fn add_watch(&mut self, range: KeyRange, is_initial: bool, micros_max: u64) {
        let data = &mut self.data;
        let number = data.watches.len();
        data.watches.push(ActiveWatch {
            client: number % self.clients.len(),
            near: NodeId(data.rng.u64(1..=self.plan.nodes)),
            start: if is_initial { Start::Initial } else { Start::Now },
            map: None,
            watcher: None,
            paused_until: 0,
            behind: BTreeMap::new(),
            losses: 0,
            catch_ups: 0,
            checker: WatchChecker::new(range.clone(), is_initial, self.observer.moment()),
            range,
        });
        let after = data.rng.u64(..=micros_max);
        self.pause_watch(number, after);
    }

    pub(crate) fn pause_watch(&mut self, number: usize, micros: u64) {
        self.data.watches[number].paused_until = self.now + micros;
        self.queue.push(self.now + micros, Event::Data(DataEvent::Watch(number)));
    }

    /// Sends a watch's next requests, unless its reader is paused. Creates the watcher first if necessary.
    pub(super) fn continue_watch(&mut self, number: usize) {
        let watching = &mut self.data.watches[number];
        let client = watching.client;
        let newest = self.clients[client].router.map();
        if let Some(map) = newest.filter(|map| watching.map.as_ref().is_none_or(|own| own.map() != *map)) {
            watching.map = CheckedMap::new(map.clone()).ok().or(watching.map.take());
        }

        if self.now < watching.paused_until {
            return;
        }
        let Some(map) = &watching.map else {
            self.ask_for_map(client);
            return self.pause_watch(number, 200_000);
        };
        let Some(watcher) = &mut watching.watcher else {
            let options = WatchOptions { keys_only: false, catch_up: watching.checker.allows_catch_up };
            let watcher = Watcher::new(watching.range.clone(), watching.start.clone(), options, ClusterId(1), map);
            let news = watching.watcher.insert(watcher.expect("range and token are the watch's own")).started();
            return self.deliver_to_watch(number, news);
        };

        for ask in watcher.next_calls(map, watching.near) {
            self.data.last += 1;
            let id = RequestId(WATCHES | self.data.last);
            let call = PendingCall { number, id: ask.id, shard: ask.shard, request: ask.request.clone() };
            self.data.watch_requests.insert(id, call);
            self.queue.push(self.now + ask.backoff_micros, Event::Data(DataEvent::Ask(id, Box::new(ask))));
        }
    }

    pub(super) fn send_watch_request(&mut self, id: RequestId, ask: WatchCall) {
        let Some(PendingCall { number, .. }) = self.data.watch_requests.get(&id) else { return };
        let client = self.data.watches[*number].client;
        let Some(node) = (ask.node.0 as usize).checked_sub(1) else {
            return self.watch_answered(id, Err(Error::not_applied(ErrorKind::NoQuorum, "the map names no node")));
        };
        self.trace.log(self.now, || format!("watch {number} asks {id}: {ask:?}"));
        let operation = Operation::Changes(Box::new(ask.request));
        let request = Request { id, shard: ask.shard, epoch: None, deadline: Time(0), operation };
        self.queue.push(self.now + ask.deadline_micros + 1_000_000, Event::NoAnswer { client, request: id });
        self.send_request(client, node, request, ask.deadline_micros);
    }

    /// Handles the result of a watch request. Later results for the same request are ignored.
    pub(crate) fn watch_answered(&mut self, request: RequestId, result: Result<Answer, Error>) {
        let Some(call) = self.data.watch_requests.remove(&request).filter(|_| !self.data.is_after_loss) else {
            return;
        };
        let number = call.number;
        self.take_effects();
        *self.counts.operations.entry(("changes", if result.is_ok() { "ok" } else { "failed" })).or_default() += 1;

        let result = match result {
            Ok(Answer::Changes(changes)) => Ok(changes.map(|changes| *changes)),
            Ok(other) => return self.fail(watch::NAME, format!("a watch is answered with {other:?}")),
            Err(error) => Err(error),
        };
        match &result {
            Ok(Some(changes)) => self.check_watch_staleness(number, changes),
            _ => self.ask_for_map(self.data.watches[number].client),
        }

        let watching = &mut self.data.watches[number];
        let (Some(watcher), Some(map)) = (&mut watching.watcher, &watching.map) else { return };
        match watcher.handle_response(call.id, result, map, Time(self.now)) {
            Ok(mut news) => {
                news.extend(watcher.progress());
                if watching.checker.may_catch_up()
                    && news.iter().any(|(news, _)| *news == News::HistoryLost)
                    && let Some(header) = self.observer.header(call.shard)
                    && let Err(what) = watch::check_cause_of_loss(&call.request, header)
                {
                    return self.fail("lost history has a cause", format!("watch {number}: {what}"));
                }
                self.deliver_to_watch(number, news);
            }
            Err(error) if error.kind() != ErrorKind::NoQuorum => self.fail(watch::NAME, error.to_string()),
            Err(_) => self.restart_watch(number),
        }
    }

    /// Fails the run if a watch gets too many consecutive stale responses. A partitioned replica must return an error
    /// instead of reporting that nothing changed.
    fn check_watch_staleness(&mut self, number: usize, changes: &Changes) {
        let watching = &mut self.data.watches[number];
        let is_missed = |(key, versions): (&Key, &[Version])| {
            let next = versions.iter().rev().take_while(|version| version.change.revision > changes.revision).last();
            changes.arc.contains(ring::position(key.as_bytes()))
                && next.is_some_and(|next| next.at.micros + BEHIND_MICROS < self.now)
        };
        let is_silent = changes.changes.is_empty() && changes.listed.is_empty() && changes.unlisted.is_none();
        let is_behind = is_silent && self.data.versions.within(&watching.range).any(is_missed);
        let count = watching.behind.entry(changes.arc.first.0).or_default();
        *count = if is_behind { *count + 1 } else { 0 };
        if *count > BEHIND_ANSWERS_MAX {
            self.fail(
                "a watch hears of a change or of an error",
                format!("watch {number} is told again and again {changes:?}"),
            );
        }
    }

    /// Delivers notifications to a watch's reader, which may then pause, or abort partway through and restart the
    /// watch.
    fn deliver_to_watch(&mut self, number: usize, news: Vec<(News, WatchToken)>) {
        let percent = if self.quiet || news.is_empty() { 0 } else { self.plan.data.interrupted_percent };
        let is_interrupted = self.data.rng.u32(..100) < percent;
        let aborts = is_interrupted && self.data.rng.bool();

        for (news, token) in news {
            self.trace.log(self.now, || format!("watch {number} is told {news:?} with {token:?}"));
            let now = self.observer.own_moment();
            match self.read_news(number, &news, token, aborts, now) {
                Ok(true) => {}
                Ok(false) => break,
                Err(what) => return self.fail(watch::NAME, format!("watch {number}: {what}")),
            }
        }

        if aborts && self.plan.data.catch_up_percent > 0 && self.data.rng.bool() {
            self.take_watch_offline(number);
            let micros = self.data.rng.u64(..self.plan.data.pause_micros_max.max(1));
            self.pause_watch(number, micros);
        } else if aborts {
            self.restart_watch(number);
        } else if is_interrupted {
            let micros = self.data.rng.u64(..self.plan.data.pause_micros_max.max(1));
            self.pause_watch(number, micros);
        } else {
            self.continue_watch(number);
        }
    }

    /// Checks one watch notification and advances the watch's resume token. Returns false if the simulated reader
    /// aborted partway through the notification's events, which it may do if `may_break_off` is set.
    fn read_news(
        &mut self,
        number: usize,
        news: &News,
        token: WatchToken,
        may_break_off: bool,
        now: Moment,
    ) -> Result<bool, String> {
        let watching = &mut self.data.watches[number];
        let versions = &self.data.versions;
        match news {
            News::Started => watching.checker.started(now),
            News::HistoryLost => {
                watching.losses += 1;
                watching.checker.history_lost(now);
            }
            News::Synced => watching.checker.synced(versions)?,
            News::CatchingUp => {
                watching.catch_ups += 1;
                watching.checker.catching_up()?;
            }
            News::CaughtUp => watching.checker.caught_up()?,
            News::Events(events) => {
                for event in events {
                    watching.checker.check_event(event, versions)?;
                    let Start::After(before) = &mut watching.start else {
                        return Err("an event before the start".to_owned());
                    };
                    before.pass(event);
                    if may_break_off && self.data.rng.bool() {
                        return Ok(false);
                    }
                }
            }
        }

        // Round-trip the token through its encoding, so that the watch resumes only from what a stored token contains.
        watching.start = Start::After(WatchToken::decode(&token.encode()).map_err(|error| error.to_string())?);
        Ok(true)
    }

    /// Stops a watch and keeps only its last token. [`Self::pause_watch`] sets the time at which it resumes.
    pub(crate) fn take_watch_offline(&mut self, number: usize) {
        self.data.watches[number].watcher = None;
        self.data.watches[number].paused_until = u64::MAX;
        self.data.watch_requests.retain(|_, call| call.number != number);
    }

    /// Restarts a watch from its last token, as if its client had restarted.
    pub(crate) fn restart_watch(&mut self, number: usize) {
        self.take_watch_offline(number);
        let micros = self.data.rng.u64(1_000..500_000);
        self.pause_watch(number, micros);
    }

    /// Describes a change that some watch has not received yet, or returns `None` if all watches are up to date.
    pub(crate) fn undelivered_change(&self) -> Option<String> {
        let missing =
            |watching: &ActiveWatch| watching.checker.missing_change(&self.data.versions, self.observer.moment());
        self.data
            .watches
            .iter()
            .enumerate()
            .find_map(|(number, watching)| Some(format!("watch {number}: {}", missing(watching)?)))
    }
}
