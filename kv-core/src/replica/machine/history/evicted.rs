//! A summary of the changes that a history has forgotten: a few spans of keys, each with the place of its last change.
//!
//! A watch whose place is older than the history can go on if no forgotten change behind it can have been one of its
//! keys.
//!
//! Invariant: the summary errs only to one side. It may name keys that have not changed, and never misses one that has.

use crate::model::{range::KeyRange, types::Revision};

/// Most spans. At this number the half of them that lie closest to a neighbour are joined with it.
const SPANS_MAX: usize = 32;
/// Keys that begin with the same so many bytes count as one.
const HEAD_BYTES: usize = 64;

/// The beginning of a key, filled up with zeros. A higher key never has a lower head.
type Head = [u8; HEAD_BYTES];

#[derive(Debug, Default)]
pub(super) struct EvictedChanges {
    /// Up to this revision any key may have changed.
    unknown_up_to: Revision,
    /// Ascending and disjoint.
    spans: Vec<Span>,
}

#[derive(Debug)]
struct Span {
    first: Head,
    last: Head,
    place: Revision,
}

impl EvictedChanges {
    /// A summary that knows nothing of the changes up to a revision.
    pub(super) fn up_to(unknown_up_to: Revision) -> Self {
        Self { unknown_up_to, spans: Vec::new() }
    }

    /// Notes a change. Places ascend.
    pub(super) fn record(&mut self, key: &[u8], place: Revision) {
        let head = head(key);
        let at = self.spans.partition_point(|span| span.last < head);
        match self.spans.get_mut(at).filter(|span| span.first <= head) {
            Some(span) => span.place = place,
            None => self.spans.insert(at, Span { first: head, last: head, place }),
        }
        if self.spans.len() >= SPANS_MAX {
            self.merge_closest();
        }
    }

    /// Whether a key of the range may have a forgotten change above a revision.
    pub(super) fn may_have(&self, range: &KeyRange, after: Revision) -> bool {
        // A head may be shared with keys below the range's end, unless it is that end itself.
        let is_behind = |first: &Head| {
            range.to.as_ref().is_some_and(|to| {
                let is_whole = to.len() <= HEAD_BYTES && to.last() != Some(&0);
                if is_whole { *first >= head(to) } else { *first > head(to) }
            })
        };
        let from = head(&range.from);
        after < self.unknown_up_to
            || self.spans.iter().any(|span| span.place > after && span.last >= from && !is_behind(&span.first))
    }

    /// Two spans are the closer, the more bytes their ends begin with in common.
    fn merge_closest(&mut self) {
        let common = |pair: &[Span]| pair[0].last.iter().zip(&pair[1].first).take_while(|(a, b)| a == b).count();
        let mut gaps: Vec<_> = self.spans.windows(2).map(common).zip(0..).collect();
        gaps.sort_unstable();
        let mut closed: Vec<usize> = gaps[gaps.len() / 2..].iter().map(|(_, at)| *at).collect();
        closed.sort_unstable();

        // From the back, so that a removal does not shift the positions that are still to be joined.
        for at in closed.into_iter().rev() {
            let next = self.spans.remove(at + 1);
            let span = &mut self.spans[at];
            span.last = next.last;
            span.place = span.place.max(next.place);
        }
    }
}

fn head(key: &[u8]) -> Head {
    let mut head = [0; HEAD_BYTES];
    let bytes = key.len().min(HEAD_BYTES);
    head[..bytes].copy_from_slice(&key[..bytes]);
    head
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let tail = proptest::collection::vec(proptest::sample::select(&[0, 1, b'a', 255][..]), 0..5);
        (proptest::sample::select(&[0, HEAD_BYTES - 2][..]), tail)
            .prop_map(|(long, tail)| [vec![b'a'; long], tail].concat())
    }

    proptest! {
        #[test]
        fn no_change_is_missed(keys in proptest::collection::vec(key(), 0..120), from in key(), to in key(), after in 0..120_usize) {
            let mut evicted = EvictedChanges::default();
            keys.iter().zip(1..).for_each(|(key, place)| evicted.record(key, Revision(place)));
            for range in [KeyRange::prefix(&from), KeyRange { from: from.clone().into(), to: Some(to.into()) }] {
                let has_changed = keys.iter().skip(after).any(|key| range.contains(key));
                prop_assert!(!has_changed || evicted.may_have(&range, Revision(after as u64)));
            }
            prop_assert!(evicted.spans.len() < SPANS_MAX);
        }
    }

    #[test]
    fn a_quiet_prefix_stays_apart_from_its_busy_neighbours() {
        let mut evicted = EvictedChanges::up_to(Revision(5));
        evicted.record(b"config/a", Revision(6));
        for place in 7..10_000 {
            evicted.record(format!("{}/{place}", ["cache", "orders"][place as usize % 2]).as_bytes(), Revision(place));
        }
        let has = |prefix: &str, after| evicted.may_have(&KeyRange::prefix(prefix.as_bytes()), Revision(after));
        assert_eq!([has("config/", 6), has("config/", 5), has("x", 5), has("x", 4)], [false, true, false, true]);
    }
}
