//! A *keeper* is a second process of this program. It runs one command, and ends all processes that descend from it.
//!
//! The keeper adopts orphans, so even a daemon stays its descendant. Its standard input is a socket to the run. There it
//! reports the command's status, and the end of that socket tells it to clean up. So it also cleans up after a run that
//! was killed.

use std::{
    env,
    ffi::OsString,
    io::{self, Read, Write},
    net::Shutdown,
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            net::UnixStream,
            process::{CommandExt, ExitStatusExt},
        },
    },
    path::Path,
    process::{Command, ExitCode, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitOptions, wait};

use super::{output::Capture, processes};
use crate::{
    chaos::machines::tools::Tool,
    harness::{Interrupts, Process},
};

/// With this variable the program is a keeper, and its arguments are the command.
pub(crate) const VARIABLE: &str = "KV_TEST_KEEPER";
/// The keeper leaves processes behind that it can't end within this time, such as those of `sudo`.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A command under its keeper. Dropping it kills all of the command's processes.
pub(super) struct SupervisedCommand {
    keeper: Process,
    socket: UnixStream,
    status: Option<ExitStatus>,
    _capture: Capture,
}

impl SupervisedCommand {
    /// Starts a keeper. `set_up` gives it the command as its arguments, and the command's variables. The command's output
    /// is appended to the file `output`.
    pub(super) fn spawn(output: &Path, set_up: impl FnOnce(&mut Command)) -> Result<Self, String> {
        let failed = |error: io::Error| format!("the command can't be started: {error}");
        let (socket, theirs) = UnixStream::pair().map_err(failed)?;
        socket.set_nonblocking(true).map_err(failed)?;

        // This link still leads to the program after a build or an upgrade has replaced its file.
        let program =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe().map_err(failed)? };
        let mut keeper = Command::new(program);
        keeper.arg0("kv-test-keeper");

        // A signal to the run's process group must not hit the keeper.
        set_up(keeper.env(VARIABLE, "1").process_group(0).stdin(OwnedFd::from(theirs)));
        let capture = Capture::attach(&mut keeper, output).map_err(|error| format!("{}: {error}", output.display()))?;
        let spawned = Process::spawn(&mut keeper);
        // The `Command` holds the pipes open, and dropping the capture waits until they close.
        drop(keeper);
        Ok(Self { keeper: spawned?, socket, status: None, _capture: capture })
    }

    /// The keeper's process id.
    pub(super) fn id(&self) -> u32 {
        self.keeper.id()
    }

    /// The command's exit status, once it has ended.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.status = self.status.or_else(|| self.read_status());
        self.status
    }

    fn read_status(&mut self) -> Option<ExitStatus> {
        let mut status = [0; 4];
        match self.socket.read_exact(&mut status) {
            Ok(()) => Some(ExitStatus::from_raw(i32::from_ne_bytes(status))),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(_) => self.keeper.exit_status(),
        }
    }
}

impl Drop for SupervisedCommand {
    fn drop(&mut self) {
        let _has_ended = self.socket.shutdown(Shutdown::Both);
        self.keeper.wait();
    }
}

/// The keeper's program.
pub(crate) fn main(command: &[OsString]) -> ExitCode {
    match supervise(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("chaos: {} can't be run: {error}", command.join(" ".as_ref()).display());
            ExitCode::from(127)
        }
    }
}

fn supervise(command: &[OsString]) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    #[cfg(not(target_os = "linux"))]
    eprintln!("chaos: end any processes that the command leaves behind; only on Linux can chaos do that");

    let mut from_run = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut to_run = from_run.try_clone()?;

    // CI may signal every process of a job. The run gets that signal too, and then has the keeper clean up.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _caught = runtime.block_on(async { Interrupts::catch() }).map_err(io::Error::other)?;

    // If the keeper is killed too, the kernel kills at least the command's first process.
    let setpriv = Tool::Setpriv.path().map(|path| [path.into(), "--pdeathsig".into(), "KILL".into(), "--".into()]);
    let mut words = setpriv.iter().flatten().chain(command);
    let mut child = Command::new(words.next().ok_or(io::ErrorKind::NotFound)?);
    // A script that cleans up with `kill 0` must not hit its keeper.
    let child = child.args(words).env_remove(VARIABLE).process_group(0).stdin(Stdio::null()).spawn()?;
    let first = Pid::from_child(&child);

    // This ends when no descendant is left.
    let reaping = thread::spawn(move || {
        while let Ok(Some((process, status))) = wait(WaitOptions::empty()) {
            if process == first {
                let _run_has_ended = to_run.write_all(&status.as_raw().to_ne_bytes());
            }
        }
    });
    let _run_has_ended = from_run.read(&mut [0]);

    let began = Instant::now();
    while !reaping.is_finished() {
        let left = processes::generations(std::process::id()).concat();
        if began.elapsed() > KILL_TIMEOUT {
            eprintln!("chaos: the processes {left:?} of the command can't be ended");
            break;
        }
        processes::signal(&left, Signal::KILL);
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
