//! Writes the audit log to standard output or to a rotating file.
//!
//! The file is reopened for each write, so another program can move it away at any time.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

use crate::support::locks::lock;

/// Size in bytes at which the audit log file is rotated to `FILE.1`.
pub(super) const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Number of rotated audit log files to keep.
pub(super) const OLDER_FILES: u32 = 9;

pub(super) struct Sink {
    file: Option<PathBuf>,
    is_failing: bool,
}

impl Sink {
    /// Creates a sink for `file`, or for standard output if it is `None`. Fails if the file is not a writable regular
    /// file.
    pub(super) fn open(file: Option<PathBuf>) -> io::Result<Self> {
        if let Some(path) = &file {
            // Opening a pipe would block here, and its reader would see EOF after every write.
            if fs::metadata(path).is_ok_and(|found| !found.is_file()) {
                return Err(io::Error::other("it is not a regular file; name a file, or `stdout`"));
            }
            open(path)?;
        }
        Ok(Self { file, is_failing: false })
    }

    /// Appends complete lines to the audit log. Returns `false` if the write failed and the lines are lost.
    pub(super) fn append(&mut self, lines: &str) -> bool {
        let written = match &self.file {
            _ if lines.is_empty() => return true,
            Some(path) => append(path, lines),
            None => io::stdout().write_all(lines.as_bytes()),
        };
        if let (Err(error), false) = (&written, self.is_failing) {
            tracing::warn!(
                %error,
                "the audit log can't be written; lines are dropped and counted until writing succeeds again"
            );
        }
        self.is_failing = written.is_err();
        written.is_ok()
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

fn append(path: &Path, lines: &str) -> io::Result<()> {
    // All nodes in a process share the file, so none may rotate or truncate it while another is writing.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = lock(&WRITING);
    if fs::metadata(path).is_ok_and(|found| found.len() >= FILE_BYTES_MAX) {
        rotate(&fs::canonicalize(path)?)?;
    }
    let mut file = open(path)?;
    let before = file.metadata()?.len();
    // Roll back on failure, so that a full disk doesn't leave a partial line.
    file.write_all(lines.as_bytes()).or_else(|error| file.set_len(before).and(Err(error)))
}

fn rotate(path: &Path) -> io::Result<()> {
    let older = |number: u32| PathBuf::from([path.as_os_str(), number.to_string().as_ref()].join(".".as_ref()));
    // Only shift the files up to the first gap, so that a repeatedly failing rotation doesn't keep discarding old
    // files.
    let mut free = 1;
    while free < OLDER_FILES && older(free).try_exists()? {
        free += 1;
    }
    (1..free).rev().try_for_each(|number| fs::rename(older(number), older(number + 1)))?;
    fs::rename(path, older(1))
}
