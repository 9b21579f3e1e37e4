//! The audit log of a node: a line of JSON for each refusal and administrative operation, and by choice for writes and reads.
//!
//! - For a transaction, the field `what` is `transact_put`, `transact_delete`, `transact_increment` or `transact_get`.
//! - For a command on a topic, the key is the partition's head. `what` is `topic_` followed by `append`, `claim`,
//!   `ack`, `retry_dead`, `discard_dead`, `rewind`, `purge`, `remove_group`, `configure`, `sweep` or `close`.
//! - An operation that is repeated within a minute appears once.
//! - The meta shard's leader writes the events of `cluster`.
//! - Only its owner can read the file.
//!
//! Invariant: no caller waits for it. A thread of its own writes. Lines that find no room or can't be written are counted,
//! and the log says so once it works again.
//!
//! Invariant: administration, refusals and operations on keys each have a queue, so a flood of one kind costs no line of another.

mod sink;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock, mpsc},
    thread,
    time::{Duration, Instant, SystemTime},
};

use kv_core::{
    codec::hex,
    error::{Error, ErrorKind, Outcome},
    users::AUDIT_EVENT_BYTES_MAX,
};
use prometheus::IntCounter;
use serde_json::json;

use self::sink::Sink;
use crate::support::locks::lock;

/// Bytes of waiting lines in each of the queues for administration and for keys. Further lines are lost.
const QUEUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Callers with a refusal that waits. Refusals of further ones are lost.
const CALLERS_MAX: usize = 1_024;
/// Pause between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The refusals of a caller in this time become one line.
const REFUSAL_AGGREGATION_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that ends waits for its last lines.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The place and the contents of an audit log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditLog {
    /// The file; `None` for the standard output.
    pub file: Option<PathBuf>,
    /// The contents.
    pub audited: Audited,
}

impl AuditLog {
    /// A log in this file, or on the standard output.
    #[must_use]
    pub fn new(file: Option<PathBuf>, audited: Audited) -> Self {
        Self { file, audited }
    }
}

/// The contents of an audit log. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audited {
    /// Refusals and administrative operations.
    Acts,
    /// Operations that change keys.
    Writes,
    /// Gets, scans and watches.
    Reads,
}

/// A caller and its request.
#[derive(Default)]
pub(crate) struct Line {
    /// Empty if the caller is not known.
    pub(crate) user: String,
    pub(crate) from: Option<SocketAddr>,
    pub(crate) what: String,
    /// For a range: its lowest key.
    pub(crate) key: Option<Vec<u8>>,
    /// The first key behind a range, if it has an end.
    pub(crate) to: Option<Vec<u8>>,
}

impl Line {
    /// A line without a key. A long description is cut.
    pub(crate) fn new(user: &str, from: Option<SocketAddr>, what: &str) -> Self {
        let what = match what.len() > AUDIT_EVENT_BYTES_MAX {
            true => {
                (0..=AUDIT_EVENT_BYTES_MAX - 3).rev().find_map(|end| what.get(..end)).unwrap_or_default().to_owned()
                    + "..."
            }
            false => what.to_owned(),
        };
        Self { user: user.to_owned(), from, what, key: None, to: None }
    }
}

/// A line with its outcome.
struct Record {
    time: SystemTime,
    line: Line,
    outcome: &'static str,
    reason: String,
    /// The number of refusals or lost lines that it stands for; else 0.
    count: u64,
}

impl Record {
    fn new(line: Line, outcome: &'static str, reason: &str) -> Self {
        Self { time: SystemTime::now(), line, outcome, reason: reason.to_owned(), count: 0 }
    }

    fn json(&self) -> String {
        let Line { user, from, what, key, to } = &self.line;
        let time = humantime::format_rfc3339_millis(self.time);
        let mut object =
            json!({ "time": time.to_string(), "user": user, "from": from, "what": what, "outcome": self.outcome });
        for (name, key) in [("key", key), ("to", to)] {
            match key.as_deref().map(|key| (key, std::str::from_utf8(key))) {
                Some((_, Ok(text))) if !text.contains(char::is_control) => object[name] = json!(text),
                Some((key, _)) => object[format!("{name}_hex")] = json!(hex(key)),
                None => {}
            }
        }
        if !self.reason.is_empty() {
            object["reason"] = json!(self.reason);
        }
        if self.count > 0 {
            object["count"] = json!(self.count);
        }
        format!("{object}\n")
    }
}

#[derive(Default)]
struct Queues {
    /// Administrative operations, and operations on keys, each with their bytes.
    lines: [(Vec<Record>, usize); 2],
    /// The first refusal of each caller, by user, host and outcome.
    refusals: BTreeMap<(String, Option<IpAddr>, &'static str), Record>,
    /// Lost lines that the log does not name yet.
    unreported: u64,
}

/// The queues of an audit log. Until it is opened, it takes nothing.
pub(crate) struct Audit {
    audited: OnceLock<Audited>,
    queues: Mutex<Queues>,
    lost: IntCounter,
}

impl Audit {
    pub(crate) fn new(lost: IntCounter) -> Arc<Self> {
        Arc::new(Self { audited: OnceLock::new(), queues: Mutex::default(), lost })
    }

    /// Opens the file, and starts the thread.
    pub(crate) fn open(self: &Arc<Self>, log: &AuditLog) -> io::Result<Writer> {
        let mut sink = Sink::open(log.file.clone())?;
        let audit = Arc::clone(self);
        let (close, closed) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        thread::Builder::new().name("audit".to_owned()).spawn(move || {
            let _running = running;
            let mut refusals_at = Instant::now();
            while closed.recv_timeout(WRITE_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let with_refusals = refusals_at.elapsed() >= REFUSAL_AGGREGATION_INTERVAL;
                if with_refusals {
                    refusals_at = Instant::now();
                }
                audit.write(&mut sink, with_refusals);
            }
            audit.write(&mut sink, true);
        })?;
        self.audited.get_or_init(|| log.audited);
        Ok(Writer { close, ended })
    }

    /// Whether the log has these contents.
    pub(crate) fn is_enabled_for(&self, audited: Audited) -> bool {
        self.audited.get() >= Some(&audited)
    }

    /// Begins the line of an administrative operation, or of one on a key.
    pub(crate) fn begin(self: &Arc<Self>, line: Line) -> PendingLine {
        PendingLine { audit: Arc::clone(self), line: Some(line) }
    }

    /// Notes a refusal.
    pub(crate) fn record_refusal(&self, line: impl FnOnce() -> Line, outcome: &'static str, reason: &str) {
        if !self.is_enabled_for(Audited::Acts) {
            return;
        }
        let line = line();
        let mut queues = lock(&self.queues);
        let caller = (line.user.clone(), line.from.map(|from| from.ip()), outcome);
        if queues.refusals.len() >= CALLERS_MAX && !queues.refusals.contains_key(&caller) {
            return self.count_lost(&mut queues, 1);
        }
        queues.refusals.entry(caller).or_insert_with(|| Record::new(line, outcome, reason)).count += 1;
    }

    fn push(&self, record: Record) {
        let Line { user, what, key, to, .. } = &record.line;
        let mut queues = lock(&self.queues);
        let more = size_of::<Record>()
            + user.len()
            + what.len()
            + record.reason.len()
            + key.iter().chain(to).map(Vec::len).sum::<usize>();
        let (records, bytes) = &mut queues.lines[usize::from(key.is_some())];
        if *bytes + more > QUEUE_BYTES_MAX {
            return self.count_lost(&mut queues, 1);
        }
        *bytes += more;
        records.push(record);
    }

    fn write(&self, sink: &mut Sink, with_refusals: bool) {
        let mut queues = lock(&self.queues);
        let lines = std::mem::take(&mut queues.lines);
        let unreported = std::mem::take(&mut queues.unreported);
        let refusals = if with_refusals { std::mem::take(&mut queues.refusals) } else { BTreeMap::new() };
        drop(queues);
        let mut records: Vec<_> =
            lines.into_iter().flat_map(|(records, _)| records).chain(refusals.into_values()).collect();
        records.sort_by_key(|record| record.time);
        let loss = (unreported > 0)
            .then(|| Record { count: unreported, ..Record::new(Line::new("", None, "audit"), "lost", "") });
        if !sink.append(&records.iter().chain(&loss).map(Record::json).collect::<String>()) {
            let mut queues = lock(&self.queues);
            queues.unreported += unreported;
            self.count_lost(&mut queues, records.len() as u64);
        }
    }

    fn count_lost(&self, queues: &mut Queues, lines: u64) {
        queues.unreported += lines;
        self.lost.inc_by(lines);
    }
}

/// A line that waits for its outcome. If its caller goes away, the outcome is `unknown`.
pub(crate) struct PendingLine {
    audit: Arc<Audit>,
    line: Option<Line>,
}

impl PendingLine {
    /// Ends it with a success or an error.
    pub(crate) fn end(mut self, error: Option<&Error>) {
        match error {
            None => self.push("ok", ""),
            Some(error) if error.outcome() == Outcome::Unknown => self.push("unknown", error.message()),
            // The client asks the leader next, and that one audits the operation.
            Some(error) if matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::StaleEpoch) => {
                self.push("redirected", "")
            }
            Some(error) => self.push(if error.is_denial() { "denied" } else { "failed" }, error.message()),
        }
    }

    fn push(&mut self, outcome: &'static str, reason: &str) {
        if let Some(line) = self.line.take().filter(|_| self.audit.is_enabled_for(Audited::Acts)) {
            self.audit.push(Record::new(line, outcome, reason));
        }
    }
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        self.push("unknown", "the call ended before its answer");
    }
}

/// The thread. It writes its last lines when this is dropped.
pub(crate) struct Writer {
    close: mpsc::Sender<()>,
    ended: mpsc::Receiver<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.close.send(()).is_ok() && self.ended.recv_timeout(CLOSE_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout)
        {
            tracing::warn!("the last lines of the audit log were not written in time");
        }
    }
}
