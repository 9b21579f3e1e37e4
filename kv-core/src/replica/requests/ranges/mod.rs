//! Range reads, which return pages for scans and changes for watches, and [`check`] the ranges of transactions.
//!
//! Range reads are more expensive than gets, so they wait in a queue once the state is confirmed to be fresh enough.
//! Each event loop turn has a budget for them, and the next turn continues where the previous one stopped.
//!
//! Invariant: a shard only returns data for hash ring positions that it owned at the revisions in the response. Records
//! left over from a split stay hidden.

mod check;
mod listing;
mod quiet;
mod range_index;
mod watches;

use std::collections::{BTreeMap, VecDeque};

pub(super) use self::check::RangeCheck;
use self::{check::UnmetRange, watches::Watches};
use super::{
    cold::{age_after_fetch, begin_fetch},
    reads::{Read, Reads, Target},
    refusals::with_redirect,
};
use crate::{
    model::{
        error::{Error, ErrorKind},
        range::KeyRange,
        ring,
        shard_map::Arc,
        types::{LogIndex, ReplicaId, Revision, ShardId, Time, Value},
    },
    replica::{
        consensus::Consensus,
        machine::{History, Machine},
    },
    routing::{
        scan::{PAGE_BYTES_MAX, PAGE_ENTRIES_MAX},
        watch::{Changes, ChangesRequest, PROGRESS_MICROS},
    },
    state::{ShardState, Tree, memtable::tables::RECORD_COST_BYTES, record::generations::Fit},
    storage::disk::StoreError,
    turn::{
        Context,
        fetch::{FetchNumber, MISS_COST_BYTES, SPAN_MISSES_MAX},
        io::Answer,
    },
};

/// Number of ticks after which a starved replica may serve one scan or watch request, even if other shards have used up
/// the event loop turn's scan budget.
const STARVED_TICKS: u64 = 2;
/// Maximum number of changes to scan for one watch response.
const CHANGES_SCANNED_MAX: usize = 16_384;

/// The pending range reads (scans and watches) of one replica.
#[derive(Debug)]
pub(super) struct RangeReads {
    shard: ShardId,
    replica: ReplicaId,
    /// Range reads that are only waiting for scan budget, oldest first.
    queue: VecDeque<RangeRead>,
    /// Number of ticks for which the queued range reads have made no progress.
    starved_ticks: u64,
    /// Range reads that missed the cache and are waiting for a disk fetch.
    cold: BTreeMap<FetchNumber, RangeRead>,
    /// Watch requests that are waiting for changes.
    pub(super) watches: Watches,
    /// The range requirements that failed during [`Self::answer`], whose caller passes them to the lock queue.
    pub(super) unmet: Vec<UnmetRange>,
}

/// A scan or watch request that is ready to be attempted without waiting for a leadership confirmation.
#[derive(Debug)]
struct RangeRead {
    read: Read,
    /// The log index that the replica must have applied before the read is served. This matters if the replica reloads
    /// its state from an older checkpoint while the read waits.
    index: LogIndex,
    /// The time at which the replica's state as of log index `index` was known to be up to date, if any.
    as_of: Option<Time>,
    /// Number of ticks that the watch request has spent waiting for changes.
    ticks: u64,
    /// Number of ticks after which the watch request gets a response even if nothing changed.
    ticks_max: u64,
    /// Whether the state is confirmed to be at least as recent as the request.
    confirmation: ConfirmationState,
    /// Whether the watch request was parked. Its position is then known to be part of this replica's history.
    was_parked: bool,
}

/// Tracks whether the replica is confirmed to be up to date for a scan or watch request. A watch only needs this
/// confirmation if it resumes from a revision that the replica hasn't reached. The confirmation shows whether the
/// replica is just lagging, or a restore has discarded that revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConfirmationState {
    NotNeeded,
    /// The follower is waiting for the response to a ReadIndex probe sent after the given time.
    Awaited(Time),
    Confirmed,
}

impl RangeReads {
    pub(super) fn new(shard: ShardId, replica: ReplicaId) -> Self {
        Self {
            shard,
            replica,
            queue: VecDeque::new(),
            starved_ticks: 0,
            cold: BTreeMap::new(),
            watches: Watches::default(),
            unmet: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.cold.len() + self.watches.len()
    }

    /// Returns whether no range read is pending and the replica has had no recent watches.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.cold.is_empty() && self.watches.is_idle()
    }

    /// Queues a range read for which the state at `index` is confirmed to be fresh enough.
    pub(super) fn queue_confirmed(&mut self, read: Read, index: LogIndex, as_of: Option<Time>) {
        self.queue.push_back(RangeRead {
            read,
            index,
            as_of,
            ticks: 0,
            ticks_max: 0,
            confirmation: ConfirmationState::Confirmed,
            was_parked: false,
        });
    }

    /// Queues a watch request for the changes after a given revision. Such a request needs no leadership confirmation.
    pub(super) fn queue_changes(&mut self, read: Read, cx: &Context<'_>) {
        // Send an empty response well before the deadline, so that an idle watch receives a progress notification
        // instead of a timeout.
        let micros = PROGRESS_MICROS.min(read.deadline.micros_since(cx.now) / 2);
        let ticks_max = (micros / cx.settings.tick_micros).max(1);
        self.watches.record_request();
        self.queue.push_back(RangeRead {
            read,
            index: LogIndex(0),
            as_of: None,
            ticks: 0,
            ticks_max,
            confirmation: ConfirmationState::NotNeeded,
            was_parked: false,
        });
    }

    /// Resumes the range read that was waiting for the given disk fetch. The read goes to the front of the queue, so
    /// that it runs while its data is still cached.
    pub(super) fn fetched(&mut self, number: FetchNumber) {
        if let Some(range) = self.cold.remove(&number) {
            self.queue.push_front(range);
        }
    }

    /// Advances the timers of pending scans and watches by one tick. On a follower, `fresh_as_of` is the last time at
    /// which its state was confirmed to be up to date.
    pub(super) fn tick(
        &mut self,
        fresh_as_of: Option<Time>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) {
        self.starved_ticks = if self.queue.is_empty() { 0 } else { self.starved_ticks + 1 };
        self.watches.tick(fresh_as_of, &mut self.queue, consensus, machine, cx);
    }

    /// Moves all watch requests that are parked waiting for changes back to the queue of reads to serve.
    pub(super) fn requeue_quiet(&mut self) {
        self.queue.extend(self.watches.quiet.take_all());
    }

    /// Moves the parked watch requests whose deadline has passed back to the queue of reads to serve.
    pub(super) fn requeue_overdue(&mut self, now: Time) {
        self.queue.extend(self.watches.quiet.take_overdue(now));
    }

    /// Retains only the reads for which `keep` returns true. This runs on every tick, so to stay cheap it skips the
    /// watches that are parked waiting for changes. To filter those too, move them back to the queue first.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Read) -> bool) {
        self.queue.retain(|range| keep(&range.read));
        self.cold.retain(|_, range| keep(&range.read));
        self.watches.ahead.retain(|range| keep(&range.read));
    }

    pub(super) fn clock_went_back(&mut self, micros: u64) {
        self.requeue_quiet();
        for range in self.queue.iter_mut().chain(self.cold.values_mut()).chain(&mut self.watches.ahead) {
            range.as_of = None;
            range.read.deadline = range.read.deadline.minus_micros(micros);
        }
    }

    /// Serves queued range reads until this event loop turn's budget runs out. Watches that need a leadership
    /// confirmation are moved back to `reads`.
    ///
    /// # Errors
    /// Fails if the key index fails. The remaining reads are served after the state is reloaded.
    #[inline]
    pub(super) fn answer(
        &mut self,
        reads: &mut Reads,
        consensus: &Consensus,
        machine: &mut Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        self.watches.wake(&mut self.queue, machine);
        // Other shards could exhaust the budget in every turn, so allow a starved shard one extra scan.
        if self.starved_ticks >= STARVED_TICKS {
            cx.budget.allow_one_scan();
        }

        while self.has_ranges_to_read(machine) && cx.budget.may_scan() {
            self.starved_ticks = 0;

            // A scan, listing or catch-up needs the memtables sorted by key. Sorting is charged to the same budget, and
            // continues in the next turn if the budget runs out.
            let needs_order = self.queue.front().is_some_and(|range| match &range.read.target {
                Target::Changes(request) => request.after.is_some_and(|after| {
                    request.unlisted.is_some() || machine.history.after(after, &request.range).is_none()
                }),
                _ => true,
            });
            if needs_order && !machine.sort_memtables(cx.budget.scan_bytes_mut()) {
                break;
            }

            let (Some(state), Some(mut range)) = (machine.state(), self.queue.pop_front()) else { break };
            if matches!(range.read.target, Target::Changes(_)) {
                self.watches.record_possible_resume();
            }
            // A read that waited for a fetch may have exceeded its staleness bound in the meantime.
            if range.read.misses > 0 && age_after_fetch(&range.read, range.as_of, cx.now).is_none() {
                reads.needs_reconfirmation.push(range.read);
                continue;
            }

            let may_wait = range.read.misses >= SPAN_MISSES_MAX && cx.budget.take_read_wait();
            let found = Tree::attempt(cx.store, self.replica, may_wait, |tree| match &mut range.read.target {
                Target::Check(check) => check.advance(state, tree, &mut self.unmet, cx),
                _ => self.read_range(&range, state, tree, consensus, machine, cx),
            });
            match found {
                Ok(Ok(Some(result))) => cx.reply(range.read.request, result),
                Ok(Ok(None)) if matches!(range.read.target, Target::Check(_)) => {
                    range.read.misses = 0;
                    self.queue.push_back(range);
                }
                Ok(Ok(None)) => self.watches.wait_for_changes(range, reads, state, consensus, cx),
                Ok(Err(miss)) => {
                    point!(RangeWaitedForAFetch);
                    cx.budget.take_scan_bytes(MISS_COST_BYTES);
                    let number = begin_fetch(&mut range.read, miss.lookup, consensus, cx);
                    self.cold.extend(number.map(|number| (number, range)));
                }
                Err(error) => {
                    // The key index failed. Keep the read at the front of the queue until the state is reloaded.
                    self.queue.push_front(range);
                    return Err(error);
                }
            }
        }

        point!(ScanWaitedForOrder if self.has_ranges_to_read(machine));
        Ok(())
    }

    /// Returns whether the next scan or watch request is ready to be served as soon as an event loop turn has budget
    /// for it.
    pub(super) fn has_ranges_to_read(&self, machine: &Machine) -> bool {
        self.queue.front().is_some_and(|range| machine.applied() >= Some(range.index) && !machine.is_disputed())
    }

    /// Executes a range read and returns its result, or `None` if it is a watch request that has to wait for changes.
    fn read_range(
        &self,
        range: &RangeRead,
        state: &ShardState,
        tree: &Tree<'_>,
        consensus: &Consensus,
        machine: &Machine,
        cx: &mut Context<'_>,
    ) -> Result<Option<Result<Answer, Error>>, StoreError> {
        assert!(state.applied().0 >= range.index, "a range is read from a state that is as new as its proof");
        let own = |arc: Arc| state.arc().and_then(|own| arc.beginning_in(own));
        let refusal = |arc: Arc, cx: &Context<'_>| {
            let error = Error::not_applied(ErrorKind::NotLeader, "the keys are not in this shard's arc");
            Ok(Some(Err(with_redirect(error, state, arc.first, consensus, cx))))
        };

        let request = match &range.read.target {
            Target::Page(request) => {
                let Some(arc) = own(request.arc) else { return refusal(request.arc, cx) };
                let (page, cost) = state.page(tree, request, arc, machine.time(cx))?;
                cx.budget.take_scan_bytes(cost + RECORD_COST_BYTES);
                return Ok(Some(Ok(Answer::Page(Box::new(page)))));
            }
            Target::Changes(request) => request,
            Target::Key(..) | Target::Check(_) => unreachable!("only scans and watches are read here"),
        };

        // Changes to a child shard's keys from before the split are in this shard's history.
        let split =
            machine.history.splits().iter().find_map(|split| Some((split, request.arc.beginning_in(split.arc())?)));
        let (arc, shard, mut revision) = match (own(request.arc), split, request.after) {
            (Some(arc), ..) => (arc, self.shard, state.revision()),
            (None, Some((split, arc)), Some(after)) if after <= split.revision => (arc, split.shard(), split.revision),
            // The watcher's shard map may not show the child yet, so name it.
            (None, None, Some(after))
                if request.catch_up
                    && let Some((arc, child)) = state.header().child_at(request.arc) =>
            {
                (arc, child, after)
            }
            (None, None, Some(_)) => return Ok(Some(Ok(Answer::Changes(None)))),
            (None, ..) => return refusal(request.arc, cx),
        };

        let unlisted = request.unlisted.clone();
        let mut response = Changes {
            arc,
            shard,
            revision,
            generation: None,
            changes: Vec::new(),
            missed_after: None,
            listed: Vec::new(),
            unlisted,
        };
        if let Some(after) = request.after {
            // A position ahead of the state may only mean that this replica is lagging. Don't report the position as
            // lost until the state is confirmed to be current.
            let fit = state.header().fit(request.generation, after);
            if fit == Fit::NotYet && range.confirmation != ConfirmationState::Confirmed {
                return Ok(None);
            }
            if fit != Fit::Yes {
                return Ok(Some(Ok(Answer::Changes(None))));
            }

            if !add_changes(&mut response, request, &machine.history, after, cx.budget.scan_bytes_mut()) {
                // The shard's records can stand in for the history, except during an initial listing.
                let is_identified = range.was_parked || state.header().is_identified(request.generation, after);
                let is_initial = request.unlisted.is_some() && request.since.is_none();
                if !is_identified || is_initial || (shard != self.shard && !request.catch_up) {
                    return Ok(Some(Ok(Answer::Changes(None))));
                }

                if shard == self.shard {
                    response.missed_after = Some(after);
                } else {
                    // The child shard has the records, so the watch catches up there.
                    revision = after;
                    response.revision = after;
                }
            }

            // A watch only moves to a split's child shard after it has received all changes up to the split. A listing
            // only continues once all changes are delivered, because it shows the current state. If there is nothing to
            // return, the request waits.
            let is_at_end = response.revision == revision;
            if shard != self.shard && is_at_end {
                point!(WatchLeftAShard);
            } else if !is_at_end {
                response.shard = self.shard;
            } else if let Some(since) = request.since.or(response.missed_after) {
                if !listing::add_changed(&mut response, request, since, state, tree, cx)? {
                    return Ok(Some(Ok(Answer::Changes(None))));
                }
            } else if request.unlisted.is_some() {
                listing::add_existing(&mut response, request, state, tree, cx)?;
            }

            let is_quiet =
                is_at_end && shard == self.shard && request.unlisted.is_none() && response.missed_after.is_none();
            if is_quiet && response.changes.is_empty() && arc == request.arc && range.ticks < range.ticks_max {
                return Ok(None);
            }
        }

        response.generation = state.header().generation_of(response.revision);
        Ok(Some(Ok(Answer::Changes(Some(Box::new(response))))))
    }
}

/// Adds the changes after revision `after` to a watch response. If they don't all fit, lowers the response's revision
/// so that the next request continues with the first omitted change. Returns false if `history` no longer reaches back
/// to `after`.
fn add_changes(
    response: &mut Changes,
    request: &ChangesRequest,
    history: &History,
    after: Revision,
    budget: &mut usize,
) -> bool {
    // Skip changes to keys that the watch has not listed yet. The listing will return their latest values.
    let known = request.range.clone().and(KeyRange { from: Default::default(), to: request.unlisted.clone() });
    if known.is_empty() {
        return true;
    }
    let Some(events) = history.after(after, &known) else { return false };

    let end = response.revision;
    let mut bytes = 0;
    let mut cost = RECORD_COST_BYTES;
    for (scanned, mut event) in events.take_while(|event| event.place <= end).enumerate() {
        let is_watched =
            known.contains(event.key.as_bytes()) && response.arc.contains(ring::position(event.key.as_bytes()));
        if request.keys_only {
            event.value = Value::default();
        }
        let is_full =
            response.changes.len() >= PAGE_ENTRIES_MAX || (bytes > 0 && bytes + event.bytes() > PAGE_BYTES_MAX);
        if (is_watched && is_full) || scanned >= CHANGES_SCANNED_MAX {
            // End the response just before this change, so that the next request starts with it.
            response.revision = Revision(event.place.0 - 1);
            break;
        }

        cost += RECORD_COST_BYTES;
        if is_watched {
            bytes += event.bytes();
            debug_assert!(
                response.changes.last().is_none_or(|last| last.place <= event.place),
                "a watch gets changes in their order"
            );
            response.changes.push(event);
        }
    }

    *budget = budget.saturating_sub(cost + bytes);
    true
}
