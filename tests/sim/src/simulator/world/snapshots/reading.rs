//! Generates and checks the reads from one open snapshot: random gets, scans and counts, followed by a final scan of
//! its whole range.

use fastrand::Rng;
use kv_core::{
    io::{Answer, SnapshotRequest},
    range::KeyRange,
    ring,
    scan::{PAGE_BYTES_MAX, PageRequest, Scan},
    shard_map::Arc,
    snapshot::SnapshotTable,
    totals::Grouping,
    types::{META_SHARD, ShardId},
};

use crate::{
    invariants::data::snapshot::ExpectedContents,
    simulator::world::data::{KEYS, draw_range, key},
};

/// Interval at which a reader renews its snapshot, in microseconds. It also caps the delay between the reader's
/// requests.
const RENEW_MICROS: u64 = 5_000_000;
/// How long past its planned end a reader keeps trying to read its snapshot, in microseconds. The limit is needed
/// because a node may be permanently down.
const OVERTIME_MICROS: u64 = 10_000_000;

/// A reader's state for an open snapshot, including the contents that the snapshot must have.
#[derive(Debug)]
pub(super) struct OpenSnapshot {
    pub(super) table: SnapshotTable,
    contents: ExpectedContents,
    /// The time at which the request that opened the snapshot was sent.
    pub(super) called: u64,
    /// The time at which the last successful request to open or renew the snapshot was sent.
    pub(super) renewed: u64,
    /// The time after which the reader starts its final scan of the whole snapshot.
    until: u64,
    /// Stack of the page requests that remain in the current scan or count. The next request is at the end.
    pages: Vec<PageRequest>,
    is_in_last_scan: bool,
}

impl OpenSnapshot {
    pub(super) fn new(table: SnapshotTable, contents: ExpectedContents, called: u64, until: u64) -> Self {
        Self { table, contents, called, renewed: called, until, pages: Vec::new(), is_in_last_scan: false }
    }

    pub(super) fn coordinator(&self) -> usize {
        self.table.id.cut.coordinator.0 as usize - 1
    }

    pub(super) fn is_done(&self) -> bool {
        self.is_in_last_scan && self.pages.is_empty()
    }

    pub(super) fn is_overdue(&self, now: u64) -> bool {
        now >= self.until + OVERTIME_MICROS
    }

    /// Returns the maximum delay before the reader's next request, in microseconds.
    pub(super) fn pause_micros_max(&self) -> u64 {
        if self.pages.is_empty() && !self.is_in_last_scan {
            ((self.until - self.called) / 2).min(RENEW_MICROS)
        } else {
            0
        }
    }

    /// Returns the reader's next request, with the node index and shard to send it to.
    pub(super) fn next_request(&mut self, now: u64, rng: &mut Rng) -> (usize, ShardId, SnapshotRequest) {
        let id = self.table.id;
        if now >= self.renewed + RENEW_MICROS {
            return (self.coordinator(), META_SHARD, SnapshotRequest::Renew(id));
        }

        // A random key of the data workload may be absent from the snapshot, or may have been written after it was
        // taken.
        let key = match rng.choice(self.contents.keys()) {
            Some(present) if rng.bool() => present.clone(),
            _ => key(rng.usize(..KEYS.0), rng.usize(..KEYS.1)),
        };
        let may_get = now < self.until && self.table.range.contains(key.as_bytes());
        if self.pages.is_empty() && (!may_get || rng.bool()) {
            self.begin_scan(now, rng);
        }

        let (position, request) = match self.pages.last() {
            Some(page) => (page.arc.first, SnapshotRequest::Page(id, page.clone())),
            None => (ring::position(key.as_bytes()), SnapshotRequest::Get(id, key)),
        };
        let part = self.table.part_at(position).expect("the parts cover the range");
        (part.node.0 as usize - 1, part.shard, request)
    }

    fn begin_scan(&mut self, now: u64, rng: &mut Rng) {
        self.is_in_last_scan = now >= self.until;
        let is_drawn = !self.is_in_last_scan;
        let narrower =
            Some(draw_range(rng).and(self.table.range.clone())).filter(|range| is_drawn && !range.is_empty());
        let range = narrower.unwrap_or_else(|| self.table.range.clone());
        let totals = (is_drawn && rng.u32(..3) == 0).then(Grouping::default);

        let whole = range.arc();
        let scan = Scan { range, reverse: totals.is_none() && rng.bool(), keys_only: is_drawn && rng.u32(..4) == 0 };
        let count_max = [2, 10, 1_000][rng.usize(..3)];
        let bytes_max = [500, PAGE_BYTES_MAX, PAGE_BYTES_MAX][rng.usize(..3)];
        let request = PageRequest { scan, arc: whole, count_max, bytes_max, entry_bytes_max: None, totals };

        for part in self.table.parts.iter().filter(|part| part.arc.overlaps(whole)) {
            let arc = Arc { first: part.arc.first.max(whole.first), last: part.arc.last.min(whole.last) };
            self.pages.push(PageRequest { arc, ..request.clone() });
        }
    }

    /// Checks the response to a get or page request against the snapshot's expected contents, and advances the current
    /// scan.
    pub(super) fn check_answer(&mut self, request: &SnapshotRequest, answer: &Answer) -> Result<(), String> {
        match (request, answer) {
            (SnapshotRequest::Get(_, key), Answer::Got { entry, .. }) => self.contents.check_get(key, entry.as_ref()),
            (SnapshotRequest::Page(_, request), Answer::Page(page)) => {
                if let Some((mut rest, next)) = self.pages.pop().zip(page.next.clone()) {
                    let KeyRange { from, to } = &mut rest.scan.range;
                    if request.scan.reverse {
                        *to = Some(next)
                    } else {
                        *from = next
                    }
                    self.pages.push(rest);
                }
                self.contents.check_page(request, page)
            }
            _ => Err(format!("the answer is {answer:?}")),
        }
    }
}
