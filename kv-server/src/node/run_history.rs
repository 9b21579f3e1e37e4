//! Records when the node's recent runs started and how they ended, so that the node can report its own restarts.
//!
//! The `runs` file is a text file with one line per run: the start time in seconds since 1970, a space, and how the run
//! ended. A run is recorded as killed until it records a different ending.
//!
//! The file is only used for reporting. It is therefore not synced, unknown lines are skipped, and errors never stop
//! the node.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::unix::fs::FileExt,
};

use rustix::fs::OFlags;

use crate::{
    disk::{DataPath, open_unshared},
    support::{clock, stop::Ending},
    telemetry::vitals::disruptions::{Cause, Disruptions, KEPT_MAX},
};

const KILLED: &str = "killed";
const STOPPED: &str = "stopped";
const FAILED: &str = "failed: ";
/// Maximum length of a failure message in the run history, in characters. Longer messages are truncated.
const MESSAGE_CHARS_MAX: usize = 200;

struct Run {
    start_seconds: u64,
    ending: String,
}

impl Run {
    fn parse(line: &str) -> Option<Self> {
        let (start, ending) = line.split_once(' ')?;
        Some(Self { start_seconds: start.parse().ok()?, ending: ending.to_owned() })
    }

    /// Returns how this earlier run of the process ended, as a restart cause and a description.
    fn cause(&self) -> (Cause, String) {
        match self.ending.strip_prefix(FAILED) {
            Some(message) => (Cause::Failed, format!("it exited with an error: {message}")),
            None if self.ending == STOPPED => (Cause::Stopped, "it was told to stop".to_owned()),
            None => (Cause::Killed, "it was killed, or its machine went down".to_owned()),
        }
    }
}

/// The recent runs of a node on its data directory, with the current run last.
pub(super) struct RunHistory {
    path: DataPath,
    /// The contents of the `runs` file as the node last read or wrote them.
    stored: Vec<u8>,
    runs: Vec<Run>,
}

impl RunHistory {
    /// Records the start of a new run at `start_seconds`, and adds the recent restarts to `disruptions`.
    pub(super) fn begin(directory: &DataPath, start_seconds: u64, disruptions: &Disruptions) -> Self {
        let path = directory.join("runs");
        let stored = path.open(OFlags::RDONLY).and_then(|file| content(&file)).unwrap_or_default();
        let text = String::from_utf8_lossy(&stored);
        let mut runs: Vec<_> = text.lines().rev().filter_map(Run::parse).take(KEPT_MAX).collect();
        runs.reverse();
        runs.push(Run { start_seconds, ending: KILLED.to_owned() });

        for (ended, next) in runs.iter().zip(&runs[1..]) {
            // Skip runs that started in the future, since their clock was wrong.
            if let Some(age_seconds) = start_seconds.checked_sub(next.start_seconds) {
                let (cause, text) = ended.cause();
                disruptions.record_past(cause, text, age_seconds, clock::now());
            }
        }

        let mut history = Self { path, stored, runs };
        history.store();
        history
    }

    /// Records how the current run ended.
    pub(super) fn end(mut self, ending: Option<Ending>) {
        let present = self.runs.last_mut().expect("the present run was added at its start");
        present.ending = match ending {
            None | Some(Ending::Kill) => return,
            Some(Ending::Shutdown) => STOPPED.to_owned(),
            Some(Ending::Failed(failure)) => {
                let message: String = failure.message.chars().take(MESSAGE_CHARS_MAX).collect();
                format!("{FAILED}{}", message.replace(char::is_control, " "))
            }
        };
        self.store();
    }

    fn store(&mut self) {
        if let Err(error) = self.write() {
            tracing::info!(%error, "this run is not recorded, so `kv doctor` may miss a restart or its cause");
        }
    }

    /// Overwrites the `runs` file in place, which usually works even on a full disk.
    fn write(&mut self) -> io::Result<()> {
        let mut text = Vec::new();
        for run in &self.runs {
            writeln!(text, "{} {}", run.start_seconds, run.ending)?;
        }

        let file = open_unshared(&self.path)?;
        let found = content(&file)?;
        if !found.is_empty() && found != self.stored {
            return Err(io::Error::other("another program has replaced the file `runs`"));
        }

        file.write_all_at(&text, 0)?;
        file.set_len(text.len() as u64)?;
        self.stored = text;
        Ok(())
    }
}

fn content(mut file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use kv_judge::fuzz::Target;

    use super::*;
    use crate::support::stop::{Failure, Trouble};

    #[test]
    fn each_recent_restart_has_the_ending_of_the_run_before_it() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("runs");
        fs::write(&file, "no run\n1 stopped\n").unwrap();
        let failed = Ending::Failed(Failure::new(Trouble::Disk, "two\nlines"));
        for (start, ending) in [(2, Ending::Kill), (5_000, failed), (5_001, Ending::Shutdown)] {
            RunHistory::begin(&directory.path().into(), start, &Disruptions::default()).end(Some(ending));
        }
        assert_eq!(fs::read_to_string(file).unwrap(), "1 stopped\n2 killed\n5000 failed: two lines\n5001 stopped\n");

        let disruptions = Disruptions::default();
        RunHistory::begin(&directory.path().into(), 5_002, &disruptions);
        assert_eq!(disruptions.causes(clock::now()), [Cause::Killed, Cause::Failed, Cause::Stopped]);
    }

    #[test]
    fn any_file_gets_the_present_run_and_stays_short() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("runs");
        let seeds = vec![b"1 stopped\n2 killed\n4990 failed: no room\n4999 stopped\n".to_vec()];

        Target { name: "run_history", runs: 200, bytes_max: 1_024, seeds }.run_on_text(|input| {
            fs::write(&file, input).unwrap();
            let disruptions = Disruptions::default();
            RunHistory::begin(&directory.path().into(), 5_000, &disruptions).end(Some(Ending::Shutdown));

            let stored = fs::read_to_string(&file).unwrap();
            fs::remove_file(&file).unwrap();
            assert_eq!(stored.lines().last(), Some("5000 stopped"));
            assert!(stored.lines().count() <= KEPT_MAX + 1);
            format!("{:?}", disruptions.causes(clock::now()))
        });
    }
}
