//! Exports a history in the format that Jepsen's checkers read (EDN, with one operation map per line), for independent
//! verification.
//!
//! In a full history, each value is a `[key value]` pair, as `jepsen.independent` expects. In the history of a single
//! key the values are bare, which is the format that Knossos checks with its `cas-register` model. Only operations that
//! such a register supports are exported: linearizable gets, puts (`:write`), deletes (`:write nil`) and conditional
//! puts. A conditional put becomes `:cas [old new]` if the value at the expected revision is known, and otherwise a
//! plain `:write`, which is a weaker check. Revisions, ages and previous entries are omitted.
//!
//! Transactions are exported as `:txn`, in the format of Elle's `list-append`.
//!
//! A Jepsen process has only one operation in flight and is retired after an unknown outcome. So processes don't
//! correspond to kv's clients: each operation is assigned to a free process.

use std::{
    collections::{BTreeSet, HashMap},
    io::{self, Write},
};

use kv_core::{command::Condition, error::Outcome, types::Revision};

use super::{
    Answer, Call, Consistency, History, Moment, Name, Operation, OperationOutcome, Previous,
    run::Run,
    transactions::{Element, Step, Transaction},
};

/// Writes a run's history as EDN. If `key` is given, only the operations on that key are written.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn write(run: &Run, key: Option<&Name>, mut out: impl Write) -> io::Result<()> {
    let history = &run.history;
    let transactions = if key.is_none() { run.transactions.as_slice() } else { &[] };
    let shown: Vec<_> = history.operations().iter().filter(|operation| is_shown(operation, key)).collect();
    let values = values(history);

    let mut lines: Vec<(Moment, bool, usize)> = Vec::with_capacity(2 * shown.len());
    for (op_index, operation) in shown.iter().enumerate() {
        lines.push((operation.invoked, true, op_index));
        lines.extend(operation.completed.as_ref().map(|(at, _)| (*at, false, op_index)));
    }
    for (op_index, transaction) in (shown.len()..).zip(transactions) {
        lines.push((transaction.invoked, true, op_index));
        lines.extend(transaction.completed.map(|(at, _)| (at, false, op_index)));
    }
    lines.sort_unstable();

    // In Jepsen's format, a process is never reused after an `:info` completion, so only `:ok` and `:fail` free it.
    let mut free: BTreeSet<u64> = BTreeSet::new();
    let mut processes = 0;
    let mut process_of = vec![0; shown.len() + transactions.len()];
    for (index, (at, is_call, op_index)) in lines.into_iter().enumerate() {
        let (end, f, value) = if let Some(operation) = shown.get(op_index) {
            let (f, value) = function(operation, is_call, &values);
            match (key, operation.call.key()) {
                (None, Some(own)) => (outcome_of(operation), f, format!("[{} {value}]", text(own))),
                _ => (outcome_of(operation), f, value),
            }
        } else {
            let transaction = &transactions[op_index - shown.len()];
            (transaction.outcome(), ":txn", steps(transaction, is_call))
        };

        if is_call {
            process_of[op_index] = free.pop_first().unwrap_or_else(|| {
                processes += 1;
                processes - 1
            });
        }
        let kind = match end {
            _ if is_call => ":invoke",
            OperationOutcome::Ok => ":ok",
            OperationOutcome::Fail => ":fail",
            OperationOutcome::Info => ":info",
        };
        if kind == ":ok" || kind == ":fail" {
            free.insert(process_of[op_index]);
        }

        writeln!(
            out,
            "{{:index {index}, :time {}, :process {}, :type {kind}, :f {f}, :value {value}}}",
            at.micros.saturating_mul(1_000),
            process_of[op_index]
        )?;
    }
    out.flush()
}

fn is_shown(operation: &Operation, key: Option<&Name>) -> bool {
    let is_asked = |own| key.is_none_or(|key| key == own);
    let is_old = matches!(operation.call, Call::Get { consistency: Consistency::Bounded(_) | Consistency::Stale, .. });
    !is_old && operation.call.key().is_some_and(is_asked)
}

fn outcome_of(operation: &Operation) -> OperationOutcome {
    match operation.answer() {
        None | Some(Answer::Accepted { .. } | Answer::Failed { outcome: Outcome::Unknown, .. }) => {
            OperationOutcome::Info
        }
        Some(Answer::Failed { .. }) => OperationOutcome::Fail,
        Some(_) => OperationOutcome::Ok,
    }
}

/// Returns the value of each key at each revision that some client observed.
fn values(history: &History) -> HashMap<(&Name, Revision), &Name> {
    let mut values = HashMap::new();
    for operation in history.operations() {
        let (Some(key), Some(answer)) = (operation.call.key(), operation.answer()) else { continue };
        match (&operation.call, answer) {
            (_, Answer::Read { entry: Some(seen), .. }) => {
                values.insert((key, seen.revision), &seen.value);
            }
            (Call::Write { value, .. }, Answer::Written { revision, previous, .. }) => {
                values.extend(value.as_ref().map(|value| ((key, *revision), value)));
                if let Previous::Entry(seen) = previous {
                    values.insert((key, seen.revision), &seen.value);
                }
            }
            _ => {}
        }
    }
    values
}

fn function(
    operation: &Operation,
    is_call: bool,
    values: &HashMap<(&Name, Revision), &Name>,
) -> (&'static str, String) {
    let word = |name: Option<&Name>| name.map_or("nil".into(), text);
    match &operation.call {
        Call::Write { key, value, condition, .. } => {
            let new = word(value.as_ref());
            match condition {
                Condition::Always => (":write", new),
                Condition::Absent | Condition::RevisionIs(Revision(0)) => (":cas", format!("[nil {new}]")),
                Condition::RevisionIs(revision) => match values.get(&(key, *revision)) {
                    Some(old) => (":cas", format!("[{} {new}]", text(old))),
                    None => (":write", new),
                },
            }
        }
        _ => match operation.answer() {
            Some(Answer::Read { entry, .. }) if !is_call => (":read", word(entry.as_ref().map(|seen| &seen.value))),
            _ => (":read", "nil".into()),
        },
    }
}

fn steps(transaction: &Transaction, is_call: bool) -> String {
    let word = |element: &Element| match element {
        Element::Number(number) => number.to_string(),
        Element::Text(name) => text(name),
    };
    let steps = transaction.steps.iter().map(|step| match step {
        Step::Append(key, element) => format!("[:append {} {}]", text(key), word(element)),
        Step::Read(key, _) if is_call || transaction.outcome() != OperationOutcome::Ok => {
            format!("[:r {} nil]", text(key))
        }
        Step::Read(key, list) => {
            format!("[:r {} [{}]]", text(key), list.iter().map(word).collect::<Vec<_>>().join(" "))
        }
    });
    format!("[{}]", steps.collect::<Vec<_>>().join(" "))
}

/// Formats a name as an EDN string literal.
fn text(name: &Name) -> String {
    format!("\"{}\"", name.as_str().replace('\\', "\\\\").replace('"', "\\\""))
}
