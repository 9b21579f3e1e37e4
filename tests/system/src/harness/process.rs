//! A wrapper for child processes that kills them on drop.

use std::{
    fs::{self, File},
    path::Path,
    process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

/// A handle to a child process. Dropping it kills the process and waits for it to exit.
#[derive(Debug)]
pub struct Process(Child);

impl Process {
    /// Spawns `command`, using the stdin, stdout and stderr that are configured on it.
    ///
    /// # Errors
    /// Fails if the process can't be spawned.
    pub fn spawn(command: &mut Command) -> Result<Self, String> {
        let child = command.spawn();
        child.map(Self).map_err(|error| format!("{} can't be run: {error}", command.get_program().display()))
    }

    /// Spawns `command` with no stdin, and appends its stdout and stderr to the file `log`.
    ///
    /// # Errors
    /// Fails if the file can't be opened or the process can't be spawned.
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Result<Self, String> {
        Self::spawn(command.stdin(Stdio::null()).stdout(open_log(log)?).stderr(open_log(log)?))
    }

    /// Returns the child's process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.id()
    }

    /// Takes the child's stdin and stdout pipes. Returns `None` unless both were piped.
    pub fn take_pipes(&mut self) -> Option<(ChildStdin, ChildStdout)> {
        self.0.stdin.take().zip(self.0.stdout.take())
    }

    /// Sends `signal` to the child. Does nothing if the child has exited, because its process id may have been reused.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            // If the child exits right now, it keeps its id until it is reaped, so the signal is harmless.
            let _sent = kill_process(Pid::from_child(&self.0), signal);
        }
    }

    /// Returns the child's exit status without blocking, or `None` if it is still running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.0.try_wait().ok().flatten()
    }

    /// Blocks until the child exits, and returns its exit status. Returns `None` if the operating system doesn't report
    /// one.
    pub fn wait(&mut self) -> Option<ExitStatus> {
        self.0.wait().ok()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        self.wait();
    }
}

/// Opens a log file in append mode for a child's output, creating it if necessary.
pub(super) fn open_log(log: &Path) -> Result<File, String> {
    let file = File::options().create(true).append(true).open(log);
    file.map_err(|error| format!("{} can't be opened: {error}", log.display()))
}

/// Returns the last `count` lines of the file `log`, or an empty string if it can't be read.
#[must_use]
pub fn last_lines(log: &Path, count: usize) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().rev().take(count).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::usage;

    #[test]
    fn both_outputs_of_each_start_are_appended_to_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        for _ in 0..2 {
            let mut command = Command::new("sh");
            let mut process = Process::spawn_logged(command.args(["-c", "echo a; echo b >&2; exit 3"]), &log).unwrap();
            assert_eq!(process.wait().unwrap().code(), Some(3));
        }
        assert_eq!(last_lines(&log, 3), "b\na\nb");
    }

    #[test]
    fn a_process_ends_with_its_handle() {
        let mut process = Process::spawn(Command::new("sleep").arg("600")).unwrap();
        let id = process.id();
        assert!(process.exit_status().is_none());
        assert!(usage::cpu(id).is_ok());
        drop(process);
        assert!(usage::cpu(id).is_err());
    }
}
