//! One attempt at a transaction: the two phases under one sequence of a session, without any sending.
//!
//! The attempt prepares the keys of all other shards at once, and collects the answers. If all keys are locked, its
//! next step is `Decide`; otherwise it is `Resolve`.

use std::collections::BTreeSet;

use crate::{
    model::{
        command::{
            Lifetime, SessionStamp, Transaction,
            transaction::TRANSACTION_BYTES_MAX,
            two_phase::{AbortReason, Decide, GrantedLock, LockId, Prepare, Resolve, Step, StepAnswer, TransactionId},
        },
        error::{Error, ErrorKind, Outcome, RETRY_MUCH_LATER_MS, RETRY_SOON_MS},
        types::{Key, Position, Value},
    },
    state::ShardState,
};

/// A transaction under one sequence.
pub(super) struct CommitAttempt {
    stamp: SessionStamp,
    owner: TransactionId,
    granted: Vec<GrantedLock>,
    /// The number of keys whose `Prepare` is under way. Keys are counted, not steps: a split may divide a step.
    unanswered: usize,
    /// Bytes of the values that the `Prepare`s have read.
    read_bytes: usize,
    /// The reason why it must not commit.
    abort_reason: Option<AbortReason>,
    /// A refusal that says more than the abort that follows it.
    cause: Option<Error>,
    /// Whether a `Decide` was sent.
    may_commit: bool,
    /// If it only reads: the keys for which it has its [turn](super::readers).
    turns: BTreeSet<Key>,
}

impl CommitAttempt {
    /// Begins an attempt, and returns its first step. `primary` is the state of the primary shard.
    pub(super) fn begin(
        transaction: &Transaction,
        stamp: SessionStamp,
        turns: BTreeSet<Key>,
        primary: Option<&ShardState>,
    ) -> (Self, Step) {
        debug_assert!(turns.is_empty() || transaction.is_read_only(), "only readers take turns");
        let owner = TransactionId::of(transaction, stamp);

        // A transaction that is decided already locks nothing: a `Resolve` fetches its outcome. Nor does one whose
        // session the primary shard does not know. The shard might open a session with that number later, and the
        // transaction would be undecided again after its locks were freed.
        let arc = primary.filter(|state| state.is_undecided(&owner)).and_then(ShardState::arc);
        // The keys of the primary shard need no locks: the `Decide` checks and writes them in one entry.
        let part = transaction.part(|position| arc.is_some_and(|arc| !arc.contains(position)));

        let is_read_only = !turns.is_empty();
        let mut attempt = Self {
            stamp,
            owner,
            granted: Vec::new(),
            unanswered: part.keys().collect::<BTreeSet<_>>().len(),
            read_bytes: 0,
            abort_reason: arc.is_none().then_some(AbortReason::Aborted),
            cause: None,
            may_commit: false,
            turns,
        };

        let read_bytes_max = TRANSACTION_BYTES_MAX.saturating_sub(transaction.bytes());
        let step = attempt.second_phase(transaction);
        (attempt, step.unwrap_or(Step::Prepare(Prepare { owner, part, read_bytes_max, is_read_only })))
    }

    /// Takes the end of the `Prepare` for a `part` of the `whole` transaction. The node has room for `room_bytes` more
    /// bytes of values. Returns how many of them the attempt has taken.
    pub(super) fn handle_prepare_result(
        &mut self,
        whole: &Transaction,
        part: &Transaction,
        result: Result<StepAnswer, ErrorKind>,
        budget_bytes: usize,
    ) -> usize {
        let keys: BTreeSet<_> = part.keys().collect();
        assert!(!self.may_commit, "no Prepare is under way once the Decide is sent");
        assert!(keys.len() <= self.unanswered, "the Prepare of each key ends once");
        self.unanswered -= keys.len();

        match result {
            // The grant must name exactly the keys of the part, since the `Decide` relies on a lock for each.
            Ok(StepAnswer::Granted(granted)) if granted.iter().map(|one| &one.key).eq(keys.iter().copied()) => {
                return self.take_locks(whole, granted, budget_bytes);
            }
            // The shard counts the requirements of its part, the caller those of the whole.
            Ok(StepAnswer::NotGranted(AbortReason::Unmet { requirement, current })) => {
                let unmet = part.requirements.get(requirement);
                let requirement = whole.requirements.iter().position(|required| Some(required) == unmet);
                self.mark_aborted(
                    requirement.map_or(AbortReason::Aborted, |requirement| AbortReason::Unmet { requirement, current }),
                );
            }
            Ok(StepAnswer::NotGranted(reason)) => self.mark_aborted(reason),
            Ok(StepAnswer::YieldToWriters(..)) => self.mark_aborted(AbortReason::Aborted),
            Ok(_) => self.fail(ErrorKind::Internal),
            // The keys may be locked all the same. Their leader will find the locks, and resolve them.
            Err(kind) => self.fail(kind),
        }
        0
    }

    /// Keeps the locks in any case, since they must be freed; keeps their values only if there is room.
    fn take_locks(&mut self, whole: &Transaction, mut granted: Vec<GrantedLock>, budget_bytes: usize) -> usize {
        let mut read = granted.iter().flat_map(|one| &one.entry).map(|entry| entry.value.as_bytes().len()).sum();
        let is_too_large = whole.bytes() + self.read_bytes + read > TRANSACTION_BYTES_MAX;
        if is_too_large || read > budget_bytes {
            self.mark_aborted(if is_too_large { AbortReason::TooLarge } else { AbortReason::Aborted });
            granted.iter_mut().for_each(|one| one.entry = None);
            read = 0;
        }
        self.read_bytes += read;
        self.granted.append(&mut granted);
        read
    }

    /// `Decide` or `Resolve`; `None` while a `Prepare` is under way. Even an attempt that has failed waits for all
    /// answers, because it needs the names of the locks to free them.
    pub(super) fn second_phase(&mut self, whole: &Transaction) -> Option<Step> {
        if self.unanswered > 0 {
            return None;
        }
        assert!(!self.may_commit, "an attempt begins its second phase once");
        if self.abort_reason.is_some() {
            return Some(self.resolve());
        }

        self.may_commit = true;
        self.granted.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        assert!(self.granted.is_sorted_by(|one, other| one.key < other.key), "each key has one lock");

        // The locks hold the values of their keys, so the primary shard's log need not.
        let mut transaction = Transaction { session: None, ..whole.clone() };
        for mutation in &mut transaction.mutations {
            if self.granted.binary_search_by(|granted| granted.key.cmp(&mutation.key)).is_ok() {
                mutation.put = mutation.put.take().map(|_| (Value::default(), Lifetime::Forever));
            }
        }
        Some(Step::Decide(Decide {
            stamp: self.stamp,
            transaction,
            bytes: whole.bytes(),
            granted: self.granted.clone(),
        }))
    }

    /// The step that aborts the transaction unless it is decided, and fetches the decision.
    pub(super) fn resolve(&self) -> Step {
        assert_eq!(self.unanswered, 0, "a Resolve names all locks that were granted");
        debug_assert!(self.abort_reason.is_some(), "a coordinator resolves only an attempt that it has given up");
        let reason = self.abort_reason.unwrap_or(AbortReason::Aborted);
        Step::Resolve(Resolve { owner: self.owner, floor: self.stamp.floor, reason, locks: self.locks() })
    }

    /// Keeps the attempt from sending a `Decide`. Of several reasons the caller hears the one that says most.
    pub(super) fn mark_aborted(&mut self, reason: AbortReason) {
        self.abort_reason = Some(self.abort_reason.map_or(reason, |known| known.min(reason)));
    }

    /// A step has got no answer, for this reason.
    pub(super) fn fail(&mut self, kind: ErrorKind) {
        self.mark_aborted(AbortReason::Aborted);
        self.cause = self.cause.take().or(match kind {
            ErrorKind::DiskFull => Some(
                Error::not_applied(kind, "the disk of a node that leads one of the transaction's keys is full")
                    .with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS)),
            ),
            ErrorKind::Overloaded => {
                Some(Error::overloaded("a shard of the transaction's keys is overloaded", RETRY_SOON_MS))
            }
            _ => None,
        });
    }

    /// What a caller may be told who hears no decision.
    pub(super) fn outcome(&self) -> Outcome {
        if self.may_commit { Outcome::Unknown } else { Outcome::NotApplied }
    }

    pub(super) fn is_prepared(&self) -> bool {
        self.unanswered == 0
    }

    /// The position of the transaction's primary key.
    pub(super) fn primary(&self) -> Position {
        self.owner.primary
    }

    pub(super) fn locks(&self) -> Vec<LockId> {
        self.granted.iter().map(GrantedLock::id).collect()
    }

    pub(super) fn stamp(&self) -> SessionStamp {
        self.stamp
    }

    pub(super) fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    pub(super) fn take_cause(&mut self) -> Option<Error> {
        self.cause.take()
    }

    pub(super) fn into_turns(self) -> BTreeSet<Key> {
        self.turns
    }
}
