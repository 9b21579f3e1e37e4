//! `wait_durable` is truthful (specific to kv): if it reports a token as durable, the entry at the token's index was
//! applied with the token's term. If it reports a token as lost, that entry is never applied.
//!
//! There is also a check at the end of the run: each write that was acknowledged with a token must have taken effect if
//! and only if its token is durable, whether or not a client called `wait_durable`.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    command::CommandOutcome,
    types::{LogIndex, Sequence, SessionId, ShardId, Term, Token},
};
use kv_judge::{
    consistency::Violation,
    history::{Answer, Call, History, Moment, Name, Operation, Stamp},
};

use crate::invariants::facts::{AppliedCommand, Fact};

/// Checks the responses of `wait_durable` against the entries that were actually applied.
#[derive(Debug, Default)]
pub struct DurableTruth {
    terms: BTreeMap<(ShardId, LogIndex), Term>,
    highest: BTreeMap<ShardId, Term>,
    lost: BTreeSet<Token>,
    /// The shard, session and sequence number of each executed write. Executed puts are also recorded by their value,
    /// which is unique in the run, in `values`.
    stamps: BTreeSet<(ShardId, SessionId, Sequence)>,
    values: BTreeSet<Name>,
}

const PROPERTY: &str = "wait_durable";

impl DurableTruth {
    /// Processes one simulator event, and checks that the responses to `wait_durable` requests agree with the applied
    /// log entries.
    ///
    /// # Errors
    /// Fails if a response is wrong, or if an async write that was reported as lost is applied later.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let what = match fact {
            Fact::Applied { place, entry, commands, .. } => {
                if self.terms.insert((place.shard, entry.index), entry.term).is_none() {
                    commands.iter().for_each(|command| self.ran(place.shard, command));
                }
                let highest = self.highest.entry(place.shard).or_default();
                *highest = (*highest).max(entry.term);
                let token = Token { shard: place.shard, term: entry.term, index: entry.index };
                self.lost.contains(&token).then(|| format!("{token:?} is applied, but was called lost"))
            }
            Fact::AnsweredWaitDurable { place, token, durable: true } => {
                let applied = self.terms.get(&(token.shard, token.index)).copied();
                (applied != Some(token.term))
                    .then(|| format!("{place} calls {token:?} durable; applied there is {applied:?}"))
            }
            Fact::AnsweredWaitDurable { place, token, durable: false } => {
                self.lost.insert(*token);
                let replaced = match self.terms.get(&(token.shard, token.index)) {
                    Some(term) => *term != token.term,
                    None => self.highest.get(&token.shard).is_some_and(|highest| *highest > token.term),
                };
                (!replaced).then(|| format!("{place} calls {token:?} lost, and nothing was applied instead"))
            }
            _ => None,
        };
        what.map_or(Ok(()), |what| Err(Violation { property: PROPERTY, what, at }))
    }

    fn ran(&mut self, shard: ShardId, command: &AppliedCommand) {
        let (CommandOutcome::Written { .. }, Some(write)) = (&command.outcome, &command.write) else { return };
        self.stamps.extend(command.stamp.map(|(session, sequence)| (shard, session, sequence)));
        self.values.extend(write.value.clone());
    }

    /// Checks at the end of the run that each async write took effect if and only if its Raft log entry was committed.
    /// The entry is identified by the term and index in the write's acknowledgement.
    ///
    /// # Errors
    /// Fails if a write took effect although that entry was lost, or had no effect although that entry was committed.
    pub fn finish(&self, history: &History) -> Result<(), Violation> {
        for operation in history.operations() {
            let Some((at, Answer::Accepted { token })) = &operation.completed else { continue };
            // A delete without a session can't be identified among the applied writes.
            let Some(ran) = self.has_run(operation) else { continue };
            let durable = self.terms.get(&(token.shard, token.index)) == Some(&token.term);
            if ran != durable {
                let token_is = if durable { "durable" } else { "lost" };
                let effect = if ran { "took" } else { "had no" };
                let what = format!("its token is {token_is}, and it {effect} effect: {operation}");
                return Err(Violation { property: PROPERTY, what, at: *at });
            }
        }
        Ok(())
    }

    fn has_run(&self, operation: &Operation) -> Option<bool> {
        let Call::Write { value, .. } = &operation.call else { return None };
        let by_value = value.as_ref().map(|value| self.values.contains(value));
        by_value.or_else(|| {
            let Stamp { shard, session, sequence } = *operation.stamps.last()?;
            Some(self.stamps.contains(&(shard, session, sequence)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{applied, check_facts, place, put};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = DurableTruth::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn answered(term: u64, index: u64, durable: bool) -> Fact {
        let token = Token { shard: ShardId(1), term: Term(term), index: LogIndex(index) };
        Fact::AnsweredWaitDurable { place: place(1), token, durable }
    }

    fn verdict_at_the_end(facts: &[Fact], history: &str) -> Result<(), Violation> {
        let mut property = DurableTruth::default();
        check_facts(facts, |at, fact| property.check(at, fact))?;
        property.finish(&history.parse().unwrap())
    }

    const ACCEPTED: &str = "0 c1 1@1 put k a async 1/1/1 => 2@2 accepted 1/2/5\n";

    #[test]
    fn a_write_takes_effect_if_and_only_if_its_token_is_durable() {
        assert_eq!(verdict_at_the_end(&[put(5, 2, 5, "a")], ACCEPTED), Ok(()));
        assert_eq!(verdict_at_the_end(&[put(5, 3, 5, "b")], ACCEPTED), Ok(()), "lost");
        assert_eq!(verdict_at_the_end(&[], ACCEPTED), Ok(()), "nothing came after it");
        verdict_at_the_end(&[put(5, 3, 5, "b"), put(6, 3, 6, "a")], ACCEPTED).unwrap_err();
        verdict_at_the_end(&[put(5, 2, 5, "b")], ACCEPTED).unwrap_err();
    }

    #[test]
    fn correct_answers_are_accepted() {
        let facts = [
            applied(1, 2, 2, vec![]),
            answered(2, 2, true),
            applied(1, 3, 3, vec![]),
            answered(2, 3, false),
            // Index 9 isn't applied yet, but an entry of a later term is, so the write can no longer commit.
            answered(2, 9, false),
        ];
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn false_answers_are_rejected() {
        assert!(verdict(&[answered(2, 2, true)]).is_err());
        assert!(verdict(&[applied(1, 2, 3, vec![]), answered(2, 2, true)]).is_err());
        assert!(verdict(&[applied(1, 2, 2, vec![]), answered(2, 2, false)]).is_err());
        assert!(verdict(&[applied(1, 2, 2, vec![]), answered(2, 3, false)]).is_err());
        let later = [applied(1, 2, 3, vec![]), answered(2, 9, false), applied(2, 9, 2, vec![])];
        assert!(verdict(&later).is_err());
    }
}
