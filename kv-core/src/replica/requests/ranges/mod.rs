//! Reads of ranges: pages for scans, and changes for watches.
//!
//! They take more work than a get, so they wait in a queue once their state is proven to be new enough. A turn has a
//! budget for them, and the next turn goes on where it ended.
//!
//! Invariant: a shard answers only for positions that it held at the revisions of the answer. Records that are left of
//! a split stay hidden.

mod quiet;
mod range_index;
mod watches;

use std::collections::{BTreeMap, VecDeque};

use self::watches::Watches;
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
        scan::{Found, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PageRequest, Scan},
        watch::{Changes, ChangesRequest, Event, EventKind, PROGRESS_MICROS},
    },
    state::{ShardState, Tree, memtable::tables::RECORD_COST_BYTES, record::generations::Fit},
    storage::disk::StoreError,
    turn::{
        Context,
        fetch::{FetchNumber, MISS_COST_BYTES, SPAN_MISSES_MAX},
        io::Answer,
    },
};

/// A replica whose reads have had no turn for so many ticks makes one even if other shards have used the budget up.
const STARVED_TICKS: u64 = 2;
/// An answer ends when it has looked at so many changes.
const CHANGES_SCANNED_MAX: usize = 16_384;
/// Most entries that one answer lists. A watch has answers of several shards under way.
const LISTED_ENTRIES_MAX: usize = 256;
/// Most bytes of these entries.
const LISTED_BYTES_MAX: usize = 128 * 1024;

/// The reads of ranges that wait at one replica.
#[derive(Debug)]
pub(super) struct RangeReads {
    shard: ShardId,
    replica: ReplicaId,
    /// Those that wait only for their turn, oldest first.
    queue: VecDeque<RangeRead>,
    /// Ticks for which they have had no turn.
    starved_ticks: u64,
    /// Those that wait for a fetch.
    cold: BTreeMap<FetchNumber, RangeRead>,
    /// Those that wait for changes.
    pub(super) watches: Watches,
}

/// A read of a range that needs no further proof.
#[derive(Debug)]
struct RangeRead {
    read: Read,
    /// The state must have applied this index. It may be lost and loaded again while the read waits.
    index: LogIndex,
    /// The time at which the state at that index was current, if that is known.
    as_of: Option<Time>,
    /// Ticks for which it has waited for changes.
    ticks: u64,
    /// It is answered after so many even without changes.
    ticks_max: u64,
    /// The proof that the state is as new as the request.
    confirmation: ConfirmationState,
}

/// A watch needs a proof only if its place is ahead of the state. Either the replica lags, or a restore has lost the
/// place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConfirmationState {
    NotNeeded,
    /// A follower waits for a probe that it has sent after this time.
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
        }
    }

    pub(super) fn len(&self) -> usize {
        self.queue.len() + self.cold.len() + self.watches.len()
    }

    /// Whether none waits, and nobody has watched this replica lately.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.cold.is_empty() && self.watches.is_idle()
    }

    /// Queues a read for which the state at this index is proven to be new enough.
    pub(super) fn queue_confirmed(&mut self, read: Read, index: LogIndex, as_of: Option<Time>) {
        self.queue.push_back(RangeRead {
            read,
            index,
            as_of,
            ticks: 0,
            ticks_max: 0,
            confirmation: ConfirmationState::Confirmed,
        });
    }

    /// Queues a request for the changes behind a revision. It needs no proof.
    pub(super) fn queue_changes(&mut self, read: Read, cx: &Context<'_>) {
        // An empty answer must leave well before the deadline, so that a quiet watch hears of progress and not of a
        // timeout.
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
        });
    }

    /// The fetch for a read has ended. The read comes first, while its bytes are in memory.
    pub(super) fn fetched(&mut self, number: FetchNumber) {
        if let Some(range) = self.cold.remove(&number) {
            self.queue.push_front(range);
        }
    }

    /// One tick. `fresh_as_of` is the time at which a follower's state was last proven to be current.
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

    /// Queues all quiet watches again.
    pub(super) fn requeue_quiet(&mut self) {
        self.queue.extend(self.watches.quiet.take_all());
    }

    /// Queues the quiet watches again whose deadline has passed.
    pub(super) fn requeue_overdue(&mut self, now: Time) {
        self.queue.extend(self.watches.quiet.take_overdue(now));
    }

    /// Keeps only the reads for which `keep` says so. This runs at each tick, so it leaves quiet watches out: those that
    /// it should see must be queued again first.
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

    /// Answers reads of ranges, as far as the turn's budget allows. Watches that need a proof go back to `reads`.
    ///
    /// # Errors
    /// If the key index fails. The reads that are left are answered from the state that is loaded then.
    #[inline]
    pub(super) fn answer(
        &mut self,
        reads: &mut Reads,
        consensus: &Consensus,
        machine: &mut Machine,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        self.watches.wake(&mut self.queue, machine);
        // Other shards may use up the budget of every turn, so a starved shard gets one scan beyond it.
        if self.starved_ticks >= STARVED_TICKS {
            cx.budget.allow_one_scan();
        }

        while self.has_ranges_to_read(machine) && cx.budget.may_scan() {
            self.starved_ticks = 0;

            // A scan or a listing needs the memtables in the order of their keys. Sorting takes from the same budget,
            // and goes on in the next turn if that runs out.
            let needs_order = self.queue.front().is_some_and(|range| match &range.read.target {
                Target::Changes(request) => request.unlisted.is_some() && request.after.is_some(),
                _ => true,
            });
            if needs_order && !machine.sort_memtables(cx.budget.scan_bytes_mut()) {
                break;
            }

            let (Some(state), Some(mut range)) = (machine.state(), self.queue.pop_front()) else { break };
            if matches!(range.read.target, Target::Changes(_)) {
                self.watches.expect_more();
            }
            // A read that has waited for a fetch may have passed its bound on age meanwhile.
            if range.read.misses > 0 && age_after_fetch(&range.read, range.as_of, cx.now).is_none() {
                reads.needs_reconfirmation.push(range.read);
                continue;
            }

            let may_wait = range.read.misses >= SPAN_MISSES_MAX && cx.budget.take_read_wait();
            let found = Tree::attempt(cx.store, self.replica, may_wait, |tree| {
                self.read_range(&range, state, tree, consensus, machine, cx)
            });
            match found {
                Ok(Ok(Some(result))) => cx.reply(range.read.request, result),
                Ok(Ok(None)) => self.watches.wait_for_changes(range, reads, state, consensus, cx),
                Ok(Err(miss)) => {
                    point!(RangeWaitedForAFetch);
                    cx.budget.take_scan_bytes(MISS_COST_BYTES);
                    let number = begin_fetch(&mut range.read, miss.lookup, consensus, cx);
                    self.cold.extend(number.map(|number| (number, range)));
                }
                Err(error) => {
                    // The key index has failed. The read keeps its place, for the state that is loaded next.
                    self.queue.push_front(range);
                    return Err(error);
                }
            }
        }

        point!(ScanWaitedForOrder if self.has_ranges_to_read(machine));
        Ok(())
    }

    /// Whether reads of ranges wait only for their turn.
    pub(super) fn has_ranges_to_read(&self, machine: &Machine) -> bool {
        self.queue.front().is_some_and(|range| machine.applied() >= Some(range.index) && !machine.is_disputed())
    }

    /// The result of a read; `None` if it has to wait for changes.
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
            Target::Key(..) => unreachable!("reads of one key are answered at once"),
        };

        // Up to a split, the changes of the new shard's keys are in the history of this one.
        let split =
            machine.history.splits().iter().find_map(|split| Some((split, request.arc.beginning_in(split.arc())?)));
        let (arc, shard, revision) = match (own(request.arc), split, request.after) {
            (Some(arc), ..) => (arc, self.shard, state.revision()),
            (None, Some((split, arc)), Some(after)) if after <= split.revision => (arc, split.shard(), split.revision),
            (None, None, Some(_)) => return Ok(Some(Ok(Answer::Changes(None)))),
            (None, ..) => return refusal(request.arc, cx),
        };

        let unlisted = request.unlisted.clone();
        let mut told =
            Changes { arc, shard, revision, generation: None, changes: Vec::new(), listed: Vec::new(), unlisted };
        if let Some(after) = request.after {
            // A place ahead of the state may only mean that this replica lags. The watch is told that it has lost its
            // place only after the state is proven to be current.
            let fit = state.header().fit(request.generation, after);
            if fit == Fit::NotYet && range.confirmation != ConfirmationState::Confirmed {
                return Ok(None);
            }
            if fit != Fit::Yes || !add_changes(&mut told, request, &machine.history, after, cx.budget.scan_bytes_mut())
            {
                return Ok(Some(Ok(Answer::Changes(None))));
            }

            // A watch moves on to the child of a split only after it has got all changes up to the split. A listing
            // goes on only when the changes are complete, since it shows the present state. With nothing to tell, the
            // request waits.
            let is_at_end = told.revision == revision;
            if shard != self.shard && is_at_end {
                point!(WatchLeftAShard);
            } else if !is_at_end {
                told.shard = self.shard;
            } else if request.unlisted.is_some() {
                Self::add_listed(&mut told, request, state, tree, cx)?;
            } else if told.changes.is_empty() && arc == request.arc && range.ticks < range.ticks_max {
                return Ok(None);
            }
        }

        told.generation = state.header().generation_of(told.revision);
        Ok(Some(Ok(Answer::Changes(Some(Box::new(told))))))
    }

    fn add_listed(
        told: &mut Changes,
        request: &ChangesRequest,
        state: &ShardState,
        tree: &Tree<'_>,
        cx: &mut Context<'_>,
    ) -> Result<(), StoreError> {
        let range = request.range.clone().and(KeyRange { from: told.unlisted.take().unwrap_or_default(), to: None });
        let scan = Scan { range, reverse: false, keys_only: request.keys_only };
        let request = PageRequest {
            scan,
            arc: told.arc,
            count_max: LISTED_ENTRIES_MAX,
            bytes_max: LISTED_BYTES_MAX,
            entry_bytes_max: None,
            totals: None,
        };
        let (page, cost) = state.page(tree, &request, told.arc, state.time())?;
        cx.budget.take_scan_bytes(cost);
        let event = |Found { key, entry, .. }| Event {
            kind: EventKind::Exists,
            key,
            revision: entry.revision,
            place: entry.revision,
            value: entry.value,
        };
        told.listed = page.entries.into_iter().map(event).collect();
        told.unlisted = page.next;
        Ok(())
    }
}

/// Adds the changes above `after` to an answer, and lowers its revision if not all fit. False if the history lacks
/// them.
fn add_changes(
    told: &mut Changes,
    request: &ChangesRequest,
    history: &History,
    after: Revision,
    budget: &mut usize,
) -> bool {
    // Keys that the watch has not listed yet need no changes: the listing will show them as they are then.
    let known = request.range.clone().and(KeyRange { from: Default::default(), to: request.unlisted.clone() });
    if known.is_empty() {
        return true;
    }
    let Some(events) = history.after(after, &known) else { return false };

    let end = told.revision;
    let mut bytes = 0;
    let mut cost = RECORD_COST_BYTES;
    for (scanned, mut event) in events.take_while(|event| event.place <= end).enumerate() {
        let is_told = known.contains(event.key.as_bytes()) && told.arc.contains(ring::position(event.key.as_bytes()));
        if request.keys_only {
            event.value = Value::default();
        }
        let is_full = told.changes.len() >= PAGE_ENTRIES_MAX || (bytes > 0 && bytes + event.bytes() > PAGE_BYTES_MAX);
        if (is_told && is_full) || scanned >= CHANGES_SCANNED_MAX {
            // The answer ends just before this change, so that the next request begins with it.
            told.revision = Revision(event.place.0 - 1);
            break;
        }

        cost += RECORD_COST_BYTES;
        if is_told {
            bytes += event.bytes();
            debug_assert!(
                told.changes.last().is_none_or(|last| last.place <= event.place),
                "a watch gets changes in their order"
            );
            told.changes.push(event);
        }
    }

    *budget = budget.saturating_sub(cost + bytes);
    true
}
