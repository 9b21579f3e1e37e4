//! The system's programs that make faults: finds and runs them.
//!
//! The message for a missing program names its Debian package. Nothing here runs through a shell.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

/// A program that some fault needs.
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

/// The directory of the library in Debian, by the machine's triplet.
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

    /// The path of the program.
    pub(crate) fn path(self) -> Option<PathBuf> {
        if self == Self::Libfaketime {
            return LIBFAKETIME.iter().map(PathBuf::from).find(|path| path.is_file());
        }
        let path = env::var_os("PATH").unwrap_or_default();
        // The PATH of ordinary users often lacks the directories for administration.
        let further = ["/usr/sbin", "/sbin"].map(PathBuf::from);
        env::split_paths(&path)
            .chain(further)
            .map(|directory| directory.join(self.program()))
            .find(|file| file.is_file())
    }

    /// The message if the program is missing.
    pub(crate) fn missing(self) -> Option<String> {
        let lacks = self.path().is_none();
        lacks.then(|| format!("{} is missing: apt-get install {}", self.program(), self.package()))
    }

    /// Runs it and waits for its end. An error holds its output.
    pub(crate) fn run(self, arguments: &[&str]) -> Result<(), String> {
        let program = self.path().ok_or_else(|| self.missing().unwrap_or_default())?;
        run(Command::new(program).args(arguments))
    }
}

/// Whether this process runs as root.
pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether there is a process of this id.
pub(crate) fn is_alive(id: u32) -> bool {
    Path::new("/proc").join(id.to_string()).exists()
}

/// Runs a command and waits for its end.
pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    capture_output(command).map(drop)
}

/// Runs a command, waits for its end, and returns its output.
pub(crate) fn capture_output(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?} failed: {}", said.trim()))
}

/// Runs a blocking function without blocking the clients.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}
