//! The state of a run, and the steps that change it.

use super::scenario::Key;

pub(super) const OPERATIONS: usize = 8;

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct State {
    pub(super) shards: [Shard; 3],
    pub(super) reads: [Read; 2],
    pub(super) was_leader_deposed: bool,
    /// Whether `Release` has left, or in a direct backup the client's `Mark`.
    pub(super) is_hold_answered: bool,
    /// For each operation that was called, the set of those that had been answered by then.
    pub(super) called_after: [Option<u8>; OPERATIONS],
    /// The set of the answered operations.
    pub(super) answered: u8,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Shard {
    pub(super) leader: Leader,
    /// A former leader that believes that it still leads. The cut's messages go to it.
    pub(super) deposed: Option<Leader>,
    /// The number of `Hold`s that were taken, which is the newest ticket.
    pub(super) ticket: u8,
    /// The ticket in `Release`.
    pub(super) echoed_ticket: u8,
    /// The state that the coordinator or the backup's client has got.
    pub(super) reported: Option<Log>,
    /// Whether it has also heard that the leader's checks have passed.
    pub(super) is_confirmed: bool,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Leader {
    pub(super) log: Log,
    /// Entries are applied as they commit.
    pub(super) commit: u8,
    /// New reads wait for this index.
    pub(super) read_index: u8,
    pub(super) stage: Stage,
    pub(super) cut_index: u8,
    pub(super) is_holding: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Stage {
    #[default]
    Free,
    /// A direct backup's hold before its mark.
    AwaitsMark,
    Held,
    Released,
    Confirmed,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) enum Read {
    #[default]
    Unsent,
    Waiting {
        shard: u8,
        index: u8,
    },
    /// With the set of the writes that it saw.
    Answered(u8),
}

/// Four bits for each entry, the first entry lowest. A log also stands for the state that its entries produce.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Log(u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    PutX = 1,
    PutY,
    PutZ,
    /// Locks `B`.
    Prepare,
    /// Writes `A`, and lists the lock.
    Decide,
    Abort,
    /// Writes and unlocks `B`.
    Finish,
    /// Unlocks `B` after an abort.
    Unlock,
    /// Takes the lock off the list.
    Forget,
    Split,
    Mark,
}

/// A call of a client. A set of operations has one bit for each.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Write(Key),
    Read(usize),
    FirstCaller,
    SecondCaller,
}

/// A number names a shard, or a read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Propose(Entry, Key),
    Commit(usize),
    Depose { shard: usize, kept_entries: u8 },
    BeginRead(usize),
    AnswerRead(usize),
    Join,
    Hold(usize),
    Lapse(usize),
    Abandon(usize),
    Reelect(usize),
    CollectHolds,
    Mark(usize),
    Release(usize),
    ConfirmLeadership(usize),
    Report(usize),
    AnswerConfirmation(usize),
}

impl State {
    /// A retry keeps the time of the first call.
    pub(super) fn call(&mut self, operation: Operation) {
        self.called_after[operation.index()].get_or_insert(self.answered);
    }

    pub(super) fn is_called(&self, operation: Operation) -> bool {
        self.called_after[operation.index()].is_some()
    }

    pub(super) fn answer(&mut self, operation: Operation) {
        self.answered |= operation.bit();
    }

    pub(super) fn is_answered(&self, operation: Operation) -> bool {
        self.answered & operation.bit() != 0
    }

    /// The shards that take part in the cut.
    pub(super) fn participants(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(|shard| shard.ticket > 0)
    }
}

impl Shard {
    /// The leader that gets the cut's messages.
    pub(super) fn addressee(&mut self) -> &mut Leader {
        self.deposed.as_mut().unwrap_or(&mut self.leader)
    }
}

impl Leader {
    /// A new leader serves only once its whole log is committed.
    pub(super) fn elected(log: Log) -> Self {
        Self { log, commit: log.last_index(), read_index: log.last_index(), ..Self::default() }
    }

    pub(super) fn applied(&self) -> Log {
        self.log.up_to(self.commit)
    }
}

impl Log {
    pub(super) fn last_index(self) -> u8 {
        8 - (self.0.leading_zeros() / 4) as u8
    }

    pub(super) fn append(&mut self, entry: Entry) {
        assert!(self.last_index() < 7, "the scenario has too many entries for one log");
        self.0 |= (entry as u32) << (4 * self.last_index());
    }

    pub(super) fn up_to(self, index: u8) -> Self {
        Self(self.0 & ((1 << (4 * index)) - 1))
    }

    pub(super) fn has(self, entry: Entry) -> bool {
        let mut rest = self.0;
        while rest != 0 && rest & 15 != entry as u32 {
            rest >>= 4;
        }
        rest != 0
    }

    pub(super) fn is_locked(self, key: Key) -> bool {
        key == Key::B && self.has(Entry::Prepare) && !self.has(Entry::Finish) && !self.has(Entry::Unlock)
    }
}

impl Entry {
    pub(super) fn writing(key: Key) -> Self {
        match key {
            Key::A => Self::Decide,
            Key::B => Self::Finish,
            Key::X => Self::PutX,
            Key::Y => Self::PutY,
            Key::Z => Self::PutZ,
        }
    }
}

impl Operation {
    pub(super) fn index(self) -> usize {
        match self {
            Self::Write(Key::A | Key::B) => 0,
            Self::Write(Key::X) => 1,
            Self::Write(Key::Y) => 2,
            Self::Write(Key::Z) => 3,
            Self::FirstCaller => 4,
            Self::SecondCaller => 5,
            Self::Read(read) => 6 + read,
        }
    }

    pub(super) fn bit(self) -> u8 {
        1 << self.index()
    }
}

/// The set of the operations that write these keys.
pub(super) fn writers(keys: impl Iterator<Item = Key>) -> u8 {
    keys.fold(0, |set, key| set | Operation::Write(key).bit())
}

/// With `?`, ends a step that can't happen in this state.
pub(super) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
