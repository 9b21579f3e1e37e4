//! Formats requests and responses as human-readable text.

use kv_core::{command::Condition, error::Outcome};

use crate::history::{Answer, Call, Consistency, Durability, Mode, Operation, Previous};

/// Formats a request as human-readable text.
#[must_use]
pub fn call(call: &Call) -> String {
    match call {
        Call::Get { key, consistency } => match consistency {
            Consistency::Linearizable => format!("get {key}"),
            Consistency::Bounded(micros) => format!("get {key}, at most {} old", span(*micros)),
            Consistency::Stale => format!("get {key}, stale"),
        },
        Call::Write { key, value, condition, mode, .. } => {
            let what = match value {
                Some(value) => format!("put {key} = {value}"),
                None => format!("delete {key}"),
            };
            let condition = match condition {
                Condition::Always => String::new(),
                Condition::Absent => " if absent".into(),
                Condition::RevisionIs(revision) => format!(" if at revision {revision}"),
            };
            let mode = if *mode == Mode::Async { ", async" } else { "" };
            what + &condition + mode
        }
        Call::WaitDurable { token } => {
            format!("wait_durable of index {} in term {} of shard {}", token.index, token.term, token.shard)
        }
    }
}

/// Formats an operation's response as human-readable text.
#[must_use]
pub fn answer(operation: &Operation) -> String {
    match operation.answer() {
        None => "no answer".into(),
        Some(Answer::Read { entry, at, age_micros }) => {
            let found = match entry {
                Some(seen) => format!("{} (revision {})", seen.value, seen.revision),
                None => "absent".into(),
            };
            let at = at.map_or_default(|at| format!(", shard at revision {at}"));
            let age = match age_micros {
                0 => String::new(),
                &u64::MAX => ", of unknown age".into(),
                &micros => format!(", at most {} old", span(micros)),
            };
            found + &at + &age
        }
        Some(Answer::Written { revision, previous, .. }) => {
            let previous = match previous {
                Previous::Unknown => String::new(),
                Previous::Absent => ", before it: absent".into(),
                Previous::Entry(seen) => format!(", before it: {} (revision {})", seen.value, seen.revision),
            };
            format!("done at revision {revision}{previous}")
        }
        Some(Answer::Accepted { token }) => {
            format!("accepted at index {} in term {} of shard {}", token.index, token.term, token.shard)
        }
        Some(Answer::Durability(Durability::Durable)) => "durable".into(),
        Some(Answer::Durability(Durability::Lost)) => "lost".into(),
        Some(Answer::Durability(Durability::Unknown)) => "too old to tell".into(),
        Some(Answer::Failed { kind, outcome, current }) => {
            let outcome = if *outcome == Outcome::NotApplied { "no effect" } else { "outcome unknown" };
            let current = current.map_or_default(|current| format!(", the key is at revision {current}"));
            format!("{}: {outcome}{current}", kind.name())
        }
    }
}

/// Formats a duration given in microseconds, using a suitable unit.
#[must_use]
pub fn span(micros: u64) -> String {
    match micros {
        0..1_000 => format!("{micros} us"),
        1_000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.2} s", micros as f64 / 1e6),
    }
}

/// Formats a number with commas as thousands separators.
#[must_use]
pub fn number(number: impl ToString) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (i, digit) in digits.chars().enumerate() {
        if i > 0 && (digits.len() - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a count followed by `noun`, which is pluralized with an "s" unless the count is 1.
#[must_use]
pub fn counted(count: impl ToString, noun: &str) -> String {
    let count = number(count);
    let ending = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{ending}")
}

/// Returns the sentence that introduces a counterexample in a report, such as "These 3 of 500 operations are enough to
/// see it". In that example, `few` is 3 and `all` is 500. `of_key` is inserted after "operations" to name the key, and
/// may be empty.
#[must_use]
pub fn counterexample_intro(few: usize, all: usize, of_key: &str) -> String {
    let (these, are) = if few == 1 { ("This", "is") } else { ("These", "are") };
    format!("{these} {} of {}{of_key} {are} enough to see it", number(few), counted(all, "operation"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn thousands_are_separated() {
        let shown = [0, 999, 1_000, 65_536, 1_234_567].map(super::number);
        assert_eq!(shown, ["0", "999", "1,000", "65,536", "1,234,567"]);
    }
}
