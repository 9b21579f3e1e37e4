//! Records a run in progress, from many clients in one process into a single file.
//!
//! An invocation is timestamped before the request is sent, and a completion after the response arrives, so the
//! operation lies within the recorded interval. Both timestamps are taken under the lock that orders the file's lines.
//! Event numbers therefore increase from line to line, and a response that arrived before an invocation has the lower
//! number. The lock is held while a line is added to the buffer, which takes about a microsecond, or while the buffer
//! is flushed. The run is not kept in memory.

use std::{
    fs::File,
    io::{self, BufWriter},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use super::{
    Answer, Call, Moment, OperationOutcome, Stamp,
    json::Writer,
    run::{RunEvent, RunEventData, RunMetadata},
    transactions::Step,
};

/// Records the invocations, completions and cluster events of a run in a file. Cloning is cheap, so each client task
/// can have its own handle.
#[derive(Clone, Debug)]
pub struct Recorder {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    began: Instant,
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    writer: Writer<BufWriter<File>>,
    events: u64,
    calls: u64,
    /// The first error from writing the file. Such an error invalidates the run, so `finish` returns it.
    write_error: Option<io::Error>,
}

/// A recorded invocation that has not completed yet. If this is dropped, the operation never gets a completion in the
/// history.
#[derive(Debug)]
#[must_use = "an answer that is not recorded is taken for one that never came"]
pub struct PendingCall {
    id: u64,
}

impl Recorder {
    /// Creates a file at `path` and starts recording a run in it. Timestamps are relative to this call.
    ///
    /// # Errors
    /// Fails if the file can't be created or written.
    pub fn start(path: &Path, about: &RunMetadata) -> io::Result<Self> {
        let writer = Writer::new(BufWriter::with_capacity(1 << 20, File::create(path)?), about)?;
        let state = Mutex::new(State { writer, events: 0, calls: 0, write_error: None });
        Ok(Self { shared: Arc::new(Shared { began: Instant::now(), path: path.to_owned(), state }) })
    }

    /// Returns the number of microseconds since the run started.
    #[must_use]
    pub fn micros(&self) -> u64 {
        u64::try_from(self.shared.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records an invocation. Call this immediately before sending the request.
    pub fn invoke(&self, client: u64, call: &Call) -> PendingCall {
        let mut state = self.lock();
        let at = self.next(&mut state);
        let id = state.calls;
        state.calls += 1;
        let written = state.writer.invoke(id, client, call, at);
        state.record_error(written);
        PendingCall { id }
    }

    /// Records an operation's response. Call this immediately after receiving the response.
    pub fn complete(&self, call: PendingCall, answer: &Answer, stamps: &[Stamp]) {
        let mut state = self.lock();
        let at = self.next(&mut state);
        let written = state.writer.complete(call.id, answer, stamps, at);
        state.record_error(written);
    }

    /// Records the invocation of a transaction. Call this immediately before sending the request.
    pub fn invoke_transaction(&self, client: u64, steps: &[Step]) -> PendingCall {
        let mut state = self.lock();
        let at = self.next(&mut state);
        let id = state.calls;
        state.calls += 1;
        let written = state.writer.invoke_transaction(id, client, steps, at);
        state.record_error(written);
        PendingCall { id }
    }

    /// Records the outcome of a transaction, along with the lists that it read.
    pub fn complete_transaction(&self, call: PendingCall, end: OperationOutcome, steps: &[Step]) {
        let mut state = self.lock();
        let at = self.next(&mut state);
        let written = state.writer.complete_transaction(call.id, end, steps, at);
        state.record_error(written);
    }

    /// Records a cluster event once all its details are known, for example a fault after it is over. The file is
    /// flushed immediately, so that a command under test can wait for the event.
    pub fn event(&self, event: &RunEvent) {
        let mut state = self.lock();
        let written = state.writer.event(event).and_then(|()| state.writer.flush());
        state.record_error(written);
    }

    /// Records the start of the final reads: no more faults are injected, and the remaining operations read every key
    /// that was written.
    pub fn final_reads(&self) {
        let mut state = self.lock();
        let at = self.next(&mut state);
        let what = RunEventData::FinalReads { event: at.event };
        let written = state.writer.event(&RunEvent { from_micros: at.micros, until_micros: None, what });
        state.record_error(written);
    }

    /// Flushes the file and returns its path. Pending operations are left without a completion.
    ///
    /// # Errors
    /// Returns the first error that occurred while writing the file.
    pub fn finish(&self) -> io::Result<PathBuf> {
        let mut state = self.lock();
        if let Some(fault) = state.write_error.take() {
            return Err(fault);
        }
        state.writer.flush()?;
        Ok(self.shared.path.clone())
    }

    fn next(&self, state: &mut State) -> Moment {
        state.events += 1;
        Moment { event: state.events, micros: self.micros() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn record_error(&mut self, written: io::Result<()>) {
        if let Err(fault) = written {
            self.write_error.get_or_insert(fault);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use kv_core::{
        command::Condition,
        error::{ErrorKind, Outcome},
        types::{Revision, Sequence, SessionId, ShardId},
    };

    use super::*;
    use crate::history::{Consistency, Mode, Name, Previous, run::Run};

    #[test]
    fn concurrent_clients_record_a_valid_run() {
        let directory = tempfile::tempdir().unwrap();
        let about = RunMetadata { workload: "register".into(), seed: 3, ..RunMetadata::default() };
        let recorder = Recorder::start(&directory.path().join("run.jsonl"), &about).unwrap();
        std::thread::scope(|scope| {
            for client in 0..4 {
                let recorder = recorder.clone();
                scope.spawn(move || (0..100).for_each(|turn| call(&recorder, client, turn)));
            }
        });
        recorder.final_reads();
        drop(recorder.invoke(9, &Call::Get { key: "k0".into(), consistency: Consistency::Linearizable }));
        let run = Run::read(BufReader::new(File::open(recorder.finish().unwrap()).unwrap())).unwrap();
        assert_eq!((run.about.workload.as_str(), run.about.seed), ("register", 3));
        let operations = run.history.operations();
        assert_eq!(operations.len(), 401);
        assert!(operations.array_windows().all(|[a, b]| a.invoked < b.invoked));
        assert_eq!(operations.iter().filter(|operation| operation.completed.is_none()).count(), 1);
        assert_eq!(run.final_reads_from().map(|event| event + 1), operations.last().map(|last| last.invoked.event));
        assert_eq!(operations.iter().filter(|operation| operation.stamps.len() == 1).count(), 300);
    }

    #[test]
    fn an_event_is_in_the_file_before_the_run_ends() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run.jsonl");
        let recorder = Recorder::start(&path, &RunMetadata::default()).unwrap();

        recorder.event(&RunEvent { from_micros: 1, until_micros: None, what: RunEventData::FinalReads { event: 7 } });
        let run = Run::read(BufReader::new(File::open(path).unwrap())).unwrap();
        assert_eq!(run.final_reads_from(), Some(7));
    }

    fn call(recorder: &Recorder, client: u64, turn: u64) {
        let value = Some(Name::from(format!("v{client}.{turn}").as_str()));
        let condition = Condition::Always;
        let mode = Mode::Sync;
        let open =
            recorder.invoke(client, &Call::Write { key: "k0".into(), value, condition, return_previous: false, mode });
        if turn.is_multiple_of(4) {
            let answer = Answer::Failed { kind: ErrorKind::Timeout, outcome: Outcome::Unknown, current: None };
            return recorder.complete(open, &answer, &[]);
        }
        let stamp = Stamp { shard: ShardId(1), session: SessionId(client), sequence: Sequence(turn) };
        let answer = Answer::Written { revision: Revision(turn), previous: Previous::Unknown, token: None };
        recorder.complete(open, &answer, &[stamp]);
    }
}
