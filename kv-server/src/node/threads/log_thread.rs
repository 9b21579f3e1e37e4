//! The thread that writes the WAL. It appends each batch, fsyncs it, and reports completion to the event loop.
//!
//! No other thread accesses the WAL. Any error stops the node, because the state of the disk is unknown afterwards.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kv_core::{
    disk::DiskErrorKind,
    io::Input,
    log::{Log, LogError, record::LogBatch},
    types::ShardId,
};

use crate::{
    disk::{CHECK_INTERVAL, GuardedLog},
    shared::{Shared, inbox::Event},
    support::{log_rate_limit::LogRateLimit, slow_steps::SlowStepLogger, stop::Failure},
};

/// A WAL sync that takes longer than this, including any wait for a new segment, is logged. A slow sync delays writes
/// but not heartbeats.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// Interval between attempts to stop depending on WAL segments that another program truncated. This succeeds once
/// checkpoints have made the entries in those segments unnecessary.
const VACATE_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the WAL writer thread. The thread exits when the batch sender is dropped, or after its current batch if the
/// node is killed.
pub(crate) fn start(
    mut log: Log<GuardedLog>,
    batches: mpsc::Receiver<LogBatch>,
    shared: Arc<Shared>,
) -> std::io::Result<JoinHandle<()>> {
    thread::Builder::new().name(format!("log-{}", shared.identity.node())).spawn(move || {
        let _span = shared.identity.span().entered();
        let ran = catch_unwind(AssertUnwindSafe(|| run(&mut log, &batches, &shared)));
        match ran {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                let failure = Failure::from(error);
                shared.stop.fail_with(Failure { message: format!("the log failed: {failure}"), ..failure });
            }
            Err(panic) => shared.stop.panicked("the log thread", panic.as_ref()),
        }

        // Check one last time: a deleted segment is permanently lost once its file is closed.
        if shared.guard.needs_final_check() {
            log.disk_mut().check();
        }
    })
}

fn run(log: &mut Log<GuardedLog>, batches: &mpsc::Receiver<LogBatch>, shared: &Shared) -> Result<(), LogError> {
    let slow = SlowStepLogger::new(SLOW_SYNC);
    let mut is_disk_full = false;
    prepare(log, &slow, &mut is_disk_full)?;
    let waits = LogRateLimit::default();
    let mut next_check = Instant::now() + CHECK_INTERVAL;
    loop {
        let now = Instant::now();
        if now >= next_check && !shared.stop.is_abrupt() {
            let damaged = log.disk_mut().check();
            if let Some(last) = damaged {
                prepare(log, &slow, &mut is_disk_full)?;
                request_checkpoints(log.vacate(last)?, &waits, shared);
            }
            next_check = Instant::now() + if damaged.is_some() { VACATE_INTERVAL } else { CHECK_INTERVAL };
        }

        // The previous batch has been reported, so the device is free to read ahead while the next batch accumulates.
        log.disk_mut().read_ahead(now);

        let batch = match batches.recv_timeout(next_check.saturating_duration_since(now)) {
            Ok(batch) => batch,
            Err(RecvTimeoutError::Timeout) if !shared.stop.is_abrupt() => continue,
            Err(_) => break,
        };
        if shared.stop.is_abrupt() {
            break;
        }

        // An injected fault may block the thread here until the node is killed, in which case the batch must not be
        // written.
        let began = Instant::now();
        shared.faults.before_sync(|| shared.stop.is_abrupt())?;
        if shared.stop.is_abrupt() {
            break;
        }

        let mut report = log.append(&batch)?;
        let took = slow.measure("sync of the log", began);
        report.sync_micros = took.as_micros() as u64;
        shared.metrics.record_log_sync(took, batch.records.len(), report.bytes);
        shared.inbox.record_activity(batch.records.len());
        // The node holds back messages that depend on this batch until it receives this event.
        shared.inbox.push(Event::Input(Input::Synced(report)));

        // Prepare the next segment only after reporting, so that it doesn't delay the batch's writes.
        prepare(log, &slow, &mut is_disk_full)?;
    }
    Ok(())
}

/// Requests checkpoints of `shards`, which still have Raft entries in damaged WAL segments. The checkpoints make those
/// entries unnecessary.
fn request_checkpoints(shards: Vec<ShardId>, log_limit: &LogRateLimit, shared: &Shared) {
    if let Some(first) = shards.first()
        && log_limit.check().is_some()
    {
        tracing::warn!(
            shards = shards.len(), %first,
            "the log repair is waiting for checkpoints of these shards; each needs a majority of its replicas, and \
             disk space"
        );
    }
    shared.inbox.push(Event::Input(Input::VacateLog(shards)));
}

/// Prepares the next WAL segment in the background. If the disk is full, the WAL keeps accepting writes until its
/// current segment fills up. Logs once when the disk becomes full and once when space is available again.
fn prepare(log: &mut Log<GuardedLog>, slow: &SlowStepLogger, is_disk_full: &mut bool) -> Result<(), LogError> {
    let was_disk_full = std::mem::take(is_disk_full);
    let began = Instant::now();
    let prepared = log.prepare_next();
    slow.measure("preparation of a log segment", began);
    match prepared {
        Err(LogError::Disk(error)) if error.kind == DiskErrorKind::Full => {
            *is_disk_full = true;
            if !was_disk_full {
                tracing::warn!(
                    %error,
                    "no free space for the next log segment; the node will stop when the current one is full"
                );
            }
            Ok(())
        }
        Ok(is_waiting) => {
            *is_disk_full = was_disk_full && !is_waiting;
            if was_disk_full && is_waiting {
                tracing::info!("there is free space for the next log segment again");
            }
            Ok(())
        }
        Err(error) => Err(error),
    }
}
