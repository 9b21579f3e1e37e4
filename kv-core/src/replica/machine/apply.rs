//! Applying committed entries to the state, in the order of the log.
//!
//! Invariant: the values that an entry returns are kept only where requests wait for them. There the leader has bounded
//! the entry by what it may return. Older builds have logged entries that return 256 MiB, and nobody waits for those.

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

/// Bytes that an entry counts for beside its data, where the entries that a turn applies are bounded.
const ENTRY_BYTES: usize = 64;

/// An entry that was applied, with an outcome for each command.
pub(crate) struct Applied {
    pub(crate) index: LogIndex,
    pub(crate) term: Term,
    pub(crate) commands: Vec<Command>,
    pub(crate) outcomes: Vec<CommandOutcome>,
}

impl Machine {
    /// Applies the next committed entry; `None` if there is none, it waits for a fetch, or the turn may apply no more.
    /// With `is_first` an entry is applied however little the turn has left, so that a shard does not wait until others
    /// are through. Requests wait for the entries from `awaited` on.
    ///
    /// # Errors
    /// If the key index fails, or the entry can't be applied.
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
        // An earlier call may have left lookups for this entry. Finishing them first saves decoding it again in vain.
        if !self.prefetcher.advance(state, consensus, cx)? {
            return Ok(None);
        }

        let entry = consensus.entry(index).ok_or(Fault::BadLog("an entry to apply is not in the log"))?;
        assert!(
            index <= consensus.commit().min(consensus.persisted()),
            "a state holds only what is committed, and synced in its own log"
        );
        let term = entry.term;

        // raft got this change when it handed the entry out. The state records it too, so that each checkpoint knows
        // its configuration.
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

        // This replica must not skip an entry that it can't read: its state would differ from that of the others.
        if level_of(&entry.data) > cx.settings.level {
            return Err(Fault::BadLog("an entry needs a newer version of this program"));
        }
        let commands = decode_batch(&entry.data).map_err(|error| Fault::BadLog(error.0))?;
        let holds_values = || commands.iter().any(|command| command.held_bytes_max() > 0);

        // Even a shard's first entry waits if it returns values and both budgets are spent. Otherwise the values of
        // many shards' first entries would add up in one turn.
        if !cx.budget.may_apply() && !cx.budget.may_answer() && holds_values() {
            return Ok(None);
        }

        // Applying reads old records and can't be interrupted. So they are gathered first, and the entry waits while
        // any is being fetched from the disk.
        if !self.prefetcher.prefetch(&commands, state, consensus, cx)? {
            return Ok(None);
        }

        // The values that commands return can be large. They are kept only if a request or an observer will look at
        // them.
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
            // Only the leader that wrote the time knows how old it is. All others count on from now, and so never run
            // ahead.
            let is_own = consensus.leads() && consensus.term() == term;
            self.clock.observe_entry_time(state, is_own, cx.steady);
        }

        // The work counts against the turn's budgets, so that one shard's backlog can't hold up the other shards and
        // the heartbeats.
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

    /// The entry that was applied last is answered, and needs its old records no more.
    #[inline]
    pub(crate) fn end_entry(&mut self) {
        self.prefetcher.end();
        if let Phase::Live(state) = &mut self.phase {
            state.clear_prefetched();
        }
    }

    /// The record of this key was fetched for an entry.
    pub(crate) fn fetched(&mut self, key: &[u8]) {
        self.prefetcher.fetched(key);
    }

    /// Whether the node's memtables have room. If not, the replica applies nothing until a checkpoint has taken a
    /// memtable over; its log goes on.
    pub(crate) fn may_apply(cx: &Context<'_>) -> bool {
        point!(TablesFull if cx.pressure.are_memtables_full());
        !cx.pressure.are_memtables_full()
    }

    /// Whether committed entries are left that only the bound of this turn kept from being applied.
    pub(crate) fn has_more_to_apply(&self, consensus: &Consensus, cx: &Context<'_>) -> bool {
        let is_behind = self.applied().is_some_and(|applied| applied < consensus.applicable_index());
        is_behind && !cx.pressure.are_memtables_full() && !self.prefetcher.waits()
    }
}
