//! Quiet watches: watch requests that have seen all of a replica's changes and are parked. A shard may have thousands,
//! so a commit or a tick only visits the requests that it wakes.
//!
//! The requests share a single revision and tick counter. A request's own position and age are updated from these when
//! it is removed.
//!
//! Invariant: the shared revision only advances past a change after the requests that watch the changed key have been
//! removed.

use std::collections::BTreeMap;

use super::{RangeRead, range_index::RangeIndex};
use crate::{
    model::{
        range::KeyRange,
        types::{Key, Revision, Time},
    },
    replica::requests::reads::Target,
};

/// A replica's watch requests that are up to date, and are parked until a watched key changes or their wait times out.
#[derive(Debug, Default)]
pub(super) struct QuietWatches {
    /// The parked requests, ordered by the tick at which their wait times out.
    requests: BTreeMap<Ticket, Box<RangeRead>>,
    index: RangeIndex<Ticket>,
    /// The revision that all parked watch requests have caught up to. None of them has undelivered changes at or before
    /// it.
    revision: Revision,
    ticks: u64,
    arrivals: u64,
    /// A lower bound on the deadlines of all parked requests.
    deadline_min: Time,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Ticket {
    due_tick: u64,
    arrival: u64,
}

impl QuietWatches {
    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the total number of requests that were ever inserted.
    pub(super) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// Parks a watch request that has no changes to receive up to [`Self::revision`].
    pub(super) fn insert(&mut self, range: RangeRead) {
        let due_tick = self.ticks + range.ticks_max.saturating_sub(range.ticks);
        let ticket = Ticket { due_tick, arrival: self.arrivals };
        self.arrivals += 1;

        self.deadline_min = self.deadline_min.min(range.read.deadline);
        self.index.insert(watched_keys(&range), ticket);
        self.requests.insert(ticket, Box::new(range));
    }

    /// Advances to `revision`, and removes and returns the requests that watch any of the `changed` keys. If `changed`
    /// is `None`, the keys are unknown and all requests are returned.
    pub(super) fn advance(&mut self, revision: Revision, changed: Option<Vec<Key>>) -> Vec<RangeRead> {
        let woken = match changed {
            Some(keys) => self.take_touched(keys),
            None => self.take_all(),
        };
        self.revision = revision;
        woken
    }

    fn take_touched(&mut self, mut keys: Vec<Key>) -> Vec<RangeRead> {
        keys.sort_unstable();
        let mut tickets = self.index.candidates(&keys);
        tickets.retain(|ticket| {
            let watched = watched_keys(&self.requests[ticket]);
            let first = keys.get(keys.partition_point(|key| *key.as_bytes() < watched.from));
            first.is_some_and(|key| watched.contains(key.as_bytes()))
        });

        tickets.sort_unstable_by_key(|ticket| ticket.arrival);
        self.take(tickets)
    }

    /// Advances by one tick, and removes and returns the requests whose wait has timed out.
    pub(super) fn tick(&mut self) -> Vec<RangeRead> {
        self.ticks += 1;
        let due = self.requests.keys().take_while(|ticket| ticket.due_tick <= self.ticks);
        self.take(due.copied().collect())
    }

    /// Removes and returns up to `count_max` of the first `arrivals` watch requests that were ever parked. Pass an
    /// earlier result of [`Self::arrivals`] to select the requests parked before then.
    pub(super) fn take_earlier(&mut self, arrivals: u64, count_max: usize) -> Vec<RangeRead> {
        let earlier = self.requests.keys().filter(|ticket| ticket.arrival < arrivals);
        self.take(earlier.take(count_max).copied().collect())
    }

    /// Removes and returns the requests that have waited for at least `ticks` ticks. This scans all requests.
    pub(super) fn take_aged(&mut self, ticks: u64) -> Vec<RangeRead> {
        let aged = self.requests.iter().filter(|(ticket, range)| self.waited_ticks(**ticket, range) >= ticks);
        self.take(aged.map(|(ticket, _)| *ticket).collect())
    }

    /// Removes and returns the parked watch requests whose deadline has passed. This only happens if the node misses
    /// ticks, because a request normally gets a response no later than halfway to its deadline.
    pub(super) fn take_overdue(&mut self, now: Time) -> Vec<RangeRead> {
        if now < self.deadline_min {
            return Vec::new();
        }

        let mut overdue = Vec::new();
        self.deadline_min = Time(u64::MAX);
        for (ticket, range) in &self.requests {
            if range.read.deadline <= now {
                overdue.push(*ticket);
            } else {
                self.deadline_min = self.deadline_min.min(range.read.deadline);
            }
        }
        self.take(overdue)
    }

    pub(super) fn take_all(&mut self) -> Vec<RangeRead> {
        self.take(self.requests.keys().copied().collect())
    }

    fn take(&mut self, tickets: Vec<Ticket>) -> Vec<RangeRead> {
        tickets.into_iter().map(|ticket| self.remove(ticket)).collect()
    }

    fn remove(&mut self, ticket: Ticket) -> RangeRead {
        let mut range = *self.requests.remove(&ticket).expect("each ticket has its request, and is taken once");
        self.index.remove(watched_keys(&range), ticket);

        range.ticks = self.waited_ticks(ticket, &range);
        if let Target::Changes(request) = &mut range.read.target {
            request.after = Some(self.revision);
        }
        range
    }

    fn waited_ticks(&self, ticket: Ticket, range: &RangeRead) -> u64 {
        self.ticks + range.ticks_max - ticket.due_tick
    }
}

fn watched_keys(range: &RangeRead) -> &KeyRange {
    let Target::Changes(request) = &range.read.target else { unreachable!("only a watch is quiet") };
    &request.range
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::types::{LogIndex, RequestId},
        replica::requests::{ranges::ConfirmationState, reads::Read},
        routing::watch::ChangesRequest,
        turn::io::Consistency,
    };

    /// Returns a watch request for all keys that waits up to `ticks_max` ticks, with a deadline of `2 * ticks_max`.
    fn watch(id: u64, ticks_max: u64) -> RangeRead {
        let range = KeyRange::default();
        let arc = range.arc();
        let request = ChangesRequest {
            range,
            arc,
            after: None,
            generation: None,
            unlisted: None,
            keys_only: false,
            catch_up: false,
            since: None,
        };
        let read = Read {
            request: RequestId(id),
            target: Target::Changes(Box::new(request)),
            consistency: Consistency::Stale,
            deadline: Time(2 * ticks_max),
            is_probe_sent: false,
            is_confirmed: false,
            misses: 0,
        };
        RangeRead {
            read,
            index: LogIndex(0),
            as_of: None,
            ticks: 0,
            ticks_max,
            confirmation: ConfirmationState::NotNeeded,
            was_parked: false,
        }
    }

    fn ids(ranges: Vec<RangeRead>) -> Vec<u64> {
        ranges.iter().map(|range| range.read.request.0).collect()
    }

    #[test]
    fn a_spuriously_woken_request_waits_only_for_its_remaining_time() {
        let mut quiet = QuietWatches::default();
        quiet.insert(watch(1, 3));
        quiet.insert(watch(2, 2));
        assert!(quiet.tick().is_empty());

        for range in quiet.advance(Revision(1), None) {
            quiet.insert(range);
        }
        assert_eq!(ids(quiet.tick()), [2]);
        assert_eq!(ids(quiet.tick()), [1]);
    }

    #[test]
    fn deadlines_expire_without_ticks() {
        let mut quiet = QuietWatches::default();
        quiet.insert(watch(1, 50));
        assert!(quiet.take_overdue(Time(1)).is_empty());

        quiet.insert(watch(2, 10));
        assert_eq!(ids(quiet.take_overdue(Time(20))), [2]);
        assert_eq!(ids(quiet.take_overdue(Time(100))), [1]);
    }
}
