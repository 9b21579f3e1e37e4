//! Checks what the clients observed in a run of the cut model.

use super::{
    Model,
    scenario::Key,
    state::{OPERATIONS, Operation, Read, State, writers},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// The snapshot or backup includes a log entry that its shard hasn't committed.
    Uncommitted,
    /// The snapshot or backup includes one of the transaction's two writes, but not the other.
    Torn,
    /// The history isn't linearizable: no order of the operations is consistent with both real time and all reads.
    Cycle,
}

/// For each operation, a bitset of the operations that must be ordered before it.
struct Predecessors([u8; OPERATIONS]);

impl Model {
    pub(super) fn judge(&self, state: &State) -> Result<(), Violation> {
        let mut predecessors = Predecessors(state.called_after.map(Option::unwrap_or_default));
        for (read, keys) in self.scenario.reads.iter().enumerate() {
            if let Read::Answered(seen) = state.reads[read] {
                predecessors.add_reader(Operation::Read(read), keys.iter().copied(), seen);
            }
        }

        if let Some(seen) = self.writes_in_the_cut(state) {
            self.judge_contents(state)?;

            predecessors.add_reader(Operation::FirstCaller, self.scenario.keys(), seen);
            if state.is_answered(Operation::SecondCaller) {
                predecessors.add_reader(Operation::SecondCaller, self.scenario.keys(), seen);
            }
        }

        if predecessors.have_an_order() { Ok(()) } else { Err(Violation::Cycle) }
    }

    /// Returns the bitset of the writes that the snapshot or backup includes, or `None` if it isn't complete yet.
    pub(super) fn writes_in_the_cut(&self, state: &State) -> Option<u8> {
        let written = self.scenario.keys().filter(|&key| self.cut_has(state, key));
        state.is_answered(Operation::FirstCaller).then(|| writers(written))
    }

    fn judge_contents(&self, state: &State) -> Result<(), Violation> {
        for shard in &state.shards {
            if shard.reported.is_some_and(|log| log != shard.leader.applied().up_to(log.last_index())) {
                return Err(Violation::Uncommitted);
            }
        }

        let has_transaction = self.scenario.keys().any(|key| key == Key::A);
        if has_transaction && self.cut_has(state, Key::A) != self.cut_has(state, Key::B) {
            return Err(Violation::Torn);
        }
        Ok(())
    }
}

impl Predecessors {
    fn add_reader(&mut self, reader: Operation, keys: impl Iterator<Item = Key>, seen: u8) {
        for writer in keys.map(Operation::Write) {
            if seen & writer.bit() == 0 {
                self.0[writer.index()] |= reader.bit();
            } else {
                self.0[reader.index()] |= writer.bit();
            }
        }
    }

    fn have_an_order(&self) -> bool {
        let mut left = u8::MAX;
        while let Some(first) = (0..OPERATIONS).find(|&at| left & (1 << at) != 0 && self.0[at] & left == 0) {
            left &= !(1 << first);
        }
        left == 0
    }
}
