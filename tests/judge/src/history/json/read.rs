//! Parses a run from JSON Lines. Errors identify the first invalid line and what was expected there.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    io::{self, BufRead},
};

use kv_core::{
    command::Condition,
    error::{ErrorKind, Outcome},
    types::{LogIndex, Revision, Sequence, SessionId, ShardId, Term, Token},
};
use serde_json::Value;

use super::{Entry, LINE_BYTES_MAX, Line, PreviousField};
use crate::history::{
    Answer, Call, Consistency, Durability, History, Mode, Moment, Name, ObservedEntry, Operation, OperationOutcome,
    Previous, ReadError, Stamp,
    run::{FORMAT, Run, RunEvent, RunEventData, RunMetadata},
    transactions::{Element, Step, Transaction},
};

impl Run {
    /// Parses a run from JSON Lines.
    ///
    /// # Errors
    /// Returns the number of the first invalid line, and the reason it is invalid.
    pub fn read(mut input: impl BufRead) -> Result<Self, ReadError> {
        let mut reader = RunReader::default();
        let mut bytes = Vec::new();
        for line in 1.. {
            let error = |what: String| ReadError { line, what };
            bytes.clear();
            let limit = LINE_BYTES_MAX as u64 + 1;
            let read = io::Read::take(&mut input, limit).read_until(b'\n', &mut bytes);
            if read.map_err(|fault| error(format!("can't be read: {fault}")))? == 0 {
                break;
            }
            if bytes.len() > LINE_BYTES_MAX {
                return Err(error(format!("longer than {LINE_BYTES_MAX} bytes")));
            }
            if bytes.trim_ascii().is_empty() {
                continue;
            }
            if let Err(what) = reader.handle_line(&bytes) {
                let is_text = std::str::from_utf8(&bytes).is_ok();
                return Err(error(if is_text { what } else { "expected UTF-8; convert the file to UTF-8".into() }));
            }
        }
        reader.finish()
    }
}

/// Accumulates a run while its file is parsed line by line.
#[derive(Debug, Default)]
struct RunReader {
    about: Option<RunMetadata>,
    operations: Vec<Operation>,
    /// Maps an operation id to its index in `operations`.
    operation_indexes: HashMap<u64, usize>,
    transactions: Vec<Transaction>,
    /// Maps a transaction id to its index in `transactions`.
    transaction_indexes: HashMap<u64, usize>,
    events: Vec<RunEvent>,
    /// Interned keys and values. Interning saves memory, because even a run with a million operations has few distinct
    /// keys, and reads return the same values that puts wrote.
    names: HashSet<std::sync::Arc<str>>,
    /// The keys and values that had to be escaped, in their escaped form.
    escaped_names: HashSet<Name>,
}

type Parsed<T> = Result<T, String>;

impl RunReader {
    fn handle_line(&mut self, bytes: &[u8]) -> Parsed<()> {
        if self.about.is_none() {
            self.about = Some(about(bytes)?);
            return Ok(());
        }
        let line: Line<'_> =
            serde_json::from_slice(bytes).map_err(|fault| format!("expected a line of a run: {fault}"))?;
        match &*line.kind_of_line {
            "invoke" => self.invoke(&line),
            "ok" | "fail" | "unknown" => self.complete(&line),
            _ => {
                self.events.push(event(&line)?);
                Ok(())
            }
        }
    }

    fn invoke(&mut self, line: &Line<'_>) -> Parsed<()> {
        let id = required(line.id, "id")?;
        if self.operation_indexes.contains_key(&id) || self.transaction_indexes.contains_key(&id) {
            return Err(format!("expected an operation with an `id` of its own: {id} was called before"));
        }

        if line.f.as_deref() == Some("txn") {
            return self.invoke_transaction(id, line);
        }

        let call = self.call(line)?;
        let client = required(line.client, "client")?;
        let operation = Operation { id, client, call, invoked: moment(line)?, stamps: Vec::new(), completed: None };
        self.operation_indexes.insert(id, self.operations.len());
        self.operations.push(operation);
        Ok(())
    }

    fn invoke_transaction(&mut self, id: u64, line: &Line<'_>) -> Parsed<()> {
        let client = required(line.client, "client")?;
        let steps = self.steps(line)?;
        self.transaction_indexes.insert(id, self.transactions.len());
        self.transactions.push(Transaction { id, line: None, client, invoked: moment(line)?, completed: None, steps });
        Ok(())
    }

    fn complete_transaction(&mut self, op_index: usize, line: &Line<'_>, at: Moment) -> Parsed<()> {
        let end = match &*line.kind_of_line {
            "ok" => {
                let steps = self.steps(line)?;
                self.transactions[op_index].fill(steps)?;
                OperationOutcome::Ok
            }
            "fail" => OperationOutcome::Fail,
            _ => OperationOutcome::Info,
        };

        let transaction = &mut self.transactions[op_index];
        if transaction.completed.replace((at, end)).is_some() || at.event <= transaction.invoked.event {
            return Err(format!("expected one completion of transaction {}, after its call", transaction.id));
        }
        Ok(())
    }

    fn steps(&mut self, line: &Line<'_>) -> Parsed<Vec<Step>> {
        let element = |value: &Value| match (value.as_i64(), value.as_str()) {
            (Some(number), _) => Ok(Element::Number(number)),
            (_, Some(text)) => Ok(Element::Text(Name::from_external(text))),
            _ => Err("expected an element to be a whole number or a string".to_owned()),
        };
        let steps = required(line.steps.as_ref(), "steps")?.iter().map(|(f, key, value)| match (f.as_str(), value) {
            ("append", _) => Ok(Step::Append(self.name(key), element(value)?)),
            ("r", Value::Array(list)) => {
                Ok(Step::Read(self.name(key), list.iter().map(element).collect::<Parsed<_>>()?))
            }
            _ => Err(r#"expected a step such as ["append","k",7] or ["r","k",[7]]"#.to_owned()),
        });
        steps.collect()
    }

    fn call(&mut self, line: &Line<'_>) -> Parsed<Call> {
        let f = required(line.f.as_deref(), "f")?;
        if f == "wait_durable" {
            return Ok(Call::WaitDurable { token: token_of(required(line.token, "token")?) });
        }

        let key = self.name(required(line.key.as_deref(), "key")?);
        let value = match f {
            "get" => {
                let consistency = match line.consistency.as_deref() {
                    None | Some("linearizable") => Consistency::Linearizable,
                    Some("stale") => Consistency::Stale,
                    Some("bounded") => Consistency::Bounded(required(line.age_micros_max, "age_micros_max")?),
                    Some(other) => return Err(format!("expected linearizable, bounded or stale, found {other:?}")),
                };
                return Ok(Call::Get { key, consistency });
            }
            "put" => Some(self.name(required(line.value.as_deref(), "value")?)),
            "delete" => None,
            other => return Err(format!("expected `f` to be get, put, delete, wait_durable or txn, found {other:?}")),
        };

        let condition = match (line.if_absent, line.if_revision) {
            (Some(true), None) => Condition::Absent,
            (Some(true), Some(_)) => return Err("expected `if_absent` or `if_revision`, found both".into()),
            (_, Some(revision)) => Condition::RevisionIs(Revision(revision)),
            (_, None) => Condition::Always,
        };
        let return_previous = match line.previous {
            None => false,
            Some(PreviousField::Asked(asked)) => asked,
            Some(PreviousField::Was(_)) => return Err("expected `previous` of a call to be true or false".into()),
        };
        let mode = match line.mode.as_deref() {
            None => self.about.as_ref().map_or(Mode::Sync, |about| about.settings.durability.into()),
            Some("sync") => Mode::Sync,
            Some("async") => Mode::Async,
            Some(other) => return Err(format!("expected sync or async, found {other:?}")),
        };

        Ok(Call::Write { key, value, condition, return_previous, mode })
    }

    fn complete(&mut self, line: &Line<'_>) -> Parsed<()> {
        let id = required(line.id, "id")?;
        let at = moment(line)?;
        if let Some(&op_index) = self.transaction_indexes.get(&id) {
            return self.complete_transaction(op_index, line, at);
        }
        let op_index = *self
            .operation_indexes
            .get(&id)
            .ok_or_else(|| format!("expected the completion of a call, found id {id}"))?;

        let answer = match &*line.kind_of_line {
            "ok" => self.answer(op_index, line)?,
            word => {
                let outcome = if word == "fail" { Outcome::NotApplied } else { Outcome::Unknown };
                let kind = line.kind.as_deref().map_or(Ok(ErrorKind::Internal), error_kind)?;
                Answer::Failed { kind, outcome, current: line.current.map(Revision) }
            }
        };

        let operation = &mut self.operations[op_index];
        if operation.completed.is_some() {
            return Err(format!("expected one completion for each call: operation {id} has two"));
        }
        if at.event <= operation.invoked.event || at.micros < operation.invoked.micros {
            return Err(format!(
                "expected the answer after the call: operation {id} was called at {}",
                operation.invoked
            ));
        }

        let stamp = |[shard, session, sequence]: &[u64; 3]| Stamp {
            shard: ShardId(*shard),
            session: SessionId(*session),
            sequence: Sequence(*sequence),
        };
        operation.stamps = line.stamps.iter().map(stamp).collect();
        operation.completed = Some((at, answer));
        Ok(())
    }

    fn answer(&mut self, op_index: usize, line: &Line<'_>) -> Parsed<Answer> {
        match &self.operations[op_index].call {
            Call::Get { .. } => {
                let entry = required(line.found.as_ref(), "found")?.as_ref().map(|entry| self.seen(entry));
                let age_micros = line.age_micros.map_or(0, |age| age.unwrap_or(u64::MAX));
                Ok(Answer::Read { entry, at: line.at.map(Revision), age_micros })
            }
            Call::Write { .. } if line.accepted == Some(true) => {
                Ok(Answer::Accepted { token: token_of(required(line.token, "token")?) })
            }
            Call::Write { .. } => {
                let previous = match &line.previous {
                    None => Previous::Unknown,
                    Some(PreviousField::Was(None)) => Previous::Absent,
                    Some(PreviousField::Was(Some(entry))) => Previous::Entry(self.seen(entry)),
                    Some(PreviousField::Asked(_)) => {
                        return Err("expected `previous` of a completion to be an entry or null".into());
                    }
                };
                let revision = Revision(required(line.revision, "revision")?);
                Ok(Answer::Written { revision, previous, token: line.token.map(token_of) })
            }
            Call::WaitDurable { .. } => {
                Ok(Answer::Durability(match required(line.durability.as_deref(), "durability")? {
                    "durable" => Durability::Durable,
                    "lost" => Durability::Lost,
                    "unknown" => Durability::Unknown,
                    other => return Err(format!("expected durable, lost or unknown, found {other:?}")),
                }))
            }
        }
    }

    fn seen(&mut self, entry: &Entry<'_>) -> ObservedEntry {
        ObservedEntry { revision: Revision(entry.revision), value: self.name(&entry.value) }
    }

    /// Converts a key or value to a `Name`. Strings that need no escaping are interned, so repeated ones share an
    /// allocation.
    fn name(&mut self, text: &str) -> Name {
        if let Some(known) = self.names.get(text) {
            return Name(known.clone());
        }
        let name = Name::from_external(text);
        if name.as_str() == text {
            self.names.insert(name.0.clone());
        } else {
            self.escaped_names.insert(name.clone());
        }
        name
    }

    fn finish(self) -> Result<Run, ReadError> {
        let Some(about) = self.about else {
            return Err(ReadError { line: 1, what: "expected an `about` line, found nothing".into() });
        };
        // Other programs may write invocations in a different order than they made them.
        let history = History::from_operations(self.operations).in_order();
        let history = history.map_err(|what| ReadError { line: 0, what })?;

        let answers = self.transactions.iter().filter_map(|transaction| Some(transaction.completed?.0));
        let moments = self.transactions.iter().map(|transaction| transaction.invoked).chain(answers);
        Moment::check_one_run(moments.collect()).map_err(|what| ReadError { line: 0, what })?;

        if let Some(name) = self.escaped_names.iter().find(|name| self.names.contains(name.as_str())) {
            let what = format!("{name} occurs both with these escapes and without, and the two can't be told apart");
            return Err(ReadError { line: 0, what });
        }
        Ok(Run { about, history, transactions: self.transactions, events: self.events })
    }
}

fn about(bytes: &[u8]) -> Parsed<RunMetadata> {
    let expected = |fault| format!("expected an `about` line: {fault}");
    let mut line: Value = serde_json::from_slice(bytes).map_err(|fault| expected(fault.to_string()))?;
    let kind = line.as_object_mut().and_then(|fields| fields.remove("type"));
    if kind.as_ref().and_then(Value::as_str) != Some("about") {
        return Err(expected(
            "found a different `type`; a line in Jepsen's format needs a lower-case `process` field".into(),
        ));
    }
    let about: RunMetadata = serde_json::from_value(line).map_err(|fault| expected(fault.to_string()))?;
    if about.format != FORMAT {
        return Err(format!("expected format {FORMAT}, found {}", about.format));
    }
    Ok(about)
}

fn event(line: &Line<'_>) -> Parsed<RunEvent> {
    let words = |text: &Option<Cow<'_, str>>| text.as_deref().unwrap_or_default().to_owned();
    let what = match &*line.kind_of_line {
        "fault" => RunEventData::Fault {
            name: required(line.name.as_deref(), "name")?.to_owned(),
            nodes: line.nodes.clone(),
            detail: words(&line.detail),
        },
        "leader" => RunEventData::Leader {
            shard: required(line.shard, "shard")?,
            node: required(line.node, "node")?,
            term: required(line.term, "term")?,
        },
        "final_reads" => RunEventData::FinalReads { event: required(line.event, "event")? },
        "note" => RunEventData::Note(words(&line.text)),
        other => {
            return Err(format!(
                "expected `type` to be invoke, ok, fail, unknown, fault, leader, final_reads or note, found {other:?}"
            ));
        }
    };
    Ok(RunEvent { from_micros: required(line.from_micros, "from_micros")?, until_micros: line.until_micros, what })
}

fn moment(line: &Line<'_>) -> Parsed<Moment> {
    Ok(Moment { event: required(line.event, "event")?, micros: required(line.micros, "micros")? })
}

fn required<T>(field: Option<T>, name: &str) -> Parsed<T> {
    field.ok_or_else(|| format!("expected a field `{name}`"))
}

fn error_kind(word: &str) -> Parsed<ErrorKind> {
    let known = ErrorKind::ALL.into_iter().find(|kind| kind.name() == word);
    known.ok_or_else(|| format!("expected an error kind such as Timeout, found {word:?}"))
}

fn token_of([shard, term, index]: [u64; 3]) -> Token {
    Token { shard: ShardId(shard), term: Term(term), index: LogIndex(index) }
}
