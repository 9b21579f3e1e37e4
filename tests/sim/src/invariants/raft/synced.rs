//! Sync before acknowledging: committed entries are on the disks of a quorum, and a replica only sends a vote or
//! acknowledgement after it is on disk. See Raft figure 2 (persistent state), and section 10.2.1 of the Raft thesis for
//! leaders that write and send in parallel.
//!
//! Other properties only detect a premature vote or acknowledgement if a crash happens at just the right time. This
//! property detects every occurrence. The quorum is taken from the voters at that time, or from each half of a joint
//! configuration. A voter counts if its disk *ever* had the entry, since other properties cover later disk losses.
//!
//! *Not checked*: whether a disk that reports a successful sync really made the data durable.

use std::collections::BTreeMap;

use kv_core::{
    shard_map::ShardMap,
    types::{LogIndex, ReplicaId, ShardId, Term},
};
use kv_judge::{consistency::Violation, history::Moment};

use crate::invariants::facts::{Fact, ReplicaLocation, SyncedRecord, groups::ConfigurationHistory};

/// Checks that votes, acknowledgements and commits are backed by synced data, by tracking the synced contents of every
/// replica's disk.
#[derive(Debug, Default)]
pub struct SyncChecker {
    groups: ConfigurationHistory,
    replicas: BTreeMap<ReplicaLocation, Disk>,
    shards: BTreeMap<ShardId, Shard>,
}

/// The Raft state that a replica has synced to its disk.
#[derive(Debug, Default)]
struct Disk {
    term: Term,
    vote: Option<ReplicaId>,
    /// The last index of the replica's synced log.
    last: LogIndex,
    /// The Raft log's truncation point. A checkpoint replaces all entries up to this index.
    boundary_index: LogIndex,
}

#[derive(Debug, Default)]
struct Shard {
    /// The shard's commit index. All entries up to it were already checked.
    committed: LogIndex,
    /// For each entry above the commit index, the replicas that ever synced it to disk.
    holders: BTreeMap<(LogIndex, Term), Vec<ReplicaId>>,
}

impl SyncChecker {
    /// Creates the checker for a cluster that is bootstrapped with the given shard map.
    #[must_use]
    pub fn new(layout: &ShardMap) -> Self {
        Self { groups: ConfigurationHistory::new(layout), ..Self::default() }
    }

    /// Processes an event from a replica. A sync updates the tracked disk contents. A vote, acknowledgement or commit
    /// is checked against those contents.
    ///
    /// # Errors
    /// Fails if a vote or acknowledgement is sent before it is synced, or an entry is committed before a quorum synced
    /// it.
    pub fn check(&mut self, at: Moment, fact: &Fact) -> Result<(), Violation> {
        self.groups.observe(fact);
        let what = match fact {
            Fact::Started { place, term, vote, boundary, entries, .. } => {
                // A shard is bootstrapped with the state at its log's truncation point, which counts as committed.
                let initial_shard = || Shard { committed: boundary.0, ..Shard::default() };
                self.shards.entry(place.shard).or_insert_with(initial_shard);
                let last = entries.last().map_or(boundary.0, |entry| entry.index);
                let disk = Disk { term: *term, vote: *vote, last, boundary_index: boundary.0 };
                self.replicas.insert(*place, disk);
                entries.iter().for_each(|entry| self.record_holder(*place, entry.index, entry.term));
                None
            }
            Fact::Synced { place, records } => {
                records.iter().for_each(|record| self.record(*place, record));
                None
            }
            Fact::Promised { place, term, vote, accepted } => self.promise(*place, *term, *vote, *accepted),
            Fact::Committed { place, index, .. } => self.commit(*place, *index),
            _ => None,
        };
        what.map_or(Ok(()), |what| Err(Violation { property: "synced before it counts", what, at }))
    }

    fn record(&mut self, place: ReplicaLocation, record: &SyncedRecord) {
        let disk = self.replicas.entry(place).or_default();
        match record {
            SyncedRecord::Entry { index, term } => {
                disk.last = *index;
                self.record_holder(place, *index, *term);
            }
            SyncedRecord::Boundary { index } => {
                disk.boundary_index = disk.boundary_index.max(*index);
                disk.last = *index;
            }
            SyncedRecord::HardState { term, vote } => (disk.term, disk.vote) = (*term, *vote),
        }
    }

    fn record_holder(&mut self, place: ReplicaLocation, index: LogIndex, term: Term) {
        let Some(shard) = self.shards.get_mut(&place.shard) else { return };
        if index > shard.committed {
            let holders = shard.holders.entry((index, term)).or_default();
            if !holders.contains(&place.replica) {
                holders.push(place.replica);
            }
        }
    }

    fn promise(
        &self,
        place: ReplicaLocation,
        term: Term,
        vote: Option<ReplicaId>,
        accepted: Option<LogIndex>,
    ) -> Option<String> {
        let none = Disk::default();
        let disk = self.replicas.get(&place).unwrap_or(&none);
        if let Some(vote) = vote
            && !(disk.term > term || (disk.term == term && disk.vote == Some(vote)))
        {
            return Some(format!(
                "{place} votes for {vote} in term {term}, and its disk has term {} and the vote {:?}",
                disk.term, disk.vote
            ));
        }
        // A response to an earlier leader can be sent after a later leader started to overwrite the log, either before
        // or after the new entries are written. It can't contribute to a commit: a later leader without these entries
        // was elected by a quorum that will never have them.
        let accepted = accepted.filter(|_| term >= disk.term)?;
        (accepted > disk.last.max(disk.boundary_index))
            .then(|| format!("{place} says to hold its log up to {accepted}, and its disk has it up to {}", disk.last))
    }

    fn commit(&mut self, place: ReplicaLocation, index: LogIndex) -> Option<String> {
        let shard_id = place.shard;
        let shard = self.shards.get_mut(&shard_id)?;
        if index <= shard.committed {
            return None;
        }

        let is_of_shard =
            |place: &ReplicaLocation, disk: &Disk| place.shard == shard_id && disk.boundary_index >= index;
        let stand =
            self.replicas.iter().filter(|(place, disk)| is_of_shard(place, disk)).map(|(place, _)| place.replica);
        let stand: Vec<ReplicaId> = stand.collect();
        let held =
            shard.holders.range((index, Term(0))..=(index, Term(u64::MAX))).map(|(_, held_by)| held_by.as_slice());
        let held: Vec<&[ReplicaId]> = held.chain([&[][..]]).collect();

        let is_quorum = |held_by: &&[ReplicaId]| {
            let mut configurations = self.groups.deciding(shard_id, index).iter();
            let has = |replica: ReplicaId| held_by.contains(&replica) || stand.contains(&replica);
            configurations.any(|(_, configuration)| configuration.is_majority(has))
        };
        let what = (!held.iter().any(is_quorum)).then(|| {
            format!("{place} takes {index} for committed, which only the disks of {held:?} and {stand:?} have or had")
        });

        shard.committed = index;
        shard.holders = shard.holders.split_off(&(LogIndex(index.0 + 1), Term(0)));
        what
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::facts::testing::{check_facts, committed, configured, fingerprint, place, started};

    fn verdict(facts: &[Fact]) -> Result<(), Violation> {
        let mut property = SyncChecker::default();
        check_facts(facts, |at, fact| property.check(at, fact))
    }

    fn begin() -> Vec<Fact> {
        let starts = (1..=3).map(|node| started(node, 1, None, 1, &[]));
        starts.chain([configured(1, &[1, 2, 3])]).collect()
    }

    fn synced(node: u64, records: &[SyncedRecord]) -> Fact {
        Fact::Synced { place: place(node), records: records.to_vec() }
    }

    fn entry(index: u64, term: u64) -> SyncedRecord {
        SyncedRecord::Entry { index: LogIndex(index), term: Term(term) }
    }

    fn hard_state(term: u64, vote: u64) -> SyncedRecord {
        SyncedRecord::HardState { term: Term(term), vote: Some(ReplicaId(vote)) }
    }

    fn accepts(node: u64, term: u64, index: u64) -> Fact {
        Fact::Promised { place: place(node), term: Term(term), vote: None, accepted: Some(LogIndex(index)) }
    }

    fn votes(node: u64, term: u64, vote: u64) -> Fact {
        Fact::Promised { place: place(node), term: Term(term), vote: Some(ReplicaId(vote)), accepted: None }
    }

    fn all(parts: &[Vec<Fact>]) -> Vec<Fact> {
        [&[begin()], parts].concat().concat()
    }

    #[test]
    fn entries_synced_by_a_quorum_are_accepted() {
        let facts = vec![synced(1, &[entry(2, 2)]), synced(3, &[entry(2, 2), entry(3, 2)]), committed(2, 2)];
        assert_eq!(verdict(&all(std::slice::from_ref(&facts))), Ok(()));
        // It makes no difference if a disk loses entries later, or if they were already committed.
        let again = vec![started(3, 2, None, 1, &[]), committed(3, 2)];
        assert_eq!(verdict(&all(&[facts, again])), Ok(()));
        let installed = vec![
            synced(1, &[SyncedRecord::Boundary { index: LogIndex(9) }]),
            synced(2, &[entry(9, 4)]),
            committed(2, 9),
        ];
        assert_eq!(verdict(&all(&[installed])), Ok(()));
    }

    #[test]
    fn entries_recovered_at_startup_count_as_synced() {
        let mut facts = begin();
        facts[0] = started(1, 2, Some(1), 1, &[fingerprint(2, 2, 20)]);
        facts.extend([synced(2, &[entry(2, 2)]), committed(1, 2), votes(1, 2, 1), accepts(1, 2, 2)]);
        assert_eq!(verdict(&facts), Ok(()));
    }

    #[test]
    fn committing_entries_synced_by_a_minority_is_rejected() {
        let one = vec![synced(1, &[entry(2, 2)]), committed(1, 2)];
        assert!(verdict(&all(&[one])).unwrap_err().what.contains("takes 2 for committed"));
        let two_terms = vec![synced(1, &[entry(2, 2)]), synced(2, &[entry(2, 3)]), committed(1, 2)];
        assert!(verdict(&all(&[two_terms])).is_err());
        assert!(verdict(&all(&[vec![committed(1, 2)]])).is_err());
    }

    #[test]
    fn the_configuration_determines_the_voters() {
        let moved = vec![configured(2, &[1, 4, 5]), synced(1, &[entry(3, 2), entry(4, 2)])];
        let by_former_voters = vec![synced(2, &[entry(3, 2), entry(4, 2)])];
        // The leader may have committed the next entry before it learned that the configuration change was committed.
        assert_eq!(verdict(&all(&[moved.clone(), by_former_voters.clone(), vec![committed(1, 3)]])), Ok(()));
        let again = vec![configured(3, &[1, 4, 6]), committed(1, 4)];
        assert!(verdict(&all(&[moved.clone(), by_former_voters, again])).is_err());
        assert_eq!(verdict(&all(&[moved, vec![synced(5, &[entry(3, 2)]), committed(1, 3)]])), Ok(()));
    }

    #[test]
    fn an_acknowledgement_before_the_sync_is_rejected() {
        assert_eq!(verdict(&all(&[vec![synced(2, &[entry(2, 2)]), accepts(2, 2, 2)]])), Ok(()));
        assert!(verdict(&all(&[vec![synced(2, &[entry(2, 2)]), accepts(2, 2, 3)]])).is_err());
        // A response to an earlier leader is ignored if it is sent while a later leader overwrites the log. A response
        // to the later leader is checked.
        let overwritten = synced(2, &[hard_state(3, 1), entry(2, 3)]);
        assert_eq!(verdict(&all(&[vec![overwritten.clone(), accepts(2, 2, 5), accepts(2, 3, 2)]])), Ok(()));
        assert!(verdict(&all(&[vec![overwritten, accepts(2, 3, 3)]])).is_err());
    }

    #[test]
    fn a_vote_before_the_sync_is_rejected() {
        assert_eq!(verdict(&all(&[vec![synced(2, &[hard_state(4, 1)]), votes(2, 4, 1), votes(2, 3, 3)]])), Ok(()));
        assert!(verdict(&all(&[vec![votes(2, 4, 1)]])).is_err());
        assert!(verdict(&all(&[vec![synced(2, &[hard_state(4, 1)]), votes(2, 4, 3)]])).is_err());
    }
}
