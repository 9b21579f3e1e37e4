//! Serves gets and scan pages from snapshot pins. These reads share each event loop turn's budget with ordinary scans
//! and, like them, read from disk through background fetches.

use std::collections::{BTreeMap, VecDeque};

use super::{pins::Pins, scope::SnapshotScope};
use crate::{
    model::{
        error::{Error, RETRY_SOON_MS},
        range::KeyRange,
        ring,
        snapshot::{CutName, Loss, SnapshotAnswer, out_of_range_error},
        types::{Key, RequestId, Time},
    },
    routing::scan::PageRequest,
    state::{Tree, memtable::tables::RECORD_COST_BYTES, pin::Pin},
    storage::disk::StoreError,
    turn::{
        fetch::{Fetch, FetchNumber, FetchPurpose, KEY_MISSES_MAX, MISS_COST_BYTES, SPAN_MISSES_MAX, too_many_fetches},
        io::Answer,
    },
};

/// Maximum number of pending snapshot reads per node. Additional reads are rejected as overloaded.
const READS_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct PinReads {
    /// Reads that are ready to run, oldest first.
    queue: VecDeque<PinRead>,
    /// Reads that are waiting for a disk fetch, keyed by fetch number.
    cold: BTreeMap<FetchNumber, PinRead>,
}

struct PinRead {
    request: RequestId,
    deadline: Time,
    cut: CutName,
    target: Target,
    /// Number of cache misses so far in the snapshot read's current lookup.
    misses: u8,
}

pub(super) enum Target {
    Key(Key),
    Page(PageRequest),
}

/// The outcome of one step of work on a snapshot read.
enum Progress {
    Done(Result<Answer, Error>),
    /// The snapshot read isn't done yet, because this step only prepared the pinned state: it applied a committed
    /// transaction's write, or sorted the memtables for a scan.
    Prepared,
    Missed(FetchNumber),
}

impl PinReads {
    pub(super) fn queue(
        &mut self,
        request: RequestId,
        deadline: Time,
        cut: CutName,
        target: Target,
    ) -> Result<(), Error> {
        if self.queue.len() + self.cold.len() >= READS_MAX {
            return Err(Error::overloaded("too many snapshot reads are waiting on this node", RETRY_SOON_MS));
        }
        self.queue.push_back(PinRead { request, deadline, cut, target, misses: 0 });
        Ok(())
    }

    /// Requeues the read that was waiting for `fetch`. It goes to the front of the queue, so that it runs while the
    /// fetched data is still cached.
    pub(super) fn fetched(&mut self, fetch: &Fetch) {
        if let FetchPurpose::Read(number) = fetch.purpose
            && let Some(read) = self.cold.remove(&number)
        {
            self.queue.push_front(read);
        }
    }

    pub(super) fn has_more(&self) -> bool {
        !self.queue.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.cold.is_empty()
    }

    pub(super) fn tick(&mut self, scope: &mut SnapshotScope<'_>) {
        let mut has_time = |read: &PinRead| {
            let has_time = scope.time() < read.deadline;
            if !has_time {
                scope.time_out(read.request);
            }
            has_time
        };
        self.queue.retain(&mut has_time);
        self.cold.retain(|_, read| has_time(read));
    }

    /// Serves queued snapshot reads until the event loop turn's scan budget is used up.
    pub(super) fn answer(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) {
        // Ordinary scans run first and could use up the budget in every turn, so always allow one step.
        scope.cx.budget.allow_one_scan();

        while scope.cx.budget.may_scan()
            && let Some(mut read) = self.queue.pop_front()
        {
            scope.cx.budget.take_scan_bytes(RECORD_COST_BYTES);
            match read.work(pins, scope) {
                Ok(Progress::Done(result)) => scope.cx.reply(read.request, result),
                Ok(Progress::Prepared) => self.queue.push_front(read),
                Ok(Progress::Missed(number)) => _ = self.cold.insert(number, read),
                Err(loss) => {
                    if loss != Loss::Unknown && pins.has(read.cut) {
                        pins.drop_and_notify(read.cut, loss, scope);
                    }
                    scope.answer(read.request, SnapshotAnswer::Lost(loss));
                }
            }
        }
    }
}

impl PinRead {
    fn work(&mut self, pins: &mut Pins, scope: &mut SnapshotScope<'_>) -> Result<Progress, Loss> {
        let (position, keys) = match &self.target {
            Target::Key(key) => (ring::position(key.as_bytes()), KeyRange::key(key)),
            Target::Page(page) => (page.arc.first, page.scan.range.clone()),
        };
        let Some(pinned) = pins.find(self.cut, position, &keys)? else {
            return Ok(Progress::Done(Err(out_of_range_error())));
        };
        pinned.live_state(scope.replicas)?;

        let SnapshotScope { replicas, cx, .. } = scope;
        let pin = &mut pinned.pin;
        let is_page = matches!(self.target, Target::Page(_)) && !pin.has_locks_to_write();
        if is_page && !pin.is_ordered() {
            // Sort the replica's memtables too. Otherwise every later snapshot would sort the same records again.
            cx.budget.allow_one_scan();
            replicas.work_on(pinned.shard, cx, |replica, cx| replica.sort_memtables(*cx.budget.scan_bytes_mut()));
            pin.order(cx.budget.scan_bytes_mut());
            return Ok(Progress::Prepared);
        }

        let misses_max = if is_page { SPAN_MISSES_MAX } else { KEY_MISSES_MAX };
        let may_wait = self.misses >= misses_max && cx.budget.take_read_wait();
        let looked_up = Tree::attempt(cx.store, pin.tree(), may_wait, |tree| self.target.look_up(pin, tree));

        // A corrupt file only ends the snapshot. If the replica also uses that file, its own reads or the scrub will
        // detect the corruption.
        match looked_up.map_err(|_| Loss::Replica)? {
            Ok((progress, cost)) => {
                self.misses = 0;
                cx.budget.take_scan_bytes(cost);
                Ok(progress)
            }
            Err(miss) => {
                point!(PinWaitedForAFetch);
                self.misses = self.misses.saturating_add(1);
                cx.budget.take_scan_bytes(MISS_COST_BYTES.max(miss.record_bytes));
                let Some(number) = cx.outbox.fetches.begin() else {
                    return Ok(Progress::Done(Err(too_many_fetches())));
                };
                cx.fetch(pinned.shard, pin.tree(), miss.lookup, FetchPurpose::Read(number));
                Ok(Progress::Missed(number))
            }
        }
    }
}

impl Target {
    /// Performs the next lookup for a snapshot read. Returns the progress made, and the cost of the lookup in bytes.
    fn look_up(&self, pin: &mut Pin, tree: &Tree<'_>) -> Result<(Progress, usize), StoreError> {
        if pin.has_locks_to_write() {
            return Ok((Progress::Prepared, pin.write_next_lock(tree)?));
        }

        let (answer, cost) = match self {
            Self::Key(key) => {
                let entry = pin.get(tree.caching(), key)?;
                let cost = entry.as_ref().map_or(0, |entry| entry.value.as_bytes().len());
                (Answer::Got { entry, revision: pin.revision, age_micros: None }, cost)
            }
            Self::Page(request) => {
                let (page, cost) = pin.page(tree, request)?;
                (Answer::Page(Box::new(page)), cost)
            }
        };
        Ok((Progress::Done(Ok(answer)), cost))
    }
}
