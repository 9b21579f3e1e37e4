//! A summary of the changes evicted from a watch history: a few key spans, each with the revision of its last change.
//!
//! A watch whose position is older than the history can resume if no later evicted change could have affected its keys.
//!
//! Invariant: the summary may have false positives but never false negatives. It may cover keys that didn't change, but
//! never misses one that did.

use crate::model::{range::KeyRange, types::Revision};

/// Maximum number of key spans in the summary of evicted changes. At this limit, the closest neighbours are merged,
/// which halves the number of spans.
const SPANS_MAX: usize = 32;
/// Number of leading key bytes that the summary of evicted changes tracks. Keys that are equal in these bytes are
/// treated as the same key.
const HEAD_BYTES: usize = 64;

/// A fixed-length key prefix, padded with zeros. It preserves key order: a greater key never has a smaller prefix.
type Head = [u8; HEAD_BYTES];

#[derive(Debug, Default)]
pub(super) struct EvictedChanges {
    /// The revision up to which evicted changes weren't summarized. Any key may have changed at or before this
    /// revision.
    unknown_up_to: Revision,
    /// The spans of changed keys, sorted and non-overlapping.
    spans: Vec<Span>,
}

#[derive(Debug)]
struct Span {
    first: Head,
    last: Head,
    revision: Revision,
}

impl EvictedChanges {
    /// Creates an empty summary of evicted changes. Any key is assumed to have changed at or before revision
    /// `unknown_up_to`.
    pub(super) fn up_to(unknown_up_to: Revision) -> Self {
        Self { unknown_up_to, spans: Vec::new() }
    }

    /// Records an evicted change to `key` at revision `revision`. Calls must be in ascending revision order.
    pub(super) fn record(&mut self, key: &[u8], revision: Revision) {
        let head = head(key);
        let at = self.spans.partition_point(|span| span.last < head);
        match self.spans.get_mut(at).filter(|span| span.first <= head) {
            Some(span) => span.revision = revision,
            None => self.spans.insert(at, Span { first: head, last: head, revision }),
        }
        if self.spans.len() >= SPANS_MAX {
            self.merge_closest();
        }
    }

    /// Returns whether any key in `range` may have an evicted change later than revision `after`.
    pub(super) fn may_have(&self, range: &KeyRange, after: Revision) -> bool {
        // The prefix of the range's exclusive end may also belong to keys inside the range, unless it is the whole end
        // key.
        let is_behind = |first: &Head| {
            range.to.as_ref().is_some_and(|to| {
                let is_whole = to.len() <= HEAD_BYTES && to.last() != Some(&0);
                if is_whole { *first >= head(to) } else { *first > head(to) }
            })
        };
        let from = head(&range.from);
        after < self.unknown_up_to
            || self.spans.iter().any(|span| span.revision > after && span.last >= from && !is_behind(&span.first))
    }

    /// Halves the number of spans by merging the closest neighbours. Closeness is the length of the common prefix of
    /// one span's last key and the next span's first key.
    fn merge_closest(&mut self) {
        let common = |pair: &[Span]| pair[0].last.iter().zip(&pair[1].first).take_while(|(a, b)| a == b).count();
        let mut gaps: Vec<_> = self.spans.windows(2).map(common).zip(0..).collect();
        gaps.sort_unstable();
        let mut closed: Vec<usize> = gaps[gaps.len() / 2..].iter().map(|(_, at)| *at).collect();
        closed.sort_unstable();

        // Merge from the back, so that removals don't shift the positions still to be merged.
        for at in closed.into_iter().rev() {
            let next = self.spans.remove(at + 1);
            let span = &mut self.spans[at];
            span.last = next.last;
            span.revision = span.revision.max(next.revision);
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
            keys.iter().zip(1..).for_each(|(key, revision)| evicted.record(key, Revision(revision)));
            for range in [KeyRange::prefix(&from), KeyRange { from: from.clone().into(), to: Some(to.into()) }] {
                let has_changed = keys.iter().skip(after).any(|key| range.contains(key));
                prop_assert!(!has_changed || evicted.may_have(&range, Revision(after as u64)));
            }
            prop_assert!(evicted.spans.len() < SPANS_MAX);
        }
    }

    #[test]
    fn an_idle_prefix_is_not_merged_with_its_busy_neighbours() {
        let mut evicted = EvictedChanges::up_to(Revision(5));
        evicted.record(b"config/a", Revision(6));
        for revision in 7..10_000 {
            evicted.record(
                format!("{}/{revision}", ["cache", "orders"][revision as usize % 2]).as_bytes(),
                Revision(revision),
            );
        }
        let has = |prefix: &str, after| evicted.may_have(&KeyRange::prefix(prefix.as_bytes()), Revision(after));
        assert_eq!([has("config/", 6), has("config/", 5), has("x", 5), has("x", 4)], [false, true, false, true]);
    }
}
