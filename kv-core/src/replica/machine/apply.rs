//! Applies committed entries to the state, in log order.
//!
//! Invariant: the values that an entry returns are only kept on a replica where requests are waiting for them. In that
//! case the leader has limited the entry by the amount of data that it may return. Older builds logged entries that
//! return up to 256 MiB, but no request waits for those.

use super::{Fault, Machine, Phase};
use crate::{
    model::{
        command::{Command, CommandOutcome, decode_batch, level_of},
        types::{LogIndex, Term},
    },
    replica::consensus::{Consensus, change_of},
    state::Tree,
    storage::log::record::EntryKind,
    turn::{AppliedEntry, Context},
};

/// Fixed cost in bytes charged against an event loop turn's apply budget for each entry, on top of its data.
const ENTRY_BYTES: usize = 64;

/// An applied log entry, with the outcome of each of its commands.
pub(crate) struct Applied {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) commands: Vec<Command>,
    pub(crate) outcomes: Vec<CommandOutcome>,
}

impl Machine {
    /// Applies the next committed entry. Returns `None` if there is none, it is waiting for a disk fetch, or the event
    /// loop turn's apply budget is used up.
    ///
    /// If `is_first` is set, the entry is applied even when the budget is used up, so that other shards can't starve
    /// this one. `awaited` is the lowest log index that a request is waiting for.
    ///
    /// # Errors
    /// Fails if the key index can't be read or the entry can't be applied.
    pub(crate) fn apply_next(
        &mut self,
        is_first: bool,
        awaited: Option<LogIndex>,
        consensus: &Consensus,
        cx: &mut Context<'_>,
    ) -> Result<Option<Applied>, Fault> {
        let Phase::Live(state) = &mut self.phase else { return Ok(None) };
        let index = state.applied().0.next();
        if index > consensus.applicable_index() {
            return Ok(None);
        }
        if !is_first && !cx.budget.may_apply() {
            point!(ApplyCut);
            return Ok(None);
        }
        // An earlier call may have left lookups pending for this entry. Finish them first, to avoid decoding the entry
        // again for nothing.
        if !self.prefetcher.advance(state, consensus, cx)? {
            return Ok(None);
        }

        let entry = consensus.entry(index).ok_or(Fault::BadLog("an entry to apply is not in the log"))?;
        assert!(
            index <= consensus.commit().min(consensus.persisted()),
            "a state holds only what is committed, and synced in its own log"
        );
        let term = entry.term;

        // Raft already applied this change when it returned the entry as committed. The state records it too, so that
        // each checkpoint includes its configuration.
        if entry.kind != EntryKind::Commands {
            let change = change_of(&entry.context, entry.kind);
            let change =
                change.ok_or(Fault::BadLog("an entry changes the configuration in a way that is not known"))?;
            let _changes_nothing_if_not_admitted = state.apply_configuration(index, term, &change);
            cx.outbox.applied.record(|| AppliedEntry {
                shard: self.shard,
                index,
                term,
                kind: entry.kind,
                data: entry.context,
                outcomes: Vec::new(),
            });
            return Ok(Some(Applied { index, term, commands: Vec::new(), outcomes: Vec::new() }));
        }

        // The replica must not skip an entry that it can't decode, or its state would diverge from the others.
        if level_of(&entry.data) > cx.settings.level {
            return Err(Fault::BadLog("an entry needs a newer version of this program"));
        }
        let commands = decode_batch(&entry.data).map_err(|error| Fault::BadLog(error.0))?;
        let holds_values = || commands.iter().any(|command| command.held_bytes_max() > 0);

        // Even a shard's first entry waits if it returns values and both budgets are used up. Otherwise the values from
        // many shards' first entries would accumulate in one turn.
        if !cx.budget.may_apply() && !cx.budget.may_answer() && holds_values() {
            return Ok(None);
        }

        // Applying an entry reads existing records and can't be interrupted. Prefetch them first, and wait while any is
        // being fetched from disk.
        if !self.prefetcher.prefetch(&commands, state, consensus, cx)? {
            return Ok(None);
        }

        // The values that commands return can be large, so only keep them if a request or an observer needs them.
        let is_awaited = awaited.is_some_and(|awaited| awaited <= index) || cx.outbox.applied.is_watched();
        let kept_bytes_max = if is_awaited { usize::MAX } else { 0 };
        let mut outcomes = Vec::with_capacity(commands.len());
        let before = state.revision();
        let tree = Tree::new(cx.store, self.replica);
        state.apply_with_value_budget(&tree, index, term, &commands, kept_bytes_max, &mut outcomes)?;
        assert_eq!(state.applied(), (index, term), "entries are applied one by one, each whole");
        assert_eq!(outcomes.len(), commands.len(), "each command has one outcome");

        self.history.record(before, state, &entry.data, &commands, &outcomes);
        if let Some(Command::Time(_)) = commands.first() {
            // Only the leader that wrote the time knows how long ago that was. Other replicas start counting from now,
            // so they never run ahead.
            let is_own = consensus.leads() && consensus.term() == term;
            self.clock.observe_entry_time(state, is_own, cx.steady);
        }

        // Charge the work to the turn's budgets, so that one shard's backlog can't delay other shards or heartbeats.
        let read_bytes = state.take_read_bytes();
        if read_bytes > 0 && holds_values() {
            cx.budget.take_answer_bytes(read_bytes);
        }
        self.checkpointing.add_applied_bytes(entry.data.len());
        cx.budget.take_apply_bytes(ENTRY_BYTES + entry.data.len() + read_bytes);

        cx.outbox.applied.record(|| AppliedEntry {
            shard: self.shard,
            index,
            term,
            kind: EntryKind::Commands,
            data: entry.data,
            outcomes: outcomes.clone(),
        });
        Ok(Some(Applied { index, term, commands, outcomes }))
    }

    /// Frees the records that were prefetched to apply the last log entry. Called once the responses for that entry
    /// have been built.
    #[inline]
    pub(crate) fn end_entry(&mut self) {
        self.prefetcher.end();
        if let Phase::Live(state) = &mut self.phase {
            state.clear_prefetched();
        }
    }

    /// Notifies the prefetcher that the disk fetch for `key` completed.
    pub(crate) fn fetched(&mut self, key: &[u8]) {
        self.prefetcher.fetched(key);
    }

    /// Returns whether the node's memtables have capacity for more writes. If they don't, the replica applies nothing
    /// until a checkpoint frees a memtable, although its Raft log keeps growing.
    pub(crate) fn may_apply(cx: &Context<'_>) -> bool {
        point!(TablesFull if cx.pressure.are_memtables_full());
        !cx.pressure.are_memtables_full()
    }

    /// Returns whether any committed entries could be applied now, but were deferred because this iteration of the
    /// event loop ran out of budget.
    pub(crate) fn has_more_to_apply(&self, consensus: &Consensus, cx: &Context<'_>) -> bool {
        let is_behind = self.applied().is_some_and(|applied| applied < consensus.applicable_index());
        is_behind && !cx.pressure.are_memtables_full() && !self.prefetcher.is_waiting()
    }
}
