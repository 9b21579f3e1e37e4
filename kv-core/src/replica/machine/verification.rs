//! The pace at which received files are verified: a new replica reads them at a multiple of the rate of moves, and a
//! voter at once. The files of a shard that is being written arrive faster than that rate, and are read faster in
//! proportion.

use crate::{model::types::ShardId, turn::Context};

/// Most bytes of one job. The pieces of other streams wait for so long.
const JOB_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// That multiple. The sender waits meanwhile, and the next round grows by all that is written.
const RATE_FACTOR: u64 = 4;

/// The first piece waits for no rate, so the pace of the files is taken over at least so many ticks.
const ARRIVAL_TICKS_MIN: u64 = 20;

#[derive(Debug)]
pub(super) struct VerificationPacer {
    /// Bytes that were read and that no tick has paid for yet.
    debt_bytes: u64,
    is_running: bool,
    /// The bytes that arrived in a tick, on average.
    arrival_bytes: u64,
}

impl VerificationPacer {
    /// For files of which so many bytes have arrived in so many ticks.
    pub(super) fn new(bytes: u64, ticks: u64) -> Self {
        Self { debt_bytes: 0, is_running: false, arrival_bytes: bytes / ticks.max(ARRIVAL_TICKS_MIN) }
    }

    /// The bytes of the next job, if one may begin now in a stream of so many ticks.
    pub(super) fn begin_job(&mut self, shard: ShardId, ticks: u64, cx: &Context<'_>) -> Option<u64> {
        let move_bytes = cx.settings.move_bytes_per_tick();
        let allowed = self.bytes_per_tick(move_bytes);
        // Only a replica that a move adds is paced. A voter that needs a snapshot is missing from its group's majority.
        let is_new = cx.map.row(shard).is_some_and(|row| row.replica_on(cx.node).is_none());
        // No later stream resumes a verification, so a low rate must not make it outlast its own.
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
