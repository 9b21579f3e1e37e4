//! The time that each operation of the clients took, for scenarios that judge it.

use kv_core::error::ErrorKind;
use kv_judge::history;

use super::client::PendingOperation;
use crate::simulator::world::World;

/// An operation that has ended. Times are simulated microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompletedCall {
    pub(crate) began: u64,
    pub(crate) ended: u64,
    pub(crate) is_in_session: bool,
    /// The kind of its error, unless that is a conflict.
    pub(crate) failure: Option<ErrorKind>,
}

impl World {
    /// The beginning of the oldest write in a session that has not ended.
    pub(crate) fn oldest_write_in_session(&self) -> Option<u64> {
        let open = self.clients.iter().flat_map(|client| client.open.values()).filter(|open| open.in_session);
        open.map(|open| open.deadline.saturating_sub(self.plan.workload.deadline_micros)).min()
    }

    /// Notes the end of an operation, if the run keeps these times.
    pub(super) fn record_latency(&mut self, open: &PendingOperation, told: &history::Answer) {
        let Some(calls) = &mut self.completed_calls else { return };
        let failure = match told {
            history::Answer::Failed { kind, .. } if *kind != ErrorKind::Conflict => Some(*kind),
            _ => None,
        };
        let began = open.deadline.saturating_sub(self.plan.workload.deadline_micros);
        calls.push(CompletedCall { began, ended: self.now, is_in_session: open.in_session, failure });
    }
}
