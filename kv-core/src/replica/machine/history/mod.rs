//! The recent changes of a shard's keys, for watches.
//!
//! The history is in memory, and begins at the checkpoint from which the state was loaded. It shares its bytes with the
//! entries of the log. Of an entry in which every command changed its key, it keeps only the data, and decodes it when
//! a watch needs it. So writes pay for it once an entry.
//!
//! Of the changes that it forgets, it keeps a [summary](evicted). So a watch does not lose its place to changes of
//! other keys.
//!
//! Invariant: the history has every change above its beginning, deletes included, and nothing that was not applied.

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

/// Changes of so many bytes each are summed up even if nobody watches. That costs little beside their writing, and they
/// are the ones that make a history short.
const LARGE_CHANGE_BYTES: u64 = 1_024;

/// The recent changes of one replica.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// All changes above this revision are kept.
    since: Revision,
    entries: VecDeque<HistoryEntry>,
    bytes: usize,
    /// The splits from the history's beginning on.
    splits: Vec<SplitChild>,
    evicted: EvictedChanges,
    is_trimmed: bool,
}

/// The changes of one entry.
#[derive(Debug)]
struct HistoryEntry {
    /// The revision of the last change.
    last: Revision,
    /// The entry's data.
    data: Bytes,
    /// The changes; none if each command is one.
    events: Box<[Event]>,
    /// Bytes of keys and values that come from locks or were computed, and are not in the data.
    extra_bytes: usize,
}

impl HistoryEntry {
    fn bytes(&self) -> usize {
        2 * size_of::<Self>() + self.data.len() + size_of_val(&*self.events) + self.extra_bytes
    }
}

impl History {
    /// The history of a state that was just loaded.
    pub(super) fn new(state: &ShardState) -> Self {
        let since = state.revision();
        let splits = state.header().offshoots.clone();
        Self { since, splits, evicted: EvictedChanges::up_to(since), ..Self::default() }
    }

    /// Records an entry that was applied to a state of the revision `before`.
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
        // If each command is a plain write that changed its key, the entry's data is enough: a watch decodes the events
        // from it.
        let is_one_each = last.0 - before.0 == commands.len() as u64 && commands.iter().all(is_plain);
        if !is_one_each {
            // After a recovery, changes that the lost replicas have reported to watches may be gone.
            if state.arc().is_none() || outcomes.contains(&CommandOutcome::Recovered) {
                *self = Self::new(state);
                return;
            }

            // A watch may still need the changes that a child's keys had before the split, and they are in this
            // history.
            let header = state.header();
            self.splits.extend(header.offshoots.iter().filter(|split| split.index == header.index).cloned());
            for (command, outcome) in commands.iter().zip(outcomes) {
                add_events(command, outcome, before, &mut events);
            }

            // Changes that the state has computed, as for topics, stand in no command. They are sorted in by their
            // places.
            let told = events.len();
            events.extend(state.take_computed().into_iter().map(event_of));
            if events.len() > told {
                computed_bytes = events[told..].iter().map(Event::bytes).sum();
                events.sort_by_key(|event| event.place);
            }
        }

        // A lock draws a revision, and changes nothing yet.
        if last > before && (is_one_each || !events.is_empty()) {
            // Most events share their bytes with the entry's data. Only computed ones and the writes of locks take more
            // memory.
            let extra_bytes = computed_bytes
                + events.iter().filter(|event| event.place > event.revision).map(Event::bytes).sum::<usize>();
            let last = events.last().map_or(last, |event| event.place);
            let kept = HistoryEntry { last, data: data.clone(), events: events.into(), extra_bytes };
            debug_assert!(self.entries.back().is_none_or(|earlier| earlier.last < last), "the history ascends");
            self.bytes += kept.bytes();
            self.entries.push_back(kept);
        }
    }

    /// Bytes that it keeps.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of revisions that it reaches back from the present one.
    pub(crate) fn depth(&self, revision: Revision) -> u64 {
        revision.0.saturating_sub(self.since.0)
    }

    /// Whether it has met its bound, so that new changes push old ones out.
    pub(crate) fn is_trimmed(&self) -> bool {
        self.is_trimmed
    }

    /// Forgets the oldest changes, until it keeps at most so many bytes. Their summary costs a second decoding, which
    /// short changes get only in a replica that is watched.
    pub(crate) fn trim_to(&mut self, bytes_max: usize, is_watched: bool) {
        while self.bytes > bytes_max
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.bytes();
            self.is_trimmed = true;

            // Without a summary any key may have changed, and every watch from before this entry loses its place.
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

        // The bound counts only entries, so the queue gives back the room that a burst has left.
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
        }
    }

    /// The splits from the history's beginning on.
    pub(crate) fn splits(&self) -> &[SplitChild] {
        &self.splits
    }

    /// The kept changes of all keys above a revision, ascending; `None` if some of this range may be forgotten.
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

    // Each command of this entry has drawn one revision, so the revisions are counted back from the last.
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

/// Adds the changes of a command. An outcome that a session has remembered has an earlier revision, and is none.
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
            // These change no value. Their outcome has the key's revision, which a computed change of this entry may
            // have given it.
            Action::Renew(_) | Action::Persist => {}
            // Its own outcome is `Incremented`.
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
