//! Finds and runs the system tools that are used to inject faults.
//!
//! The error message for a missing tool names its Debian package. No command is run through a shell.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// An external program or library that is needed to inject some kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tool {
    Ip,
    Nsenter,
    Setpriv,
    Iptables,
    Strace,
    Losetup,
    MkfsExt4,
    Libfaketime,
}

/// Paths of libfaketime on Debian, one for each supported architecture.
const LIBFAKETIME: [&str; 2] =
    ["/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1", "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1"];

impl Tool {
    fn program(self) -> &'static str {
        match self {
            Self::Ip => "ip",
            Self::Nsenter => "nsenter",
            Self::Setpriv => "setpriv",
            Self::Iptables => "iptables",
            Self::Strace => "strace",
            Self::Losetup => "losetup",
            Self::MkfsExt4 => "mkfs.ext4",
            Self::Libfaketime => "libfaketime.so.1",
        }
    }

    fn package(self) -> &'static str {
        match self {
            Self::Ip => "iproute2",
            Self::Nsenter | Self::Setpriv => "util-linux",
            Self::Iptables => "iptables",
            Self::Strace => "strace",
            Self::Losetup => "mount",
            Self::MkfsExt4 => "e2fsprogs",
            Self::Libfaketime => "libfaketime",
        }
    }

    /// Returns the tool's path, or `None` if it isn't installed.
    pub(crate) fn path(self) -> Option<PathBuf> {
        if self == Self::Libfaketime {
            return LIBFAKETIME.iter().map(PathBuf::from).find(|path| path.is_file());
        }
        let path = env::var_os("PATH").unwrap_or_default();
        // The PATH of unprivileged users often doesn't include the sbin directories.
        let further = ["/usr/sbin", "/sbin"].map(PathBuf::from);
        env::split_paths(&path)
            .chain(further)
            .map(|directory| directory.join(self.program()))
            .find(|file| file.is_file())
    }

    /// Returns an error message with an install hint if the tool is missing, or `None` if it is installed.
    pub(crate) fn missing(self) -> Option<String> {
        let is_missing = self.path().is_none();
        is_missing.then(|| format!("{} is missing: apt-get install {}", self.program(), self.package()))
    }

    /// Runs the tool to completion. If it fails, the error includes its stderr.
    pub(crate) fn run(self, arguments: &[&str]) -> Result<(), String> {
        let program = self.path().ok_or_else(|| self.missing().unwrap_or_default())?;
        run(Command::new(program).args(arguments))
    }
}

/// Returns whether this process is running as root.
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns whether a process with the given id exists.
pub(crate) fn is_alive(id: u32) -> bool {
    Path::new("/proc").join(id.to_string()).exists()
}

/// Runs a command to completion, discarding its stdout. If it fails, the error includes its stderr.
pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    capture_output(command).map(drop)
}

/// Runs a command to completion, and returns its stdout. If it fails, the error includes its stderr.
pub(crate) fn capture_output(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?} failed: {}", stderr.trim()))
}

/// Runs `work` on Tokio's blocking thread pool, so that it doesn't stall the workload clients.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}
