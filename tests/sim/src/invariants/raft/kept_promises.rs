//! Persistent state (Raft figure 2): every promise that a replica has sent in a message survives every crash that the
//! disk survives.
//!
//! A replica that has sent a message of some term returns in that term or a later one. It votes once per term, whatever
//! happened in between. An entry that it has acknowledged is still there after a start, unless a leader of a later term
//! had overwritten it before.
//!
//! A replica that was removed from its node for good never comes back.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{LogIndex, ReplicaId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Fact, ReplicaLocation};

/// The promises of each replica.
#[derive(Debug, Default)]
pub struct KeptPromises {
    promises: BTreeMap<ReplicaLocation, PromisedState>,
    votes: BTreeMap<(ReplicaLocation, Term), ReplicaId>,
    removed: BTreeSet<ReplicaLocation>,
}

#[derive(Debug, Default)]
struct PromisedState {
    term: Term,
    /// The index up to which the replica has acknowledged its leader's log. An overwritten entry lowers it.
    accepted: LogIndex,
    /// The newest term among the entries that were handed to its disk.
    appended: Term,
}

impl KeptPromises {
    /// Checks a fact.
    ///
    /// # Errors
    /// If a promise is broken.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let what = match fact {
            Fact::Promised { place, term, vote, accepted } => self.promise(*place, *term, *vote, *accepted),
            Fact::Started { place, .. } if self.removed.contains(place) => {
                Some(format!("{place} comes back, though it was removed"))
            }
            Fact::NotFound { place } if self.promises.get(place).is_some_and(|said| said.term > Term(0)) => {
                Some(format!("{place} is gone, though it has sent promises"))
            }
            Fact::Removed { place } => {
                self.removed.insert(*place);
                None
            }
            Fact::Started { place, term, vote, boundary, entries, .. } => {
                let last_index = entries.last().map_or(boundary.0, |entry| entry.index);
                self.check_restart(*place, *term, *vote, last_index)
            }
            Fact::Installed { place, index, .. } => {
                self.lower_accepted(*place, *index);
                None
            }
            Fact::Appended { place, entry } => {
                // The entry is new or already there. If it replaces another one, all entries behind that are gone too.
                // The disk is certain to hold the new entry only when the next promise is sent.
                self.lower_accepted(*place, LogIndex(entry.index.0.saturating_sub(1)));
                let said = self.promises.entry(*place).or_default();
                said.appended = said.appended.max(entry.term);
                None
            }
            _ => None,
        };

        what.map_or(Ok(()), |what| Err(Violation { property: "kept promises", what, at }))
    }

    fn promise(
        &mut self,
        place: ReplicaLocation,
        term: Term,
        vote: Option<ReplicaId>,
        accepted: Option<LogIndex>,
    ) -> Option<String> {
        let said = self.promises.entry(place).or_default();
        if term < said.term {
            return Some(format!("{place} speaks in term {term} after it spoke in term {}", said.term));
        }
        said.term = term;
        // An answer to an earlier leader may be sent together with the effects of a later leader's overwriting. It was
        // true when it was made.
        if term >= said.appended {
            said.accepted = said.accepted.max(accepted.unwrap_or_default());
        }
        let vote = vote?;
        let first = *self.votes.entry((place, term)).or_insert(vote);
        (first != vote).then(|| format!("{place} voted for {vote} in term {term}, in which it voted for {first}"))
    }

    fn check_restart(
        &mut self,
        place: ReplicaLocation,
        term: Term,
        vote: Option<ReplicaId>,
        last: LogIndex,
    ) -> Option<String> {
        let said = self.promises.get(&place)?;
        if term < said.term {
            return Some(format!("{place} comes back in term {term}, having spoken in term {}", said.term));
        }
        if last < said.accepted {
            return Some(format!("{place} comes back with a log up to {last}, having said to hold {}", said.accepted));
        }
        let promised = *self.votes.get(&(place, term))?;
        (vote != Some(promised))
            .then(|| format!("{place} comes back in term {term} with the vote {vote:?}, having voted for {promised}"))
    }

    fn lower_accepted(&mut self, place: ReplicaLocation, index: LogIndex) {
        if let Some(said) = self.promises.get_mut(&place) {
            said.accepted = said.accepted.min(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{appended, judge, mark, place, started};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = KeptPromises::default();
        judge(facts, |at, fact| property.check(at, fact))
    }

    fn voted(term: u64, candidate: u64) -> Fact {
        Fact::Promised { place: place(1), term: Term(term), vote: Some(ReplicaId(candidate)), accepted: None }
    }

    fn accepted(term: u64, index: u64) -> Fact {
        Fact::Promised { place: place(1), term: Term(term), vote: None, accepted: Some(LogIndex(index)) }
    }

    #[test]
    fn promises_that_are_kept_are_good() {
        let facts = [
            voted(2, 2),
            started(1, 2, Some(2), 1, &[]),
            voted(2, 2),
            appended(1, 2, 2, 20),
            appended(1, 3, 2, 30),
            accepted(2, 3),
            // A leader of term 3 overwrites index 3; the crash comes before that is synced.
            appended(1, 3, 3, 31),
            // The answer to the leader of term 2 was on its way, and leaves with the one to the leader of term 3.
            accepted(2, 4),
            started(1, 2, Some(2), 1, &[mark(2, 2, 20)]),
            voted(4, 3),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn a_forgotten_vote_or_term_is_bad() {
        assert!(verdict(&[voted(2, 2), started(1, 2, None, 1, &[])]).is_err());
        assert!(verdict(&[voted(2, 2), started(1, 1, None, 1, &[])]).is_err());
        assert!(verdict(&[voted(2, 2), voted(2, 3)]).is_err());
        assert!(verdict(&[voted(2, 2), accepted(1, 1)]).is_err());
    }

    #[test]
    fn a_removed_replica_that_comes_back_is_bad() {
        let removed = Fact::Removed { place: place(1) };
        assert_eq!(verdict(&[voted(2, 2), removed.clone(), started(2, 2, None, 1, &[])]), Ok(()));
        assert!(verdict(&[removed, started(1, 2, None, 1, &[])]).is_err());
    }

    #[test]
    fn a_replica_that_is_gone_may_have_promised_nothing() {
        let gone = Fact::NotFound { place: place(1) };
        assert_eq!(verdict(&[started(1, 1, None, 1, &[]), gone.clone()]), Ok(()));
        assert_eq!(verdict(&[appended(1, 2, 2, 20), gone.clone()]), Ok(()));
        assert!(verdict(&[appended(1, 2, 2, 20), accepted(2, 2), gone.clone()]).is_err());
        assert!(verdict(&[voted(2, 2), gone]).is_err());
    }

    #[test]
    fn a_lost_entry_that_was_acknowledged_is_bad() {
        assert!(verdict(&[appended(1, 2, 2, 20), accepted(2, 2), started(1, 2, None, 1, &[])]).is_err());
    }
}
