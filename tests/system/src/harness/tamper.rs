//! Tampers with the system calls of a running node, by strace. Its trace proves which calls were affected.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::process::Signal;

use super::Process;

/// A node whose system calls are tampered with until this is dropped.
#[derive(Debug)]
pub struct SyscallInjector {
    strace: Process,
    trace: PathBuf,
}

/// The marks of strace on calls that it tampered with.
const MARKS: [&str; 2] = ["(INJECTED)", "(DELAYED)"];

impl SyscallInjector {
    /// Attaches to the process. From about now on this is injected into these calls, and all of them are recorded in
    /// the file.
    ///
    /// # Errors
    /// If strace can't be run.
    pub fn new(process: u32, calls: &str, injection: &str, trace: PathBuf) -> Result<Self, String> {
        let mut command = Command::new("strace");
        command
            .args(["-f", "-qq", "-p", &process.to_string()])
            .arg("-o")
            .arg(&trace)
            .args(["-e", &format!("trace={calls}"), "-e", &format!("inject={calls}:{injection}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        Ok(Self { strace: Process::spawn(&mut command)?, trace })
    }

    /// Detaches from the node, and returns how many calls of this name were tampered with.
    #[must_use]
    pub fn detach(self, call: &str) -> usize {
        let trace = self.trace.clone();
        drop(self);
        count_injected(&trace, call)
    }
}

impl Drop for SyscallInjector {
    fn drop(&mut self) {
        // On SIGTERM strace detaches from the node before it ends.
        self.strace.signal(Signal::TERM);
        self.strace.wait();
    }
}

fn count_injected(trace: &Path, call: &str) -> usize {
    // If strace could not attach there may be no file.
    let text = fs::read_to_string(trace).unwrap_or_default();
    let is_tampered = |line: &&str| line.contains(call) && MARKS.iter().any(|mark| line.contains(mark));
    text.lines().filter(is_tampered).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_that_were_tampered_with_count() {
        let directory = tempfile::tempdir().unwrap();
        let trace = directory.path().join("trace");
        assert_eq!(count_injected(&trace, "fdatasync"), 0, "there is none");
        let text = "7 fdatasync(9) = 0\n\
                    7 fdatasync(9) = -1 EIO (Input/output error) (INJECTED)\n\
                    8 fdatasync(9 <unfinished ...>\n\
                    7 fsync(11) = -1 EIO (Input/output error) (INJECTED)\n\
                    8 <... fdatasync resumed>) = 0 (DELAYED)\n";
        fs::write(&trace, text).unwrap();
        assert_eq!((count_injected(&trace, "fdatasync"), count_injected(&trace, "sync")), (2, 3));
    }
}
