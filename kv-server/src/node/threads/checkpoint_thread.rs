//! The thread that writes checkpoints, maintains the key index, and reads and writes the files of snapshots.
//!
//! It works in small steps, so that a new job waits for at most one step.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, mpsc::TryRecvError},
    thread::{self, JoinHandle},
};

use kv_core::{
    checkpoint::{Worker, job::CheckpointEvent},
    io::Input,
};

use crate::{
    disk::{KeyIndex, RealFiles},
    node::threads::checkpoint_jobs::JobReceiver,
    shared::{
        identity::NodeIdentity,
        inbox::{Event, Inbox},
    },
    support::stop::{Stop, Trouble},
};

/// Starts the thread. It ends when the sender of jobs is dropped, or after its current step if the node is killed.
pub(crate) fn start(
    files: RealFiles,
    store: KeyIndex,
    jobs: JobReceiver,
    identity: &NodeIdentity,
    inbox: Arc<Inbox>,
    stop: Arc<Stop>,
) -> std::io::Result<JoinHandle<()>> {
    let span = identity.span();
    thread::Builder::new().name(format!("checkpoint-{}", identity.node())).spawn(move || {
        let _span = span.entered();
        let mut worker = Worker::new(files, store);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&mut worker, &jobs, &inbox, &stop))) {
            stop.panicked("the checkpoint thread", panic.as_ref());
        }
    })
}

fn run(worker: &mut Worker<RealFiles, KeyIndex>, jobs: &JobReceiver, inbox: &Inbox, stop: &Stop) {
    while !stop.is_abrupt() {
        if worker.is_idle() {
            let Ok(job) = jobs.recv() else { return };
            worker.submit(job);
        }
        loop {
            match jobs.try_recv() {
                Ok(job) => worker.submit(job),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }
        for event in worker.step().events {
            if let CheckpointEvent::DiskFailed { reason } = event {
                stop.fail(Trouble::Disk, reason);
                return;
            }
            inbox.push(Event::Input(Input::Checkpoint(Box::new(event))));
        }
    }
}
