//! The event loop thread.
//!
//! A [`Node`](kv_core::node::Node) can't be moved between threads, so it is opened on this thread. The thread then
//! waits for the rest of the server to be set up, because a node whose data is rejected must exit before any other
//! thread writes to that data.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use super::{
    event_loop::{EventLoopParts, OpenedNode},
    running::{LoopEnvironment, run_loop},
};
use crate::support::stop::{Failure, Trouble};

/// A callback that opens the kv-core `Node` at startup. It returns `None` if the data directory doesn't belong to a
/// cluster yet.
pub(super) type OpenAtStart = Box<dyn FnOnce() -> Result<Option<OpenedNode>, Failure> + Send>;

/// Everything that the event loop thread needs to start running, sent once the rest of the server is set up.
struct LoopStart {
    parts: EventLoopParts,
    environment: LoopEnvironment,
    on_exit: Box<dyn FnOnce() + Send>,
}

/// A handle to an event loop thread that has loaded the node from disk, and is waiting for the signal to start running.
pub(super) struct LoopThread {
    start: mpsc::Sender<LoopStart>,
    thread: JoinHandle<()>,
}

impl LoopThread {
    /// Spawns the event loop thread, and waits until it has run `open`.
    pub(super) fn open(name: String, open: OpenAtStart) -> Result<Self, Failure> {
        let (opened, has_opened) = mpsc::channel();
        let (start, started) = mpsc::channel();
        let span = tracing::Span::current();
        let thread = thread::Builder::new().name(name).spawn(move || {
            let node = span.in_scope(open);
            // Don't keep the caller's span open for the lifetime of the node.
            drop(span);
            let node = match node {
                Ok(node) => node,
                Err(failure) => return drop(opened.send(Err(failure))),
            };
            let _sent = opened.send(Ok(()));
            if let Ok(start) = started.recv() {
                run(start, node);
            }
        });
        let thread = thread.map_err(spawn_failure)?;

        match has_opened.recv() {
            Ok(verdict) => verdict.map(|()| Self { start, thread }),
            Err(mpsc::RecvError) => resume_unwind(thread.join().expect_err("only a panic leaves no verdict")),
        }
    }

    /// Stops the thread without running the event loop, and waits until it has closed the node.
    pub(super) fn abandon(self) {
        drop(self.start);
        let _ended = self.thread.join();
    }

    /// Starts the event loop on the thread. The thread calls `after` once the loop exits, for any reason.
    pub(super) fn run(
        self,
        parts: EventLoopParts,
        environment: LoopEnvironment,
        after: impl FnOnce() + Send + 'static,
    ) -> JoinHandle<()> {
        self.start.send(LoopStart { parts, environment, on_exit: Box::new(after) }).expect("the thread waits for this");
        self.thread
    }
}

fn run(start: LoopStart, node: Option<OpenedNode>) {
    let LoopStart { parts, environment, on_exit } = start;
    let shared = Arc::clone(&parts.shared);
    let _span = shared.identity.span().entered();
    match catch_unwind(AssertUnwindSafe(|| run_loop(parts, node, environment))) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => shared.stop.fail(Trouble::Internal, format!("the event loop can't run: {error}")),
        Err(panic) => shared.stop.panicked("the loop", panic.as_ref()),
    }
    on_exit();
}

pub(super) fn spawn_failure(error: io::Error) -> Failure {
    Failure::new(Trouble::Internal, format!("a thread can't be started: {error}"))
}
