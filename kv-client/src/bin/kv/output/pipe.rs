//! Detects whether the process that reads standard output has read everything, or has exited.

use std::{io, os::fd::AsFd, time::Duration};

use kv_common::backoff;
use rustix::fs::{FileType, fstat};
use tokio::{io::Interest, net::unix::pipe::Sender, time::timeout};

use super::exit::Exit;

/// Maximum interval between checks of whether the output pipe has been drained.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// Returns whether standard output is a file of the given type.
pub(crate) fn is_output_a(file_type: FileType) -> bool {
    fstat(io::stdout()).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == file_type)
}

/// Monitors standard output if it is a pipe. This is needed because a write to a pipe succeeds even if the reader, such
/// as `head`, will never read the data.
pub(crate) struct Pipe(Option<Sender>);

impl Pipe {
    pub(crate) fn of_output() -> Self {
        let is_pipe = is_output_a(FileType::Fifo);
        // Only Linux lets the write end of a pipe query how many bytes are unread.
        let pipe = (is_pipe && cfg!(target_os = "linux")).then(|| io::stdout().as_fd().try_clone_to_owned());
        // Nothing is written through this duplicate descriptor. The checked constructor would make the pipe
        // non-blocking for all of its writers.
        Self(pipe.and_then(|pipe| pipe.and_then(Sender::from_owned_fd_unchecked).ok()))
    }

    /// Waits until the reader closes the pipe. Never completes if standard output is not a monitored pipe.
    pub(crate) async fn closed(&self) {
        match &self.0 {
            Some(pipe) => drop(pipe.ready(Interest::ERROR).await),
            None => std::future::pending().await,
        }
    }

    /// Waits until the reader has consumed everything written to the pipe. Fails if the reader closes the pipe first.
    pub(crate) async fn drained(&self) -> Result<(), Exit> {
        let mut polls = 0;
        let mut is_closed = false;
        while self.0.as_ref().is_some_and(|pipe| rustix::io::ioctl_fionread(pipe).is_ok_and(|bytes| bytes > 0)) {
            if is_closed {
                return Err(Exit::OutputClosed);
            }
            is_closed =
                timeout(backoff(Duration::from_millis(1)..=POLL_INTERVAL_MAX, polls), self.closed()).await.is_ok();
            polls = polls.saturating_add(1);
        }
        Ok(())
    }
}
