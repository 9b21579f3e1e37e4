//! Delivers a message to its recipient: a child command, or the process that reads standard output.

use std::{
    ffi::{OsStr, OsString},
    io::{self, Seek, Write},
    os::{fd::AsFd, unix::ffi::OsStrExt},
    process::Command,
    time::Duration,
};

use kv_client::topics::Delivery;
use rustix::fs::{FileType, fstat};
use tokio::{io::Interest, net::unix::pipe::Sender, time::timeout};

use crate::{
    commands::data::lock::{not_started, processes::ProcessTree},
    output::exit::Exit,
};

/// Maximum size of a message key passed in a command's environment, in bytes. An oversized variable would prevent the
/// command from starting.
const KEY_BYTES_MAX: usize = 4 * 1024;
/// Maximum interval between checks of whether the output pipe has been drained.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Starts `command` with the message's value on its standard input and the message's metadata in its environment.
pub(super) fn start(command: &[OsString], delivery: &Delivery) -> Result<ProcessTree, Exit> {
    let (program, arguments) = command.split_first().ok_or_else(|| Exit::Usage("the command is missing".to_owned()))?;

    // Use an anonymous file, not a pipe. If `kv` were killed, a pipe would close early, and the command would mistake a
    // partial message for the whole.
    let input = tempfile::tempfile()
        .and_then(|mut file| file.write_all(&delivery.value).and_then(|()| file.rewind()).map(|()| file))
        .map_err(|error| Exit::Failure(format!("can't write the message to a temporary file: {error}; set TMPDIR")))?;
    let key = delivery.key.as_deref().filter(|key| key.len() <= KEY_BYTES_MAX && !key.contains(&0));
    let mut command = Command::new(program);
    command.args(arguments).stdin(input).env("KV_MESSAGE_KEY", OsStr::from_bytes(key.unwrap_or_default()));
    command.env("KV_MESSAGE_PARTITION", delivery.partition.to_string());
    command.env("KV_MESSAGE_OFFSET", delivery.offset.to_string());
    command.env("KV_MESSAGE_ATTEMPTS", delivery.attempts().to_string());
    ProcessTree::start(&mut command).map_err(|error| not_started(program, &error))
}

/// Monitors standard output if it is a pipe. This is needed because a write to a pipe succeeds even if the reader, such
/// as `head`, will never read the data.
pub(super) struct Pipe(Option<Sender>);

impl Pipe {
    pub(super) fn of_output() -> Self {
        let is_pipe = fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Fifo);
        // Only Linux lets the write end of a pipe query how many bytes are unread.
        let pipe = (is_pipe && cfg!(target_os = "linux")).then(|| io::stdout().as_fd().try_clone_to_owned());
        // Nothing is written through this duplicate descriptor. The checked constructor would make the pipe
        // non-blocking for all of its writers.
        Self(pipe.and_then(|pipe| pipe.and_then(Sender::from_owned_fd_unchecked).ok()))
    }

    /// Waits until the reader closes the pipe. Never completes if standard output is not a monitored pipe.
    pub(super) async fn closed(&self) {
        match &self.0 {
            Some(pipe) => drop(pipe.ready(Interest::ERROR).await),
            None => std::future::pending().await,
        }
    }

    /// Waits until the reader has consumed everything written to the pipe. Fails if the reader closes the pipe first.
    pub(super) async fn drained(&self) -> Result<(), Exit> {
        let mut pause = Duration::from_millis(1);
        let mut is_closed = false;
        while self.0.as_ref().is_some_and(|pipe| rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)) {
            if is_closed {
                return Err(Exit::OutputClosed);
            }
            is_closed = timeout(pause, self.closed()).await.is_ok();
            pause = (2 * pause).min(POLL_INTERVAL_MAX);
        }
        Ok(())
    }
}
