//! The caller's side of a [cut](crate::model::backup): which steps to send, and what their answers mean.
//!
//! The caller sends all [`Cut::calls`] at once, and brings all results to [`Cut::advance`]. After an error it sends
//! [`Cut::releases`], and begins another cut with a fresh map and a new id.

use std::collections::BTreeMap;

use crate::model::{
    backup::{AppliedState, BackupAnswer, BackupStep, OfferedFiles, cover_the_ring},
    error::{Error, ErrorKind},
    shard_map::ShardMap,
    types::{NodeId, ShardId},
};

/// A step for one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The replica's node.
    pub node: NodeId,
    /// Its shard.
    pub shard: ShardId,
    /// The step.
    pub step: BackupStep,
}

/// A shard's part of a cut.
#[derive(Clone, Debug, Default)]
pub struct ShardCut {
    /// Its state at the mark.
    pub state: AppliedState,
    /// The replicas that keep files of that state, the leader first; at least one.
    pub offers: Vec<(NodeId, OfferedFiles)>,
    /// The nodes of its replicas. From `Hold` on the leader is the first.
    nodes: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Prepare,
    Hold,
    Mark,
    Prove,
    Offer,
    Complete,
}

/// One attempt at a cut.
#[derive(Debug)]
pub struct Cut {
    stage: Stage,
    shards: BTreeMap<ShardId, ShardCut>,
}

impl Cut {
    /// A cut of all shards of a map.
    #[must_use]
    pub fn new(map: &ShardMap) -> Self {
        let shards = map.shards.iter().map(|row| (row.shard, ShardCut { nodes: row.nodes(), ..ShardCut::default() }));
        Self { stage: Stage::Prepare, shards: shards.collect() }
    }

    /// The parts, once the cut is complete.
    #[must_use]
    pub fn complete(&self) -> Option<&BTreeMap<ShardId, ShardCut>> {
        (self.stage == Stage::Complete).then_some(&self.shards)
    }

    /// The next steps; none if the cut is complete.
    #[must_use]
    pub fn calls(&self) -> Vec<Call> {
        match self.stage {
            Stage::Prepare => self.to_first(usize::MAX, |_| BackupStep::Prepare),
            Stage::Hold => self.to_first(1, |_| BackupStep::Hold),
            Stage::Mark => self.to_first(1, |_| BackupStep::Mark),
            Stage::Prove => self.to_first(1, |_| BackupStep::Prove),
            Stage::Offer => self.to_first(usize::MAX, |part| BackupStep::Offer(part.state.index)),
            Stage::Complete => Vec::new(),
        }
    }

    /// The steps that free all that the nodes hold for this cut. They do so by themselves after a while.
    #[must_use]
    pub fn releases(&self) -> Vec<Call> {
        self.to_first(usize::MAX, |_| BackupStep::Release)
    }

    /// A step for so many replicas of each shard.
    fn to_first(&self, count: usize, step: fn(&ShardCut) -> BackupStep) -> Vec<Call> {
        let calls = self.shards.iter().flat_map(|(&shard, part)| {
            part.nodes.iter().take(count).map(move |&node| Call { node, shard, step: step(part) })
        });
        calls.collect()
    }

    /// Takes the results of [`Self::calls`], in any order.
    ///
    /// # Errors
    /// If the cut has failed.
    pub fn advance(&mut self, results: Vec<(Call, Result<BackupAnswer, Error>)>) -> Result<(), Error> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        results
            .into_iter()
            .for_each(|(call, result)| by_shard.entry(call.shard).or_default().push((call.node, result)));
        for (shard, part) in &mut self.shards {
            part.take(self.stage, by_shard.remove(shard).unwrap_or_default()).map_err(|error| match error.kind() {
                ErrorKind::Invalid => error,
                kind => Error::not_applied(kind, format!("shard {shard}: {}", error.message())),
            })?;
        }
        if !cover_the_ring(self.shards.values().filter_map(|part| part.state.arc)) {
            return Err(Error::not_applied(ErrorKind::StaleEpoch, "a shard is being split"));
        }
        self.stage = match self.stage {
            Stage::Prepare => Stage::Hold,
            Stage::Hold => Stage::Mark,
            Stage::Mark => Stage::Prove,
            Stage::Prove => Stage::Offer,
            Stage::Offer | Stage::Complete => Stage::Complete,
        };
        Ok(())
    }
}

impl ShardCut {
    /// One answer is enough. Without any, returns the error that says most.
    fn take(&mut self, stage: Stage, results: Vec<(NodeId, Result<BackupAnswer, Error>)>) -> Result<(), Error> {
        let (mut is_answered, mut errors) = (false, Vec::new());
        for (node, result) in results {
            match (stage, result) {
                // A deposed leader may accept `Prepare` too.
                (Stage::Prepare | Stage::Mark, Ok(BackupAnswer::Applied(state))) if state.term >= self.state.term => {
                    self.state = state;
                    self.nodes.sort_by_key(|other| *other != node);
                }
                (Stage::Hold | Stage::Prove, Ok(BackupAnswer::Done)) => {}
                (Stage::Offer, Ok(BackupAnswer::Offered(files))) => self.offers.push((node, files)),
                (_, other) => {
                    errors.extend(other.err());
                    continue;
                }
            }
            is_answered = true;
        }
        self.offers.sort_by_key(|(node, _)| self.nodes.iter().position(|other| other == node));
        if is_answered {
            return Ok(());
        }
        let rank = |error: &Error| (error.kind() != ErrorKind::Invalid, error.kind() == ErrorKind::NotLeader);
        Err(errors.into_iter().min_by_key(rank).unwrap_or_else(|| Error::not_applied(ErrorKind::NoQuorum, "no answer")))
    }
}
