//! Runs a child command for each message, using the client library's worker.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::StreamExt;
use kv_client::topics::{Job, JobError, Nack, Topic};
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{sleep, timeout},
};

use super::{Consume, dispatch};
use crate::{
    commands::{data::lock, topics::signals},
    output::{exit::Exit, pipe::Pipe},
};

/// How long `kv consume` waits for a cancelled job to finish. This is longer than [`lock::terminate`] takes to kill the
/// job's processes.
const GRACE: Duration = Duration::from_secs(10);

/// State shared by all jobs of `kv consume`.
struct Runner {
    args: Consume,
    pipe: Pipe,
    /// The first fatal error that was not caused by a message, such as a closed output. It determines how `kv` exits.
    exit: Mutex<Option<Exit>>,
    has_exit: watch::Sender<bool>,
}

/// Consumes messages from `topic`, running the user's command once per message. Returns the number of deliveries that
/// failed or were lost, or 0 if a signal stopped the consumer.
pub(super) async fn run(topic: &Topic, args: Consume) -> Result<u64, Exit> {
    let consume = topic.consume(&args.group).visibility(args.visibility);
    let runner =
        Arc::new(Runner { args, pipe: Pipe::of_output(), exit: Mutex::default(), has_exit: watch::Sender::new(false) });
    let args = &runner.args;

    // The worker checks these futures when a command fails. Ctrl-C also reaches the commands, so `kv` must notice its
    // own signal before it counts the failure against a message.
    let mut stops = signals()?;
    let mut cancels = signals()?;
    let mut signal_stream = signals()?;
    let stop = async move { stops.next().await };
    let shared = Arc::clone(&runner);
    let cancel = async move {
        let should_cancel = async {
            if cancels.next().await == Some(Signal::SIGTERM) {
                cancels.next().await;
            }
        };
        let mut has_exit = shared.has_exit.subscribe();
        tokio::select! {
            () = should_cancel => {}
            _ = has_exit.wait_for(|has_exit| *has_exit) => {}
            () = shared.pipe.closed() => shared.end_with(Exit::OutputClosed),
        }
    };

    let shared = Arc::clone(&runner);
    let mut work = consume
        .work(move |job| Arc::clone(&shared).work(job))
        .concurrency(args.jobs as usize)
        .limit(args.limit.unwrap_or(u64::MAX))
        .hold(Duration::MAX)
        .stop(stop)
        .drain(args.drain)
        .cancel(cancel)
        .grace(GRACE)
        .on_trouble(|trouble| eprintln!("kv: {trouble}"));
    if let Some(wait) = args.wait {
        work = work.until_idle(wait);
    }

    let worked = work.await?;
    let exit = runner.exit.lock().ok().and_then(|mut exit| exit.take());
    let has_signal = timeout(Duration::ZERO, signal_stream.next()).await.is_ok();
    exit.map_or(Ok(if has_signal { 0 } else { worked.failed + worked.lost }), Err)
}

impl Runner {
    async fn work(self: Arc<Self>, job: Job) -> Result<(), JobError> {
        let reason = match self.supervise(&job).await {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => reason,
            Err(exit) => {
                // Wait for cancellation, so that the worker releases the message.
                self.end_with(exit);
                job.cancelled().await;
                "kv exited".to_owned()
            }
        };
        let nack = Nack::new(reason);
        Err(self.args.retry_after.into_iter().fold(nack, Nack::retry_after).into())
    }

    /// Runs the command for one message. Returns `None` if the command succeeded, and otherwise the reason it failed.
    async fn supervise(&self, job: &Job) -> Result<Option<String>, Exit> {
        let failure = |error| Exit::Failure(format!("can't wait for the command: {error}"));
        let mut children = signal(SignalKind::child()).map_err(failure)?;
        let mut signals = signals()?;
        let mut process_tree = dispatch::start(&self.args.command, job)?;
        let status = async {
            loop {
                // Wait before checking, so that `kv` notices its own signal before the command's exit.
                children.recv().await;
                if let Some(termination) = process_tree.termination() {
                    return termination.code();
                }
            }
        };

        // Ctrl-C also reaches the command, which may exit with 0 even though its work is unfinished. So only SIGTERM
        // lets running commands drain.
        let interrupted = async { while signals.next().await == Some(Signal::SIGTERM) {} };
        let ended = tokio::select! {
            biased;
            () = interrupted => Ok("the command was interrupted".to_owned()),
            status = status => match status {
                0 => return Ok(None),
                _ if timeout(Duration::ZERO, self.pipe.closed()).await.is_ok() => Err(Exit::OutputClosed),
                _ => Ok(format!("the command ended with status {status}")),
            },
            () = job.cancelled() => Ok("the command was cancelled".to_owned()),
            () = sleep(self.args.command_timeout) => Ok("the command was stopped at its --command-timeout".to_owned()),
        };

        // No process from this attempt may still be running when the next attempt starts.
        lock::terminate(&mut process_tree).await;
        ended.map(Some)
    }

    fn end_with(&self, exit: Exit) {
        if let Ok(mut first) = self.exit.lock() {
            first.get_or_insert(exit);
        }
        self.has_exit.send_replace(true);
    }
}
