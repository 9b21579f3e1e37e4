//! The model of the state (ours): the state that the commands of a log must produce, computed by the simplest code that
//! could be right. Every replica must hold that state.
//!
//! Agreement between replicas is no proof, since they agree about everything that all of them forget or get wrong in
//! the same way. The model therefore applies every committed command to a state of its own: a map of entries, a map of
//! sessions, a few counters. The outcome of each command must equal the model's on every replica. So must
//! the digest of the whole state wherever one is reported: at each checkpoint, load and install, at regular comparisons
//! of running replicas, and on all replicas at the end.
//!
//! The model shares a few parts with the core that have tests of their own: the encoded records of entries and locks, the hash, the
//! first state of a founded shard, and what a change makes of a configuration. Sessions, conditions, revisions, evictions
//! and the encoding of sessions are written anew in [`shard`]. The meta shard is the core's own state ([`meta`] says what
//! that shows). So are the rules of topics, which [`super::data::topics`] judges.
//!
//! *Left out*: which client may read which state when (other properties cover that).

mod meta;
mod sessions;
mod shard;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use kv_core::{
    bootstrap::configuration,
    command::{
        Command, CommandOutcome, Transacted,
        two_phase::{Decide, LockId},
    },
    configuration::ConfigurationChange,
    level::Level,
    shard_map::{Arc, ShardMap, ShardRow},
    state::{record::StateHeader, sessions::SessionBounds},
    topic::Partition,
    types::{Digest, Key, LogIndex, LogTime, META_SHARD, ShardId, Term, Ttl},
    watch::Event,
};
use kv_judge::{consistency::Violation, history::Moment};

pub use self::shard::earlier::EarlierState;
use self::{meta::Meta, shard::Shard};
use super::facts::{AppliedCommand, Fact, ReplicaLocation, TopicRun, TopicStep};

/// A deadline that its shard has not expired yet.
#[derive(Clone, Copy, Debug)]
pub struct Deadline<'a> {
    /// Its key.
    pub key: &'a Key,
    /// Its time on the shard's clock.
    pub at: LogTime,
    /// The last time in the shard's log.
    pub shard_time: LogTime,
}

/// The index of the first state of a founded shard.
const BOOTSTRAP_INDEX: LogIndex = LogIndex(1);

/// An effect of a committed command, for the judges of scans, watches, transactions and expiry.
#[derive(Clone, Debug)]
pub enum Effect {
    /// A key has changed.
    Changed(Event),
    /// A key has got a time to live from the command that is told next.
    TtlSet(Key, Ttl),
    /// A write or a transaction was run, with this outcome. Those that a session answers are not.
    Ran(Command, CommandOutcome),
    /// A write met a lock in the entry at this place, and did nothing.
    Blocked(Command, (LogIndex, Term)),
    /// A transaction over shards commits, with this outcome. The changes in its primary shard are told next.
    Committed(Box<Decide>, Transacted),
    /// A command on a topic was run. Its changes were told before.
    OnTopic(Box<TopicRun>),
    /// Keys of a partition have expired. These changes, and all that follow from them, were told before.
    ExpiredInTopic(Partition, Box<TopicStep>),
    /// A lock is freed, with the change that it makes.
    LockReleased(LockId, Option<Event>),
}

/// The right state of all shards.
#[derive(Debug, Default)]
pub struct Model {
    shards: BTreeMap<ShardId, ShardHistory>,
    /// Digests of states that no committed entry has produced yet, with the replicas that reported them.
    early_digests: BTreeMap<(ShardId, LogIndex), Vec<(ReplicaLocation, Digest)>>,
    /// Effects that nobody has taken yet, with the moments at which they were committed.
    effects: Vec<(Moment, Effect)>,
}

/// The right state of one shard, and what became of it at each index.
#[derive(Debug)]
struct ShardHistory {
    state: State,
    term: Term,
    /// The index of its first state.
    first: LogIndex,
    /// The outcomes of each log entry after that.
    outcomes: Vec<Vec<CommandOutcome>>,
    /// The digest at each index from the first on.
    digests: Vec<Digest>,
}

#[derive(Debug)]
enum State {
    Meta(Box<Meta>),
    Users(Box<Shard>),
}

const PROPERTY: &str = "the model of the state";

impl ShardHistory {
    fn bootstrapped(row: &ShardRow, bounds: SessionBounds) -> Self {
        let header = StateHeader {
            index: BOOTSTRAP_INDEX,
            term: Term(1),
            arc: row.arc,
            epoch: row.epoch,
            terms: vec![(Term(1), BOOTSTRAP_INDEX)],
            configurations: vec![(BOOTSTRAP_INDEX, configuration(row))],
            ..StateHeader::default()
        };
        Self::from_header(header, bounds)
    }

    /// A shard with this first state, which has no records.
    fn from_header(header: StateHeader, bounds: SessionBounds) -> Self {
        let term = header.term;
        let state = match header.arc {
            None => State::Meta(Box::new(Meta::bootstrapped(header))),
            Some(_) => State::Users(Box::new(Shard::bootstrapped(header, bounds))),
        };
        // After a recovery the first state stands for all before it, and the log is judged from its beginning.
        Self::at(BOOTSTRAP_INDEX, term, state)
    }

    fn at(first: LogIndex, term: Term, state: State) -> Self {
        let digests = vec![state.digest()];
        Self { state, term, first, outcomes: Vec::new(), digests }
    }

    /// The last index.
    fn index(&self) -> LogIndex {
        LogIndex(self.first.0 + self.outcomes.len() as u64)
    }

    fn digest_at(&self, index: LogIndex) -> Option<Digest> {
        let place = index.0.checked_sub(self.first.0)?;
        self.digests.get(usize::try_from(place).ok()?).copied()
    }

    fn outcomes_at(&self, index: LogIndex) -> Option<&[CommandOutcome]> {
        let place = index.0.checked_sub(self.first.0 + 1)?;
        self.outcomes.get(usize::try_from(place).ok()?).map(Vec::as_slice)
    }

    /// Applies the next entry of the log.
    fn apply(
        &mut self,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        change: Option<&ConfigurationChange>,
    ) -> Result<(), String> {
        if index != self.index().next() || term < self.term {
            return Err(format!("{index} of term {term} is committed after {} of term {}", self.index(), self.term));
        }
        self.term = term;
        self.outcomes.push(match &mut self.state {
            State::Meta(meta) => meta.apply(index, term, commands, change),
            State::Users(shard) => shard.apply(index, term, commands, change),
        });
        self.digests.push(self.state.digest());
        Ok(())
    }
}

impl State {
    fn digest(&self) -> Digest {
        match self {
            Self::Meta(meta) => meta.digest(),
            Self::Users(shard) => shard.digest(),
        }
    }

    fn summary(&self) -> String {
        match self {
            Self::Meta(meta) => format!("{:?}", meta.map()),
            Self::Users(shard) => shard.summary(),
        }
    }
}

impl Model {
    /// The shards of a newly founded cluster, with these limits for sessions.
    #[must_use]
    pub fn new(layout: &ShardMap, bounds: SessionBounds) -> Self {
        let shards = layout.shards.iter().map(|row| (row.shard, ShardHistory::bootstrapped(row, bounds))).collect();
        Self { shards, ..Self::default() }
    }

    /// Begins a shard anew, with this first state.
    pub fn begin(&mut self, shard: ShardId, first: StateHeader, bounds: SessionBounds) {
        self.shards.insert(shard, ShardHistory::from_header(first, bounds));
    }

    /// Takes one shard from another model. Gives its arc.
    pub fn adopt(&mut self, shard: ShardId, mut other: Self) -> Option<Arc> {
        self.shards.extend(other.shards.remove_entry(&shard));
        match &self.shards.get(&shard)?.state {
            State::Users(users) => users.arc(),
            State::Meta(_) => None,
        }
    }

    /// Applies the next entry of a shard's log.
    ///
    /// # Errors
    /// If it is not the next one.
    pub fn commit(
        &mut self,
        shard: ShardId,
        index: LogIndex,
        term: Term,
        commands: &[Command],
        change: Option<&ConfigurationChange>,
    ) -> Result<(), String> {
        let history = self.shards.get_mut(&shard).ok_or_else(|| format!("there is no shard {shard}"))?;
        history.apply(index, term, commands, change).map_err(|what| format!("shard {shard}: {what}"))?;
        self.add_split_children(shard);
        Ok(())
    }

    /// Begins the shards that the last entry has split off.
    fn add_split_children(&mut self, shard: ShardId) {
        let Some(ShardHistory { state: State::Users(users), term, .. }) = self.shards.get_mut(&shard) else { return };
        let new = users.take_split_off();
        let term = *term;
        for (shard, index, state) in new {
            self.shards.insert(shard, ShardHistory::at(index, term, State::Users(Box::new(state))));
        }
    }

    /// Whether a shard has records that are left of one that was split off.
    #[must_use]
    pub fn has_leftovers(&self, shard: ShardId) -> bool {
        match self.shards.get(&shard).map(|history| &history.state) {
            Some(State::Users(users)) => users.has_leftovers(),
            _ => false,
        }
    }

    /// The header of a shard of users' keys.
    #[must_use]
    pub fn header(&self, shard: ShardId) -> Option<&StateHeader> {
        match &self.shards.get(&shard)?.state {
            State::Users(users) => Some(users.header()),
            State::Meta(_) => None,
        }
    }

    /// Takes the effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, Effect)> {
        std::mem::take(&mut self.effects)
    }

    /// A key that still waits for its deadline.
    #[must_use]
    pub fn key_with_deadline(&self, is_judged: impl Fn(&Key) -> bool) -> Option<&Key> {
        self.shards.values().find_map(|history| match &history.state {
            State::Users(users) => users.keys_with_deadlines().find(|key| is_judged(key)),
            State::Meta(_) => None,
        })
    }

    /// All deadlines that no shard has expired yet.
    #[must_use]
    pub fn deadlines(&self) -> Vec<Deadline<'_>> {
        let mut deadlines = Vec::new();
        for history in self.shards.values() {
            if let State::Users(users) = &history.state {
                deadlines.extend(users.deadlines());
            }
        }
        deadlines
    }

    /// Describes a lock that is held or listed.
    #[must_use]
    pub fn leftover_lock(&self) -> Option<String> {
        self.shards.values().find_map(|history| match &history.state {
            State::Users(users) => users.leftover_lock(),
            State::Meta(_) => None,
        })
    }

    /// For each split, the greatest size that its shard had with the arc that was cut.
    #[must_use]
    pub fn sizes_at_splits(&self) -> Vec<u64> {
        let sizes = self.shards.values().flat_map(|history| match &history.state {
            State::Users(users) => &users.sizes_at_splits[..],
            State::Meta(_) => &[],
        });
        sizes.copied().collect()
    }

    /// Checks a fact.
    ///
    /// # Errors
    /// If a replica holds another state than the model, or reports another outcome.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let judged = match fact {
            Fact::FirstApplied { shard, index, term, commands, change } => {
                if !self.shards.contains_key(shard) {
                    return Ok(());
                }
                let committed = self.commit(*shard, *index, *term, commands, change.as_ref());
                if let Some(ShardHistory { state: State::Users(users), .. }) = self.shards.get_mut(shard) {
                    self.effects.extend(users.effects.drain(..).map(|effect| (at, effect)));
                }
                committed.and_then(|()| self.check_early_digests(*shard, *index))
            }
            Fact::Applied { place, entry, commands, .. } => self.check_outcomes(*place, entry.index, commands),
            Fact::ReportedDigest { place, index, digest } => self.check_digest(*place, *index, *digest),
            _ => Ok(()),
        };
        judged.map_err(|what| Violation { property: PROPERTY, what, at })
    }

    /// The index after the last one that is committed.
    #[must_use]
    pub fn next(&self, shard: ShardId) -> LogIndex {
        self.shards.get(&shard).map_or(LogIndex(0), ShardHistory::index).next()
    }

    /// The digest of the state at an index, if the index is committed.
    #[must_use]
    pub fn digest_at(&self, shard: ShardId, index: LogIndex) -> Option<Digest> {
        self.shards.get(&shard)?.digest_at(index)
    }

    /// The outcomes of the commands at an index, if the index is committed.
    #[must_use]
    pub fn outcomes_at(&self, shard: ShardId, index: LogIndex) -> Option<&[CommandOutcome]> {
        self.shards.get(&shard)?.outcomes_at(index)
    }

    /// The state of a shard of users' keys at an index, if the index is committed.
    #[must_use]
    pub fn state_at(&self, shard: ShardId, index: LogIndex) -> Option<EarlierState> {
        let history = self.shards.get(&shard).filter(|history| history.digest_at(index).is_some())?;
        match &history.state {
            State::Users(users) => Some(users.state_at(index)),
            State::Meta(_) => None,
        }
    }

    /// The digests of all states so far.
    #[must_use]
    pub fn digests(&self) -> BTreeMap<(ShardId, LogIndex), Digest> {
        let of_shard = |(shard, history): (&ShardId, &ShardHistory)| {
            let shard = *shard;
            let indexes = (history.first.0..).map(LogIndex);
            let digests = indexes.zip(history.digests.clone());
            digests.map(move |(index, digest)| ((shard, index), digest)).collect::<Vec<_>>()
        };
        self.shards.iter().flat_map(of_shard).collect()
    }

    /// The map of the cluster, as the meta shard's entries have made it; `None` while the cluster's level is the first.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        match &self.shards.get(&META_SHARD)?.state {
            State::Meta(meta) => meta.map(),
            State::Users(_) => None,
        }
    }

    /// The level of a shard's state.
    #[must_use]
    pub fn level(&self, shard: ShardId) -> Option<Level> {
        Some(match &self.shards.get(&shard)?.state {
            State::Meta(meta) => meta.map().map_or(Level::FIRST, |map| map.members.level),
            State::Users(shard) => shard.level(),
        })
    }

    fn check_outcomes(
        &self,
        place: ReplicaLocation,
        index: LogIndex,
        commands: &[AppliedCommand],
    ) -> Result<(), String> {
        let Some(model) = self.shards.get(&place.shard) else { return Ok(()) };
        let expected = model.outcomes_at(index);
        let told = commands.iter().map(|command| &command.outcome);
        if expected.is_some_and(|expected| expected.iter().eq(told.clone())) {
            return Ok(());
        }
        Err(format!("at {index} {place} came to {:?}, the model to {expected:?}", told.collect::<Vec<_>>()))
    }

    fn check_digest(&mut self, place: ReplicaLocation, index: LogIndex, digest: Digest) -> Result<(), String> {
        let Some(model) = self.shards.get(&place.shard) else { return Ok(()) };
        match model.digest_at(index) {
            Some(known) if known == digest => Ok(()),
            Some(known) => Err(format!(
                "after {index} the state of {place} has the digest {digest}, the model {known}; the newest model holds {}",
                model.state.summary()
            )),
            None => {
                self.early_digests.entry((place.shard, index)).or_default().push((place, digest));
                Ok(())
            }
        }
    }

    fn check_early_digests(&mut self, shard: ShardId, index: LogIndex) -> Result<(), String> {
        let told = self.early_digests.remove(&(shard, index)).unwrap_or_default();
        told.into_iter().try_for_each(|(place, digest)| self.check_digest(place, index, digest))
    }
}
