//! A *keeper* is a supervisor process, started from this same binary. It runs one command, and kills all of that
//! command's descendants afterwards.
//!
//! The keeper is a subreaper that adopts orphans, so even daemons remain its descendants. Its stdin is a socket
//! connected to the chaos process. The keeper reports the command's exit status on that socket, and cleans up when the
//! socket closes. Cleanup therefore also happens if the chaos process is killed.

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

/// If this environment variable is set, the binary acts as a keeper (a supervisor process) and runs its arguments as
/// the command.
pub(crate) const VARIABLE: &str = "KV_TEST_KEEPER";
/// Maximum time that the keeper spends killing the command's processes. Any that it can't kill, such as those started
/// with `sudo`, are left running.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A command that runs under a supervisor process (its keeper). Dropping this kills all of the command's processes.
pub(super) struct SupervisedCommand {
    keeper: Process,
    socket: UnixStream,
    status: Option<ExitStatus>,
    _capture: Capture,
}

impl SupervisedCommand {
    /// Spawns a supervisor process (the keeper) that runs a command. The `set_up` callback must pass the command as the
    /// supervisor's arguments, and set any environment variables. The command's output is appended to the file
    /// `output`.
    pub(super) fn spawn(output: &Path, set_up: impl FnOnce(&mut Command)) -> Result<Self, String> {
        let failed = |error: io::Error| format!("the command can't be started: {error}");
        let (socket, theirs) = UnixStream::pair().map_err(failed)?;
        socket.set_nonblocking(true).map_err(failed)?;

        // This link still points to the running binary after a build or an upgrade replaced the file.
        let program =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { env::current_exe().map_err(failed)? };
        let mut keeper = Command::new(program);
        keeper.arg0("kv-test-keeper");

        // Use a separate process group, so that signals sent to the chaos process's group don't reach the keeper.
        set_up(keeper.env(VARIABLE, "1").process_group(0).stdin(OwnedFd::from(theirs)));
        let capture = Capture::attach(&mut keeper, output).map_err(|error| format!("{}: {error}", output.display()))?;
        let spawned = Process::spawn(&mut keeper);
        // Drop the `Command` first. It holds the pipes open, and dropping the capture waits for them to close.
        drop(keeper);
        Ok(Self { keeper: spawned?, socket, status: None, _capture: capture })
    }

    /// Returns the id of the supervisor process that runs the command.
    pub(super) fn id(&self) -> u32 {
        self.keeper.id()
    }

    /// Returns the command's exit status, or `None` if it is still running.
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

/// Entry point of the keeper process, which runs and supervises `command`.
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
    eprintln!("chaos: kill any processes that the command leaves behind; chaos can only do so on Linux");

    let mut from_run = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut to_run = from_run.try_clone()?;

    // CI may signal every process in a job. Ignore the signal here: the chaos process receives it too, and then
    // triggers the cleanup.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _caught = runtime.block_on(async { Interrupts::catch() }).map_err(io::Error::other)?;

    // If the keeper itself is killed, have the kernel kill at least the command's top-level process.
    let setpriv = Tool::Setpriv.path().map(|path| [path.into(), "--pdeathsig".into(), "KILL".into(), "--".into()]);
    let mut words = setpriv.iter().flatten().chain(command);
    let mut child = Command::new(words.next().ok_or(io::ErrorKind::NotFound)?);
    // Use a separate process group, so that a script that cleans up with `kill 0` doesn't kill its keeper.
    let child = child.args(words).env_remove(VARIABLE).process_group(0).stdin(Stdio::null()).spawn()?;
    let first = Pid::from_child(&child);

    // This thread finishes when no descendants are left.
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
            eprintln!("chaos: the command's processes {left:?} can't be killed");
            break;
        }
        processes::signal(&left, Signal::KILL);
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}
