//! Runs the user's commands that start and end faults, and records when each fault was active.
//!
//! Invariant: once a fault's start command was attempted, its end command always runs. The commands therefore run on a
//! dedicated thread, which a dropped future or a workload panic can't cancel, and in their own process groups, which
//! Ctrl-C doesn't reach.

use std::{
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kv_judge::history::{
    recorder::Recorder,
    run::{RunEvent, RunEventData},
};
use rustix::process::{Pid, Signal, kill_process_group};

use super::print_progress;

/// Timeout for a fault command. A command that exceeds it is killed and counts as failed.
const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between checks of whether a fault command or the fault thread has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A handle to the thread that injects the user's faults, one after another. Dropping the handle blocks until the
/// current fault has been undone.
pub(super) struct Faults {
    /// Dropping this sender signals the fault thread to stop.
    running: Option<Sender<()>>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Faults {
    /// Starts injecting faults on a new thread. `commands` holds a start command and an end command for each fault.
    /// Each fault lasts for `time`, and is preceded by a fault-free period of the same length.
    pub(super) fn start(commands: Vec<String>, time: Duration, recorder: Recorder) -> Self {
        let (running, stop) = mpsc::channel();
        let thread = (!commands.is_empty()).then(|| thread::spawn(move || repeat(&commands, time, &recorder, &stop)));
        Self { running: Some(running), thread }
    }

    /// Waits until the fault injection thread has exited. It only exits before [`Self::stop`] is called if one of the
    /// user's fault commands failed.
    pub(super) async fn ended(&self) {
        while !self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Undoes the current fault and stops the fault injection thread. Returns an error if one of the user's fault
    /// commands failed, or if the run ended before every fault was injected.
    pub(super) async fn stop(mut self) -> Result<(), String> {
        self.running = None;
        if self.thread.is_some() {
            self.ended().await;
        }
        self.join()
    }

    fn join(&mut self) -> Result<(), String> {
        self.thread.take().map_or(Ok(()), |thread| thread.join().map_err(|_| "the fault injection thread panicked")?)
    }
}

impl Drop for Faults {
    fn drop(&mut self) {
        self.running = None;
        if let Err(error) = self.join() {
            print_progress(&format!("check: {error}"));
        }
    }
}

fn repeat(commands: &[String], time: Duration, recorder: &Recorder, stop: &Receiver<()>) -> Result<(), String> {
    let faults = commands.as_chunks::<2>().0;
    let mut injected = 0;
    while stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout) {
        let [begin, end] = &faults[injected % faults.len()];
        injected += 1;

        let from_micros = recorder.micros();
        let begun = run(begin);
        if begun.is_ok() {
            let _stopped_or_over = stop.recv_timeout(time);
        }
        let ended = run(end).map_err(|error| format!("{error}; the fault may still be active, so undo it manually"));

        let name = begin.split_whitespace().next().and_then(|program| program.rsplit('/').next()).unwrap_or("fault");
        let what = RunEventData::Fault { name: name.to_owned(), nodes: Vec::new(), detail: begin.clone() };
        recorder.event(&RunEvent { from_micros, until_micros: ended.is_ok().then(|| recorder.micros()), what });
        match (begun, ended) {
            (Err(first), Err(second)) => return Err(format!("{first}, and {second}")),
            (begun, ended) => begun.and(ended)?,
        }
    }

    faults.get(injected).map_or(Ok(()), |[begin, _]| {
        Err(format!("the run ended before `{begin}`; raise --secs, or lower --fault-secs"))
    })
}

/// Runs `command` in a shell, with a timeout. Its background processes are left running, because one of them may be a
/// restarted node.
fn run(command: &str) -> Result<(), String> {
    print_progress(&format!("check: {command}"));
    let failed = |error| format!("`{command}` can't be run: {error}");
    let mut shell =
        Command::new("sh").args(["-c", command]).stdin(Stdio::null()).process_group(0).spawn().map_err(failed)?;

    let began = Instant::now();
    while began.elapsed() < COMMAND_TIMEOUT {
        match shell.try_wait().map_err(failed)? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("`{command}` failed with {status}")),
            None => thread::sleep(POLL_INTERVAL),
        }
    }

    // A command that switched to another user can't be killed. Don't wait for it then, so that the end command can
    // still run.
    if kill_process_group(Pid::from_child(&shell), Signal::KILL).is_ok() {
        shell.wait().map_err(failed)?;
    }
    Err(format!("`{command}` did not finish within {} s", COMMAND_TIMEOUT.as_secs()))
}
