//! Planted bugs in changes of the group that take more than a condition; see [`crate::mutants`].

use raft::eraftpb::{Entry, EntryType};

use super::{Consensus, change_of};
use crate::{
    model::{
        configuration::{Configuration, ConfigurationChange, ConfigurationStep},
        shard_map::CheckedMap,
        types::LogIndex,
    },
    storage::log::record::EntryKind,
};

impl Consensus {
    /// GA1 and B32: the configuration after all changes in the log, decided or not.
    pub(super) fn proposed_configuration(&self) -> Configuration {
        let entries = (self.handed_out.0 + 1..=self.last_index().0).filter_map(|index| self.entry(LogIndex(index)));
        let changes = entries.filter_map(|entry| change_of(&entry.context, entry.kind));
        changes.fold(self.configuration.clone(), |before, change| before.after(&change).unwrap_or(before))
    }

    /// A joint configuration is left before it is decided (B32), or only by the leader that entered it (B35). True if
    /// the leader takes no other step.
    pub(super) fn mishandles_joint_configuration(&mut self) -> bool {
        if mutant!("B32") && !self.configuration.is_joint() {
            let proposed = self.proposed_configuration();
            if proposed.is_joint() && proposed.voters.contains(&self.id) {
                // raft would refuse the proposal.
                let context = ConfigurationChange { plan: proposed.plan, step: ConfigurationStep::Leave }.encode();
                let entry = Entry { entry_type: EntryType::EntryConfChangeV2, context, ..Entry::default() };
                if self.raft.raft.append_entry(&mut [entry]) {
                    self.raft.raft.bcast_append();
                }
                return true;
            }
        }
        let mut entries = (1..=self.handed_out.0).rev().map_while(|index| self.entry(LogIndex(index)));
        mutant!("B35")
            && self.configuration.is_joint()
            && entries.find(|entry| entry.kind != EntryKind::Commands).is_some_and(|entry| entry.term < self.term())
    }

    /// GA2: raft hears of a change only when the state applies its entry.
    pub(crate) fn change_with_the_state(&mut self, index: LogIndex) {
        if mutant!("GA2")
            && let Some(entry) = self.log().entry(index).cloned()
        {
            self.hand_out_changes(&[entry]);
        }
    }

    /// B31: the acknowledgement of a learner counts like that of a voter.
    pub(super) fn commit_with_learners(&mut self) {
        if !mutant!("B31") || !self.leads() || self.configuration.learners.is_empty() {
            return;
        }
        let mut matched: Vec<_> =
            self.configuration.nodes.keys().filter_map(|replica| self.matched(*replica)).collect();
        matched.sort_unstable();
        if let Some(index) = matched.iter().rev().nth(self.configuration.voters.len() / 2) {
            let term = self.term();
            self.raft.raft.raft_log.maybe_commit(index.0, term.0);
        }
    }

    /// A replica goes as soon as a plan drops it (B40), or with the entry that leaves the joint configuration (GA7).
    pub(crate) fn goes_early(&self, map: &CheckedMap) -> bool {
        let plan = map.map().members.plans.get(&self.shard);
        let is_dropped = plan.is_some_and(|plan| plan.others.iter().any(|place| place.replica == self.id));
        is_dropped && (mutant!("B40") || (mutant!("GA7") && self.configuration.learners.contains(&self.id)))
    }
}
