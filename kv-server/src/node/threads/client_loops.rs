//! Further event loops, which serve the connections of clients.
//!
//! Each is a single-threaded runtime on a thread of its own. A connection stays on one loop, with all tasks that its calls
//! spawn: TLS, HTTP/2, protobuf and the checks of rights. Requests reach the first loop through the inbox, as they do from its
//! own connections. So the core still runs on one thread, and orders and refuses requests as it does in the simulator.
//!
//! Invariant: while the first loop hangs, the others stand still too. Otherwise they would answer pings and health checks for
//! a node that serves nothing, and its clients would not turn to another.

use std::{
    convert::Infallible,
    io,
    sync::mpsc,
    thread::{self, JoinHandle},
    time::Duration,
};

use tokio::{
    runtime::{self, Handle, Runtime},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::shared::identity::NodeIdentity;

/// The first loop counts as hung if it has not run a task after this time. The others notice that within twice as long.
const HUNG_AFTER: Duration = Duration::from_millis(500);

/// The threads of the loops beside the first.
#[derive(Default)]
pub(crate) struct ClientLoops {
    threads: Vec<JoinHandle<()>>,
    end: CancellationToken,
}

impl ClientLoops {
    /// Starts so many loops beside the first, and returns their runtimes.
    pub(crate) fn start(&mut self, count: usize, first: &Handle, identity: &NodeIdentity) -> io::Result<Vec<Handle>> {
        let mut handles = Vec::new();
        for _ in 0..count {
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.spawn(stand_still_with(first.clone()));
            handles.push(runtime.handle().clone());
            let (span, end) = (identity.span(), self.end.clone());
            self.threads.push(thread::Builder::new().name(format!("clients-{}", identity.node())).spawn(
                move || {
                    let _span = span.entered();
                    runtime.block_on(end.cancelled());
                    runtime.shutdown_background();
                },
            )?);
        }
        Ok(handles)
    }

    /// Ends all loops, and drops their connections and tasks.
    pub(crate) fn end_with(mut self, first: Runtime) {
        self.end.cancel();
        // This also frees a loop that stands still.
        first.shutdown_background();
        for thread in self.threads.drain(..) {
            // The runtime catches the panics of its tasks, and the thread runs nothing else.
            let _ended = thread.join();
        }
    }
}

/// Blocks its loop whenever the first one hangs, until that runs again or ends.
async fn stand_still_with(first: Handle) {
    loop {
        let (waits, has_run) = mpsc::channel::<Infallible>();
        first.spawn(async move { drop(waits) });
        sleep(HUNG_AFTER).await;
        let _dropped = has_run.recv();
    }
}
