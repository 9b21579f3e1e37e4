//! The linearizability search: Wing and Gong's algorithm with Lowe's memoization.
//!
//! A configuration consists of the set of steps that have taken effect and the state of the register. A configuration
//! that was already explored without success is not explored again. The set itself is never stored: each step has a
//! random 128-bit number, a set is represented by the XOR of its members' numbers, and the memo holds a hash of the set
//! and the register. Two configurations can only be confused by a 128-bit collision (a probability below 10^-22 for
//! 10^8 configurations).
//!
//! Four optimizations remove almost all branching, and none of them changes the result:
//!
//! - A read-only step whose result matches the current state can take effect immediately.
//! - Writes with known revisions take effect in revision order.
//! - Unobserved writes with an unknown outcome and the same effect are interchangeable, so the earliest is used first.
//!   They are only tried after all other possible steps have failed.
//! - A write with an unknown outcome that would be overwritten immediately can be skipped.
//!
//! A [`Model`] defines the effect of a step on a state. This module implements it for kv's register with revisions.
//! Histories from other systems use a plain register.

use std::collections::{BTreeMap, HashSet};

use kv_core::types::Revision;
use xxhash_rust::xxh3::xxh3_128;

use super::steps::{Change, Effect, Step, Steps};

/// Maximum number of operations shown when describing the longest valid partial order.
const DESCRIBED_MAX: usize = 12;

/// The result of a linearizability search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The operations have a valid order.
    Linearizable,
    /// The operations have no valid linearization. Holds the operation ids of the best partial linearization that the
    /// search found, that is, the one that got furthest through the history.
    NotLinearizable(Vec<u64>),
    /// No valid order exists, because of a contradiction that was found without searching. Holds its description.
    Impossible(String),
    /// The search hit its step limit without reaching a result.
    Undecided,
}

impl Verdict {
    /// Returns a human-readable description of the result.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Linearizable => "an order exists".into(),
            Self::NotLinearizable(order) if order.is_empty() => "none of them can be the first".into(),
            Self::NotLinearizable(order) => {
                let shown = &order[order.len().saturating_sub(DESCRIBED_MAX)..];
                let omitted = if shown.len() < order.len() { "... " } else { "" };
                let shown: Vec<_> = shown.iter().map(u64::to_string).collect();
                format!("the longest beginning of an order is {omitted}{}; nothing can follow", shown.join(" "))
            }
            Self::Impossible(why) => why.clone(),
            Self::Undecided => "given up".into(),
        }
    }
}

/// A sequential specification for the linearizability search. It is implemented by the type that describes a step's
/// effect on the state.
pub trait Model: Ord {
    /// The state of the modelled object. Its default value is the initial state.
    type State: Copy + Eq + Default;

    /// Returns the state after applying this step to `state`, or `None` if the step is impossible in that state.
    fn after(&self, state: Self::State) -> Option<Self::State>;

    /// Returns a 128-bit hash of `state`. Collisions are assumed to be negligible.
    fn hash(state: &Self::State) -> u128;

    /// Returns whether the operation is read-only. If a read-only operation is possible and leaves the model's state
    /// unchanged, the search applies it immediately, without trying alternatives.
    fn is_read_only(&self) -> bool;

    /// Returns a sort key, such as a write's revision, for an operation whose relative order is known in advance. The
    /// search only applies such operations in ascending order of their keys. Returns `None` for all other operations.
    fn rank(&self) -> Option<u64>;

    /// Returns whether the step is a blind overwrite: it is possible in every state and always produces the same state.
    fn overwrites(&self) -> bool {
        false
    }
}

impl Model for Effect {
    type State = Register;

    fn after(&self, state: Register) -> Option<Register> {
        state.after(self)
    }

    fn hash(state: &Register) -> u128 {
        state.hash()
    }

    fn is_read_only(&self) -> bool {
        match self {
            Self::Write(Change { delete: true, revision: Some(Revision(0)), .. }) => true,
            Self::Write(_) => false,
            Self::Read(_) | Self::Conflict { .. } => true,
        }
    }

    fn rank(&self) -> Option<u64> {
        match self {
            Self::Write(Change { revision: Some(revision), .. }) if *revision != Revision(0) => Some(revision.0),
            _ => None,
        }
    }
}

/// The state of a key's register after the steps applied so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Register {
    present: bool,
    /// The operation id of the write that stored the register's current value. `None` if the register is empty, or if
    /// that write's revision is unknown.
    writer: Option<u64>,
    /// The revision of the current value, if known.
    revision: Option<Revision>,
    /// A lower bound on the revision of the most recent put or delete that changed the register.
    floor: u64,
}

impl Register {
    /// Returns the register after applying `effect`, or `None` if the effect is impossible in this state.
    fn after(self, effect: &Effect) -> Option<Self> {
        match effect {
            Effect::Read(entry) => self.holds(*entry).then_some(self),
            Effect::Conflict { condition, current } => {
                let fails = condition.is_some_and(|required| required != *current);
                if fails { self.at(*current) } else { None }
            }
            Effect::Write(change) => self.changed(change),
        }
    }

    fn holds(&self, entry: Option<(u64, Revision)>) -> bool {
        match entry {
            None => !self.present,
            Some((write, revision)) => self.present && self.writer == Some(write) && self.revision == Some(revision),
        }
    }

    /// Checks whether the register can be at `revision`, where 0 means empty, and returns `None` if it can't. On
    /// success, returns the register, with its revision set to `revision` if that was still unknown.
    fn at(mut self, revision: Revision) -> Option<Self> {
        if revision == Revision(0) || !self.present {
            return (self.present == (revision != Revision(0))).then_some(self);
        }
        match self.revision {
            Some(known) => (known == revision).then_some(self),
            None if revision.0 < self.floor => None,
            None => {
                self.revision = Some(revision);
                self.floor = revision.0;
                Some(self)
            }
        }
    }

    fn changed(self, change: &Change) -> Option<Self> {
        if change.previous.is_some_and(|previous| !self.holds(previous)) {
            return None;
        }
        let before = match change.condition {
            Some(required) => self.at(required)?,
            None => self,
        };
        if change.delete && !before.present {
            return change.revision.is_none_or(|revision| revision == Revision(0)).then_some(before);
        }
        let floor = match change.revision {
            Some(revision) if revision.0 <= before.floor => return None,
            Some(revision) => revision.0,
            None => before.floor + 1,
        };
        let (writer, revision) = if change.delete { (None, None) } else { (change.writer, change.revision) };
        Some(Self { present: !change.delete, writer, revision, floor })
    }

    fn hash(&self) -> u128 {
        let mut bytes = [0; 27];
        bytes[0] = u8::from(self.present);
        bytes[1] = u8::from(self.writer.is_some());
        bytes[2] = u8::from(self.revision.is_some());
        bytes[3..11].copy_from_slice(&self.writer.unwrap_or(0).to_le_bytes());
        bytes[11..19].copy_from_slice(&self.revision.unwrap_or_default().0.to_le_bytes());
        bytes[19..27].copy_from_slice(&self.floor.to_le_bytes());
        xxh3_128(&bytes)
    }
}

/// Searches for a linearization of `steps` from the initial state, taking at most `steps_max` search steps.
#[must_use]
pub fn search<E: Model>(steps: &Steps<E>, steps_max: u64) -> Verdict {
    attempt(steps, E::State::default(), steps_max).verdict
}

/// The result of a linearizability search, with details about its progress.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Whether a valid order was found.
    pub verdict: Verdict,
    /// The operation ids of the partial linearization that got furthest through the history.
    pub furthest: Vec<u64>,
    /// Number of steps that the search took.
    pub steps: u64,
}

/// Searches for a linearization of `steps` from the given `state`, and returns the result with details about the
/// search's progress.
#[must_use]
pub fn attempt<E: Model>(steps: &Steps<E>, state: E::State, steps_max: u64) -> Attempt {
    let mut search = Search::new(steps);
    search.register = state;
    let mut furthest = Vec::new();
    let (verdict, steps) = search.run(steps_max, &mut furthest);
    Attempt { verdict, furthest, steps }
}

/// Returns the operation at which a linearizability search got stuck. `furthest` lists the operations that the search
/// managed to order. Of the remaining operations that must take effect, the result is the one that completed first.
pub fn stuck_at<'a, E>(steps: &'a Steps<E>, furthest: &[u64]) -> Option<&'a Step<E>> {
    let done: HashSet<_> = furthest.iter().collect();
    steps.must.iter().filter(|step| !done.contains(&step.id)).min_by_key(|step| step.until)
}

struct Search<'a, E: Model> {
    must: &'a [Step<E>],
    /// The invocations and responses of the steps that have not taken effect yet. Steps are unlinked as they are
    /// applied and relinked on backtracking.
    list: List,
    /// The writes with an unknown outcome, grouped by their effect on the register. Writes in the same group are
    /// interchangeable.
    classes: Vec<Class<'a, E>>,
    /// The position of each write with a known revision when those writes are sorted by revision. Indexed like `must`,
    /// with `None` for all other operations.
    rank: Vec<Option<usize>>,
    ranks_done: usize,
    register: E::State,
    set: u128,
    seen: HashSet<u128>,
    path: Vec<Frame<E::State>>,
    remaining: usize,
}

struct Class<'a, E> {
    effect: &'a E,
    /// The interchangeable writes in this group, as (invocation event number, operation id), in ascending order.
    members: Vec<(u64, u64)>,
    used: usize,
}

#[derive(Clone, Copy)]
enum Choice {
    Must(usize),
    May(usize),
}

struct Frame<S> {
    choice: Choice,
    /// Whether this choice was forced: the operation is read-only, so the search applied it without considering
    /// alternatives. Backtracking doesn't try alternatives to a forced choice.
    forced: bool,
    before: S,
}

impl<'a, E: Model> Search<'a, E> {
    fn new(steps: &'a Steps<E>) -> Self {
        let mut classes: BTreeMap<&E, Vec<(u64, u64)>> = BTreeMap::new();
        for step in &steps.may {
            classes.entry(&step.effect).or_default().push((step.from, step.id));
        }
        let classes = classes
            .into_iter()
            .map(|(effect, mut members)| {
                members.sort_unstable();
                Class { effect, members, used: 0 }
            })
            .collect();

        let ranked = |(i, step): (usize, &Step<E>)| Some((step.effect.rank()?, i));
        let mut known: Vec<_> = steps.must.iter().enumerate().filter_map(ranked).collect();
        known.sort_unstable();
        let mut rank = vec![None; steps.must.len()];
        for (place, (_, i)) in known.into_iter().enumerate() {
            rank[i] = Some(place);
        }

        Self {
            must: &steps.must,
            list: List::new(&steps.must),
            classes,
            rank,
            ranks_done: 0,
            register: E::State::default(),
            set: 0,
            seen: HashSet::new(),
            path: Vec::new(),
            remaining: steps.must.len(),
        }
    }

    fn run(mut self, steps_max: u64, furthest: &mut Vec<u64>) -> (Verdict, u64) {
        let mut reached = (0, 0);
        let mut after: Option<Choice> = None;
        for step in 0..steps_max {
            if self.remaining == 0 {
                return (Verdict::Linearizable, step);
            }

            let next = match after.take() {
                None => self.forced().or_else(|| self.next_after(None).map(|choice| (choice, false))),
                Some(tried) => self.next_after(Some(tried)).map(|choice| (choice, false)),
            };
            if let Some((choice, forced)) = next {
                if !self.enter(choice, forced) {
                    // This configuration was already explored, so it is a dead end. A forced step has no alternatives
                    // to try.
                    if forced {
                        match self.backtrack() {
                            Some(tried) => after = Some(tried),
                            None => return (Verdict::NotLinearizable(furthest.clone()), step),
                        }
                    } else {
                        after = Some(choice);
                    }
                }
                continue;
            }

            // This is a dead end. The result reports the partial order that got furthest, so record it before
            // backtracking.
            let here = (self.list.first_answer(self.must), self.path.len());
            if here > reached || furthest.is_empty() {
                reached = here;
                *furthest = self.order();
            }

            match self.backtrack() {
                Some(tried) => after = Some(tried),
                None => return (Verdict::NotLinearizable(furthest.clone()), step),
            }
        }
        (Verdict::Undecided, steps_max)
    }

    /// Finds a pending read-only operation whose result matches the register's current state. The search can apply such
    /// an operation without trying alternatives. The returned flag is always `true`, and marks the choice as forced.
    fn forced(&self) -> Option<(Choice, bool)> {
        let mut at = self.list.first_call(None);
        while let Some(i) = at {
            if self.must[i].effect.is_read_only() && self.must[i].effect.after(self.register) == Some(self.register) {
                return Some((Choice::Must(i), true));
            }
            at = self.list.first_call(Some(i));
        }
        None
    }

    /// Returns the next operation that the search can try to apply in the current state. Candidates are enumerated
    /// starting after `tried`, or from the beginning if `tried` is `None`.
    fn next_after(&self, tried: Option<Choice>) -> Option<Choice> {
        // An order that overwrites an optional step is also valid without that step, and the previous configuration
        // already tries that variant. So the memo doesn't need to record how a configuration was reached.
        let follows_optional = self.path.last().is_some_and(|frame| matches!(frame.choice, Choice::May(_)));
        let after = |effect: &E| effect.after(self.register).filter(|_| !(follows_optional && effect.overwrites()));

        let first_class = match tried {
            Some(Choice::May(class)) => class + 1,
            Some(Choice::Must(_)) | None => {
                let mut at = self.list.first_call(match tried {
                    Some(Choice::Must(i)) => Some(i),
                    _ => None,
                });
                while let Some(i) = at {
                    let is_next_in_rank = self.rank[i].is_none_or(|rank| rank == self.ranks_done);
                    if is_next_in_rank && after(&self.must[i].effect).is_some() {
                        return Some(Choice::Must(i));
                    }
                    at = self.list.first_call(Some(i));
                }
                0
            }
        };

        let end = self.list.first_answer(self.must);
        (first_class..self.classes.len()).map(Choice::May).find(|choice| {
            let Choice::May(class) = choice else { return false };
            let class = &self.classes[*class];
            let called = class.members.get(class.used).is_some_and(|(from, _)| *from < end);
            // An optional step that changes nothing can be skipped.
            called && after(class.effect).is_some_and(|register| register != self.register)
        })
    }

    /// Applies the chosen operation to the register and returns `true`. Returns `false` without applying it if the
    /// search already explored the resulting register state with the same set of applied operations.
    fn enter(&mut self, choice: Choice, forced: bool) -> bool {
        let register = self.effect(choice).after(self.register).expect("only possible choices are made");
        let set = self.set ^ self.number(choice);
        if !self.seen.insert(set ^ E::hash(&register)) {
            return false;
        }
        self.path.push(Frame { choice, forced, before: self.register });
        self.set = set;
        self.register = register;
        match choice {
            Choice::Must(i) => {
                self.list.unlink(i);
                self.remaining -= 1;
                self.ranks_done += usize::from(self.rank[i].is_some());
            }
            Choice::May(class) => self.classes[class].used += 1,
        }
        true
    }

    /// Undoes applied operations, up to and including the most recent one that may have alternatives, and returns that
    /// operation's `Choice`. Returns `None` if the search is exhausted.
    fn backtrack(&mut self) -> Option<Choice> {
        loop {
            let frame = self.path.pop()?;
            match frame.choice {
                Choice::Must(i) => {
                    self.list.relink(i);
                    self.remaining += 1;
                    self.ranks_done -= usize::from(self.rank[i].is_some());
                }
                Choice::May(class) => self.classes[class].used -= 1,
            }
            self.register = frame.before;
            self.set ^= self.number(frame.choice);
            if !frame.forced {
                return Some(frame.choice);
            }
        }
    }

    fn effect(&self, choice: Choice) -> &'a E {
        match choice {
            Choice::Must(i) => &self.must[i].effect,
            Choice::May(class) => self.classes[class].effect,
        }
    }

    /// Returns a pseudorandom 128-bit id for the operation that `choice` selects. The search hashes a set of applied
    /// operations by XORing their ids, as in Zobrist hashing.
    fn number(&self, choice: Choice) -> u128 {
        let (kind, a, b) = match choice {
            Choice::Must(i) => (0_u8, i, 0),
            Choice::May(class) => (1, class, self.classes[class].used),
        };
        let mut bytes = [kind; 17];
        bytes[1..9].copy_from_slice(&(a as u64).to_le_bytes());
        bytes[9..17].copy_from_slice(&(b as u64).to_le_bytes());
        xxh3_128(&bytes)
    }

    fn order(&self) -> Vec<u64> {
        let mut used = vec![0; self.classes.len()];
        let id = |frame: &Frame<E::State>| match frame.choice {
            Choice::Must(i) => self.must[i].id,
            Choice::May(class) => {
                used[class] += 1;
                self.classes[class].members[used[class] - 1].1
            }
        };
        self.path.iter().map(id).collect()
    }
}

/// A doubly linked list of invocations and responses in event order. Node `2i + 1` is the invocation of step `i`, node
/// `2i + 2` is its response, and node 0 is the head.
struct List {
    next: Vec<usize>,
    before: Vec<usize>,
}

impl List {
    fn new<E>(steps: &[Step<E>]) -> Self {
        let mut nodes: Vec<_> = (0..steps.len())
            // Within one event, invocations sort before responses. This only makes steps concurrent that really may be.
            .flat_map(|i| [(steps[i].from, 0, 2 * i + 1), (steps[i].until, 1, 2 * i + 2)])
            .collect();
        nodes.sort_unstable();
        let mut list = Self { next: vec![0; nodes.len() + 1], before: vec![0; nodes.len() + 1] };
        let mut last = 0;
        for (_, _, node) in nodes {
            list.next[last] = node;
            list.before[node] = last;
            last = node;
        }
        list.next[last] = 0;
        list.before[0] = last;
        list
    }

    /// Returns the next operation that is allowed to take effect, in invocation order. Starts after operation `i`, or
    /// at the beginning if `i` is `None`.
    ///
    /// Returns `None` if the next event in the list is a response. Operations invoked after that response must wait
    /// until its operation has taken effect.
    fn first_call(&self, i: Option<usize>) -> Option<usize> {
        let node = self.next[i.map_or(0, |i| 2 * i + 1)];
        (node % 2 == 1).then(|| (node - 1) / 2)
    }

    /// Returns the event number at which the first of the unapplied operations completes. The next operation that the
    /// linearizability search applies must have been invoked before that event.
    fn first_answer<E>(&self, steps: &[Step<E>]) -> u64 {
        let mut node = self.next[0];
        while node % 2 == 1 {
            node = self.next[node];
        }
        if node == 0 { u64::MAX } else { steps[node / 2 - 1].until }
    }

    fn unlink(&mut self, i: usize) {
        for node in [2 * i + 1, 2 * i + 2] {
            let before = self.before[node];
            let next = self.next[node];
            self.next[before] = next;
            self.before[next] = before;
        }
    }

    fn relink(&mut self, i: usize) {
        for node in [2 * i + 2, 2 * i + 1] {
            let before = self.before[node];
            let next = self.next[node];
            self.next[before] = node;
            self.before[next] = node;
        }
    }
}
