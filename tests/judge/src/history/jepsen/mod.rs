//! Parses histories in Jepsen's formats, so that the checkers can be used on other stores.
//!
//! A history is a sequence of maps such as `{:process 0, :type :ok, :f :read, :value 3}`, in EDN or JSON, optionally
//! wrapped in a list. A log has lines such as `0 :invoke :read nil`, mixed with other text. Entries must be in
//! real-time order, and a history whose [times] contradict that order is rejected.
//!
//! | Model | Operations |
//! |---|---|
//! | a register | `:read`, `:write` and `:cas [old new]`, with the initial value `nil` |
//! | independent registers | the register operations, with `[key value]` in place of each value |
//! | lists | `:txn [[:append key element] [:r key list]]` |
//!
//! An invocation without a completion counts as `:info`. An operation that can't be parsed is an error, and is never
//! skipped.

mod entries;
mod syntax;
mod times;

use std::{
    collections::{BTreeMap, HashMap},
    fmt,
};

use self::{
    entries::Entry,
    syntax::{Parser, Value},
    times::TimeOrderCheck,
};
use super::{
    Moment, Name, OperationOutcome, ReadError,
    transactions::{Element, Step, Transaction},
};

/// A parsed Jepsen history.
#[derive(Debug, Default)]
pub struct JepsenHistory {
    /// The operations on each register, by key. A history with a single register uses the key `None`.
    pub registers: BTreeMap<Option<String>, Vec<RegisterOperation>>,
    /// The list-append transactions in the history.
    pub transactions: Vec<Transaction>,
    /// Number of entries and lines that are not client operations, such as those from the nemesis.
    pub ignored_entries: usize,
    /// Number of write invocations and read completions that have no `:value`, and are treated as `nil`.
    pub missing_values: usize,
}

/// An operation on a register in a Jepsen history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegisterOperation {
    /// The position of the operation's invocation among all invocations and completions, starting at 1.
    pub event: usize,
    /// The line numbers of the operation's invocation and completion, for reports.
    pub lines: [usize; 2],
    /// The Jepsen process that invoked the operation.
    pub process: String,
    /// The request. For an `:ok` read, it includes the value that was read.
    pub call: RegisterCall,
    /// The event number and outcome of the operation's completion, or `None` if it never completed.
    pub end: Option<(usize, OperationOutcome)>,
}

/// A request to a register. Values are kept as text, and `None` represents `nil`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegisterCall {
    /// A read, with the value it returned. The value is only meaningful if the outcome is [`OperationOutcome::Ok`].
    Read(Option<String>),
    /// An unconditional write of the given value.
    Write(Option<String>),
    /// A compare-and-set, which writes the second value if the register holds the first.
    Cas(Option<String>, Option<String>),
}

impl fmt::Display for RegisterOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = |value: &Option<String>| value.clone().unwrap_or_else(|| "nil".into());
        let (asked, found) = match &self.call {
            RegisterCall::Read(found) => ("read".to_owned(), Some(word(found))),
            RegisterCall::Write(value) => (format!("write {}", word(value)), None),
            RegisterCall::Cas(old, new) => (format!("cas [{} {}]", word(old), word(new)), None),
        };
        let [call_line, line] = self.lines;
        if call_line == 0 {
            return write!(f, "at the start: {asked}");
        }
        let end = match self.end {
            None => "no end".into(),
            Some((_, OperationOutcome::Fail)) => format!("fail at line {line}"),
            Some((_, OperationOutcome::Info)) => format!("info at line {line}"),
            Some((_, OperationOutcome::Ok)) => {
                format!("ok{} at line {line}", found.map_or_default(|found| format!(" {found}")))
            }
        };
        write!(f, "line {call_line}: process {} {asked} -> {end}", self.process)
    }
}

/// Parses a Jepsen history or log, whose entries must be in real-time order.
///
/// # Errors
/// Fails at the first line that is malformed or doesn't fit any model, and on a completion without an invocation. Also
/// fails if the text contains no operations, or if its timestamps are not numbers or contradict the order of its lines.
pub fn read(text: &str) -> Result<JepsenHistory, ReadError> {
    let mut pairing = HistoryBuilder::default();
    let other_lines = entries::for_each(text, &mut |entry| pairing.handle_line(&entry))?;
    pairing.finish(other_lines)
}

/// Parses a Jepsen history in line order, without checking its timestamps.
///
/// # Errors
/// Fails like [`read`], except for non-numeric or contradictory timestamps.
pub fn read_by_line(text: &str) -> Result<JepsenHistory, ReadError> {
    let mut pairing = HistoryBuilder::default();
    let other_lines = entries::for_each(text, &mut |entry| pairing.handle_line(&entry))?;
    pairing.times = TimeOrderCheck::default();
    pairing.finish(other_lines)
}

/// Parses a Jepsen history, ordering its entries by their timestamps.
///
/// # Errors
/// Fails like [`read`], and also if an entry has no timestamp.
pub fn read_by_time(text: &str) -> Result<JepsenHistory, ReadError> {
    let mut all = Vec::new();
    let other_lines = entries::for_each(text, &mut |entry| {
        all.push(entry);
        Ok(())
    })?;
    let of_nemesis = all.extract_if(.., |entry| entry.process == "nemesis").count();

    let mut pairing = HistoryBuilder::default();
    times::sorted(all)?.iter().try_for_each(|entry| pairing.handle_line(entry))?;
    pairing.finish(other_lines + of_nemesis)
}

/// Parses a single EDN or JSON value into the representation used by [`RegisterCall`].
///
/// # Errors
/// Fails if the text is not exactly one value.
pub fn read_value(text: &str) -> Result<Option<String>, ReadError> {
    let mut parser = Parser::new(text, 1);
    let value = parser.value()?;
    if parser.peek()?.is_some() {
        return Err(ReadError { line: 1, what: "expected one value".into() });
    }
    Ok((!matches!(value, Value::Nil | Value::Atom("null"))).then(|| value.to_string()))
}

/// Builds a history by pairing each invocation with its completion.
#[derive(Default)]
struct HistoryBuilder<'a> {
    history: JepsenHistory,
    /// The function name and location of each process's in-flight operation.
    open: HashMap<&'a str, (&'a str, OperationLocation)>,
    /// The client number assigned to each process.
    clients: HashMap<&'a str, u64>,
    /// Interns the keys of lists, so that each is stored only once.
    keys: HashMap<String, Name>,
    events: usize,
    first_nanos: Option<f64>,
    times: TimeOrderCheck<'a>,
    /// Detects a history in which the reads or the writes never have a `:value` field. Maps `read` and `write` to the
    /// line number of their first entry that should have had the field. The line number becomes `None` as soon as one
    /// of their entries does have it.
    without_values: BTreeMap<&'a str, Option<usize>>,
}

enum OperationLocation {
    Register(Option<String>, usize),
    Transaction(usize),
}

impl<'a> HistoryBuilder<'a> {
    fn finish(self, other_lines: usize) -> Result<JepsenHistory, ReadError> {
        let mut history = self.history;
        history.ignored_entries += other_lines;
        if history.registers.is_empty() && history.transactions.is_empty() {
            let what = "expected lines such as `0 :invoke :read nil`, or maps with :process and :type, found none";
            return Err(ReadError { line: 0, what: what.into() });
        }

        // Some programs omit `nil` values. But if no entry has the field at all, the values must be under a different
        // name.
        if let Some((function, line)) = self.without_values.iter().find_map(|(name, line)| Some((name, (*line)?))) {
            return Err(ReadError {
                line,
                what: format!("expected a :value, but no :{function} in this history has one"),
            });
        }
        self.times.check()?;
        Ok(history)
    }

    fn handle_line(&mut self, entry: &Entry<'a>) -> Result<(), ReadError> {
        self.handle_entry(entry).map_err(|what| ReadError { line: entry.line, what })
    }

    fn handle_entry(&mut self, entry: &Entry<'a>) -> Result<(), String> {
        // Any process may log informational entries between its operations.
        let may_write = matches!(entry.function, "write" | "cas" | "txn");
        let is_remark = entry.kind == "info" && !may_write && !self.open.contains_key(entry.process);
        if is_remark || entry.process == "nemesis" {
            self.history.ignored_entries += 1;
            return Ok(());
        }

        self.events += 1;
        self.times.record(entry);
        if matches!((entry.kind, entry.function), ("ok", "read") | ("invoke", "write")) {
            self.history.missing_values += usize::from(entry.is_missing_value);
            let first = self.without_values.entry(entry.function).or_insert(Some(entry.line));
            *first = first.filter(|_| entry.is_missing_value);
        }

        match entry.kind {
            "invoke" => self.invoke(entry),
            "ok" => self.complete(entry, OperationOutcome::Ok),
            "fail" => self.complete(entry, OperationOutcome::Fail),
            "info" => self.complete(entry, OperationOutcome::Info),
            other => Err(format!("expected :invoke, :ok, :fail or :info, found {other:?}")),
        }
    }

    fn invoke(&mut self, entry: &Entry<'a>) -> Result<(), String> {
        let place = if entry.function == "txn" { self.add_transaction(entry)? } else { self.add_operation(entry)? };
        match self.open.insert(entry.process, (entry.function, place)) {
            None => Ok(()),
            Some(_) => Err("expected a completion: the process already has a call in progress".into()),
        }
    }

    fn add_transaction(&mut self, entry: &Entry<'a>) -> Result<OperationLocation, String> {
        let place = self.history.transactions.len();
        let new_client = self.clients.len() as u64;
        let transaction = Transaction {
            id: place as u64,
            line: Some(entry.line),
            client: *self.clients.entry(entry.process).or_insert(new_client),
            invoked: self.moment(entry),
            completed: None,
            steps: self.steps(entry)?,
        };
        self.history.transactions.push(transaction);
        Ok(OperationLocation::Transaction(place))
    }

    fn add_operation(&mut self, entry: &Entry<'_>) -> Result<OperationLocation, String> {
        let (key, call) = register_call(entry)?;
        if self.history.registers.keys().next().is_some_and(|other| other.is_some() != key.is_some()) {
            return Err("expected [key value] in all operations or in none".into());
        }

        let operations = self.history.registers.entry(key.clone()).or_default();
        let process = entry.process.to_owned();
        operations.push(RegisterOperation { event: self.events, lines: [entry.line; 2], process, call, end: None });
        Ok(OperationLocation::Register(key, operations.len() - 1))
    }

    fn complete(&mut self, entry: &Entry<'_>, end: OperationOutcome) -> Result<(), String> {
        let (function, place) = self.open.remove(entry.process).ok_or("expected an :invoke before this completion")?;
        if function != entry.function {
            return Err(format!("expected the completion of :{function}, which the process invoked"));
        }

        match place {
            OperationLocation::Transaction(place) => {
                self.history.transactions[place].completed = Some((self.moment(entry), end));
                if end == OperationOutcome::Ok {
                    let steps = self.steps(entry)?;
                    self.history.transactions[place].fill(steps)?;
                }
            }
            OperationLocation::Register(key, place) => {
                let operation = &mut self.history.registers.get_mut(&key).expect("its call added the key")[place];
                operation.end = Some((self.events, end));
                operation.lines[1] = entry.line;

                // The completion of a write doesn't have to repeat the value.
                if end == OperationOutcome::Ok
                    && (function == "read" || !matches!(entry.value, Value::Nil | Value::Atom("true" | ":ok")))
                {
                    let (answered_key, answered) = register_call(entry)?;
                    if answered_key != key {
                        return Err("expected the answer to have the key of its call".into());
                    }
                    if function != "read" && answered != operation.call {
                        return Err("expected the answer to have the value of its call".into());
                    }
                    operation.call = answered;
                }
            }
        }
        Ok(())
    }

    fn moment(&mut self, entry: &Entry<'_>) -> Moment {
        let nanos = entry.time.map_or(0.0, |nanos| nanos - *self.first_nanos.get_or_insert(nanos));
        Moment { event: self.events as u64, micros: (nanos / 1e3) as u64 }
    }

    fn steps(&mut self, entry: &Entry<'_>) -> Result<Vec<Step>, &'static str> {
        const EXPECTED: &str = "expected a transaction such as [[:append 1 2] [:r 1 [2]]], or the :f of a register";
        let Value::List(steps) = &entry.value else { return Err(EXPECTED) };
        steps.iter().map(|step| self.step(step, entry.kind == "invoke").ok_or(EXPECTED)).collect()
    }

    fn step(&mut self, value: &Value<'_>, is_call: bool) -> Option<Step> {
        let Value::List(parts) = value else { return None };
        let (function, key, value) = match parts.as_slice() {
            [function, key, value] => (function, key, value),
            // Only an invocation may omit the list. In a completion, a missing list must not be mistaken for an empty
            // one.
            [function, key] if is_call && function.word() == Some("r") => (function, key, &Value::Nil),
            _ => return None,
        };

        let key = self.keys.entry(key.to_string()).or_insert_with_key(|key| Name::from_external(key)).clone();
        match (function.word()?, value) {
            ("append", _) => Some(Step::Append(key, element(value))),
            ("r", Value::Nil) => Some(Step::Read(key, Vec::new())),
            ("r", Value::List(list)) => Some(Step::Read(key, list.iter().map(element).collect())),
            _ => None,
        }
    }
}

fn element(value: &Value<'_>) -> Element {
    // Most elements in a history are integers, so avoid allocating a string for them.
    if let Value::Atom(atom) = value
        && let Ok(number) = atom.parse()
    {
        return Element::Number(number);
    }
    value.to_string().as_str().into()
}

/// Parses an entry as a register request, and returns it along with the register's key, if any.
fn register_call(entry: &Entry<'_>) -> Result<(Option<String>, RegisterCall), String> {
    let pair = entry.value.pair().filter(|[first, _]| entry.key.as_ref().is_none_or(|key| key == first));
    let (key, value) = match (&entry.key, pair) {
        (_, Some([key, value])) if entry.function != "cas" || value.pair().is_some() => (Some(key), value),
        (key, _) => (key.as_ref(), &entry.value),
    };

    let text = |value: &Value<'_>| (*value != Value::Nil).then(|| value.to_string());
    let call = match entry.function {
        "read" => RegisterCall::Read(text(value).filter(|_| entry.kind == "ok")),
        "write" => RegisterCall::Write(text(value)),
        "cas" => value.pair().map(|[old, new]| RegisterCall::Cas(text(old), text(new))).ok_or("expected [old new]")?,
        other => return Err(format!("expected :read, :write, :cas or :txn, found {other:?}")),
    };
    Ok((key.map(ToString::to_string), call))
}

#[cfg(test)]
mod tests;
