//! Rate-limits the verification of received checkpoint files. A new replica reads them at a multiple of the rate limit
//! for replica moves, and a voter reads them without a limit. If the shard is being written to, its files arrive faster
//! than the move rate, and are verified proportionally faster.

use crate::{model::types::ShardId, turn::Context};

/// Maximum number of bytes that one snapshot verification job reads. While a job runs, data arriving for other
/// snapshots has to wait before it is written to disk.
const JOB_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The rate at which a received Raft snapshot is verified, as a multiple of the transfer rate. Verification should be
/// quick, because the receiver falls further behind in the meantime, which makes any follow-up snapshot larger.
const RATE_FACTOR: u64 = 4;

/// Minimum number of ticks over which a snapshot's arrival rate is averaged. The first piece is not rate-limited, so a
/// shorter period would overestimate the rate.
const ARRIVAL_TICKS_MIN: u64 = 20;

#[derive(Debug)]
pub(super) struct VerificationPacer {
    /// The rate limiter's debt: the number of bytes already verified that are still to be deducted from the per-tick
    /// allowance.
    debt_bytes: u64,
    is_running: bool,
    /// Average number of bytes received per tick during the snapshot transfer.
    arrival_bytes: u64,
}

impl VerificationPacer {
    /// Creates a rate limiter for verifying a snapshot whose transfer delivered `bytes` bytes in `ticks` ticks.
    pub(super) fn new(bytes: u64, ticks: u64) -> Self {
        Self { debt_bytes: 0, is_running: false, arrival_bytes: bytes / ticks.max(ARRIVAL_TICKS_MIN) }
    }

    /// Starts a job that verifies part of a received snapshot, and returns how many bytes the job may read. Returns
    /// `None` if a job is already running or the rate limit is reached. `ticks` is the time since the snapshot transfer
    /// started.
    pub(super) fn begin_job(&mut self, shard: ShardId, ticks: u64, cx: &Context<'_>) -> Option<u64> {
        let move_bytes = cx.settings.move_bytes_per_tick();
        let allowed = self.bytes_per_tick(move_bytes);
        // Only throttle a replica that is being added by a move. A voter that needs a snapshot can't contribute to its
        // group's quorum until it has one.
        let is_new = cx.map.row(shard).is_some_and(|row| row.replica_on(cx.node).is_none());
        // A later stream can't resume a verification, so a low rate limit must not make the verification run past the
        // stream's timeout.
        let is_paced = is_new && move_bytes > 0 && ticks < cx.settings.stream_ticks(true) / 2;
        let bytes = if is_paced { allowed.saturating_sub(self.debt_bytes) } else { u64::MAX };
        point!(VerificationWaitedForTheRate if bytes == 0);
        (bytes > 0 && !std::mem::replace(&mut self.is_running, true)).then_some(bytes.min(JOB_BYTES_MAX))
    }

    pub(super) fn end_job(&mut self, bytes: u64) {
        self.debt_bytes += bytes;
        self.is_running = false;
    }

    pub(super) fn tick(&mut self, move_bytes: u64) {
        let paid = if move_bytes == 0 { u64::MAX } else { self.bytes_per_tick(move_bytes) };
        self.debt_bytes = self.debt_bytes.saturating_sub(paid);
    }

    fn bytes_per_tick(&self, move_bytes: u64) -> u64 {
        move_bytes.max(self.arrival_bytes).saturating_mul(RATE_FACTOR)
    }
}
