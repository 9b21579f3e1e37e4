//! The rules of the cut protocol. A step that isn't enabled in a state returns `None` and leaves the state unchanged.

use super::{
    Model,
    scenario::{Fault, Key, Mode},
    state::{Entry, Leader, Log, Operation, Stage, State, require},
};

impl Model {
    /// Lets a second client share the snapshot or backup that the first client requested. This is only possible before
    /// any shard has been asked to pause writes for it.
    pub(super) fn join(&self, state: &mut State) -> Option<()> {
        require(!state.is_called(Operation::SecondCaller) && !state.is_answered(Operation::FirstCaller))?;
        require(state.participants().next().is_none() || self.has(Fault::CallerJoinsLate))?;

        state.call(Operation::SecondCaller);
        Some(())
    }

    pub(super) fn hold(&self, state: &mut State, shard: usize) -> Option<()> {
        let mode = self.scenario.modes[shard];
        let is_on_the_map = shard < self.scenario.child() || (self.exists(state, shard) && !state.is_hold_answered);
        require(is_on_the_map && state.shards[shard].addressee().stage == Stage::Free)?;

        state.call(Operation::FirstCaller);
        state.shards[shard].ticket += 1;

        let leader = state.shards[shard].addressee();
        if mode == Mode::Backup {
            leader.log.append(Entry::Mark);
        }
        leader.is_holding = true;
        leader.cut_index = leader.log.last_index();
        leader.stage = Stage::Held;
        if !self.has(Fault::ReadsIgnoreTheCutIndex) {
            leader.read_index = leader.cut_index;
        }
        Some(())
    }

    pub(super) fn lapse(state: &mut State, shard: usize) -> Option<()> {
        require(std::mem::take(&mut state.shards[shard].leader.is_holding))
    }

    /// Makes a shard abandon the snapshot or backup in progress. This models either a leader that discards its state
    /// for it, or a new leader that starts receiving its messages. Responses that were already sent remain in flight.
    pub(super) fn abandon(state: &mut State, shard: usize) -> Option<()> {
        let shard = &mut state.shards[shard];
        require(shard.ticket == 1)?;

        shard.deposed = None;
        shard.leader = Leader { stage: Stage::Free, cut_index: 0, is_holding: false, ..shard.leader };
        Some(())
    }

    /// Re-elects the deposed leader, which now has its successor's log. Because its term has changed, it must no longer
    /// take part in a snapshot or backup cut that it joined earlier.
    pub(super) fn reelect(&self, state: &mut State, shard: usize) -> Option<()> {
        let shard = &mut state.shards[shard];
        require(shard.ticket == 0 || self.has(Fault::AnyTermPasses))?;

        let Leader { stage, cut_index, .. } = shard.deposed.take()?;
        shard.leader = Leader { stage, cut_index, ..shard.leader };
        Some(())
    }

    /// Ends the first phase of a snapshot or backup, in which the shards are asked to pause writes. This requires a
    /// response from every shard in the shard map. A shard that was just split off may not be in the map yet.
    pub(super) fn collect_holds(&self, state: &mut State) -> Option<()> {
        require(!state.is_hold_answered || self.has(Fault::ReleaseLeavesTwice))?;
        require(
            state.shards[..self.scenario.child()].iter().all(|shard| shard.ticket > 0)
                || self.has(Fault::ReleaseLeavesEarly),
        )?;

        state.is_hold_answered = true;
        for shard in &mut state.shards {
            shard.echoed_ticket = shard.ticket.max(1);
        }
        Some(())
    }

    /// Returns whether the leader has effectively kept writes paused for the snapshot or backup. This is still true
    /// after the pause timed out, as long as nothing was proposed since.
    fn has_held(&self, leader: &Leader) -> bool {
        leader.log.last_index() == leader.cut_index || self.has(Fault::GrownLogPasses)
    }

    /// Makes a leader resume the writes that it paused for a snapshot or backup. The meta shard's leader requests this with
    /// a `Release` message.
    pub(super) fn release(&self, state: &mut State, shard: usize) -> Option<()> {
        require(state.is_hold_answered)?;

        let is_echoed = state.shards[shard].echoed_ticket == state.shards[shard].ticket;
        require(is_echoed || self.has(Fault::AnyTicketPasses))?;

        let leader = state.shards[shard].addressee();
        require(leader.stage == Stage::Held && self.has_held(leader))?;

        leader.stage = Stage::Released;
        leader.is_holding = false;
        Some(())
    }

    /// Confirms that a shard's leader still leads, with a ReadIndex round that started after it resumed writes.
    pub(super) fn confirm_leadership(&self, state: &mut State, shard: usize) -> Option<()> {
        let shard = &mut state.shards[shard];
        require(shard.addressee().stage == Stage::Released)?;
        require(shard.deposed.is_none() || self.has(Fault::NoLeadershipConfirmation))?;

        shard.addressee().stage = Stage::Confirmed;
        Some(())
    }

    /// Makes a leader report its shard's state as of the log index that the snapshot or backup captures (`cut_index`).
    /// For a snapshot, the leader must first confirm its leadership. For a backup, it reports without that
    /// confirmation, which follows in a later step.
    pub(super) fn report(&self, state: &mut State, shard: usize) -> Option<()> {
        let is_snapshot = self.scenario.modes[shard] == Mode::Snapshot;
        let leader = *state.shards[shard].addressee();
        require(state.is_hold_answered && state.shards[shard].reported.is_none())?;
        require(leader.stage >= if is_snapshot { Stage::Confirmed } else { Stage::Held })?;

        let index = match self.fault {
            Some(Fault::PinsBeforeTheCutIndex) => leader.cut_index.min(leader.commit),
            Some(Fault::PinsAfterTheCutIndex) => leader.cut_index.max(leader.commit),
            _ => leader.cut_index,
        };
        require(leader.commit >= index || self.has(Fault::PinsUncommittedEntries))?;

        state.shards[shard].reported = Some(leader.log.up_to(index));
        state.shards[shard].is_confirmed = is_snapshot;
        self.complete(state);
        Some(())
    }

    /// Makes a leader respond to a backup client's request for leadership confirmation (`Prove`), once that
    /// confirmation has succeeded.
    pub(super) fn answer_confirmation(&self, state: &mut State, shard: usize) -> Option<()> {
        let needed = if self.has(Fault::ConfirmationOvertakesRelease) { Stage::Held } else { Stage::Confirmed };
        require(!state.shards[shard].is_confirmed && state.shards[shard].addressee().stage >= needed)?;
        require(self.have_all_reported(state))?;

        state.shards[shard].is_confirmed = true;
        self.complete(state);
        Some(())
    }

    fn have_all_reported(&self, state: &State) -> bool {
        let first_shards = &state.shards[..self.scenario.child()];
        first_shards.iter().chain(state.participants()).all(|shard| shard.reported.is_some())
    }

    fn complete(&self, state: &mut State) {
        if !self.have_all_reported(state) || !state.participants().all(|shard| shard.is_confirmed) {
            return;
        }

        let covers_the_ring = self.scenario.keys().all(|key| self.reports_with(state, key).count() == 1);
        if covers_the_ring || self.has(Fault::GapInTheRingPasses) {
            state.answer(Operation::FirstCaller);
            if state.is_called(Operation::SecondCaller) {
                state.answer(Operation::SecondCaller);
            }
        }
    }

    fn reports_with(&self, state: &State, key: Key) -> impl Iterator<Item = Log> {
        let shards = state.shards.iter().enumerate();
        shards.filter_map(move |(number, shard)| shard.reported.filter(|&log| self.owns(number, log, key)))
    }

    /// Returns whether the completed snapshot or backup includes the write to `key`. A write that is still pending
    /// under a transaction's lock counts if the captured state shows that the transaction committed.
    pub(super) fn cut_has(&self, state: &State, key: Key) -> bool {
        let is_listed = || match self.fault {
            Some(Fault::NoLockCommits) => false,
            Some(Fault::EveryLockCommits) => true,
            _ => self.reports_with(state, Key::A).any(|log| log.has(Entry::Decide) && !log.has(Entry::Forget)),
        };
        self.reports_with(state, key).any(|log| log.has(Entry::writing(key)) || (log.is_locked(key) && is_listed()))
    }
}
