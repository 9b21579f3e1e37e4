//! Checks which async writes were lost, and whether `wait_durable` reported that correctly.
//!
//! A write's token identifies a position in the Raft log of the leader that acknowledged it. If a different entry is
//! committed at that position, the same is true for all later positions of that leader's term. So the writes that a
//! leader acknowledged are lost from some index onwards, and none before it. The number of acknowledged but uncommitted
//! writes is bounded. Conversely, if a position is durable, so are all earlier positions of that leader.
//! [`known_durable_writes`] returns the writes that are known to be durable for this reason, for use in the
//! linearizability search.
//!
//! Across terms, a shard has a single log, so each index is committed only once and terms never decrease as the index
//! increases.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
};

use kv_core::types::{LogIndex, ShardId, Term, Token};

use super::{Status, formatting::counted};
use crate::history::{Answer, Call, Durability, Name, Operation, Previous, index::token_of, run::Settings};

/// What the history reveals about the writes that a shard's leader acknowledged in one term.
#[derive(Default)]
struct TermFacts {
    /// The lowest log index at which an async write is known to be lost, with the history index of the operation that
    /// reported the loss.
    first_lost: Option<(LogIndex, usize)>,
    /// The log indexes that are known to be durable, each with the history index of the operation that proved it
    /// durable.
    kept: Vec<(LogIndex, usize)>,
    /// The log indexes of the async writes that the leader acknowledged, each with the write's index in the history.
    /// The list is not kept sorted.
    accepted: Vec<(LogIndex, usize)>,
}

/// Checks that only a bounded suffix of each leader's async writes was lost, and that the responses of `wait_durable`
/// are consistent. Returns the two results in that order.
#[must_use]
pub fn judge(operations: &[Operation], settings: &Settings) -> (Status, Status) {
    let (reported, contradiction) = durability_answers(operations);
    let durability_status = contradiction.map(|(by, op_index)| {
        let why = "wait_durable called one write durable and lost".into();
        Status::violated(why, &[&operations[by], &operations[op_index]], operations.len())
    });
    let answers =
        operations.iter().filter(|operation| matches!(operation.answer(), Some(Answer::Durability(_)))).count();
    let terms = facts_by_term(operations, &reported);
    let lost_and_kept = || {
        operations.iter().find_map(|operation| {
            let (Durability::Lost, by) = *reported.get(&token_of(operation)?)? else { return None };
            let why = "the write was acknowledged as committed, and wait_durable called it lost".into();
            let is_kept = matches!(operation.answer(), Some(Answer::Written { .. }));
            is_kept.then(|| Status::violated(why, &[operation, &operations[by]], operations.len()))
        })
    };
    let durability_status = durability_status.or_else(lost_and_kept).unwrap_or(match answers {
        0 => Status::NotApplicable("wait_durable was not called"),
        _ => Status::Held(counted(answers, "answer")),
    });
    (check_lost_suffix(operations, terms, settings), durability_status)
}

/// A summary of a history's `wait_durable` responses, in two parts:
///
/// 1. For each write token, the first definite result (durable or lost) and the history index of the call that returned
///    it.
/// 2. The history indexes of two calls that returned contradictory results for the same token, if there are any.
type DurabilityAnswers = (HashMap<Token, (Durability, usize)>, Option<(usize, usize)>);

fn durability_answers(operations: &[Operation]) -> DurabilityAnswers {
    let mut reported: HashMap<Token, (Durability, usize)> = HashMap::new();
    let mut contradiction = None;
    for (op_index, operation) in operations.iter().enumerate() {
        let (Call::WaitDurable { token }, Some(Answer::Durability(durability))) = (&operation.call, operation.answer())
        else {
            continue;
        };
        if *durability == Durability::Unknown {
            continue;
        }
        let (first, by) = *reported.entry(*token).or_insert((*durability, op_index));
        if first != *durability {
            contradiction.get_or_insert((by, op_index));
        }
    }
    (reported, contradiction)
}

fn facts_by_term(
    operations: &[Operation],
    reported: &HashMap<Token, (Durability, usize)>,
) -> BTreeMap<(ShardId, Term), TermFacts> {
    let mut terms: BTreeMap<(ShardId, Term), TermFacts> = BTreeMap::new();
    let mut by_value: HashMap<&Name, Token> = HashMap::new();

    for (op_index, operation) in operations.iter().enumerate() {
        let Some(token) = token_of(operation) else { continue };
        let term_facts = terms.entry((token.shard, token.term)).or_default();
        if let Some(Answer::Accepted { .. }) = operation.answer() {
            term_facts.accepted.push((token.index, op_index));
            if let Call::Write { value: Some(value), .. } = &operation.call {
                by_value.insert(value, token);
            }
        } else {
            term_facts.kept.push((token.index, op_index));
        }
    }

    for (token, (durability, op_index)) in reported {
        let term_facts = terms.entry((token.shard, token.term)).or_default();
        match durability {
            Durability::Durable => term_facts.kept.push((token.index, *op_index)),
            _ if term_facts.first_lost.is_none_or(|(first, _)| token.index < first) => {
                term_facts.first_lost = Some((token.index, *op_index));
            }
            _ => {}
        }
    }

    // An async write whose value was observed is durable, whether or not its client called `wait_durable`.
    for (op_index, operation) in operations.iter().enumerate() {
        let seen = match operation.answer() {
            Some(Answer::Read { entry: Some(seen), .. } | Answer::Written { previous: Previous::Entry(seen), .. }) => {
                seen
            }
            _ => continue,
        };
        if let Some(token) = by_value.get(&seen.value) {
            terms.entry((token.shard, token.term)).or_default().kept.push((token.index, op_index));
        }
    }

    terms
}

/// Finds the async writes that are known to be durable. Returns a map from the history index of each such write to the
/// history index of the first operation that proved it durable.
///
/// A write also counts as durable if a later log entry from the same leader is known to be durable.
#[must_use]
pub fn known_durable_writes(operations: &[Operation]) -> HashMap<usize, usize> {
    let mut kept = HashMap::new();
    for mut term_facts in facts_by_term(operations, &durability_answers(operations).0).into_values() {
        let event = |op_index: usize| operations[op_index].completed.as_ref().map_or(u64::MAX, |(at, _)| at.event);
        term_facts.kept.sort_unstable();
        term_facts.accepted.sort_unstable();
        let mut first: Option<usize> = None;
        for (index, accepted) in term_facts.accepted.into_iter().rev() {
            while let Some((_, op_index)) = term_facts.kept.pop_if(|(kept, _)| *kept >= index) {
                first = Some(
                    first.map_or(op_index, |first| if event(first) <= event(op_index) { first } else { op_index }),
                );
            }
            kept.extend(first.map(|first| (accepted, first)));
        }
    }
    kept
}

/// Returns a violation if clients observed two committed positions that can't both be in one shard's log: the same
/// index in two terms, or a higher index in a lower term.
fn find_log_conflict(operations: &[Operation], terms: &BTreeMap<(ShardId, Term), TermFacts>) -> Option<Status> {
    let kept = terms.iter().flat_map(|((shard, term), term_facts)| {
        term_facts.kept.iter().map(move |(index, op_index)| (*shard, *index, *term, *op_index))
    });
    let mut kept: Vec<_> = kept.collect();
    kept.sort_unstable();
    let pair = kept.windows(2).find(|pair| {
        let ((shard, index, term, _), (other_shard, other_index, other_term, _)) = (pair[0], pair[1]);
        shard == other_shard && (other_term < term || (index == other_index && term != other_term))
    })?;
    let ((shard, index, term, by), (_, other_index, other_term, other)) = (pair[0], pair[1]);
    let why = format!(
        "of shard {shard} index {index} was committed in term {term}, and index {other_index} in term {other_term}: these are two logs"
    );
    Some(Status::violated(why, &[&operations[by], &operations[other]], operations.len()))
}

fn check_lost_suffix(
    operations: &[Operation],
    terms: BTreeMap<(ShardId, Term), TermFacts>,
    settings: &Settings,
) -> Status {
    if let Some(broken) = find_log_conflict(operations, &terms) {
        return broken;
    }

    let mut accepted = 0;
    let mut lost_most = 0;
    for ((shard, term), term_facts) in terms {
        accepted += term_facts.accepted.len();
        let Some((first, lost)) = term_facts.first_lost else { continue };

        // Of the operations that show the highest durable index, report the earliest.
        let last_kept = term_facts.kept.iter().copied().max_by_key(|(kept, by)| (*kept, Reverse(*by)));
        if let Some((kept, by)) = last_kept.filter(|(kept, _)| *kept > first) {
            let why = format!(
                "what shard {shard}'s leader of term {term} acknowledged at index {first} is lost, and what it acknowledged after, at \
                 index {kept}, is kept"
            );
            return Status::violated(why, &[&operations[lost], &operations[by]], operations.len());
        }

        let after: Vec<_> =
            term_facts.accepted.iter().filter(|(index, _)| *index >= first).map(|(_, op_index)| *op_index).collect();
        if after.len() as u64 > settings.async_commands_max {
            let why = format!(
                "shard {shard} lost {} writes that its leader of term {term} had acknowledged, from index {first} on, and may lose {} at \
                 most; the first and the last of them are shown",
                after.len(),
                settings.async_commands_max
            );
            let ends = [after.first(), after.last()].into_iter().flatten().map(|op_index| &operations[*op_index]);
            let shown: Vec<_> = ends.chain([&operations[lost]]).collect();
            return Status::violated(why, &shown, operations.len());
        }
        lost_most = lost_most.max(after.len());
    }

    match accepted {
        0 => Status::NotApplicable("no write was acknowledged before it was committed"),
        _ => Status::Held(format!(
            "{} acknowledged early, {lost_most} lost at most per leader",
            counted(accepted, "write")
        )),
    }
}
