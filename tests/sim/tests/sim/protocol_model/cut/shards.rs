//! Models what shards do concurrently with the cut: writes, reads, a split and a leader change.

use super::{
    Model,
    scenario::{Fault, Key},
    state::{Entry, Leader, Log, Operation, Read, State, require, writers},
};

impl Model {
    pub(super) fn exists(&self, state: &State, shard: usize) -> bool {
        shard < self.scenario.child() || state.shards[shard].leader.commit > 0
    }

    pub(super) fn owns(&self, shard: usize, log: Log, key: Key) -> bool {
        let has_moved = log.has(Entry::Split) && self.scenario.split.contains(&key);
        shard == if has_moved { self.scenario.child() } else { self.scenario.first_owner(key) }
    }

    fn owner(&self, state: &State, key: Key) -> usize {
        let first = self.scenario.first_owner(key);
        if self.owns(first, state.shards[first].leader.applied(), key) { first } else { self.scenario.child() }
    }

    /// Appends `entry` to the log of the leader that owns `key`, if the protocol allows it. An entry that was lost in a
    /// leader change may be proposed again.
    pub(super) fn propose(&self, state: &mut State, entry: Entry, key: Key) -> Option<()> {
        let shard = self.owner(state, key);
        let Leader { log, is_holding, .. } = state.shards[shard].leader;
        require(!log.has(entry) && self.owns(shard, log, key))?;

        require(!is_holding)?;

        let is_applied = |entry, key| state.shards[self.owner(state, key)].leader.applied().has(entry);
        let is_undecided = !log.has(Entry::Decide) && !log.has(Entry::Abort);
        match entry {
            Entry::Decide | Entry::Abort => require(is_undecided && is_applied(Entry::Prepare, Key::B))?,
            Entry::Finish => require(is_applied(Entry::Decide, Key::A))?,
            Entry::Unlock => require(is_applied(Entry::Abort, Key::A))?,
            Entry::Forget => require(is_applied(Entry::Finish, Key::B))?,
            Entry::Split | Entry::Mark => {}
            Entry::PutX | Entry::PutY | Entry::PutZ | Entry::Prepare => state.call(Operation::Write(key)),
        }

        let leader = &mut state.shards[shard].leader;
        leader.log.append(entry);
        if entry == Entry::writing(key) && self.scenario.async_puts.contains(&key) {
            leader.read_index = leader.log.last_index();
            state.answer(Operation::Write(key));
        }
        Some(())
    }

    pub(super) fn commit(&self, state: &mut State, shard: usize) -> Option<()> {
        let leader = &mut state.shards[shard].leader;
        require(leader.commit < leader.log.last_index())?;

        leader.commit += 1;
        leader.read_index = leader.read_index.max(leader.commit);
        self.apply_committed(state, shard);
        Some(())
    }

    pub(super) fn depose(&self, state: &mut State, shard: usize, kept_entries: u8) -> Option<()> {
        let leader = state.shards[shard].leader;
        let last_index = leader.commit + kept_entries;
        require(!state.was_leader_deposed && self.exists(state, shard) && last_index <= leader.log.last_index())?;

        state.was_leader_deposed = true;
        state.shards[shard].deposed = Some(leader);
        state.shards[shard].leader = Leader::elected(leader.log.up_to(last_index));
        self.apply_committed(state, shard);
        Some(())
    }

    fn apply_committed(&self, state: &mut State, shard: usize) {
        let applied = state.shards[shard].leader.applied();
        state.answered |= writers(self.scenario.keys().filter(|&key| applied.has(Entry::writing(key))));

        // The child inherits the records, locks and commit list. `owns` hides those that belong to the parent's keys.
        let child = self.scenario.child();
        if applied.has(Entry::Split) && !self.exists(state, child) {
            state.shards[child].leader = Leader::elected(applied);
        }
    }

    /// Starts a read by running its ReadIndex round. A waiting read may restart, as real reads do after a split or a
    /// leader change.
    pub(super) fn begin_read(&self, state: &mut State, read: usize) -> Option<()> {
        require(!state.is_answered(Operation::Read(read)))?;

        let shard = self.owner(state, self.scenario.reads[read][0]);
        state.call(Operation::Read(read));
        state.reads[read] = Read::Waiting { shard: shard as u8, index: state.shards[shard].leader.read_index };
        Some(())
    }

    /// Completes a waiting read once the shard has applied the log up to the read's ReadIndex. The read may be served
    /// from the state at that index or any later one. This holds both for a get and for a snapshot of keys that share a
    /// hash tag, and therefore a shard.
    pub(super) fn answer_read(&self, state: &mut State, read: usize) -> Option<()> {
        let Read::Waiting { shard, index } = state.reads[read] else { return None };
        let keys = self.scenario.reads[read];
        let applied = state.shards[usize::from(shard)].leader.applied();
        require(applied.last_index() >= index)?;
        require(self.owns(shard.into(), applied, keys[0]) || self.has(Fault::ReadsIgnoreSplits))?;
        require(!keys.iter().any(|&key| applied.is_locked(key)) || self.has(Fault::ReadsIgnoreLocks))?;

        let is_visible = |&key: &Key| self.owns(shard.into(), applied, key) && applied.has(Entry::writing(key));
        let seen = writers(keys.iter().copied().filter(is_visible));
        state.reads[read] = Read::Answered(seen);
        state.answer(Operation::Read(read));
        Some(())
    }
}
