//! The thread that writes checkpoints, maintains the key index, and reads and writes snapshot files.
//!
//! It works in small steps, so that a new job waits for at most one step or one [throttling pause](super::throttle).

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        mpsc::{RecvTimeoutError, TryRecvError},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use kv_core::{
    checkpoint::{COMPRESSED_BLOCK_BYTES, Priority, Worker, job::CheckpointEvent},
    io::Input,
};

use crate::{
    disk::{CHECK_INTERVAL, FileGuard, GuardedFiles, KeyIndex},
    node::threads::{checkpoint_jobs::JobReceiver, throttle::BackgroundThrottle},
    shared::{
        identity::NodeIdentity,
        inbox::{Event, Inbox},
    },
    support::stop::{StopSignal, Trouble},
    telemetry::metrics::Metrics,
};

/// The storage that the checkpoint thread works on, and its compression setting.
pub(crate) struct Disks {
    pub(crate) files: GuardedFiles,
    pub(crate) guard: Arc<FileGuard>,
    pub(crate) index: KeyIndex,
    /// Whether new checkpoint files are compressed.
    pub(crate) compresses: bool,
}

/// Starts the checkpoint thread, which exits when the job sender is dropped. If the node is killed, the thread exits
/// after its current unit of work.
pub(crate) fn start(
    disks: Disks,
    jobs: JobReceiver,
    identity: &NodeIdentity,
    metrics: &Metrics,
    inbox: Arc<Inbox>,
    stop: Arc<StopSignal>,
) -> std::io::Result<JoinHandle<()>> {
    let written = metrics.custom_counter("kv_checkpoint_written_bytes_total", "Bytes written to checkpoint files.");
    let unverified =
        metrics.custom_gauge("kv_replicas_unproven", "Replicas whose files have not been read since startup.");
    let compaction_headroom = metrics
        .custom_gauge("kv_disk_merge_bytes", "Free bytes that a compaction (merge) of the largest replica may need.");
    let measure = move |worker: &Worker, events: &[CheckpointEvent]| {
        unverified.set(worker.unverified_replicas() as f64);
        for event in events {
            if let CheckpointEvent::CompactionHeadroom { bytes } = event {
                compaction_headroom.set(*bytes as f64);
            }
        }
    };

    let span = identity.span();
    thread::Builder::new().name(format!("checkpoint-{}", identity.node())).spawn(move || {
        let _span = span.entered();
        let files = disks.files;
        files.connect(disks.index.clone(), written);
        let block_bytes = if disks.compresses { COMPRESSED_BLOCK_BYTES } else { 0 };
        let memory_bytes = disks.index.memory_bytes_max();
        let mut worker = Worker::new(Box::new(files.clone()), Box::new(disks.index))
            .with_compression(block_bytes)
            .with_memory(memory_bytes);

        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&mut worker, &files, &jobs, &inbox, &stop, measure))) {
            stop.panicked("the checkpoint thread", panic.as_ref());
        }
        if disks.guard.needs_final_check() {
            files.check_all();
        }
    })
}

fn run(
    worker: &mut Worker,
    files: &GuardedFiles,
    jobs: &JobReceiver,
    inbox: &Inbox,
    stop: &StopSignal,
    measure: impl Fn(&Worker, &[CheckpointEvent]),
) {
    let mut throttle = BackgroundThrottle::new(Instant::now());
    let mut checked = Instant::now();
    while !stop.is_abrupt() {
        if checked.elapsed() >= CHECK_INTERVAL {
            files.check();
            checked = Instant::now();
        }
        // Report destroyed files to the worker before its next step, which could otherwise confirm the affected
        // checkpoint.
        for event in files.take_destroyed().iter().filter_map(|path| worker.file_lost(path)) {
            inbox.push(Event::Input(Input::Checkpoint(Box::new(event))));
        }

        // An idle worker blocks until a job arrives. A busy worker only picks up queued jobs and continues with its
        // next step.
        if worker.is_idle() {
            match jobs.recv_timeout(CHECK_INTERVAL) {
                Ok(job) => worker.submit(job),
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        loop {
            match jobs.try_recv() {
                Ok(job) => worker.submit(job),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return,
            }
        }

        // Restart the loop after a pause, so that jobs that arrived in the meantime are submitted before the next step.
        let priority = worker.priority();
        let began = Instant::now();
        if priority != Priority::Urgent
            && let Some(pause) = throttle.take()
        {
            thread::sleep(pause);
            continue;
        }

        let events = worker.step().events;
        throttle.count_step(priority, began, Instant::now(), inbox.activity());
        measure(worker, &events);

        for event in events {
            if let CheckpointEvent::DiskFailed { reason } = event {
                stop.fail(Trouble::Disk, reason);
                return;
            }
            inbox.push(Event::Input(Input::Checkpoint(Box::new(event))));
        }
    }
}
