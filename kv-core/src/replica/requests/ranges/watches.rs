//! Requests of watches that wait for changes.
//!
//! When the state changes, the changed keys find their requests among the [`QuietWatches`]. The others stay, and move
//! on to the new revision, so that a quiet watch never falls behind the history. Their callers hear of the new revision
//! before it is a quarter of the history ahead, so that their tokens are still good after a broken connection.
//!
//! A follower with watches probes its leader twice a second. The probe proves that its state is recent, and has the
//! leader tell each commit at once. So a follower also probes as soon as it is watched, and as soon as it has a new
//! leader. A wait for durability counts as a watch in this.
//!
//! Invariant: a replica that can't prove its state to be recent says so, and never that nothing has changed.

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

/// A follower with watches probes when its state was last proven so many microseconds ago.
const PROBE_MICROS: u64 = 500_000;
/// It ends their waits when it has had no proof for so long.
const ISOLATION_TIMEOUT_MICROS: u64 = 2_000_000;
/// A replica counts as watched for so many ticks after the last request, or the last probe of a watched follower.
const WATCHED_TICKS: u64 = 40;
/// After any other probe, the leader tells commits at once for so many ticks.
const PROBED_TICKS: u64 = 2;
/// For so many ticks, ten minutes by default, it expects the watches to come back.
const EXPECTED_TICKS: u64 = 12_000;
/// Most waits of a replica that one tick ends because the history moves on. The others follow at the next ticks.
const RENEWED_MAX: usize = 64;

/// The requests of one replica that wait for changes.
#[derive(Debug, Default)]
pub(in crate::replica::requests) struct Watches {
    /// Those whose place is that of the state.
    pub(super) quiet: QuietWatches,
    /// Those whose place is ahead of the state. They wait until it has caught up, or for a proof that it never will.
    pub(super) ahead: Vec<RangeRead>,
    /// The arc of the state for which they were last looked at.
    seen_arc: Option<Arc>,
    watched_ticks: u64,
    /// At a follower: whether its last probe has told the present leader that it is watched.
    pub(in crate::replica::requests) is_announced: bool,
    /// At the leader: ticks for which followers hear of each commit at once, and how much they have heard.
    eager_ticks: u64,
    told_commit: u64,
    expected_ticks: u64,
    /// The revision at the last tick, and that at which the places of all requests were last renewed.
    ticked: Revision,
    renewed: Revision,
    /// While that renewal lasts: the arrivals of quiet requests before it began.
    renewing: Option<u64>,
}

impl Watches {
    pub(super) fn len(&self) -> usize {
        self.quiet.len() + self.ahead.len()
    }

    /// Whether nobody has watched this replica lately.
    pub(in crate::replica::requests) fn is_idle(&self) -> bool {
        self.watched_ticks == 0 && self.len() == 0
    }

    /// Counts ticks that passed while it was idle.
    pub(in crate::replica::requests) fn advance_ticks(&mut self, ticks: u64) {
        self.eager_ticks = self.eager_ticks.saturating_sub(ticks);
        self.expected_ticks = self.expected_ticks.saturating_sub(ticks);
    }

    /// Ends the oldest waits if the history is about to leave the tokens of their callers behind.
    fn renew_tokens(&mut self, queue: &mut VecDeque<RangeRead>, history: &History, revision: Revision) {
        let reach = history.depth(revision);
        let last_tick = std::mem::replace(&mut self.ticked, revision);
        // A request that waits keeps its place. One that is answered would lose it to a history that lasts less than a
        // tick.
        let lasts = revision.0.saturating_sub(last_tick.0) <= reach / 2;
        if !history.is_trimmed() || !lasts {
            return;
        }

        // A quiet watch moves on here, but its caller's token does not. An empty answer renews the token before the
        // history has moved past it.
        if self.renewing.is_none() && revision.0.abs_diff(self.renewed.0) > reach / 4 {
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

    /// Whether a follower whose state was proven at this time has to probe.
    pub(in crate::replica::requests) fn needs_probe(&self, fresh_as_of: Option<Time>, now: Time) -> bool {
        self.is_unannounced()
            || (!self.is_idle() && fresh_as_of.is_none_or(|since| now.micros_since(since) >= PROBE_MICROS))
    }

    /// Whether a follower is watched, and its leader does not know.
    pub(in crate::replica::requests) fn is_unannounced(&self) -> bool {
        !self.is_idle() && !self.is_announced
    }

    pub(in crate::replica::requests) fn record_watched_follower(&mut self) {
        self.eager_ticks = WATCHED_TICKS;
        self.expect_more();
    }

    /// A probe ends only when its follower has applied the index of the answer, so that follower waits for the commit.
    pub(in crate::replica::requests) fn record_follower_probe(&mut self) {
        self.eager_ticks = self.eager_ticks.max(PROBED_TICKS);
    }

    /// Notes a request that waits for commits.
    pub(in crate::replica::requests) fn record_request(&mut self) {
        self.watched_ticks = WATCHED_TICKS;
    }

    /// A watch has got a place in this shard, and may come back with it.
    pub(super) fn expect_more(&mut self) {
        self.expected_ticks = EXPECTED_TICKS;
    }

    /// The leader tells watched followers of new commits, which they would otherwise hear with the next heartbeat.
    #[inline]
    pub(in crate::replica::requests) fn broadcast_commit(&mut self, consensus: &mut Consensus) {
        if self.has_unsent_commit(consensus) {
            self.told_commit = consensus.commit_broadcast_version();
            consensus.broadcast_commit();
        }
    }

    /// Whether [`Self::broadcast_commit`] has work. It may have some after the last write was answered, because a follower
    /// hears of a commit only when it has acknowledged the entry.
    #[inline]
    pub(in crate::replica::requests) fn has_unsent_commit(&self, consensus: &Consensus) -> bool {
        self.eager_ticks > 0 && consensus.leads() && self.told_commit != consensus.commit_broadcast_version()
    }

    /// Whether this replica, or a follower while it led, was watched in the last minutes.
    pub(in crate::replica::requests) fn was_watched(&self) -> bool {
        self.expected_ticks > 0
    }

    /// Lets a request wait that has found no change in this state.
    pub(super) fn wait_for_changes(
        &mut self,
        mut range: RangeRead,
        reads: &mut Reads,
        state: &ShardState,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) {
        // A replica that is cut off would report for ever that nothing changes.
        if !consensus.has_leader_contact() {
            return cx.reply(range.read.request, Err(isolated_error()));
        }
        let Target::Changes(request) = &mut range.read.target else { unreachable!("only a watch waits for changes") };
        if state.header().fit(request.generation, request.after.unwrap_or_default()) == Fit::Yes {
            // The place fits for as long as this process runs, wherever the request moves.
            request.generation = None;
            range.confirmation = ConfirmationState::NotNeeded;
            debug_assert_eq!(self.quiet.revision(), state.revision(), "watches are woken before any range is read");
            return self.quiet.insert(range);
        } else if consensus.leads() {
            // The place is ahead of the state. Only a proof tells whether the state lags or the place is lost: a leader
            // gets it by a round, and a follower by its next probe.
            let read = Read { consistency: Consistency::Linearizable, ..range.read };
            return reads.waiting.push(Waiter::Read(read));
        } else if range.confirmation == ConfirmationState::NotNeeded {
            range.confirmation = ConfirmationState::Awaited(cx.now);
        }
        self.ahead.push(range);
    }

    /// Queues the requests again for which the state has news.
    #[inline]
    pub(super) fn wake(&mut self, queue: &mut VecDeque<RangeRead>, machine: &Machine) {
        let Some(state) = machine.state() else { return };
        let before = self.quiet.revision();
        let now = state.revision();
        let has_same_arc = std::mem::replace(&mut self.seen_arc, state.arc()) == self.seen_arc;
        if has_same_arc && before == now {
            return;
        }

        // The changed keys don't tell who is concerned if the arc has changed, if an older state was loaded, or if the
        // history has a gap.
        let needs_keys = self.len() > 0 && has_same_arc && before < now;
        let events = if needs_keys { machine.history.after(before, &KeyRange::default()) } else { None };
        let wakes_all = events.is_none();
        let changed = events.map(|events| events.map(|event| event.key).collect());
        queue.extend(self.quiet.advance(now, changed));

        queue.extend(self.ahead.extract_if(.., |range| {
            wakes_all || matches!(&range.read.target, Target::Changes(request) if request.after <= Some(now))
        }));
    }

    /// Each tick: ends the waits that have lasted long enough, and all if the replica is cut off.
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

        // An empty answer says that nothing has changed. Only a replica that knows its state to be recent may say that.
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
    Error::not_applied(ErrorKind::NoQuorum, "the replica hears no leader, or lags behind it")
        .with(|detail| detail.retry_after_ms = Some(NO_LEADER_RETRY_MS))
}
