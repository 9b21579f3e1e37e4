//! A node's audit log: one JSON line for each rejected request and administrative operation, and optionally for writes
//! and reads.
//!
//! - For a transaction, the `what` field is `transact_put`, `transact_delete`, `transact_increment` or `transact_get`.
//! - For a topic command, the key is the partition's head key, and `what` is `topic_` followed by `append`, `claim`,
//!   `ack`, `retry_dead`, `discard_dead`, `rewind`, `purge`, `remove_group`, `configure`, `sweep` or `close`.
//! - Every attempt of an operation gets its own line. Only the meta shard's event list (`kv audit`) omits an operation
//!   that repeats the previous one within a minute.
//! - Events attributed to `cluster` are written by the meta shard's leader.
//! - The file is only readable by its owner.
//!
//! Invariant: requests never wait for the audit log, which is written by a dedicated thread. Lines that don't fit in
//! the queue or can't be written are counted, and the count is written to the audit log once it works again.
//!
//! Invariant: administrative operations, rejections and key operations have separate queues, so a flood of one kind
//! never causes lines of another kind to be dropped.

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

use kv_common::json_bytes::Rule;
use kv_core::{
    error::{Error, ErrorKind, Outcome},
    users::AUDIT_EVENT_BYTES_MAX,
};
use prometheus::IntCounter;
use serde_json::json;

use self::sink::Sink;
use crate::support::locks::lock;

/// Maximum size in bytes of each audit log queue. There is one queue for administrative operations, and one for reads
/// and writes of keys. Lines that don't fit are dropped.
const QUEUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of distinct clients with a rejection waiting to be logged. Rejections of additional clients are
/// dropped.
const CALLERS_MAX: usize = 1_024;
/// Interval at which queued audit lines are written.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Interval over which the rejected requests of one client are aggregated into a single audit line.
const REFUSAL_AGGREGATION_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its remaining audit lines to be written.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The configuration of an audit log: where it is written and what it records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditLog {
    /// The file to write the audit log to, or `None` for standard output.
    pub file: Option<PathBuf>,
    /// Which operations are recorded in the audit log.
    pub audited: Audited,
}

impl AuditLog {
    /// Creates the configuration for an audit log that is written to `file`, or to standard output if that is `None`.
    #[must_use]
    pub fn new(file: Option<PathBuf>, audited: Audited) -> Self {
        Self { file, audited }
    }
}

/// Which operations an audit log records. Each level includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audited {
    /// Record rejected requests and administrative operations.
    Acts,
    /// Record operations that modify keys, in addition to rejections and administrative operations.
    Writes,
    /// Record reads (gets, scans and watches), in addition to writes, rejections and administrative operations.
    Reads,
}

/// The part of an audit line that describes a client and its request.
#[derive(Default)]
pub(crate) struct Line {
    /// The name of the user who made the request, or empty if unknown.
    pub(crate) user: String,
    pub(crate) from: Option<SocketAddr>,
    pub(crate) what: String,
    /// The key that the request accessed, or the first key of a range.
    pub(crate) key: Option<Vec<u8>>,
    /// The exclusive end of the accessed key range, if it is bounded.
    pub(crate) to: Option<Vec<u8>>,
}

impl Line {
    /// Creates an audit line without a key. An overly long description `what` is truncated.
    pub(crate) fn new(user: &str, from: Option<SocketAddr>, what: &str) -> Self {
        let what = match what.len() > AUDIT_EVENT_BYTES_MAX {
            true => format!("{}...", &what[..what.floor_char_boundary(AUDIT_EVENT_BYTES_MAX - 3)]),
            false => what.to_owned(),
        };
        Self { user: user.to_owned(), from, what, key: None, to: None }
    }
}

/// A complete audit line: the request, its outcome and a timestamp.
struct Record {
    time: SystemTime,
    line: Line,
    outcome: &'static str,
    reason: String,
    /// Number of events that this audit record summarizes, which are either rejected requests or dropped audit lines.
    /// It is 0 for an ordinary record.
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
            if let Some(key) = key {
                let (name, text) = Rule::PrintableOrHex.field(name, key);
                object[&*name] = json!(text);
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
    /// The two queues of unwritten audit lines, each with its size in bytes: one for administrative operations, and one
    /// for reads and writes of keys.
    lines: [(Vec<Record>, usize); 2],
    /// Rejected requests that are waiting to be written to the audit log, keyed by user, IP address and outcome.
    /// Further rejections with the same key are only counted in the existing record.
    refusals: BTreeMap<(String, Option<IpAddr>, &'static str), Record>,
    /// Number of dropped lines that have not been reported in the audit log yet.
    unreported: u64,
}

/// Queues audit lines for the writer thread. Lines are discarded until the audit log is opened.
pub(crate) struct Audit {
    audited: OnceLock<Audited>,
    queues: Mutex<Queues>,
    lost: IntCounter,
}

impl Audit {
    pub(crate) fn new(lost: IntCounter) -> Arc<Self> {
        Arc::new(Self { audited: OnceLock::new(), queues: Mutex::default(), lost })
    }

    /// Opens the audit log's output and starts the writer thread.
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

    /// Returns whether the audit log is open and records operations of level `audited`.
    pub(crate) fn is_enabled_for(&self, audited: Audited) -> bool {
        self.audited.get() >= Some(&audited)
    }

    /// Starts an audit line for an administrative or key operation. The line is queued once its outcome is known.
    pub(crate) fn begin(self: &Arc<Self>, line: Line) -> PendingLine {
        PendingLine { audit: Arc::clone(self), line: Some(line) }
    }

    /// Records a rejected request. Repeated rejections of the same client are aggregated.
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

/// An audit line for an operation that has not completed yet. If it is dropped, for example because the client
/// disconnected, the outcome is logged as `unknown`.
pub(crate) struct PendingLine {
    audit: Arc<Audit>,
    line: Option<Line>,
}

impl PendingLine {
    /// Queues the audit line with the operation's outcome: `error`, or success if that is `None`.
    pub(crate) fn end(mut self, error: Option<&Error>) {
        match error {
            None => self.push("ok", ""),
            Some(error) if error.outcome() == Outcome::Unknown => self.push("unknown", error.message()),
            // The client will retry at the leader, which audits the operation itself.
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

/// A handle to the audit log's writer thread. Dropping it flushes the remaining lines and stops the thread.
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
