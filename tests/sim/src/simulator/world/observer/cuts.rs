//! Collects the timestamps and expected states against which snapshots and backups are checked.

use kv_core::{
    io::{Consistency, Operation, Output},
    range::KeyRange,
    types::{LogIndex, META_SHARD, ShardId},
};

use super::{Observer, World};
use crate::invariants::{
    data::snapshot::ExpectedContents,
    facts::{Fact, Role},
};

impl Observer {
    /// Returns the key-value entries in `range` that a snapshot or backup must contain, given the log index at which it
    /// captured each shard.
    pub(crate) fn contents_at(
        &self,
        indexes: &[(ShardId, LogIndex)],
        range: &KeyRange,
    ) -> Result<ExpectedContents, String> {
        let mut states = Vec::new();
        for &(shard, index) in indexes.iter().filter(|(shard, _)| *shard != META_SHARD) {
            let state = self.checkers.model().state_at(shard, index);
            states.push(state.ok_or_else(|| format!("entry {index} of shard {shard} is not committed"))?);
        }
        states.sort_by_key(|state| state.arc.first);
        ExpectedContents::of(&states, range)
    }
}

impl World {
    /// Records the times of the log entries and linearizable reads in one event loop iteration of a node. A checker
    /// uses these times to verify that snapshots and backups respect real-time order. Does nothing if the run takes no
    /// snapshots or backups.
    pub(super) fn observe_times(&mut self, node: usize, facts: &[Fact], outputs: &[Output]) {
        if self.plan.snapshots.readers + self.plan.backups.operators == 0 {
            return;
        }

        let machine = &self.machines[node];
        let moments = &mut self.observer.moments;
        for fact in facts {
            match fact {
                // Use the time of the turn, because the node may have been paused since then.
                Fact::View(view) if view.role == Role::Leader => {
                    moments.proposed(view.place.shard, view.term, view.last_index, machine.last_turn.0);
                }
                Fact::AcceptedAsync { token, .. } => moments.accepted(token.shard, token.term, token.index, self.now),
                Fact::FirstApplied { shard, term, index, .. } => moments.applied(*shard, *term, *index, self.now),
                _ => {}
            }
        }

        let process = machine.process.as_ref().expect("it just took a turn");
        for output in outputs {
            if let Output::Reply { request, result: Ok(_) } = output
                && let Some((_, shard, operation, arrived)) = process.serving.get(request)
                && is_linearizable_read(operation)
                && let Some(status) = process.node.shard_status(*shard).filter(|status| status.live)
            {
                moments.read(*shard, status.applied, *arrived);
            }
        }
    }
}

fn is_linearizable_read(operation: &Operation) -> bool {
    match operation {
        Operation::Get { consistency, .. }
        | Operation::GetTtl { consistency, .. }
        | Operation::Page { consistency, .. } => *consistency == Consistency::Linearizable,
        _ => false,
    }
}
