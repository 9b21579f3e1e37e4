//! The recent changes to a shard's keys, kept for watches.
//!
//! The history is in memory, and starts at the checkpoint from which the state was loaded. It shares its buffers with
//! the Raft log entries. For an entry in which every command changed its key, it keeps only the raw data, and decodes
//! it when a watch needs it. The cost to writes is therefore per entry rather than per change.
//!
//! It keeps a [summary](evicted) of the changes that it evicts, so that changes to unrelated keys don't make a watch
//! lose its position.
//!
//! Invariant: the history contains every change since its start, including deletes, and nothing that wasn't applied.

mod evicted;

use std::collections::VecDeque;

use bytes::Bytes;

use self::evicted::EvictedChanges;
use crate::{
    model::{
        command::{Action, Command, CommandOutcome, Transacted, counter, decode_batch, two_phase::Change},
        range::KeyRange,
        types::{Key, Revision, Value},
    },
    routing::watch::{Event, EventKind},
    state::{ShardState, record::SplitChild},
};

/// Size in bytes from which changes count as large when they are evicted from the watch history, measured as the
/// average per change in a log entry.
///
/// The key ranges of large changes are remembered even if no watch is active. That costs little compared with writing
/// such changes, and they push older changes out of the history fastest.
const LARGE_CHANGE_BYTES: u64 = 1_024;

/// The recent key changes of one replica, from which watches are served.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The start of the history. All changes after this revision are retained.
    since: Revision,
    entries: VecDeque<HistoryEntry>,
    bytes: usize,
    /// The shard splits that happened since the start of the history.
    splits: Vec<SplitChild>,
    evicted: EvictedChanges,
    is_trimmed: bool,
}

/// The key changes made by one log entry.
#[derive(Debug)]
struct HistoryEntry {
    /// The revision of the entry's last change.
    last: Revision,
    /// The log entry's encoded commands.
    data: Bytes,
    /// The watch events that the log entry produced. To save work, this is left empty if each command made exactly one
    /// change. The events are then decoded from `data` on demand.
    events: Box<[Event]>,
    /// Size in bytes of the events' keys and values that aren't in the log entry's `data`, because they came from
    /// transaction locks or were computed while applying the entry.
    extra_bytes: usize,
}

impl HistoryEntry {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.data.len() + size_of_val(&*self.events) + self.extra_bytes
    }
}

impl History {
    /// Creates an empty history that starts at the revision of a newly loaded state.
    pub(super) fn new(state: &ShardState) -> Self {
        let since = state.revision();
        let splits = state.header().offshoots.clone();
        Self { since, splits, evicted: EvictedChanges::up_to(since), ..Self::default() }
    }

    /// Records the changes made by an applied entry. `before` is the state's revision before the entry was applied.
    pub(super) fn record(
        &mut self,
        before: Revision,
        state: &mut ShardState,
        data: &Bytes,
        commands: &[Command],
        outcomes: &[CommandOutcome],
    ) {
        let last = state.revision();
        let is_plain = |command: &Command| matches!(command, Command::Write(write) if !write.action.is_extended());

        let mut events = Vec::new();
        let mut computed_bytes = 0;
        // If every command is a plain write that changed its key, the entry's data is sufficient, and a watch decodes
        // the events from it.
        let is_one_each = last.0 - before.0 == commands.len() as u64 && commands.iter().all(is_plain);
        if !is_one_each {
            // After a recovery, changes that the lost replicas already delivered to watches may no longer exist.
            if state.arc().is_none() || outcomes.contains(&CommandOutcome::Recovered) {
                *self = Self::new(state);
                return;
            }

            // A watch may still need the changes made to a child shard's keys before the split, and those are in this
            // history.
            let header = state.header();
            self.splits.extend(header.offshoots.iter().filter(|split| split.index == header.index).cloned());
            for (command, outcome) in commands.iter().zip(outcomes) {
                add_events(command, outcome, before, &mut events);
            }

            // Changes computed by the state, for example for topics, don't appear in any command. Merge them in by
            // their position in the change stream.
            let events_before = events.len();
            events.extend(state.take_computed().into_iter().map(event_of));
            if events.len() > events_before {
                computed_bytes = events[events_before..].iter().map(Event::bytes).sum();
                events.sort_by_key(|event| event.place);
            }
        }

        // Taking a lock consumes a revision without changing any key yet.
        if last > before && (is_one_each || !events.is_empty()) {
            // Most events share their bytes with the entry's data. Only computed changes and the writes of locks use
            // extra memory.
            let extra_bytes = computed_bytes
                + events.iter().filter(|event| event.place > event.revision).map(Event::bytes).sum::<usize>();
            let last = events.last().map_or(last, |event| event.place);
            let kept = HistoryEntry { last, data: data.clone(), events: events.into(), extra_bytes };
            debug_assert!(self.entries.back().is_none_or(|earlier| earlier.last < last), "the history ascends");
            self.bytes += kept.bytes();
            self.entries.push_back(kept);
        }
    }

    /// Returns the history's memory usage in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns how many revisions the history reaches back from the current `revision`.
    pub(crate) fn depth(&self, revision: Revision) -> u64 {
        revision.0.saturating_sub(self.since.0)
    }

    /// Returns whether the history has reached its size limit, so that new changes evict old ones.
    pub(crate) fn is_trimmed(&self) -> bool {
        self.is_trimmed
    }

    /// Evicts the oldest changes until the watch history uses at most `bytes_max` bytes.
    ///
    /// The key ranges of evicted changes are remembered, so that watches of other keys don't lose their position. This
    /// requires decoding the changes again, so for small changes it is only done if `is_watched` is set.
    pub(crate) fn trim_to(&mut self, bytes_max: usize, is_watched: bool) {
        while self.bytes > bytes_max
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.is_trimmed = true;

            // Without a summary, any key may have changed, so every watch that is behind this entry loses its position.
            let is_large = oldest.bytes() as u64 >= LARGE_CHANGE_BYTES.saturating_mul(oldest.last.0 - self.since.0);
            if is_watched || is_large {
                events_of(&oldest).iter().for_each(|event| self.evicted.record(event.key.as_bytes(), event.place));
            } else {
                self.evicted = EvictedChanges::up_to(oldest.last);
            }
            self.since = oldest.last;
        }
        debug_assert_eq!(self.bytes == 0, self.entries.is_empty(), "the bytes are those of the entries");
        self.splits.retain(|split| split.revision >= self.since);

        // The limit doesn't count the queue's spare capacity, so release what a burst left behind.
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// Returns the shard splits that happened since the start of the history.
    pub(crate) fn splits(&self) -> &[SplitChild] {
        &self.splits
    }

    /// Returns the retained changes to all keys after `revision`, in ascending order. Returns `None` if later changes
    /// to keys in `range` may have been evicted.
    pub(crate) fn after(&self, revision: Revision, range: &KeyRange) -> Option<impl Iterator<Item = Event> + use<'_>> {
        let entries = self.entries.range(self.entries.partition_point(|kept| kept.last <= revision)..);
        let is_whole = revision >= self.since || !self.evicted.may_have(range, revision);
        is_whole.then(|| entries.flat_map(events_of).filter(move |event| event.place > revision))
    }
}

fn events_of(kept: &HistoryEntry) -> Vec<Event> {
    if !kept.events.is_empty() {
        return kept.events.to_vec();
    }

    // Each command in this entry consumed one revision, so count the revisions back from the last.
    let commands = decode_batch(&kept.data).expect("the entry was decoded when it was applied");
    let revisions = (kept.last.0 + 1 - commands.len() as u64..).map(Revision);
    let event = |(command, revision)| match command {
        Command::Write(write) => Some(match write.action {
            Action::Put(value) => Event { kind: EventKind::Put, key: write.key, revision, place: revision, value },
            _ => Event { kind: EventKind::Delete, key: write.key, revision, place: revision, value: Value::default() },
        }),
        _ => None,
    };
    commands.into_iter().zip(revisions).filter_map(event).collect()
}

fn event_of(Change { key, value, revision, place }: Change) -> Event {
    let kind = if value.is_some() { EventKind::Put } else { EventKind::Delete };
    Event { kind, key, revision, place, value: value.unwrap_or_default() }
}

/// Appends the watch events for one command to `events`. A duplicate of a command that was already applied produces no
/// event, because its cached outcome has an earlier revision.
fn add_events(command: &Command, outcome: &CommandOutcome, before: Revision, events: &mut Vec<Event>) {
    if let CommandOutcome::Stepped(stepped) = outcome {
        return events.extend(stepped.changes.iter().cloned().map(event_of));
    }

    let mut add = |key: &Key, revision: Revision, value: Option<&Value>, gone: EventKind| {
        if revision > events.last().map_or(before, |last| last.place) {
            let kind = if value.is_some() { EventKind::Put } else { gone };
            events.push(Event {
                kind,
                key: key.clone(),
                revision,
                place: revision,
                value: value.cloned().unwrap_or_default(),
            });
        }
    };

    match (command, outcome) {
        (Command::Write(write), CommandOutcome::Written { revision, .. }) => match &write.action {
            Action::Put(value) | Action::PutWithTtl(value, _) | Action::PutKeepingTtl(value) => {
                add(&write.key, *revision, Some(value), EventKind::Delete);
            }
            Action::Delete => add(&write.key, *revision, None, EventKind::Delete),
            // These don't change the value. Their outcome has the key's revision, which may come from a computed change
            // in this same entry.
            Action::Renew(_) | Action::Persist => {}
            // An increment is handled below, through its `Incremented` outcome.
            Action::Increment(..) => {}
        },
        (Command::Write(write), CommandOutcome::Incremented { revision, number }) => {
            add(&write.key, *revision, Some(&counter::value_of(*number)), EventKind::Delete);
        }
        (Command::Transact(transaction) | Command::Restore(_, transaction), CommandOutcome::Transacted(transacted)) => {
            let Transacted::Committed { revisions, .. } = &**transacted else { return };
            for (mutation, revision) in transaction.mutations.iter().zip(revisions) {
                add(&mutation.key, *revision, mutation.put.as_ref().map(|(value, _)| value), EventKind::Delete);
            }
        }
        (Command::Expire(due), CommandOutcome::Expired(revisions)) => {
            due.iter().zip(revisions).for_each(|((_, key), revision)| add(key, *revision, None, EventKind::Expired));
        }
        _ => {}
    }
}
