//! Writes a run as JSON Lines, either incrementally while it is in progress or all at the end.

use std::io::{self, Write};

use kv_core::{command::Condition, error::Outcome, types::Token};
use serde_json::Value;

use super::{Entry, Line, PreviousField};
use crate::history::{
    Answer, Call, Consistency, Durability, Mode, Moment, ObservedEntry, OperationOutcome, Previous, Stamp,
    run::{Run, RunEvent, RunEventData, RunMetadata},
    transactions::{Element, Step},
};

/// Writes a run as JSON Lines, one invocation, completion or event at a time.
#[derive(Debug)]
pub struct Writer<W: Write> {
    out: W,
}

impl<W: Write> Writer<W> {
    /// Creates a writer and writes the `about` header line to `out`, which should be buffered.
    ///
    /// # Errors
    /// Fails if the write to `out` fails.
    pub fn new(mut out: W, about: &RunMetadata) -> io::Result<Self> {
        let mut first = serde_json::to_value(about)?;
        if let Some(fields) = first.as_object_mut() {
            fields.insert("type".into(), "about".into());
        }
        serde_json::to_writer(&mut out, &first)?;
        out.write_all(b"\n")?;
        Ok(Self { out })
    }

    /// Writes the `invoke` line of an operation.
    ///
    /// # Errors
    /// Fails if the underlying write fails.
    pub fn invoke(&mut self, id: u64, client: u64, call: &Call, at: Moment) -> io::Result<()> {
        let mut line = Line { kind_of_line: "invoke".into(), client: Some(client), ..Line::at(id, at) };

        match call {
            Call::Get { key, consistency } => {
                line.f = Some("get".into());
                line.key = Some(key.as_str().into());
                match consistency {
                    Consistency::Linearizable => {}
                    Consistency::Stale => line.consistency = Some("stale".into()),
                    Consistency::Bounded(micros) => {
                        line.consistency = Some("bounded".into());
                        line.age_micros_max = Some(*micros);
                    }
                }
            }
            Call::Write { key, value, condition, return_previous, mode } => {
                line.f = Some(if value.is_some() { "put" } else { "delete" }.into());
                line.key = Some(key.as_str().into());
                line.value = value.as_ref().map(|value| value.as_str().into());
                match condition {
                    Condition::Always => {}
                    Condition::Absent => line.if_absent = Some(true),
                    Condition::RevisionIs(revision) => line.if_revision = Some(revision.0),
                }
                line.previous = return_previous.then_some(PreviousField::Asked(true));
                line.mode = Some(if *mode == Mode::Sync { "sync" } else { "async" }.into());
            }
            Call::WaitDurable { token } => {
                line.f = Some("wait_durable".into());
                line.token = Some(numbers(*token));
            }
        }

        self.line(&line)
    }

    /// Writes the completion line of an operation. For a write, `stamps` holds the request ids under which it was sent.
    ///
    /// # Errors
    /// Fails if the underlying write fails.
    pub fn complete(&mut self, id: u64, answer: &Answer, stamps: &[Stamp], at: Moment) -> io::Result<()> {
        let mut line = Line { kind_of_line: "ok".into(), ..Line::at(id, at) };
        line.stamps = stamps.iter().map(|stamp| [stamp.shard.0, stamp.session.0, stamp.sequence.0]).collect();

        match answer {
            Answer::Read { entry, at, age_micros } => {
                line.found = Some(entry.as_ref().map(entry_of));
                line.at = at.map(|at| at.0);
                line.age_micros = match age_micros {
                    0 => None,
                    &u64::MAX => Some(None),
                    &age => Some(Some(age)),
                };
            }
            Answer::Written { revision, previous, token } => {
                line.revision = Some(revision.0);
                line.previous = match previous {
                    Previous::Unknown => None,
                    Previous::Absent => Some(PreviousField::Was(None)),
                    Previous::Entry(seen) => Some(PreviousField::Was(Some(entry_of(seen)))),
                };
                line.token = token.map(numbers);
            }
            Answer::Accepted { token } => {
                line.accepted = Some(true);
                line.token = Some(numbers(*token));
            }
            Answer::Durability(result) => {
                let word = match result {
                    Durability::Durable => "durable",
                    Durability::Lost => "lost",
                    Durability::Unknown => "unknown",
                };
                line.durability = Some(word.into());
            }
            Answer::Failed { kind, outcome, current } => {
                line.kind_of_line = if *outcome == Outcome::NotApplied { "fail" } else { "unknown" }.into();
                line.kind = Some(kind.name().into());
                line.current = current.map(|current| current.0);
            }
        }

        self.line(&line)
    }

    /// Writes the `invoke` line of a transaction.
    ///
    /// # Errors
    /// Fails if the underlying write fails.
    pub fn invoke_transaction(&mut self, id: u64, client: u64, steps: &[Step], at: Moment) -> io::Result<()> {
        let steps = Some(steps.iter().map(step_of).collect());
        let f = Some("txn".into());
        self.line(&Line { kind_of_line: "invoke".into(), client: Some(client), f, steps, ..Line::at(id, at) })
    }

    /// Writes the completion line of a transaction. `steps` is only included if the transaction succeeded.
    ///
    /// # Errors
    /// Fails if the underlying write fails.
    pub fn complete_transaction(
        &mut self,
        id: u64,
        end: OperationOutcome,
        steps: &[Step],
        at: Moment,
    ) -> io::Result<()> {
        let kind = match end {
            OperationOutcome::Ok => "ok",
            OperationOutcome::Fail => "fail",
            OperationOutcome::Info => "unknown",
        };
        let steps = (end == OperationOutcome::Ok).then(|| steps.iter().map(step_of).collect());
        self.line(&Line { kind_of_line: kind.into(), steps, ..Line::at(id, at) })
    }

    /// Writes the line for a cluster event, such as an injected fault or a leader change.
    ///
    /// # Errors
    /// Fails if the underlying write fails.
    pub fn event(&mut self, event: &RunEvent) -> io::Result<()> {
        let mut line =
            Line { from_micros: Some(event.from_micros), until_micros: event.until_micros, ..Line::default() };
        match &event.what {
            RunEventData::Fault { name, nodes, detail } => {
                line.kind_of_line = "fault".into();
                line.name = Some(name.into());
                line.nodes = nodes.clone();
                line.detail = Some(detail).filter(|detail| !detail.is_empty()).map(Into::into);
            }
            RunEventData::Leader { shard, node, term } => {
                line.kind_of_line = "leader".into();
                line.shard = Some(*shard);
                line.node = Some(*node);
                line.term = Some(*term);
            }
            RunEventData::FinalReads { event } => {
                line.kind_of_line = "final_reads".into();
                line.event = Some(*event);
            }
            RunEventData::Note(text) => {
                line.kind_of_line = "note".into();
                line.text = Some(text.into());
            }
        }
        self.line(&line)
    }

    /// Flushes the underlying writer.
    ///
    /// # Errors
    /// Fails if the flush fails.
    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Flushes the underlying writer and returns it.
    ///
    /// # Errors
    /// Fails if the flush fails.
    pub fn finish(mut self) -> io::Result<W> {
        self.out.flush()?;
        Ok(self.out)
    }

    fn line(&mut self, line: &Line<'_>) -> io::Result<()> {
        serde_json::to_writer(&mut self.out, line)?;
        self.out.write_all(b"\n")
    }
}

impl Run {
    /// Writes the entire run to `out` as JSON Lines, then flushes and returns `out`.
    ///
    /// # Errors
    /// Fails if the write to `out` fails.
    pub fn write<W: Write>(&self, out: W) -> io::Result<W> {
        let mut writer = Writer::new(out, &self.about)?;
        for operation in self.history.operations() {
            writer.invoke(operation.id, operation.client, &operation.call, operation.invoked)?;
            if let Some((at, answer)) = &operation.completed {
                writer.complete(operation.id, answer, &operation.stamps, *at)?;
            }
        }
        for transaction in &self.transactions {
            writer.invoke_transaction(transaction.id, transaction.client, &transaction.steps, transaction.invoked)?;
            if let Some((at, end)) = transaction.completed {
                writer.complete_transaction(transaction.id, end, &transaction.steps, at)?;
            }
        }
        self.events.iter().try_for_each(|event| writer.event(event))?;
        writer.finish()
    }
}

impl Line<'_> {
    fn at(id: u64, at: Moment) -> Self {
        Self { id: Some(id), event: Some(at.event), micros: Some(at.micros), ..Self::default() }
    }
}

fn step_of(step: &Step) -> (String, String, Value) {
    let value = |element: &Element| match element {
        Element::Number(number) => Value::from(*number),
        Element::Text(text) => text.as_str().into(),
    };
    match step {
        Step::Append(key, element) => ("append".into(), key.to_string(), value(element)),
        Step::Read(key, list) => ("r".into(), key.to_string(), list.iter().map(value).collect()),
    }
}

fn entry_of(seen: &ObservedEntry) -> Entry<'_> {
    Entry { revision: seen.revision.0, value: seen.value.as_str().into() }
}

fn numbers(token: Token) -> [u64; 3] {
    [token.shard.0, token.term.0, token.index.0]
}
