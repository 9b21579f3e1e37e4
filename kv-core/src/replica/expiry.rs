//! The leader's part in expiry: at each tick it proposes the keys that are due.
//!
//! One expiry is under way at a time, and nothing that clients send holds it up. Past its size keys go late, the oldest first.

use super::Replica;
use crate::{model::command::Command, state::ShardState, storage::disk::StateStore, turn::Context};

impl Replica {
    pub(super) fn expire_keys<S: StateStore>(&mut self, cx: &mut Context<'_, S>) {
        self.machine.tick_clock(&self.consensus, cx);
        if !self.requests.is_expiring() {
            let due = if self.keeps_time() { self.machine.due(cx) } else { Ok(Vec::new()) };
            match (due, self.machine.state()) {
                (Ok(mut due), Some(state)) => {
                    self.requests.spare_locked(&mut due, state);
                    // An expiry without keys only notes the time.
                    if !due.is_empty() || (self.keeps_time() && state.is_note_due(self.machine.time(cx))) {
                        self.requests.queue_expiry(Command::Expire(due));
                    }
                }
                (due, _) => self.check(due.map(drop), cx),
            }
        }
        self.consensus.note_before_hand_over(self.keeps_time().then(|| self.machine.time(cx)));
    }

    /// The node is about to stop. An only voter hands nothing over, so it notes the time for its own next start.
    pub(super) fn note_before_stop(&mut self) {
        if self.keeps_time() && self.is_only_voter() {
            self.requests.queue_expiry(Command::Expire(Vec::new()));
        }
    }

    /// Whether a stop would lose that note.
    pub(super) fn is_noting(&self) -> bool {
        self.requests.is_expiring() && self.keeps_time() && self.is_only_voter()
    }

    fn is_only_voter(&self) -> bool {
        self.consensus.configuration().all_voters().count() == 1
    }

    /// Whether it leads a shard whose keys have deadlines, and knows all that it can about the shard's time.
    fn keeps_time(&self) -> bool {
        let is_current = |state: &ShardState| state.has_deadlines() && state.applied().1 == self.term();
        self.state().is_some_and(is_current)
            && self.leads()
            && !self.machine.is_disputed()
            && !self.machine.asks_for_time()
    }
}
