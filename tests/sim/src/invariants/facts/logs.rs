//! Tracks each replica's Raft log, based on the batches that the replica submitted to its disk. This is not a property
//! itself, but several checkers need it.

use std::collections::{BTreeMap, VecDeque};

use kv_core::types::{LogIndex, Term};

use super::{Fact, ReplicaLocation};

/// A summary of one replica's Raft log: its truncation point, and the terms of the entries after it.
#[derive(Clone, Debug)]
pub struct Log {
    boundary: (LogIndex, Term),
    terms: VecDeque<Term>,
}

/// Summaries of the Raft logs of all replicas.
#[derive(Debug, Default)]
pub struct Logs {
    logs: BTreeMap<ReplicaLocation, Log>,
}

impl Default for Log {
    /// Returns the initial log. Every shard starts as if it had installed a snapshot at index 1, term 1.
    fn default() -> Self {
        Self { boundary: (LogIndex(1), Term(1)), terms: VecDeque::new() }
    }
}

impl Log {
    /// Returns the last index in the log.
    #[must_use]
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.boundary.0.0 + self.terms.len() as u64)
    }

    /// Returns the log's truncation point: the last index that is covered by a checkpoint instead of a log entry.
    #[must_use]
    pub fn boundary(&self) -> LogIndex {
        self.boundary.0
    }

    /// Returns the term of the entry at `index`, or `None` if the index is past the end of the log or before its
    /// truncation point.
    #[must_use]
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        let place = usize::try_from(index.0.checked_sub(self.boundary.0.0)?).ok()?;
        if place == 0 { Some(self.boundary.1) } else { self.terms.get(place - 1).copied() }
    }

    fn truncate_after(&mut self, index: LogIndex) {
        let kept = index.0.saturating_sub(self.boundary.0.0);
        self.terms.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
    }
}

impl Logs {
    /// Returns a replica's Raft log, or `None` if nothing was recorded for the replica.
    #[must_use]
    pub fn of(&self, place: ReplicaLocation) -> Option<&Log> {
        self.logs.get(&place)
    }

    /// Updates the logs if `fact` is a replica start, a snapshot installation or an append.
    ///
    /// # Errors
    /// Returns a description if an appended entry is not contiguous with the log, or if a recovered log has a gap.
    pub fn observe(&mut self, fact: &Fact) -> Result<(), String> {
        match fact {
            Fact::Started { place, boundary, entries, .. } => {
                let terms = entries.iter().map(|entry| entry.term).collect();
                let log = Log { boundary: *boundary, terms };
                let gap = entries.iter().zip(boundary.0.0 + 1..).find(|(entry, index)| entry.index.0 != *index);
                if let Some((entry, index)) = gap {
                    return Err(format!("{place} recovered index {} where {index} stands", entry.index));
                }
                self.logs.insert(*place, log);
            }
            Fact::Installed { place, index, term, .. } => {
                self.logs.insert(*place, Log { boundary: (*index, *term), terms: VecDeque::new() });
            }
            Fact::Appended { place, entry } => {
                let log = self.logs.entry(*place).or_default();
                if entry.index > log.last_index().next() || entry.index <= log.boundary.0 {
                    let (first, last) = (log.boundary.0.next(), log.last_index());
                    return Err(format!("{place} appended index {}, holding {first} to {last}", entry.index));
                }
                log.truncate_after(LogIndex(entry.index.0 - 1));
                log.terms.push_back(entry.term);
            }
            _ => {}
        }
        Ok(())
    }
}
