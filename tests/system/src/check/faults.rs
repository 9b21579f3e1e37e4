//! Runs the user's commands that begin and end faults, and records their times.
//!
//! Invariant: once a beginning command was tried, its ending command runs. So the commands have a thread, which no
//! dropped future or panic of the load can cancel, and process groups of their own, which Ctrl-C does not reach.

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

/// A command that takes longer is killed, and has failed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two looks at a command or at the thread.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Faults that are made in turn. Dropping this waits until the current one is ended.
pub(super) struct Faults {
    /// Dropping it stops the thread.
    running: Option<Sender<()>>,
    thread: Option<JoinHandle<Result<(), String>>>,
}

impl Faults {
    /// `commands` has the beginning and the ending command of each fault. A fault lasts for `time`, as does the calm
    /// before it.
    pub(super) fn start(commands: Vec<String>, time: Duration, recorder: Recorder) -> Self {
        let (running, stop) = mpsc::channel();
        let thread = (!commands.is_empty()).then(|| thread::spawn(move || repeat(&commands, time, &recorder, &stop)));
        Self { running: Some(running), thread }
    }

    /// Waits until no more faults are made. Before [`Self::stop`], that means that a command has failed.
    pub(super) async fn ended(&self) {
        while !self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends the current fault. The error names a command that has failed.
    pub(super) async fn stop(mut self) -> Result<(), String> {
        self.running = None;
        if self.thread.is_some() {
            self.ended().await;
        }
        self.join()
    }

    fn join(&mut self) -> Result<(), String> {
        self.thread
            .take()
            .map_or(Ok(()), |thread| thread.join().map_err(|_| "the thread of the faults has panicked")?)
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
    let mut made = 0;
    while stop.recv_timeout(time) == Err(RecvTimeoutError::Timeout) {
        let [begin, end] = &faults[made % faults.len()];
        made += 1;

        let from_micros = recorder.micros();
        let begun = run(begin);
        if begun.is_ok() {
            let _stopped_or_over = stop.recv_timeout(time);
        }
        let ended = run(end).map_err(|error| format!("{error}; the fault may still be active, so end it yourself"));

        let name = begin.split_whitespace().next().and_then(|program| program.rsplit('/').next()).unwrap_or("fault");
        let what = RunEventData::Fault { name: name.to_owned(), nodes: Vec::new(), detail: begin.clone() };
        recorder.event(&RunEvent { from_micros, until_micros: ended.is_ok().then(|| recorder.micros()), what });
        match (begun, ended) {
            (Err(first), Err(second)) => return Err(format!("{first}, and {second}")),
            (begun, ended) => begun.and(ended)?,
        }
    }

    faults.get(made).map_or(Ok(()), |[begin, _]| {
        Err(format!("the run ended before `{begin}`; raise --secs, or lower --fault-secs"))
    })
}

/// Runs a command in a shell. What it starts in the background stays, since that may be a restarted node.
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

    // A command that has become another user can't be killed, and must not hold up the ending one.
    if kill_process_group(Pid::from_child(&shell), Signal::KILL).is_ok() {
        shell.wait().map_err(failed)?;
    }
    Err(format!("`{command}` did not end within {} s", COMMAND_TIMEOUT.as_secs()))
}
