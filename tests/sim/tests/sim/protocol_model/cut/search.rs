//! A breadth-first search over all states of a scenario. Like the search of the transaction model, it identifies
//! visited states by their hash.

use std::collections::{BTreeSet, HashSet, VecDeque};

use super::{
    super::hashing::hash_of,
    Model,
    judge::Violation,
    scenario::Key,
    state::{Entry, State, Step},
};

/// Statistics of an exhaustive search that found no violation.
#[derive(Debug)]
pub(super) struct Coverage {
    pub(super) states: usize,
    /// The distinct results of all completed snapshots or backups, each as a bitset of the writes that it included.
    /// Tests check this because a protocol that never completes would also pass the checker.
    pub(super) cuts: BTreeSet<u8>,
}

/// A violation, with the shortest sequence of steps that leads to it.
#[derive(Debug)]
pub(super) struct Trace {
    pub(super) violation: Violation,
    pub(super) steps: Vec<Step>,
}

impl Model {
    pub(super) fn search(&self) -> Result<Coverage, Trace> {
        let steps = self.steps();
        let mut visited = HashSet::new();
        let mut parents: Vec<Option<(usize, &Step)>> = vec![None];
        let mut queue = VecDeque::from([(0, State::default())]);
        let mut cuts = BTreeSet::new();

        while let Some((number, state)) = queue.pop_front() {
            if let Err(violation) = self.judge(&state) {
                let backwards = std::iter::successors(parents[number], |&(parent, _)| parents[parent]);
                let mut steps: Vec<_> = backwards.map(|(_, step)| *step).collect();
                steps.reverse();
                return Err(Trace { violation, steps });
            }
            cuts.extend(self.writes_in_the_cut(&state));

            for step in &steps {
                let mut next = state;
                if self.take(&mut next, *step).is_some() && visited.insert(hash_of::<{ size_of::<State>() }>(&next)) {
                    queue.push_back((parents.len(), next));
                    parents.push(Some((number, step)));
                }
            }
        }

        Ok(Coverage { states: parents.len(), cuts })
    }

    /// Returns all steps of the scenario, regardless of whether they are enabled in a particular state.
    fn steps(&self) -> Vec<Step> {
        let scenario = &self.scenario;
        let mut steps = vec![Step::CollectHolds];
        steps.extend(scenario.has_second_caller.then_some(Step::Join));
        steps.extend(scenario.repeats_hold.then_some(Step::Abandon(0)));
        steps.extend(scenario.split.first().map(|&key| Step::Propose(Entry::Split, key)));
        steps.extend((0..scenario.reads.len()).flat_map(|read| [Step::BeginRead(read), Step::AnswerRead(read)]));

        for key in scenario.keys() {
            let entries: &[Entry] = match key {
                Key::A => &[Entry::Decide, Entry::Abort, Entry::Forget],
                Key::B => &[Entry::Prepare, Entry::Finish, Entry::Unlock],
                _ => &[Entry::writing(key)],
            };
            steps.extend(entries.iter().map(|&entry| Step::Propose(entry, key)));
        }

        for shard in 0..scenario.shards.len() + usize::from(!scenario.split.is_empty()) {
            steps.extend([Step::Commit, Step::Hold, Step::Lapse].map(|step| step(shard)));
            steps.extend(
                [Step::Release, Step::ConfirmLeadership, Step::Report, Step::AnswerConfirmation]
                    .map(|step| step(shard)),
            );
            if scenario.deposes_a_leader {
                steps.extend((0..8).map(|kept_entries| Step::Depose { shard, kept_entries }));
                steps.push(Step::Reelect(shard));
            }
        }
        steps
    }

    fn take(&self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Propose(entry, key) => self.propose(state, entry, key),
            Step::Commit(shard) => self.commit(state, shard),
            Step::Depose { shard, kept_entries } => self.depose(state, shard, kept_entries),
            Step::BeginRead(read) => self.begin_read(state, read),
            Step::AnswerRead(read) => self.answer_read(state, read),
            Step::Join => self.join(state),
            Step::Hold(shard) => self.hold(state, shard),
            Step::Lapse(shard) => Self::lapse(state, shard),
            Step::Abandon(shard) => Self::abandon(state, shard),
            Step::Reelect(shard) => self.reelect(state, shard),
            Step::CollectHolds => self.collect_holds(state),
            Step::Release(shard) => self.release(state, shard),
            Step::ConfirmLeadership(shard) => self.confirm_leadership(state, shard),
            Step::Report(shard) => self.report(state, shard),
            Step::AnswerConfirmation(shard) => self.answer_confirmation(state, shard),
        }
    }
}
