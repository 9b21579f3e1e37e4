//! Records the latency of each client operation, for the scenarios that check it.

use kv_core::error::ErrorKind;
use kv_judge::history;

use super::client::PendingOperation;
use crate::simulator::world::World;

/// The timing and result of a finished client operation. Times are in simulated microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompletedCall {
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) is_in_session: bool,
    /// The kind of error that the operation failed with, or `None` if it succeeded. A conflict (a failed write
    /// condition) doesn't count as an error.
    pub(crate) failure: Option<ErrorKind>,
}

impl World {
    /// Returns the start time of the oldest unfinished session write of any client.
    pub(crate) fn oldest_write_in_session(&self) -> Option<u64> {
        let open = self.clients.iter().flat_map(|client| client.open.values()).filter(|open| open.in_session);
        open.map(|open| open.deadline.saturating_sub(self.plan.workload.deadline_micros)).min()
    }

    /// Records the timing and result of a finished operation, if this run collects latencies.
    pub(super) fn record_latency(&mut self, open: &PendingOperation, answer: &history::Answer) {
        let Some(calls) = &mut self.completed_calls else { return };
        let failure = match answer {
            history::Answer::Failed { kind, .. } if *kind != ErrorKind::Conflict => Some(*kind),
            _ => None,
        };
        let began = open.deadline.saturating_sub(self.plan.workload.deadline_micros);
        calls.push(CompletedCall { began, ended: self.now, is_in_session: open.in_session, failure });
    }
}
