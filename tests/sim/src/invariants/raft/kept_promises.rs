//! Persistent state (Raft figure 2): every term, vote and acknowledgement that a replica sent in a message survives any
//! crash that its disk survives.
//!
//! A replica that sent a message in some term restarts in that term or a later one. It votes at most once per term,
//! even across restarts. An entry that it acknowledged is still present after a restart, unless a leader from a later
//! term overwrote it first.
//!
//! A replica that was permanently removed from its node never comes back.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::types::{LogIndex, ReplicaId, Term};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Fact, ReplicaLocation};

/// Checks that the terms, votes and acknowledgements that each replica sent survive its restarts.
#[derive(Debug, Default)]
pub struct KeptPromises {
    promises: BTreeMap<ReplicaLocation, PromisedState>,
    votes: BTreeMap<(ReplicaLocation, Term), ReplicaId>,
    removed: BTreeSet<ReplicaLocation>,
}

#[derive(Debug, Default)]
struct PromisedState {
    term: Term,
    /// The highest log index that the replica acknowledged to a leader. Lowered when an acknowledged entry is
    /// overwritten.
    accepted: LogIndex,
    /// The highest term of any entry that the replica submitted to its disk.
    appended: Term,
}

impl KeptPromises {
    /// Checks a fact against the terms, votes and acknowledgements that the replica sent earlier.
    ///
    /// # Errors
    /// Fails if the replica lost or contradicted any of them, or came back after it was removed.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let what = match fact {
            Fact::Promised { place, term, vote, accepted } => self.promise(*place, *term, *vote, *accepted),
            Fact::Started { place, .. } if self.removed.contains(place) => {
                Some(format!("{place} comes back, though it was removed"))
            }
            Fact::NotFound { place }
                if self.promises.get(place).is_some_and(|promised_state| promised_state.term > Term(0)) =>
            {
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
                // The entry is either new or already present. If it replaces another entry, all later entries are gone
                // too. The new entry is only guaranteed to be on disk once the next acknowledgement is sent.
                self.lower_accepted(*place, LogIndex(entry.index.0.saturating_sub(1)));
                let promised_state = self.promises.entry(*place).or_default();
                promised_state.appended = promised_state.appended.max(entry.term);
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
        let promised_state = self.promises.entry(place).or_default();
        if term < promised_state.term {
            return Some(format!("{place} speaks in term {term} after it spoke in term {}", promised_state.term));
        }
        promised_state.term = term;
        // A response to an earlier leader can be sent after a later leader overwrote those entries. It was correct when
        // it was created.
        if term >= promised_state.appended {
            promised_state.accepted = promised_state.accepted.max(accepted.unwrap_or_default());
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
        let promised_state = self.promises.get(&place)?;
        if term < promised_state.term {
            return Some(format!("{place} comes back in term {term}, having spoken in term {}", promised_state.term));
        }
        if last < promised_state.accepted {
            return Some(format!(
                "{place} comes back with a log up to {last}, having said to hold {}",
                promised_state.accepted
            ));
        }
        let promised = *self.votes.get(&(place, term))?;
        (vote != Some(promised))
            .then(|| format!("{place} comes back in term {term} with the vote {vote:?}, having voted for {promised}"))
    }

    fn lower_accepted(&mut self, place: ReplicaLocation, index: LogIndex) {
        if let Some(promised_state) = self.promises.get_mut(&place) {
            promised_state.accepted = promised_state.accepted.min(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{appended, check_facts, fingerprint, place, started};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = KeptPromises::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn voted(term: u64, candidate: u64) -> Fact {
        Fact::Promised { place: place(1), term: Term(term), vote: Some(ReplicaId(candidate)), accepted: None }
    }

    fn accepted(term: u64, index: u64) -> Fact {
        Fact::Promised { place: place(1), term: Term(term), vote: None, accepted: Some(LogIndex(index)) }
    }

    #[test]
    fn kept_promises_are_accepted() {
        let facts = [
            voted(2, 2),
            started(1, 2, Some(2), 1, &[]),
            voted(2, 2),
            appended(1, 2, 2, 20),
            appended(1, 3, 2, 30),
            accepted(2, 3),
            // The leader of term 3 overwrites index 3, and the replica crashes before that is synced.
            appended(1, 3, 3, 31),
            // The response to the leader of term 2 was still queued, and is sent together with the response to the
            // leader of term 3.
            accepted(2, 4),
            started(1, 2, Some(2), 1, &[fingerprint(2, 2, 20)]),
            voted(4, 3),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn a_lost_vote_or_term_is_rejected() {
        assert!(verdict(&[voted(2, 2), started(1, 2, None, 1, &[])]).is_err());
        assert!(verdict(&[voted(2, 2), started(1, 1, None, 1, &[])]).is_err());
        assert!(verdict(&[voted(2, 2), voted(2, 3)]).is_err());
        assert!(verdict(&[voted(2, 2), accepted(1, 1)]).is_err());
    }

    #[test]
    fn a_removed_replica_that_reappears_is_rejected() {
        let removed = Fact::Removed { place: place(1) };
        assert_eq!(verdict(&[voted(2, 2), removed.clone(), started(2, 2, None, 1, &[])]), Ok(()));
        assert!(verdict(&[removed, started(1, 2, None, 1, &[])]).is_err());
    }

    #[test]
    fn a_replica_may_vanish_only_if_it_promised_nothing() {
        let gone = Fact::NotFound { place: place(1) };
        assert_eq!(verdict(&[started(1, 1, None, 1, &[]), gone.clone()]), Ok(()));
        assert_eq!(verdict(&[appended(1, 2, 2, 20), gone.clone()]), Ok(()));
        assert!(verdict(&[appended(1, 2, 2, 20), accepted(2, 2), gone.clone()]).is_err());
        assert!(verdict(&[voted(2, 2), gone]).is_err());
    }

    #[test]
    fn losing_an_acknowledged_entry_is_rejected() {
        assert!(verdict(&[appended(1, 2, 2, 20), accepted(2, 2), started(1, 2, None, 1, &[])]).is_err());
    }
}
