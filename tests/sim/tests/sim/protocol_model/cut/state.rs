//! The state of the cut model, and the steps that change it.

use super::scenario::Key;

pub(super) const OPERATIONS: usize = 8;

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct State {
    pub(super) shards: [Shard; 3],
    pub(super) reads: [Read; 2],
    pub(super) was_leader_deposed: bool,
    /// Whether the first phase of the snapshot or backup has ended, in which all shards pause writes. The next phase
    /// starts with the message that resumes writes (`Release`).
    pub(super) is_hold_answered: bool,
    /// For each invoked operation, a bitset of the operations that had completed before its invocation.
    pub(super) called_after: [Option<u8>; OPERATIONS],
    /// Bitset of the operations that have completed.
    pub(super) answered: u8,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Shard {
    pub(super) leader: Leader,
    /// A deposed leader that still considers itself the leader. If there is one, the messages of the snapshot or backup
    /// protocol go to it instead of the current leader.
    pub(super) deposed: Option<Leader>,
    /// Number of `Hold` requests to pause writes that the shard accepted. The count also serves as the ticket that
    /// identifies the latest pause.
    pub(super) ticket: u8,
    /// The id of the write pause that the `Release` message to this shard is meant to end. The shard only resumes
    /// writes if this matches the id of its latest pause.
    pub(super) echoed_ticket: u8,
    /// The shard state that the coordinator or the backup client received, if any.
    pub(super) reported: Option<Log>,
    /// Whether this shard's leader has confirmed that its part of the snapshot or backup is valid, which includes
    /// confirming its leadership. Set when the coordinator or the backup client receives that confirmation.
    pub(super) is_confirmed: bool,
}

#[derive(Clone, Copy, Default, Hash)]
pub(super) struct Leader {
    pub(super) log: Log,
    /// The commit index. It is also the applied index, because the model applies entries as soon as they commit.
    pub(super) commit: u8,
    /// The log index that must be applied before a new read is served.
    pub(super) read_index: u8,
    pub(super) stage: Stage,
    pub(super) cut_index: u8,
    pub(super) is_holding: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Stage {
    #[default]
    Free,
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
    /// The read completed. Holds the bitset of the writes that it observed.
    Answered(u8),
}

/// A Raft log packed into four bits per entry, with the first entry in the lowest bits. A log also represents the state
/// that results from applying its entries.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Log(u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    PutX = 1,
    PutY,
    PutZ,
    /// Prepares the transaction by locking key `B`.
    Prepare,
    /// Commits the transaction. Writes key `A`, and records that the pending write to the locked key `B` is committed
    /// but not yet applied.
    Decide,
    Abort,
    /// Writes and unlocks key `B` after the transaction committed.
    Finish,
    /// Unlocks key `B` after the transaction aborted.
    Unlock,
    /// Removes the primary shard's record of the transaction's committed lock, after the lock's write was applied.
    Forget,
    Split,
    Mark,
}

/// A client operation in the cut model. Sets of operations are represented as bitsets, with one bit per operation.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    Write(Key),
    Read(usize),
    FirstCaller,
    SecondCaller,
}

/// A state transition in the model of the snapshot and backup protocol. A `usize` payload is the index of a shard or of
/// a read.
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
    Release(usize),
    ConfirmLeadership(usize),
    Report(usize),
    AnswerConfirmation(usize),
}

impl State {
    /// Records that a client invoked `operation`. A retry keeps the time of the first invocation.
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

    /// Returns the shards that take part in the snapshot or backup, that is, those that accepted a `Hold` request to
    /// pause writes.
    pub(super) fn participants(&self) -> impl Iterator<Item = &Shard> {
        self.shards.iter().filter(|shard| shard.ticket > 0)
    }
}

impl Shard {
    /// Returns the leader that receives the messages of the snapshot or backup protocol: the deposed leader if there is
    /// one, and otherwise the current leader.
    pub(super) fn addressee(&mut self) -> &mut Leader {
        self.deposed.as_mut().unwrap_or(&mut self.leader)
    }
}

impl Leader {
    /// Creates a newly elected leader with its whole log committed, because a new leader serves no requests before
    /// that.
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

/// Returns the bitset of the operations that write the given keys.
pub(super) fn writers(keys: impl Iterator<Item = Key>) -> u8 {
    keys.fold(0, |set, key| set | Operation::Write(key).bit())
}

/// Returns `None` if `condition` is false, so that `?` aborts a step that isn't enabled in the current state.
pub(super) fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
