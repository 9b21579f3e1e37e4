//! Bounded age (specific to kv): a stale read is no older than the age it reports, and no older than the client
//! requested. The reported age must not exceed the requested bound, measured on the responding node's clock. The state
//! that was read must include every write to the shard that was acknowledged longer ago than the reported age.
//!
//! The second condition is checked in simulated time: the simulator determines when the node's clock, with all its rate
//! changes and jumps, showed the time that the reported age refers to. A write counts as acknowledged when the leader
//! sends the response, because nobody can know about it earlier.

use std::collections::BTreeMap;

use kv_core::types::{Revision, ShardId};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::Fact;

/// Checks that stale reads respect their staleness bounds, using a record of when each write was acknowledged.
#[derive(Debug, Default)]
pub struct BoundedAge {
    /// For each shard, a `(time in microseconds, revision)` pair for every increase of its highest acknowledged
    /// revision. Sorted by both time and revision.
    acknowledged: BTreeMap<ShardId, Vec<(u64, Revision)>>,
}

impl BoundedAge {
    /// Processes one simulator event, and checks that reads meet their staleness guarantees.
    ///
    /// # Errors
    /// Fails if a read is more stale than the client allowed, or than the response claims.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let violation = |what| Err(Violation { property: "bounded age", what, at });
        match fact {
            Fact::AcknowledgedWrite { place, revision } => {
                let known = self.acknowledged.entry(place.shard).or_default();
                if known.last().is_none_or(|(_, last)| last < revision) {
                    known.push((at.micros, *revision));
                }
                Ok(())
            }
            Fact::AnsweredStaleRead { place, requested_age_micros_max: Some(asked), reported_age_micros, .. }
                if reported_age_micros.is_none_or(|reported| reported > *asked) =>
            {
                violation(format!("{place} was asked for at most {asked} us and answered with {reported_age_micros:?}"))
            }
            Fact::AnsweredStaleRead {
                place, at: read, current_at_micros: Some(since), reported_age_micros, ..
            } => {
                let known = self.acknowledged.get(&place.shard).map_or(&[][..], Vec::as_slice);
                let before = known.partition_point(|(micros, _)| micros < since);
                match known[..before].last() {
                    Some((micros, revision)) if read < revision => violation(format!(
                        "{place} answered from revision {read} with an age of {reported_age_micros:?} us, which reaches back to \
                         {since} us; revision {revision} was acknowledged at {micros} us"
                    )),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{check_facts, place};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = BoundedAge::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn wrote(revision: u64) -> Fact {
        Fact::AcknowledgedWrite { place: place(1), revision: Revision(revision) }
    }

    fn read(at: u64, asked: Option<u64>, reported: Option<u64>, since: Option<u64>) -> Fact {
        Fact::AnsweredStaleRead {
            place: place(2),
            at: Revision(at),
            requested_age_micros_max: asked,
            reported_age_micros: reported,
            current_at_micros: since,
        }
    }

    #[test]
    fn stale_reads_with_an_accurate_age_are_accepted() {
        // The facts are 1 ms apart.
        let facts = [
            wrote(5),
            wrote(7),
            wrote(6),
            read(5, Some(9_000), Some(3_000), Some(1_500)),
            read(7, Some(9_000), Some(2_000), Some(3_000)),
            read(0, None, None, None),
            read(0, None, Some(7_000), Some(900)),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn an_age_above_the_bound_or_a_missing_age_is_rejected() {
        assert!(verdict(&[read(0, Some(10), Some(11), Some(0))]).is_err());
        assert!(verdict(&[read(0, Some(10), None, None)]).is_err());
    }

    #[test]
    fn a_state_missing_an_earlier_acknowledged_write_is_rejected() {
        assert!(verdict(&[wrote(5), wrote(6), read(5, Some(100), Some(10), Some(2_500))]).is_err());
        assert!(verdict(&[wrote(5), wrote(6), wrote(4), read(5, None, Some(10), Some(3_500))]).is_err());
    }
}
