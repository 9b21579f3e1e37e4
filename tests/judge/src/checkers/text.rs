//! Formats check results as text for a terminal.

use std::fmt::Write;

use super::{CheckResults, Counterexample, Status, Verdict, appends::Anomaly, formatting};
use crate::history::{
    Answer, Call, Operation, OperationOutcome,
    run::{Run, RunEventData},
    transactions::Step,
};

/// Summary counts of a run: operations by outcome, and the numbers of clients and keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Total number of operations.
    pub operations: usize,
    /// Number of operations that succeeded, including accepted async writes.
    pub ok: usize,
    /// Number of operations that failed without taking effect.
    pub fail: usize,
    /// Number of operations with an unknown outcome, including those that got no response.
    pub unknown: usize,
    /// Number of distinct clients.
    pub clients: usize,
    /// Number of distinct keys.
    pub keys: usize,
    /// Number of get operations.
    pub gets: usize,
}

impl Counts {
    /// Computes the counts for a run. Each transaction counts as one operation.
    #[must_use]
    pub fn of(run: &Run) -> Self {
        let mut counts = Self::default();
        let mut clients = std::collections::HashSet::new();
        let mut keys = std::collections::HashSet::new();
        for transaction in &run.transactions {
            counts.add(transaction.outcome());
            clients.insert(transaction.client);
            keys.extend(transaction.steps.iter().map(Step::key));
        }
        for operation in run.history.operations() {
            counts.add(outcome_of(operation));
            counts.gets += usize::from(matches!(operation.call, Call::Get { .. }));
            clients.insert(operation.client);
            keys.extend(operation.call.key());
        }
        counts.clients = clients.len();
        counts.keys = keys.len();
        counts
    }

    fn add(&mut self, end: OperationOutcome) {
        self.operations += 1;
        match end {
            OperationOutcome::Ok => self.ok += 1,
            OperationOutcome::Fail => self.fail += 1,
            OperationOutcome::Info => self.unknown += 1,
        }
    }
}

/// Classifies an operation's outcome as succeeded, failed or unknown.
#[must_use]
pub fn outcome_of(operation: &Operation) -> OperationOutcome {
    match operation.answer() {
        None => OperationOutcome::Info,
        Some(Answer::Failed { outcome: kv_core::error::Outcome::Unknown, .. }) => OperationOutcome::Info,
        Some(Answer::Failed { .. }) => OperationOutcome::Fail,
        Some(_) => OperationOutcome::Ok,
    }
}

/// Returns a one-line summary of the check results.
#[must_use]
pub fn headline(results: &CheckResults) -> String {
    let held = results.findings.iter().filter(|finding| matches!(finding.status, Status::Held(_))).count();
    match results.verdict() {
        Verdict::Ok if held == 1 => "ok: the one promise that this history asks for was held".into(),
        Verdict::Ok => format!("ok: all {held} promises that this history asks for were held"),
        Verdict::Violated => {
            let terms: Vec<_> = results.violations().map(|(guarantee, _)| guarantee.term()).collect();
            format!("VIOLATED: {}", terms.join(", "))
        }
        Verdict::Undecided => "UNDECIDED, which is no pass: some promises could not be checked".into(),
    }
}

/// Describes a run's configuration, history and faults, as pairs of a label and a line of text.
#[must_use]
pub fn about(run: &Run) -> Vec<(&'static str, String)> {
    let about = &run.about;
    let counts = Counts::of(run);
    let number = formatting::number;

    let mut what = Vec::new();
    if !about.workload.is_empty() {
        what.push(format!("workload {}", about.workload));
    }
    if !about.program.is_empty() {
        what.push(format!("by {} {}", about.program, about.version).trim_end().to_owned());
    }
    if about.seed != 0 || !about.program.is_empty() {
        what.push(format!("seed {}", about.seed));
    }
    if !about.nodes.is_empty() {
        what.push(formatting::counted(about.nodes.len(), "node"));
    }
    if about.shards > 0 {
        what.push(formatting::counted(about.shards, "shard"));
    }
    if !about.started.is_empty() {
        what.push(about.started.clone());
    }

    let mut lines = Vec::new();
    if !what.is_empty() {
        lines.push(("run", what.join(", ")));
    }
    lines.push((
        "history",
        format!(
            "{} of {} on {}{}: {} ok, {} failed, {} unknown",
            formatting::counted(counts.operations, "operation"),
            formatting::counted(counts.clients, "client"),
            formatting::counted(counts.keys, "key"),
            if run.until_micros() == 0 {
                String::new()
            } else {
                format!(" in {}", formatting::span(run.until_micros()))
            },
            number(counts.ok),
            number(counts.fail),
            number(counts.unknown)
        ),
    ));

    let mut faults: std::collections::BTreeMap<&str, usize> = std::collections::BTreeMap::new();
    for event in &run.events {
        if let RunEventData::Fault { name, .. } = &event.what {
            *faults.entry(name).or_default() += 1;
        }
    }
    if !faults.is_empty() {
        let faults: Vec<_> = faults.iter().map(|(name, count)| format!("{name} {count}")).collect();
        lines.push(("faults", faults.join(", ")));
    }
    lines
}

/// Formats the full report for a run: its description, the result for each guarantee, and any counterexamples.
#[must_use]
pub fn report(run: &Run, results: &CheckResults) -> String {
    let mut out = String::new();
    for (label, text) in about(run) {
        let _ = writeln!(out, "{label:<9}{text}");
    }
    let _ = writeln!(out, "verdict  {}\n", headline(results));
    for finding in &results.findings {
        let (status, detail) = match &finding.status {
            Status::Held(results) => ("held", results.as_str()),
            Status::NotApplicable(why) => ("-", *why),
            Status::Undecided(why) => ("UNDECIDED", why.as_str()),
            Status::Violated(_) => ("VIOLATED", "see below"),
        };
        let _ = writeln!(out, "  {status:<10} {}\n  {:<10}   {detail}", finding.guarantee.description(), "");
    }
    for (guarantee, violated) in results.violations() {
        let _ = writeln!(out, "\nVIOLATED: {}\n{}", guarantee.description(), violation(violated));
    }
    out
}

/// Formats a counterexample as an explanation followed by its operations or transactions.
#[must_use]
pub fn violation(violated: &Counterexample) -> String {
    let mut out = String::new();
    if let Some(key) = &violated.key {
        let _ = write!(out, "key {key}: ");
    }
    let _ = writeln!(out, "{}.", violated.reason);
    if let Some(anomaly) = &violated.anomaly {
        return out + &describe_anomaly(anomaly);
    }

    let _ = writeln!(
        out,
        "{}:\n",
        formatting::counterexample_intro(violated.operations.len(), violated.searched_count, "")
    );
    let rows: Vec<_> = violated.operations.iter().map(row).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or_default();
    let widths: [usize; 4] = [0, 1, 2, 3].map(width);
    for row in &rows {
        let [called, answered, client, request, response] = row;
        let [first, second, third, fourth] = widths;
        let _ = writeln!(
            out,
            "  {called:>first$} - {answered:<second$}  {client:<third$}  {request:<fourth$}  -> {response}"
        );
    }
    out
}

fn describe_anomaly(anomaly: &Anomaly) -> String {
    let mut out = String::from("\n");
    for transaction in &anomaly.transactions {
        let _ = writeln!(out, "  {}: {}", transaction.heading(), transaction.describe_steps().join(", "));
    }
    out += if anomaly.cycle.is_empty() {
        "\n"
    } else {
        "\nEach must come before the next, and the last before the first:\n\n"
    };
    for sentence in &anomaly.explanation {
        let _ = writeln!(out, "  {sentence}.");
    }
    out
}

fn row(operation: &Operation) -> [String; 5] {
    let seconds = |micros: u64| format!("{}.{:06} s", micros / 1_000_000, micros % 1_000_000);
    let answered = operation.completed.as_ref().map_or("never".into(), |(at, _)| seconds(at.micros));
    [
        seconds(operation.invoked.micros),
        answered,
        format!("client {}", operation.client),
        formatting::call(&operation.call),
        formatting::answer(operation),
    ]
}
