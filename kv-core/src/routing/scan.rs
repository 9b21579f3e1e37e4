//! Scans: pages from individual shards, and how they are merged into one sorted result.
//!
//! Keys are distributed by hash, so every shard holds part of a range. A [`ScanMerger`] requests from each shard its
//! share of a page plus 25%, and buffers the surplus for the next page. It does no IO, and is driven by kv-client, the
//! server and the simulator.
//!
//! An entry that is larger than a shard's share is omitted from the shard's page, which only reports its key and size.
//! These large entries are fetched in key order, a few at a time, so that a scan's memory doesn't grow with the number
//! of shards times the value size.
//!
//! Invariant: the arcs in the responses, and never the shard map, determine which hash ring positions are covered. If a
//! response covers less than was requested, the shard has split, and the rest of the arc is requested starting from the
//! same key.
//!
//! Invariant: a key is only returned once no shard can still have an earlier one.
//!
//! Invariant: a shard keeps no state between pages. The cursor is a key.

use std::{
    cmp::Ordering,
    collections::{BinaryHeap, VecDeque},
};

use bytes::Bytes;

use super::totals::{Grouping, Totals};
use crate::model::{
    error::{Error, ErrorKind},
    range::KeyRange,
    shard_map::{Arc, ShardMap},
    types::{Entry, Key},
};

/// Maximum number of entries in a page of scan results.
pub const PAGE_ENTRIES_MAX: usize = 1_000;
/// Maximum total size in bytes of the keys and values in a page of merged scan results, unless the page has only one
/// entry. A page from a single shard may exceed it by up to one entry, because that page includes the entry that
/// reaches the limit.
pub const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// Minimum number of entries, and minimum number of bytes, that a scan requests from each shard, however many shards
/// there are. A scan only requests fewer entries when it is close to the caller's limit on results.
const SHARE_MIN: (usize, usize) = (16, 4 * 1024);
/// Number of entries in the first page of a scan that may have many pages. This page is kept small to reduce latency,
/// because the caller gets no results until the whole page has arrived.
const FIRST_PAGE_ENTRIES: usize = 128;

/// Maximum total size in bytes of the large entries that a scan prefetches. An entry is large if it exceeds the number
/// of bytes that the scan requests from each shard.
const PREFETCH_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;

/// The parameters of a range scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// The range of keys to scan.
    pub range: KeyRange,
    /// Whether to return keys in descending order.
    pub reverse: bool,
    /// Whether to return only keys, without their values.
    pub keys_only: bool,
}

/// A request to one shard for the next page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRequest {
    /// The scan's parameters, with the key range narrowed to the keys that have yet to be fetched.
    pub scan: Scan,
    /// The range of hash ring positions to scan. The request is sent to the shard that owns the start of this range.
    pub arc: Arc,
    /// Maximum number of entries to return, from 1 to [`PAGE_ENTRIES_MAX`].
    pub count_max: usize,
    /// Soft limit on the page's size in bytes, from 1 to [`PAGE_BYTES_MAX`]. The entry that reaches the limit is the
    /// last one in the page.
    pub bytes_max: usize,
    /// If set, the page ends before any entry larger than this many bytes.
    pub entry_bytes_max: Option<usize>,
    /// If set, the shard returns totals for each group of keys instead of the entries, scanning in ascending key order.
    /// `bytes_max` then limits the bytes read, and the request's other limits are ignored. The client's in-memory store
    /// returns entries anyway.
    pub totals: Option<Grouping>,
}

/// One shard's response to a scan request. A page can be empty even if more entries follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The range of hash ring positions that the page covers. This is the requested range, or only its first part if
    /// the shard has split.
    pub arc: Arc,
    /// The entries found, in scan order.
    pub entries: Vec<Found>,
    /// The cursor for the next page, if more entries may follow. Use it as the key range's `from` bound in the next
    /// request, or as its `to` bound in a reverse scan.
    pub next: Option<Bytes>,
    /// The size in bytes of the next entry, if the page ended because that entry is too large.
    pub left_out: Option<usize>,
    /// The totals for each key prefix, if totals were requested instead of entries.
    pub groups: Vec<(Bytes, Totals)>,
}

/// A key and its entry, as returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The key that the scan found.
    pub key: Key,
    /// The key's value and revision. The value is empty in a keys-only scan.
    pub entry: Entry,
    /// The key's remaining time to live in milliseconds, rounded up, or `None` if it never expires.
    pub ttl_millis: Option<u64>,
}

impl Found {
    /// Returns the combined size of the key and value in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.entry.value.as_bytes().len()
    }
}

/// A state machine that scans all shards and merges their pages in key order. Until the scan [is done](Self::is_done),
/// the caller sends all [requests](Self::requests), passes each response to [`Self::handle_page`], and then collects
/// the [next page](Self::next_page). A failed request aborts the scan.
///
/// The merger buffers at most 3.5 pages in total, or 14 KiB per shard if that is more. Entries that are too large for a
/// shard's share of a page are buffered on top of that: the next one in key order, and up to 2 MiB of prefetched ones.
#[derive(Debug)]
pub struct ScanMerger {
    reverse: bool,
    keys_only: bool,
    /// Number of entries that the scan may still return before it reaches its limit.
    left: u64,
    /// Target number of entries for the next page, which is divided among the shards.
    page_entries: usize,
    prefetch_bytes: usize,
    /// The scan's cursor and buffered entries for each range of the hash ring, sorted by range.
    parts: Vec<Part>,
}

/// A scan's cursor and buffered entries for one arc of the hash ring.
#[derive(Debug)]
struct Part {
    arc: Arc,
    /// The key range that still has to be fetched, or `None` if the arc is exhausted.
    rest: Option<KeyRange>,
    found: VecDeque<Found>,
    bytes: usize,
    /// The size in bytes of the next entry to fetch, if the shard left it out of the last page because it was too
    /// large. 0 otherwise.
    left_out: usize,
}

impl ScanMerger {
    /// Creates a scan that returns at most `limit` entries. The shard map `map` is only used to divide the hash ring
    /// among the initial requests, so it may be stale.
    #[must_use]
    pub fn new(scan: Scan, limit: Option<u64>, map: &ShardMap) -> Self {
        let Scan { range, reverse, keys_only } = scan;
        let arcs = if range.is_empty() { Vec::new() } else { range.arcs(map) };
        let parts = arcs.into_iter().map(|arc| Part::new(arc, range.clone())).collect();
        let left = limit.unwrap_or(u64::MAX);
        let page_entries = if left > 2 * PAGE_ENTRIES_MAX as u64 { FIRST_PAGE_ENTRIES } else { PAGE_ENTRIES_MAX };
        Self { reverse, keys_only, left, page_entries, prefetch_bytes: PREFETCH_BYTES_MAX, parts }
    }

    /// Restricts the scan to keys whose hash ring position is in `arc`. Must be called before the first request.
    #[must_use]
    pub fn within(mut self, arc: Arc) -> Self {
        self.parts.retain_mut(|part| {
            part.arc = Arc { first: part.arc.first.max(arc.first), last: part.arc.last.min(arc.last) };
            part.arc.first <= part.arc.last
        });
        self
    }

    /// Sets the maximum number of bytes of large entries to prefetch. Values above the default of 2 MiB are capped.
    #[must_use]
    pub fn with_prefetch_bytes(self, bytes: usize) -> Self {
        Self { prefetch_bytes: bytes.min(PREFETCH_BYTES_MAX), ..self }
    }

    /// Makes the next [requests](Self::requests) ask for the entries of `pages` pages, so that a long scan of small
    /// entries needs fewer round trips. The limits on the bytes to request and to buffer don't change.
    pub fn read_ahead(&mut self, pages: usize) {
        self.page_entries = pages.saturating_mul(PAGE_ENTRIES_MAX);
    }

    /// Returns whether the scan has returned all of its entries.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.left == 0 || self.parts.iter().all(|part| part.rest.is_none() && part.found.is_empty())
    }

    /// Returns the requests that must be sent before the next page can be produced. Each request must go to the shard
    /// that owns the start of its hash range (`arc`).
    #[must_use]
    pub fn requests(&self) -> Vec<PageRequest> {
        let open = self.parts.iter().filter(|part| part.rest.is_some()).count().max(1);
        let left = usize::try_from(self.left).unwrap_or(usize::MAX).max(1);

        // Shards read everything that is requested, so keep requests small. Twice an even share of the limit, plus a
        // few entries, rarely needs a second round.
        let count_min = SHARE_MIN.0.min((left.saturating_mul(2) / open).saturating_add(4));
        let count = (self.page_entries.min(left) / open).max(count_min).min(left);
        let bytes = (PAGE_BYTES_MAX / open).max(SHARE_MIN.1);
        let count_max = (count + count / 4).min(PAGE_ENTRIES_MAX).min(left);
        let bytes_max = bytes + bytes / 4;

        // Skip parts that still have their share buffered, which bounds memory use. Parts whose next entry is larger
        // than a share are fetched a few at a time.
        let short = self.parts.iter().filter(|part| part.found.len() < count && part.bytes < bytes);
        let rests = short.filter_map(|part| Some((part, part.rest.as_ref()?)));
        let (large, usual): (Vec<_>, Vec<_>) = rests.partition(|(part, _)| part.left_out > bytes_max);
        let request = |(part, rest): (&Part, &KeyRange)| PageRequest {
            scan: Scan { range: rest.clone(), reverse: self.reverse, keys_only: self.keys_only },
            arc: part.arc,
            count_max,
            bytes_max: bytes_max.min(PAGE_BYTES_MAX),
            entry_bytes_max: Some(bytes_max.max(part.left_out)),
            totals: None,
        };
        usual
            .into_iter()
            .chain(self.select_large_to_fetch(large, bytes_max).into_iter().take(left))
            .map(request)
            .collect()
    }

    /// Chooses which oversized scan entries to fetch now. Each element of `large` is a hash range whose next entry was
    /// too large for a page. Returns as many of them as fit in the prefetch budget, in scan order. The first is
    /// returned regardless of the budget if the scan can't make progress without it.
    fn select_large_to_fetch<'a>(
        &self,
        mut large: Vec<(&'a Part, &'a KeyRange)>,
        share_bytes: usize,
    ) -> Vec<(&'a Part, &'a KeyRange)> {
        large.sort_by(|(_, a), (_, b)| if self.reverse { b.to.cmp(&a.to) } else { a.from.cmp(&b.from) });
        let Some((_, first)) = large.first() else { return large };

        // The scan can't make progress if the first large entry is the next key and everything before it has been
        // returned. In that case, fetch the entry even if it exceeds the budget.
        let complete = self.complete();
        let held = || self.parts.iter().flat_map(|part| &part.found);
        let is_next = if self.reverse {
            first.to.as_ref() == Some(&complete.from)
        } else {
            complete.to.as_ref() == Some(&first.from)
        };
        let is_needed = is_next && !held().any(|found| complete.contains(found.key.as_bytes()));

        // Prefetch the others only while they fit in the budget together with the large entries that are already
        // buffered.
        let mut bytes: usize = held().map(Found::bytes).filter(|bytes| *bytes > share_bytes).sum();
        let fitting = large.iter().take_while(|(part, _)| {
            bytes += part.left_out;
            bytes <= self.prefetch_bytes
        });
        large.truncate(fitting.count().max(usize::from(is_needed)));
        large
    }

    /// Processes a shard's response to one of the scan's requests.
    ///
    /// # Errors
    /// Returns `Internal` if the page is not a valid response to any request.
    pub fn handle_page(&mut self, page: Page) -> Result<(), Error> {
        let unexpected_answer = || Error::not_applied(ErrorKind::Internal, "a shard's page does not match the scan");
        let at =
            self.parts.binary_search_by_key(&page.arc.first, |part| part.arc.first).map_err(|_| unexpected_answer())?;
        let part = &mut self.parts[at];
        let reverse = self.reverse;
        let asked = part.rest.clone().filter(|_| part.arc.begins_with(page.arc)).ok_or_else(unexpected_answer)?;

        let rest = page.next.map(|next| match reverse {
            false => asked.clone().and(KeyRange { from: next, to: None }),
            true => asked.clone().and(KeyRange { from: Bytes::new(), to: Some(next) }),
        });

        // A page must either advance the scan or report a larger next entry than was known. Otherwise the same request
        // would repeat forever.
        let left_out = page.left_out.unwrap_or(0);
        if rest.as_ref() == Some(&asked) && left_out <= part.left_out {
            return Err(unexpected_answer());
        }

        part.left_out = left_out;
        self.page_entries = PAGE_ENTRIES_MAX;
        // Even an empty page may have more to follow, because deleted keys use up its budget.
        part.rest = rest.filter(|rest| !rest.is_empty());
        part.bytes += page.entries.iter().map(Found::bytes).sum::<usize>();
        part.found.extend(page.entries);

        // The shard has split, and its response only covers the first part of the arc. The rest must be requested
        // again.
        if let Some(other) = std::mem::replace(&mut part.arc, page.arc).behind(page.arc) {
            point!(ScanMetASplit);
            self.parts.insert(at + 1, Part::new(other, asked));
            debug_assert!(
                self.parts.is_sorted_by(|a, b| a.arc.last.next() == b.arc.first),
                "the parts cover each position once"
            );
        }
        Ok(())
    }

    /// Returns the key range that has been fully fetched, in which no shard can have any more keys.
    fn complete(&self) -> KeyRange {
        let reverse = self.reverse;
        let rests = self.parts.iter().filter_map(|part| part.rest.as_ref());
        rests.fold(KeyRange::default(), |complete, rest| match (reverse, &rest.to) {
            (false, _) => complete.and(KeyRange { from: Bytes::new(), to: Some(rest.from.clone()) }),
            (true, Some(to)) => complete.and(KeyRange { from: to.clone(), to: None }),
            (true, None) => KeyRange { from: Bytes::new(), to: Some(Bytes::new()) },
        })
    }

    /// Returns the next entries in scan order. The result can be empty even if the scan is not done.
    #[must_use]
    pub fn next_page(&mut self) -> Vec<Found> {
        let reverse = self.reverse;
        let complete = self.complete();

        // A key outside `complete` can't be returned yet, because a shard may still have an earlier one.
        let head_of = |at: usize, part: &mut Part| {
            part.found.front().filter(|found| complete.contains(found.key.as_bytes()))?;
            Some(Head { found: part.found.pop_front()?, at, reverse })
        };
        let mut heads: BinaryHeap<Head> =
            self.parts.iter_mut().enumerate().filter_map(|(at, part)| head_of(at, part)).collect();

        // Always take the first entry, whatever its size. Otherwise an entry above the limit would never be returned.
        let mut page = Vec::new();
        let mut bytes = 0;
        while page.len() < PAGE_ENTRIES_MAX
            && self.left > 0
            && heads.peek().is_some_and(|head| page.is_empty() || bytes + head.found.bytes() <= PAGE_BYTES_MAX)
            && let Some(Head { found, at, .. }) = heads.pop()
        {
            self.left = self.left.saturating_sub(1);
            self.parts[at].bytes -= found.bytes();
            bytes += found.bytes();
            page.push(found);
            heads.extend(head_of(at, &mut self.parts[at]));
        }

        // Return the unused heads to their parts, whose byte counts still include them.
        for head in heads {
            self.parts[head.at].found.push_front(head.found);
        }

        debug_assert!(
            self.parts.iter().all(|part| !part.found.is_empty() || part.bytes == 0),
            "a part counts the bytes that it holds"
        );
        page
    }
}

impl Part {
    fn new(arc: Arc, rest: KeyRange) -> Self {
        Self { arc, rest: Some(rest), found: VecDeque::new(), bytes: 0, left_out: 0 }
    }
}

/// An element of the scan's merge heap, which holds the first buffered entry of one hash range. Elements are ordered so
/// that the max-heap yields them in scan order.
#[derive(PartialEq, Eq)]
struct Head {
    found: Found,
    at: usize,
    reverse: bool,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let order = self.found.key.cmp(&other.found.key);
        if self.reverse { order } else { order.reverse() }
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        membership::bootstrap::tests::record,
        model::{
            range::successor,
            ring::position,
            types::{Revision, VALUE_BYTES_MAX, Value},
        },
    };

    /// Returns the page that a shard holding the entries `all` would return for `request`. `all` must be in scan order.
    fn page(all: &[Found], request: &PageRequest) -> Page {
        let is_asked = |key: &[u8]| request.scan.range.contains(key) && request.arc.contains(position(key));
        let mut page = Page { arc: request.arc, entries: Vec::new(), next: None, left_out: None, groups: Vec::new() };
        for found in all.iter().filter(|found| is_asked(found.key.as_bytes())) {
            let key = found.key.as_bytes();
            let is_large = Some(found.bytes()) > request.entry_bytes_max;
            page.left_out = is_large.then(|| found.bytes());
            page.entries.extend((!is_large).then(|| found.clone()));
            let bytes: usize = page.entries.iter().map(Found::bytes).sum();
            if is_large || page.entries.len() >= request.count_max || bytes >= request.bytes_max {
                page.next = Some(if is_large == request.scan.reverse { successor(key) } else { key.clone() });
                break;
            }
        }
        page
    }

    #[test]
    fn a_small_limit_asks_each_of_many_shards_for_few_entries() {
        for (shards, limit, count_max) in [
            (100, Some(3), 3),
            (100, Some(50), 6),
            (12, Some(50), 15),
            (100, Some(600), 20),
            (100, None, 20),
            (1, None, 160),
        ] {
            let requests = ScanMerger::new(Scan::default(), limit, &record(3, shards, 3).layout()).requests();
            let counts: Vec<_> = requests.iter().map(|request| request.count_max).collect();
            assert_eq!(counts, vec![count_max; shards as usize], "{shards} shards, limit {limit:?}");
        }
    }

    #[test]
    fn a_small_limit_is_reached_although_one_shard_has_all_first_keys() {
        let found = |key: String| {
            let entry = Entry { revision: Revision(1), value: Value::new(Bytes::new()).unwrap() };
            Found { key: Key::new(key).unwrap(), entry, ttl_millis: None }
        };
        let tagged = (0..60).map(|number| format!("a{{tag}}{number:02}"));
        let spread = (0..1_000).map(|number| format!("b{number:03}"));
        let all: Vec<_> = tagged.chain(spread).map(found).collect();

        let mut merger = ScanMerger::new(Scan::default(), Some(50), &record(3, 100, 3).layout());
        let mut entries = Vec::new();
        while !merger.is_done() {
            for request in merger.requests() {
                merger.handle_page(page(&all, &request)).unwrap();
            }
            entries.extend(merger.next_page());
        }
        assert_eq!(entries, all[..50]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn large_values_from_many_shards_are_merged_in_order_with_bounded_memory(
            sizes in proptest::collection::vec(proptest::sample::select(&[9, 30_000, 300_000, VALUE_BYTES_MAX][..]), 0..150),
            reverse: bool,
            ahead in 0..=PREFETCH_BYTES_MAX,
        ) {
            let zeros = Bytes::from(vec![0; VALUE_BYTES_MAX]);
            let found = |(number, bytes)| {
                let entry = Entry { revision: Revision(1), value: Value::new(zeros.slice(..bytes)).unwrap() };
                Found { key: Key::new(format!("{number:03}")).unwrap(), entry, ttl_millis: None }
            };
            let mut all: Vec<_> = sizes.into_iter().enumerate().map(found).collect();
            if reverse {
                all.reverse();
            }

            let scan = Scan { reverse, ..Scan::default() };
            let mut merger = ScanMerger::new(scan, None, &record(3, 40, 3).layout()).with_prefetch_bytes(ahead);
            let mut keys = Vec::new();
            while !merger.is_done() {
                let requests = merger.requests();
                requests.iter().for_each(|request| merger.handle_page(page(&all, request)).unwrap());
                let held: usize = merger.parts.iter().map(|part| part.bytes).sum();
                prop_assert!(held <= ahead + 4 * PAGE_BYTES_MAX, "{held} bytes");
                let entries = merger.next_page();
                prop_assert!(!entries.is_empty() || !requests.is_empty());
                keys.extend(entries.into_iter().map(|found| found.key));
            }

            prop_assert!(keys.iter().eq(all.iter().map(|found| &found.key)));
        }
    }
}
