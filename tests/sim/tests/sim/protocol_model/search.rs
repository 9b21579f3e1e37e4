//! A breadth-first search over all states of a scenario, which covers every order of events and yields the shortest
//! traces. It runs the checker on every state and every step.
//!
//! Visited states are identified by a 64-bit hash, so a collision would skip the states reachable only through the
//! colliding state. The probability of a collision is below 1 in 10^7 for a million states, and about 1 in 4,000 for a
//! hundred million.

use std::{
    collections::{HashMap, VecDeque, hash_map::Entry},
    fmt,
};

use super::{Model, hashing, judge::Violation, scenario::TRANSACTIONS_MAX, state::State, steps::Step};

/// Statistics of an exhaustive search that found no violation.
pub(super) struct Coverage {
    pub(super) states: usize,
    /// For each transaction, whether it commits in at least one execution. Tests check this because a protocol that
    /// never commits would also pass the checker.
    pub(super) commits: [bool; TRANSACTIONS_MAX],
}

/// A violation, with the shortest sequence of steps that leads to it.
pub(super) struct Trace {
    steps: Vec<(Step, State)>,
    /// The step at which the checker found the violation. `None` if the violation is in the trace's last state, or in
    /// transaction recovery from that state.
    refused: Option<Step>,
    violation: Violation,
}

/// Maps the hash of each visited state to the hash of its predecessor.
type Parents = HashMap<u64, u64>;

impl Model {
    /// Explores all reachable states, and returns a trace for the first violation that `is_wanted` accepts. Other
    /// violations aren't reported, but the search doesn't continue past them.
    pub(super) fn search(&self, is_wanted: impl Fn(Violation) -> bool) -> Result<Coverage, Trace> {
        let first = hash_of(&State::first());
        let mut parents = Parents::from([(first, first)]);
        let mut queue = VecDeque::from([(first, State::first())]);
        let mut commits = [false; TRANSACTIONS_MAX];
        let mut steps = Vec::new();

        while let Some((hash, state)) = queue.pop_front() {
            match self.judge_state(&state) {
                Err(violation) if is_wanted(violation) => return Err(self.trace(&parents, hash, None, violation)),
                Err(_) => continue,
                Ok(()) => {}
            }

            for (commits, fate) in commits.iter_mut().zip(&state.fates) {
                *commits |= fate.committed.is_some();
            }

            self.list_steps(&state, &mut steps);
            for &step in &steps {
                match self.apply(&state, step) {
                    Ok(next) if next != state => {
                        if let Entry::Vacant(entry) = parents.entry(hash_of(&next)) {
                            queue.push_back((*entry.key(), next));
                            entry.insert(hash);
                        }
                    }
                    Err(violation) if is_wanted(violation) => {
                        return Err(self.trace(&parents, hash, Some(step), violation));
                    }
                    Ok(_) | Err(_) => {}
                }
            }
        }

        Ok(Coverage { states: parents.len(), commits })
    }

    /// Reconstructs the trace to the state with the hash `last`, by replaying the steps from the initial state.
    fn trace(&self, parents: &Parents, last: u64, refused: Option<Step>, violation: Violation) -> Trace {
        let parent_of = |hash: &u64| Some(parents[hash]).filter(|parent| parent != hash);
        let hashes: Vec<u64> = std::iter::successors(Some(last), parent_of).collect();
        let mut state = State::first();
        let mut choices = Vec::new();
        let mut steps = Vec::new();
        for &hash in hashes.iter().rev().skip(1) {
            self.list_steps(&state, &mut choices);
            let mut results = choices.iter().filter_map(|&step| Some((step, self.apply(&state, step).ok()?)));
            let (step, next) = results.find(|(_, next)| hash_of(next) == hash).expect("the search took this step");
            steps.push((step, next));
            state = next;
        }
        Trace { steps, refused, violation }
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (step, state) in &self.steps {
            writeln!(f, "  {:<32}{state}", step.to_string())?;
        }
        match self.refused {
            Some(step) => writeln!(f, "  {:<32} {:?}", step.to_string(), self.violation),
            None => writeln!(f, "  {:<32} {:?}", "Now, or after recovery", self.violation),
        }
    }
}

fn hash_of(state: &State) -> u64 {
    hashing::hash_of::<{ 2 * size_of::<State>() }>(state)
}
