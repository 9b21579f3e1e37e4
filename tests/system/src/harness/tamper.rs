//! Injects errors and delays into a running node's system calls, using strace. The trace shows which calls were
//! actually affected.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::process::Signal;

use super::Process;

/// An strace process that injects errors or delays into another process's system calls. Dropping this detaches it.
#[derive(Debug)]
pub struct SyscallInjector {
    strace: Process,
    trace: PathBuf,
}

/// The markers that strace appends to a trace line if it injected an error or a delay into that system call.
const MARKS: [&str; 2] = ["(INJECTED)", "(DELAYED)"];

impl SyscallInjector {
    /// Attaches strace to `process`, without waiting for the attach to complete. strace applies `injection` to the
    /// system calls listed in `calls`, and logs all of those calls to the file `trace`.
    ///
    /// # Errors
    /// Fails if strace can't be started.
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

    /// Detaches strace from the process. Returns the number of system calls that it injected an error or a delay into,
    /// counting only those whose name contains `call`.
    #[must_use]
    pub fn detach(self, call: &str) -> usize {
        let trace = self.trace.clone();
        drop(self);
        count_injected(&trace, call)
    }
}

impl Drop for SyscallInjector {
    fn drop(&mut self) {
        // On SIGTERM, strace detaches from the node before it exits.
        self.strace.signal(Signal::TERM);
        self.strace.wait();
    }
}

fn count_injected(trace: &Path, call: &str) -> usize {
    // The file may not exist if strace failed to attach.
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
