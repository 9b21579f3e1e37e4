//! The pace at which received files are verified: a new replica reads them at a multiple of the rate of moves, and a
//! voter at once.

use crate::{model::types::ShardId, turn::Context};

/// Most bytes of one job. The pieces of other streams wait for so long.
const JOB_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// That multiple. The sender waits meanwhile, and the next round grows by all that is written.
const RATE_FACTOR: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Verification {
    /// Bytes that were read and that no tick has paid for yet.
    owed_bytes: u64,
    is_running: bool,
}

impl Verification {
    /// The bytes of the next job, if one may begin now in a stream of so many ticks.
    pub(super) fn begin_job(&mut self, shard: ShardId, ticks: u64, cx: &Context<'_>) -> Option<u64> {
        let allowed = cx.settings.move_bytes_per_tick().saturating_mul(RATE_FACTOR);
        // Only a replica that a move adds is paced. A voter that needs a snapshot is missing from its group's majority.
        let is_new = cx.map.row(shard).is_some_and(|row| row.replica_on(cx.node).is_none());
        // No later stream resumes a verification, so a low rate must not make it outlast its own.
        let is_paced = is_new && allowed > 0 && ticks < cx.settings.stream_ticks(true) / 2;
        let bytes = if is_paced { allowed.saturating_sub(self.owed_bytes) } else { u64::MAX };
        point!(VerificationWaitedForTheRate if bytes == 0);
        (bytes > 0 && !std::mem::replace(&mut self.is_running, true)).then_some(bytes.min(JOB_BYTES_MAX))
    }

    pub(super) fn end_job(&mut self, bytes: u64) {
        self.owed_bytes += bytes;
        self.is_running = false;
    }

    pub(super) fn tick(&mut self, move_bytes: u64) {
        let paid = if move_bytes == 0 { u64::MAX } else { move_bytes.saturating_mul(RATE_FACTOR) };
        self.owed_bytes = self.owed_bytes.saturating_sub(paid);
    }
}
