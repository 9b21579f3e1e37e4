//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest first.

use super::Replica;
use crate::{command::Command, disk::StateStore, state::ShardState, turn::Context};

impl Replica {
    pub(super) fn expire_keys<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        if !self.requests.is_expiring() {
            let due = if self.keeps_time() { self.snapshots.due(cx) } else { Ok(Vec::new()) };
            match (due, self.snapshots.state()) {
                (Ok(mut due), Some(state)) => {
                    self.requests.spare_locked(&mut due, state);
                    // An expiry without keys only notes the time.
                    if !due.is_empty() || (self.keeps_time() && state.is_note_due(self.snapshots.time(cx))) {
                        self.requests.queue_expiry(Command::Expire(due));
                    }
                }
                (due, _) => self.check(due.map(drop), cx),
            }
        }
        self.consensus.note_before_hand_over(self.keeps_time().then(|| self.snapshots.time(cx)));
    }

    /// Whether it leads a shard whose keys have deadlines, and has applied all entries of earlier terms.
    fn keeps_time(&self) -> bool {
        let is_current = |state: &ShardState| state.has_deadlines() && state.applied().1 == self.term();
        self.state().is_some_and(is_current) && self.leads() && !self.snapshots.is_disputed()
    }
}
