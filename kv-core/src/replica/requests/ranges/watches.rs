//! Watch requests that are waiting for changes.
//!
//! When the state changes, the changed keys are used to look up the affected requests in [`QuietWatches`]. The other
//! requests stay parked and advance to the new revision, so a quiet watch never falls behind the change history. Their
//! clients are sent the new revision before they lag by a quarter of the history, so that their watch tokens are still
//! valid after a reconnect.
//!
//! A follower with watches sends its leader a ReadIndex probe twice a second. The probe confirms that the follower's
//! state is recent, and makes the leader broadcast each commit immediately. A follower therefore also probes as soon as
//! it gets a watch or a new leader. For this purpose, a durability wait counts as a watch.
//!
//! Invariant: a replica that can't confirm that its state is recent returns an error. It never reports that nothing has
//! changed.

use std::collections::VecDeque;

use super::{ConfirmationState, RangeRead, quiet::QuietWatches};
use crate::{
    model::{
        error::{Error, ErrorKind},
        range::KeyRange,
        shard_map::Arc,
        types::{Revision, Time},
    },
    replica::{
        consensus::Consensus,
        machine::{History, Machine},
        requests::{
            reads::{Read, Reads, Target, Waiter},
            refusals::NO_LEADER_RETRY_MS,
        },
    },
    state::{ShardState, record::generations::Fit},
    turn::{Context, io::Consistency},
};

/// Interval in microseconds at which a follower with watches sends the leader a ReadIndex request. It is measured from
/// the time that the follower's state was last confirmed to be current.
const PROBE_MICROS: u64 = 500_000;
/// How long a replica may go without confirming that its state is current before it fails its waiting watch requests,
/// in microseconds.
const ISOLATION_TIMEOUT_MICROS: u64 = 2_000_000;
/// Number of ticks for which a replica counts as having watches after its last watch request, or after the last
/// ReadIndex request from a follower that has watches.
const WATCHED_TICKS: u64 = 40;
/// Number of ticks for which the leader broadcasts each commit immediately, after receiving a ReadIndex request from a
/// follower that has no watches.
const PROBED_TICKS: u64 = 2;
/// Number of ticks after the last watch activity during which a replica assumes that watches may resume. This is ten
/// minutes with the default tick length.
const EXPECTED_TICKS: u64 = 12_000;
/// Maximum number of parked watch requests per replica that get an early response in one tick, to give their clients a
/// newer resume token. The rest are handled in later ticks.
const RENEWED_MAX: usize = 64;

/// The watch requests of one replica that are waiting for changes.
#[derive(Debug, Default)]
pub(in crate::replica::requests) struct Watches {
    /// Watch requests that are caught up with the state's revision.
    pub(super) quiet: QuietWatches,
    /// Watch requests that resume from a revision that this replica has not reached. They wait until the replica
    /// catches up. If a ReadIndex request shows that the replica is already up to date, the revision was lost and the
    /// wait ends.
    pub(super) ahead: Vec<RangeRead>,
    /// The shard's arc (hash range) when the watches were last checked against the state.
    seen_arc: Option<Arc>,
    watched_ticks: u64,
    /// Whether this follower has told the current leader, in its last ReadIndex request, that it has watches.
    pub(in crate::replica::requests) is_announced: bool,
    /// On the leader, the number of remaining ticks during which each commit is broadcast to followers immediately
    /// instead of with the next heartbeat. The last such broadcast is recorded in the `told_commit` field.
    eager_ticks: u64,
    told_commit: u64,
    expected_ticks: u64,
    /// The shard's revision at the last tick, used to measure how quickly the change history turns over.
    ///
    /// The `renewed` field below is also a revision: the one at which parked watches last began to get newer resume
    /// tokens.
    ticked: Revision,
    renewed: Revision,
    /// Set while parked watches are being sent newer resume tokens. Holds the total number of requests that had been
    /// parked when this began. Requests parked later don't need a new token.
    renewing: Option<u64>,
}

impl Watches {
    pub(super) fn len(&self) -> usize {
        self.quiet.len() + self.ahead.len()
    }

    /// Returns whether the replica has no waiting watch requests and has had none recently.
    pub(in crate::replica::requests) fn is_idle(&self) -> bool {
        self.watched_ticks == 0 && self.len() == 0
    }

    /// Advances the timers for immediate commit broadcasts and recent watch activity by `ticks`, for example after an
    /// idle period.
    pub(in crate::replica::requests) fn advance_ticks(&mut self, ticks: u64) {
        self.eager_ticks = self.eager_ticks.saturating_sub(ticks);
        self.expected_ticks = self.expected_ticks.saturating_sub(ticks);
    }

    /// Responds early to the oldest parked watch requests if their clients' resume tokens are about to fall out of the
    /// change history. The empty response gives each client a newer token.
    fn renew_tokens(&mut self, queue: &mut VecDeque<RangeRead>, history: &History, revision: Revision) {
        let history_depth = history.depth(revision);
        let last_tick = std::mem::replace(&mut self.ticked, revision);
        // A waiting request keeps its position. If the history turns over within about a tick, a request that got a
        // response would lose its position before the client could send the next one.
        let is_deep_enough = revision.0.saturating_sub(last_tick.0) <= history_depth / 2;
        if !history.is_trimmed() || !is_deep_enough {
            return;
        }

        // A quiet watch's position advances on the server, but its client's token does not. An empty response renews
        // the token before the history moves past it.
        if self.renewing.is_none() && revision.0.abs_diff(self.renewed.0) > history_depth / 4 {
            self.renewed = revision;
            self.renewing = Some(self.quiet.arrivals());
        }

        let Some(arrivals) = self.renewing else { return };
        let oldest = self.quiet.take_earlier(arrivals, RENEWED_MAX);
        if oldest.len() < RENEWED_MAX {
            self.renewing = None;
        }
        queue.extend(oldest.into_iter().map(|range| RangeRead { ticks_max: range.ticks, ..range }));
    }

    /// Returns whether a follower must send the leader a ReadIndex request to keep its watches up to date.
    /// `fresh_as_of` is the last time at which the follower's state was confirmed to be current.
    pub(in crate::replica::requests) fn needs_probe(&self, fresh_as_of: Option<Time>, now: Time) -> bool {
        self.is_unannounced()
            || (!self.is_idle() && fresh_as_of.is_none_or(|since| now.micros_since(since) >= PROBE_MICROS))
    }

    /// Returns whether this follower has watches that it has not yet reported to its leader.
    pub(in crate::replica::requests) fn is_unannounced(&self) -> bool {
        !self.is_idle() && !self.is_announced
    }

    pub(in crate::replica::requests) fn record_watched_follower(&mut self) {
        self.eager_ticks = WATCHED_TICKS;
        self.record_possible_resume();
    }

    /// Makes the leader broadcast each commit immediately for a short time, after a follower's ReadIndex request. The
    /// follower can't serve its reads until it has applied the read index, so it is waiting to learn of that commit.
    pub(in crate::replica::requests) fn record_follower_probe(&mut self) {
        self.eager_ticks = self.eager_ticks.max(PROBED_TICKS);
    }

    /// Records the arrival of a request that waits for new commits, such as a watch. The replica then counts as having
    /// watches for `WATCHED_TICKS` ticks.
    pub(in crate::replica::requests) fn record_request(&mut self) {
        self.watched_ticks = WATCHED_TICKS;
    }

    /// Records that this shard is being watched, so that the replica expects watches to resume here for the next
    /// `EXPECTED_TICKS` ticks.
    pub(super) fn record_possible_resume(&mut self) {
        self.expected_ticks = EXPECTED_TICKS;
    }

    /// Broadcasts the leader's commit index if followers with watches are waiting for it. They would otherwise only
    /// learn it from the next heartbeat.
    #[inline]
    pub(in crate::replica::requests) fn broadcast_commit(&mut self, consensus: &mut Consensus) {
        if self.has_unsent_commit(consensus) {
            self.told_commit = consensus.commit_broadcast_version();
            consensus.broadcast_commit();
        }
    }

    /// Returns whether [`Self::broadcast_commit`] has anything to send. This can be true even after the last write got
    /// its response, because a follower is only told that an entry is committed after acknowledging that entry.
    #[inline]
    pub(in crate::replica::requests) fn has_unsent_commit(&self, consensus: &Consensus) -> bool {
        self.eager_ticks > 0 && consensus.leads() && self.told_commit != consensus.commit_broadcast_version()
    }

    /// Returns whether the shard was watched in the last few minutes. This covers watches on this replica and, while it
    /// was the leader, on its followers.
    pub(in crate::replica::requests) fn was_watched(&self) -> bool {
        self.expected_ticks > 0
    }

    /// Parks a watch request that found no changes in the current state.
    pub(super) fn wait_for_changes(
        &mut self,
        mut range: RangeRead,
        reads: &mut Reads,
        state: &ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        // A partitioned replica would otherwise keep reporting that nothing has changed.
        if !consensus.has_leader_contact() {
            return cx.reply(range.read.request, Err(isolated_error()));
        }
        let Target::Changes(request) = &mut range.read.target else { unreachable!("only a watch waits for changes") };
        if state.header().fit(request.generation, request.after.unwrap_or_default()) == Fit::Yes {
            // The position stays valid for the lifetime of this process, however far the request advances.
            request.generation = None;
            range.was_parked = true;
            range.confirmation = ConfirmationState::NotNeeded;
            debug_assert_eq!(self.quiet.revision(), state.revision(), "watches are woken before any range is read");
            return self.quiet.insert(range);
        } else if consensus.leads() {
            // The position is ahead of the state. Only a confirmation can show whether the state is lagging or the
            // position is lost. A leader gets it from a ReadIndex round, and a follower from its next probe.
            let read = Read { consistency: Consistency::Linearizable, ..range.read };
            return reads.waiting.push(Waiter::Read(read));
        } else if range.confirmation == ConfirmationState::NotNeeded {
            range.confirmation = ConfirmationState::Awaited(cx.now);
        }
        self.ahead.push(range);
    }

    /// Requeues the watch requests that may be affected by changes to the state since the last call.
    #[inline]
    pub(super) fn wake(&mut self, queue: &mut VecDeque<RangeRead>, machine: &Machine) {
        let Some(state) = machine.state() else { return };
        let before = self.quiet.revision();
        let now = state.revision();
        let has_same_arc = std::mem::replace(&mut self.seen_arc, state.arc()) == self.seen_arc;
        if has_same_arc && before == now {
            return;
        }

        // The changed keys don't identify the affected watches if the shard's arc changed, an older state was loaded,
        // or the history has a gap.
        let needs_keys = self.len() > 0 && has_same_arc && before < now;
        let events = if needs_keys { machine.history.after(before, &KeyRange::default()) } else { None };
        let wakes_all = events.is_none();
        let changed = events.map(|events| events.map(|event| event.key).collect());
        queue.extend(self.quiet.advance(now, changed));

        queue.extend(self.ahead.extract_if(.., |range| {
            wakes_all || matches!(&range.read.target, Target::Changes(request) if request.after <= Some(now))
        }));
    }

    /// Requeues the watch requests whose wait has timed out, or fails them if the replica can't confirm that its state
    /// is recent. Called on every tick.
    pub(super) fn tick(
        &mut self,
        fresh_as_of: Option<Time>,
        queue: &mut VecDeque<RangeRead>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) {
        self.advance_ticks(1);
        self.watched_ticks = self.watched_ticks.saturating_sub(1);
        if self.len() == 0 {
            return;
        }

        // An empty response asserts that nothing has changed, so only a replica whose state is known to be recent may
        // send one.
        let is_recent = (consensus.leads() && consensus.has_caught_up())
            || fresh_as_of.is_some_and(|since| cx.now.micros_since(since) < ISOLATION_TIMEOUT_MICROS);

        if let Some(state) = machine.state().filter(|_| is_recent) {
            self.renew_tokens(queue, &machine.history, state.revision());
        }

        let unconfirmed_ticks_max =
            if is_recent { u64::MAX } else { ISOLATION_TIMEOUT_MICROS / cx.settings.tick_micros };
        let mut ended = self.quiet.tick();
        if !is_recent {
            ended.extend(self.quiet.take_aged(unconfirmed_ticks_max));
        }
        ended.extend(self.ahead.extract_if(.., |range| {
            range.ticks += 1;
            if matches!(range.confirmation, ConfirmationState::Awaited(since) if fresh_as_of > Some(since)) {
                range.confirmation = ConfirmationState::Confirmed;
            }
            let can_confirm = range.confirmation == ConfirmationState::Confirmed
                || (range.confirmation != ConfirmationState::NotNeeded && consensus.leads());
            can_confirm || range.ticks >= range.ticks_max.min(unconfirmed_ticks_max)
        }));

        for range in ended {
            if is_recent {
                queue.push_back(range);
            } else {
                cx.reply(range.read.request, Err(isolated_error()));
            }
        }
    }
}

fn isolated_error() -> Error {
    point!(WatchReplicaIsolated);
    Error::not_applied(ErrorKind::NoQuorum, "the replica has no contact with a leader, or lags behind it")
        .with(|detail| detail.retry_after_ms = Some(NO_LEADER_RETRY_MS))
}
