//! The reference model (specific to kv): the state that a log's commands must produce, computed by the simplest
//! possible code. Every replica must have this state.
//!
//! Agreement between replicas proves little, because they also agree when they all lose or miscompute something in the
//! same way. The model therefore applies every committed command to its own state, which consists of a map of entries,
//! a map of sessions and a few counters. On every replica, each command's outcome must equal the model's. So must the
//! digest of the entire state, whenever it is reported: at each checkpoint, load and snapshot installation, at periodic
//! comparisons of running replicas, and on all replicas at the end of the run.
//!
//! The model shares a few separately tested parts with the core: the record encoding of entries and locks, the hash
//! function, the initial state of a bootstrapped shard, and how a configuration change is applied. Sessions,
//! conditions, revisions, evictions and the session encoding are reimplemented in [`shard`]. The meta shard uses the
//! core's own state machine ([`meta`] explains what that still verifies). Topics also use the core's logic, and are
//! checked by [`super::data::topics`].
//!
//! Digests leave deletion rows out, so the rows in each replica's checkpoint files are compared separately.
//!
//! *Not checked*: which state a client may read at what time. Other properties cover that.

mod meta;
mod sessions;
mod shard;
#[cfg(test)]
pub(super) mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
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

/// A key's expiry deadline that its shard has not processed yet.
#[derive(Clone, Copy, Debug)]
pub struct Deadline<'a> {
    /// The key that the deadline applies to.
    pub key: &'a Key,
    /// When the key expires, on the shard's clock.
    pub at: LogTime,
    /// The shard's current time, which is the latest time recorded in its log.
    pub shard_time: LogTime,
}

/// The log index of a shard's initial state after bootstrap.
const BOOTSTRAP_INDEX: LogIndex = LogIndex(1);

/// An effect of a committed command. The reference model reports these effects to the checkers that verify scans,
/// watches, transactions and key expiry.
#[derive(Clone, Debug)]
pub enum Effect {
    /// A key was put, deleted or expired.
    Changed(Event),
    /// A command set the TTL of a key. The command itself is reported after this effect.
    TtlSet(Key, Ttl),
    /// A write or transaction was executed with this outcome. Retries that are served from a session's cached outcome
    /// are not reported.
    Ran(Command, CommandOutcome),
    /// A write had no effect because its key was locked. The tuple is the index and term of the write's log entry.
    Blocked(Command, (LogIndex, Term)),
    /// A cross-shard transaction committed with the given outcome. The effects that follow report its changes in the
    /// primary shard, which decides the commit.
    Committed(Box<Decide>, Transacted),
    /// A topic command was executed. The key changes that it made are reported as separate effects, before this one.
    OnTopic(Box<TopicRun>),
    /// Keys of a topic partition expired. Each expiry, and each key change that it caused, is reported as a separate
    /// effect before this one.
    ExpiredInTopic(Partition, Box<TopicStep>),
    /// A transaction lock was released, along with the resulting change to its key, if any.
    LockReleased(LockId, Option<Event>),
    /// A member left its counter group, and added its amount if the flag is set. The counter only changes once the group's
    /// own lock is released.
    MemberFinished(LockId, bool),
}

/// The reference model, which computes the expected state of every shard from its committed log entries.
#[derive(Debug, Default)]
pub struct Model {
    shards: BTreeMap<ShardId, ShardHistory>,
    /// Digests that replicas reported for log indexes that the model has not reached yet. They are checked once the
    /// entry is committed.
    early_digests: BTreeMap<(ShardId, LogIndex), Vec<(ReplicaLocation, Digest)>>,
    /// The effects that `take_effects` has not returned yet, each with its commit time.
    effects: Vec<(Moment, Effect)>,
}

/// The expected state of one shard, with its command outcomes and state digest at every log index.
#[derive(Debug)]
struct ShardHistory {
    state: State,
    term: Term,
    /// The log index of the shard's initial state.
    first: LogIndex,
    /// For each log entry after index `first`, the outcomes of its commands.
    outcomes: Vec<Vec<CommandOutcome>>,
    /// The state digest at each log index, starting at `first`.
    digests: Vec<Digest>,
}

#[derive(Debug)]
enum State {
    Meta(Box<Meta>),
    Users(Box<Shard>),
}

const PROPERTY: &str = "the model of the state";

impl ShardHistory {
    fn bootstrapped(row: &ShardRow, level: Level, bounds: SessionBounds) -> Self {
        let header = StateHeader {
            index: BOOTSTRAP_INDEX,
            term: Term(1),
            arc: row.arc,
            level: if row.arc.is_some() { level } else { Level::FIRST },
            epoch: row.epoch,
            terms: vec![(Term(1), BOOTSTRAP_INDEX)],
            configurations: vec![(BOOTSTRAP_INDEX, configuration(row))],
            ..StateHeader::default()
        };
        Self::from_header(header, bounds)
    }

    /// Creates the history of a shard whose initial state has the given header and no records.
    fn from_header(header: StateHeader, bounds: SessionBounds) -> Self {
        let term = header.term;
        let state = match header.arc {
            None => State::Meta(Box::new(Meta::bootstrapped(header))),
            Some(_) => State::Users(Box::new(Shard::bootstrapped(header, bounds))),
        };
        // After a recovery, the initial state stands in for everything before it, and the log is checked from the
        // beginning.
        Self::at(BOOTSTRAP_INDEX, term, state)
    }

    fn at(first: LogIndex, term: Term, state: State) -> Self {
        let digests = vec![state.digest()];
        Self { state, term, first, outcomes: Vec::new(), digests }
    }

    /// Returns the index of the last log entry applied to the model.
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

    /// Applies the shard's next log entry, and records its outcomes and the resulting digest. Fails if the entry is out
    /// of order.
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
    /// Creates the model of a newly bootstrapped cluster with the given shard map and session limits.
    #[must_use]
    pub fn new(layout: &ShardMap, bounds: SessionBounds) -> Self {
        let shards = layout
            .shards
            .iter()
            .map(|row| (row.shard, ShardHistory::bootstrapped(row, layout.members.level, bounds)))
            .collect();
        Self { shards, ..Self::default() }
    }

    /// Resets a shard's model to an initial state with the header `first` and no records.
    pub fn begin(&mut self, shard: ShardId, first: StateHeader, bounds: SessionBounds) {
        self.shards.insert(shard, ShardHistory::from_header(first, bounds));
    }

    /// Moves a shard from the model `other` into this one, and returns the hash range that the shard owns.
    pub fn adopt(&mut self, shard: ShardId, mut other: Self) -> Option<Arc> {
        self.shards.extend(other.shards.remove_entry(&shard));
        match &self.shards.get(&shard)?.state {
            State::Users(users) => users.arc(),
            State::Meta(_) => None,
        }
    }

    /// Applies the next entry in a shard's log to the model.
    ///
    /// # Errors
    /// Fails if the shard is unknown, the entry's index is not the next one, or its term is lower than the previous
    /// entry's.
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

    /// Adds the child shards that the last applied entry split off from `shard` to the model.
    fn add_split_children(&mut self, shard: ShardId) {
        let Some(ShardHistory { state: State::Users(users), term, .. }) = self.shards.get_mut(&shard) else { return };
        let new = users.take_split_off();
        let term = *term;
        for (shard, index, state) in new {
            self.shards.insert(shard, ShardHistory::at(index, term, State::Users(Box::new(state))));
        }
    }

    /// Checks whether a shard still has leftover records that belong to a child shard split off from it.
    #[must_use]
    pub fn has_leftovers(&self, shard: ShardId) -> bool {
        match self.shards.get(&shard).map(|history| &history.state) {
            Some(State::Users(users)) => users.has_leftovers(),
            _ => false,
        }
    }

    /// Returns the state header of a data shard, or `None` for the meta shard or an unknown shard.
    #[must_use]
    pub fn header(&self, shard: ShardId) -> Option<&StateHeader> {
        match &self.shards.get(&shard)?.state {
            State::Users(users) => Some(users.header()),
            State::Meta(_) => None,
        }
    }

    /// Removes and returns the effects of the commands that were committed since the last call.
    pub fn take_effects(&mut self) -> Vec<(Moment, Effect)> {
        std::mem::take(&mut self.effects)
    }

    /// Returns any key that matches `is_selected` and still has a pending expiry deadline.
    #[must_use]
    pub fn key_with_deadline(&self, is_selected: impl Fn(&Key) -> bool) -> Option<&Key> {
        self.shards.values().find_map(|history| match &history.state {
            State::Users(users) => users.keys_with_deadlines().find(|key| is_selected(key)),
            State::Meta(_) => None,
        })
    }

    /// Returns the pending expiry deadlines of all shards.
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

    /// Describes a transaction lock that has not been cleaned up, or returns `None` if there is none. Such a lock is
    /// either still held, or still recorded as committed by the shard that decided its transaction.
    #[must_use]
    pub fn leftover_lock(&self) -> Option<String> {
        self.shards.values().find_map(|history| match &history.state {
            State::Users(users) => users.leftover_lock(),
            State::Meta(_) => None,
        })
    }

    /// Returns, for each shard split, the peak size in bytes that the parent shard reached between its creation or
    /// previous split and that split.
    #[must_use]
    pub fn sizes_at_splits(&self) -> Vec<u64> {
        let sizes = self.shards.values().flat_map(|history| match &history.state {
            State::Users(users) => &users.sizes_at_splits[..],
            State::Meta(_) => &[],
        });
        sizes.copied().collect()
    }

    /// Processes an event from a replica. A newly committed entry is applied to the model. Reported command outcomes
    /// and state digests are compared with the model's.
    ///
    /// # Errors
    /// Fails if a replica's state or command outcomes differ from the model's.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        let checked = match fact {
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
        checked.map_err(|what| Violation { property: PROPERTY, what, at })
    }

    /// Returns the log index that follows the shard's last committed entry.
    #[must_use]
    pub fn next(&self, shard: ShardId) -> LogIndex {
        self.shards.get(&shard).map_or(LogIndex(0), ShardHistory::index).next()
    }

    /// Returns the expected digest of a shard's state at `index`, or `None` if the index is not committed.
    #[must_use]
    pub fn digest_at(&self, shard: ShardId, index: LogIndex) -> Option<Digest> {
        self.shards.get(&shard)?.digest_at(index)
    }

    /// Returns the expected outcomes of the commands in a shard's log entry at `index`, or `None` if the index is not
    /// committed.
    #[must_use]
    pub fn outcomes_at(&self, shard: ShardId, index: LogIndex) -> Option<&[CommandOutcome]> {
        self.shards.get(&shard)?.outcomes_at(index)
    }

    /// Returns the expected state of a data shard at `index`, or `None` if the index is not committed.
    #[must_use]
    pub fn state_at(&self, shard: ShardId, index: LogIndex) -> Option<EarlierState> {
        let history = self.shards.get(&shard).filter(|history| history.digest_at(index).is_some())?;
        match &history.state {
            State::Users(users) => Some(users.state_at(index)),
            State::Meta(_) => None,
        }
    }

    /// Compares the deletion rows in a replica's checkpoint at `index` with the shard's true deletes. Checks nothing if
    /// the index is not committed.
    ///
    /// # Errors
    /// Fails if a row above the horizon is missing, wrong or invented.
    pub fn check_deletion_rows(&self, shard: ShardId, index: LogIndex, rows: &[(Bytes, Bytes)]) -> Result<(), String> {
        match self.shards.get(&shard).filter(|history| history.digest_at(index).is_some()) {
            Some(ShardHistory { state: State::Users(users), .. }) => users.check_deletion_rows(index, rows),
            _ => Ok(()),
        }
    }

    /// Returns the expected state digest of every shard at every committed log index.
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

    /// Returns the shard map that results from the meta shard's committed entries, or `None` while the cluster is at
    /// feature level 1.
    #[must_use]
    pub fn map(&self) -> Option<ShardMap> {
        match &self.shards.get(&META_SHARD)?.state {
            State::Meta(meta) => meta.map(),
            State::Users(_) => None,
        }
    }

    /// Returns the feature level of a shard's state, or `None` if the shard is unknown.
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
        let reported = commands.iter().map(|command| &command.outcome);
        if expected.is_some_and(|expected| expected.iter().eq(reported.clone())) {
            return Ok(());
        }
        Err(format!("at {index} {place} came to {:?}, the model to {expected:?}", reported.collect::<Vec<_>>()))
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
        let reported = self.early_digests.remove(&(shard, index)).unwrap_or_default();
        reported.into_iter().try_for_each(|(place, digest)| self.check_digest(place, index, digest))
    }
}
