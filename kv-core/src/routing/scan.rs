//! Scans: pages of single shards, and their merge into one order.
//!
//! Keys are hashed, so every shard has a part of a range. A [`ScanMerger`] asks each for its share of a page and a quarter
//! more, and keeps the rest for the next page. It does no IO: kv-client, the server and the simulator drive it.
//!
//! An entry above a shard's share is left out of its page, which tells its key and its size. Such entries are fetched
//! in the order of their keys, a few at a time. So the memory of a scan does not grow with the shards times the size of
//! a value.
//!
//! Invariant: the arcs in the answers decide which positions are covered, never the map. If an answer covers less than
//! was asked for, the shard was split, and the rest of the arc is asked for from the same key on.
//!
//! Invariant: a key is given out only when no shard can have an earlier one left.
//!
//! Invariant: a shard keeps nothing between two pages. The cursor is a key.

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

/// Most entries of a page.
pub const PAGE_ENTRIES_MAX: usize = 1_000;
/// Most bytes of keys and values of a merged page with several entries. A shard's page ends with the entry that reaches
/// them.
pub const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// A shard is asked for at least so many entries and bytes, however many shards there are. Only a scan that may give
/// out few more entries asks for fewer.
const SHARE_MIN: (usize, usize) = (16, 4 * 1024);
/// Entries of the first page of a scan that may have many pages. Its first entry waits for all of them.
const FIRST_PAGE_ENTRIES: usize = 128;

/// Most bytes of entries above their shard's share that a scan fetches before it needs them.
const PREFETCH_BYTES_MAX: usize = 2 * PAGE_BYTES_MAX;

/// The arguments of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// The keys.
    pub range: KeyRange,
    /// Whether the highest key comes first.
    pub reverse: bool,
    /// Whether values are left out.
    pub keys_only: bool,
}

/// A request for the first keys of a range in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageRequest {
    /// The part of the scan that is left.
    pub scan: Scan,
    /// Only keys at these positions. The request goes to the shard that holds the first.
    pub arc: Arc,
    /// Most entries: 1 to [`PAGE_ENTRIES_MAX`].
    pub count_max: usize,
    /// The page ends with the entry that reaches so many bytes: 1 to [`PAGE_BYTES_MAX`].
    pub bytes_max: usize,
    /// The page ends before an entry of more bytes. An older node gives that entry all the same.
    pub entry_bytes_max: Option<usize>,
    /// Asks for totals instead of entries, in ascending order. Of the limits only `bytes_max` applies, to the bytes that are
    /// read. An older node gives entries all the same.
    pub totals: Option<Grouping>,
}

/// The first keys of a range in one shard. It may have no entries although more follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The positions that it covers: the beginning of the arc that was asked for.
    pub arc: Arc,
    /// The entries, in the order of the scan.
    pub entries: Vec<Found>,
    /// If more may follow: the next `from` of the range, or its next `to` in reverse.
    pub next: Option<Bytes>,
    /// The bytes of the next entry, if the page ends because that is too long.
    pub left_out: Option<usize>,
    /// Instead of entries, if they were asked for: the totals of each prefix.
    pub groups: Vec<(Bytes, Totals)>,
}

/// An entry that a scan has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The key.
    pub key: Key,
    /// The entry. Its value is empty if only keys were asked for.
    pub entry: Entry,
    /// Milliseconds until the key is due, rounded up; `None` if it lives for ever.
    pub ttl_millis: Option<u64>,
}

impl Found {
    /// Bytes of its key and its value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.entry.value.as_bytes().len()
    }
}

/// A scan over all shards. Until it [is done](Self::is_done), the caller sends all [requests](Self::requests), gives
/// each answer to [`Self::take`], and gets the [next page](Self::next_page). A request that fails ends the scan.
///
/// It holds at most 3.5 pages or 14 KiB for each shard, plus the long entries: the next one, and 2 MiB that are fetched
/// ahead.
#[derive(Debug)]
pub struct ScanMerger {
    reverse: bool,
    keys_only: bool,
    /// Entries that may still be given out.
    left: u64,
    /// Entries that the shards are asked for together.
    page_entries: usize,
    prefetch_bytes: usize,
    /// Ascending by arc.
    parts: Vec<Part>,
}

/// The keys of one arc.
#[derive(Debug)]
struct Part {
    arc: Arc,
    /// The keys that were not asked for yet.
    rest: Option<KeyRange>,
    found: VecDeque<Found>,
    bytes: usize,
    /// The bytes of the first entry of `rest`, if a page has left it out; else 0.
    left_out: usize,
}

impl ScanMerger {
    /// A scan of at most `limit` entries. The map only says into which arcs the first requests are cut.
    #[must_use]
    pub fn new(scan: Scan, limit: Option<u64>, map: &ShardMap) -> Self {
        let Scan { range, reverse, keys_only } = scan;
        let arcs = if range.is_empty() { Vec::new() } else { range.arcs(map) };
        let parts = arcs.into_iter().map(|arc| Part::new(arc, range.clone())).collect();
        let left = limit.unwrap_or(u64::MAX);
        let page_entries = if left > 2 * PAGE_ENTRIES_MAX as u64 { FIRST_PAGE_ENTRIES } else { PAGE_ENTRIES_MAX };
        Self { reverse, keys_only, left, page_entries, prefetch_bytes: PREFETCH_BYTES_MAX, parts }
    }

    /// Reads only the keys at these positions. It must come before the first request.
    #[must_use]
    pub fn within(mut self, arc: Arc) -> Self {
        self.parts.retain_mut(|part| {
            part.arc = Arc { first: part.arc.first.max(arc.first), last: part.arc.last.min(arc.last) };
            part.arc.first <= part.arc.last
        });
        self
    }

    /// Fetches at most so many bytes of long entries before it needs them.
    #[must_use]
    pub fn with_prefetch_bytes(self, bytes: usize) -> Self {
        Self { prefetch_bytes: bytes.min(PREFETCH_BYTES_MAX), ..self }
    }

    /// Whether all entries were given out.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.left == 0 || self.parts.iter().all(|part| part.rest.is_none() && part.found.is_empty())
    }

    /// The requests to send before the next page, each to the shard that holds the first position of its arc.
    #[must_use]
    pub fn requests(&self) -> Vec<PageRequest> {
        let open = self.parts.iter().filter(|part| part.rest.is_some()).count().max(1);
        let left = usize::try_from(self.left).unwrap_or(usize::MAX).max(1);

        // Shards read what they are asked for. Twice an even share of the limit and a few more seldom need a second round.
        let count_min = SHARE_MIN.0.min((left.saturating_mul(2) / open).saturating_add(4));
        let count = (self.page_entries.min(left) / open).max(count_min).min(left);
        let bytes = (PAGE_BYTES_MAX / open).max(SHARE_MIN.1);
        let count_max = (count + count / 4).min(PAGE_ENTRIES_MAX).min(left);
        let bytes_max = bytes + bytes / 4;

        // A part that still holds its share is not asked, which bounds the memory. Parts whose next entry exceeds a
        // share must wait for their turn.
        let short = self.parts.iter().filter(|part| part.found.len() < count && part.bytes < bytes);
        let rests = short.filter_map(|part| Some((part, part.rest.as_ref()?)));
        let (long, usual): (Vec<_>, Vec<_>) = rests.partition(|(part, _)| part.left_out > bytes_max);
        let request = |(part, rest): (&Part, &KeyRange)| PageRequest {
            scan: Scan { range: rest.clone(), reverse: self.reverse, keys_only: self.keys_only },
            arc: part.arc,
            count_max,
            bytes_max: bytes_max.min(PAGE_BYTES_MAX),
            entry_bytes_max: Some(bytes_max.max(part.left_out)),
            totals: None,
        };
        usual.into_iter().chain(self.due(long, bytes_max).into_iter().take(left)).map(request).collect()
    }

    /// Those of the parts with a long next entry that are asked now: the first ones in the order of the scan.
    fn due<'a>(&self, mut long: Vec<(&'a Part, &'a KeyRange)>, share_bytes: usize) -> Vec<(&'a Part, &'a KeyRange)> {
        long.sort_by(|(_, a), (_, b)| if self.reverse { b.to.cmp(&a.to) } else { a.from.cmp(&b.from) });
        let Some((_, first)) = long.first() else { return long };

        // The scan is stuck if the first long entry is the next key, and nothing before it is left to give out. Then
        // that entry is fetched even if it exceeds the budget.
        let complete = self.complete();
        let held = || self.parts.iter().flat_map(|part| &part.found);
        let is_next = if self.reverse {
            first.to.as_ref() == Some(&complete.from)
        } else {
            complete.to.as_ref() == Some(&first.from)
        };
        let is_needed = is_next && !held().any(|found| complete.contains(found.key.as_bytes()));

        // All others are fetched ahead only while they fit beside the long entries that the scan already holds.
        let mut bytes: usize = held().map(Found::bytes).filter(|bytes| *bytes > share_bytes).sum();
        let fitting = long.iter().take_while(|(part, _)| {
            bytes += part.left_out;
            bytes <= self.prefetch_bytes
        });
        long.truncate(fitting.count().max(usize::from(is_needed)));
        long
    }

    /// Takes the answer to one of the requests.
    ///
    /// # Errors
    /// `Internal` if the page can't be the answer to any.
    pub fn take(&mut self, page: Page) -> Result<(), Error> {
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

        // A page must advance the scan, or report a longer next entry than was known. Otherwise the same request would
        // repeat for ever.
        let left_out = page.left_out.unwrap_or(0);
        if rest.as_ref() == Some(&asked) && left_out <= part.left_out {
            return Err(unexpected_answer());
        }

        part.left_out = left_out;
        self.page_entries = PAGE_ENTRIES_MAX;
        // A page without entries may still have a rest: deleted keys use up its budget.
        part.rest = rest.filter(|rest| !rest.is_empty());
        part.bytes += page.entries.iter().map(Found::bytes).sum::<usize>();
        part.found.extend(page.entries);

        // The shard has split, and answered for the first part of the arc only. The rest must be asked again.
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

    /// The keys among which no shard can have one left.
    fn complete(&self) -> KeyRange {
        let reverse = self.reverse;
        let rests = self.parts.iter().filter_map(|part| part.rest.as_ref());
        rests.fold(KeyRange::default(), |complete, rest| match (reverse, &rest.to) {
            (false, _) => complete.and(KeyRange { from: Bytes::new(), to: Some(rest.from.clone()) }),
            (true, Some(to)) => complete.and(KeyRange { from: to.clone(), to: None }),
            (true, None) => KeyRange { from: Bytes::new(), to: Some(Bytes::new()) },
        })
    }

    /// The next entries. There may be none although the scan is not done.
    #[must_use]
    pub fn next_page(&mut self) -> Vec<Found> {
        let reverse = self.reverse;
        let complete = self.complete();

        // A key outside `complete` must wait, because a shard may still have an earlier one.
        let head_of = |at: usize, part: &mut Part| {
            part.found.front().filter(|found| complete.contains(found.key.as_bytes()))?;
            Some(Head { found: part.found.pop_front()?, at, reverse })
        };
        let mut heads: BinaryHeap<Head> =
            self.parts.iter_mut().enumerate().filter_map(|(at, part)| head_of(at, part)).collect();

        // The first entry is taken whatever its size, or an entry above the bound would never be given out.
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

        // Heads that the page did not take go back to their parts, which still count their bytes.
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

/// The first entry of a part. The greatest head is the one that a scan gives first.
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

    /// The page that a shard makes of these entries, which are in the order of the scan.
    fn page(all: &[Found], request: &PageRequest) -> Page {
        let is_asked = |key: &[u8]| request.scan.range.contains(key) && request.arc.contains(position(key));
        let mut page = Page { arc: request.arc, entries: Vec::new(), next: None, left_out: None, groups: Vec::new() };
        for found in all.iter().filter(|found| is_asked(found.key.as_bytes())) {
            let key = found.key.as_bytes();
            let is_long = Some(found.bytes()) > request.entry_bytes_max;
            page.left_out = is_long.then(|| found.bytes());
            page.entries.extend((!is_long).then(|| found.clone()));
            let bytes: usize = page.entries.iter().map(Found::bytes).sum();
            if is_long || page.entries.len() >= request.count_max || bytes >= request.bytes_max {
                page.next = Some(if is_long == request.scan.reverse { successor(key) } else { key.clone() });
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

        let mut merge = ScanMerger::new(Scan::default(), Some(50), &record(3, 100, 3).layout());
        let mut entries = Vec::new();
        while !merge.is_done() {
            for request in merge.requests() {
                merge.take(page(&all, &request)).unwrap();
            }
            entries.extend(merge.next_page());
        }
        assert_eq!(entries, all[..50]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn long_values_in_many_shards_come_in_order_and_in_little_memory(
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
            let mut merge = ScanMerger::new(scan, None, &record(3, 40, 3).layout()).with_prefetch_bytes(ahead);
            let mut keys = Vec::new();
            while !merge.is_done() {
                let requests = merge.requests();
                requests.iter().for_each(|request| merge.take(page(&all, request)).unwrap());
                let held: usize = merge.parts.iter().map(|part| part.bytes).sum();
                prop_assert!(held <= ahead + 4 * PAGE_BYTES_MAX, "{held} bytes");
                let entries = merge.next_page();
                prop_assert!(!entries.is_empty() || !requests.is_empty());
                keys.extend(entries.into_iter().map(|found| found.key));
            }

            prop_assert!(keys.iter().eq(all.iter().map(|found| &found.key)));
        }
    }
}
