//! Tests that a backup cut keeps waiting as long as checkpoints keep finishing, and needs no quick client.

use super::*;
use crate::{
    checkpoint::job::Manifest,
    model::backup::{BackupAnswer, BackupRequest, BackupStep, CutId, HOLD_MICROS_MAX},
    routing::backup_cut::Cut,
};

const NODE: NodeId = NodeId(1);
const SECOND: u64 = 1_000_000;
const TICKS_IN_A_SECOND: u64 = 20;

/// Simulates an operator's backup client running against a single-node cluster with six shards.
struct Operator {
    cluster: Cluster,
    /// Returns how many seconds a given backup step takes to reach the node.
    delay: fn(BackupStep) -> u64,
    /// Number of seconds that the simulated slow disk takes to finish each checkpoint.
    checkpoint_seconds: u64,
    seconds: u64,
}

impl Operator {
    fn new() -> Self {
        Self { cluster: Cluster::start(1, 6, &Settings::default()), delay: |_| 0, checkpoint_seconds: 1, seconds: 0 }
    }

    fn with_slow_disk(checkpoint_seconds: u64) -> Self {
        let mut operator = Self { checkpoint_seconds, ..Self::new() };
        operator.cluster.hooks.unwritten = Some(Default::default());
        operator
    }

    fn begin(&self) -> Cut {
        Cut::new(self.cluster.nodes[&NODE].map(), 60 * SECOND)
    }

    fn pass_a_second(&mut self) {
        self.seconds += 1;
        if self.seconds.is_multiple_of(self.checkpoint_seconds) {
            self.cluster.end_a_checkpoint();
        }
        self.cluster.run_ticks(TICKS_IN_A_SECOND);

        for job in std::mem::take(&mut self.cluster.hooks.other_jobs) {
            let CheckpointJob::OfferForBackup { shard, stream, .. } = job else { continue };
            let index = self.cluster.nodes[&NODE].replicas.get(shard).unwrap().confirmed_index().unwrap();
            let manifest = Manifest { files: Vec::new(), index, term: Term(1), digest: Digest(1) };
            let offered = CheckpointEvent::Offered { stream, manifest, header: StateHeader::default() };
            self.cluster.push_input(NODE, Input::Checkpoint(Box::new(offered)));
        }
        self.cluster.settle();
    }

    fn run(&mut self, cut: &mut Cut, id: u64) -> Result<(), Error> {
        while cut.complete().is_none() {
            let calls = cut.calls();
            let began = self.cluster.now;
            (0..(self.delay)(calls[0].step)).for_each(|_| self.pass_a_second());

            let ask = |step| Operation::Backup(Box::new(BackupRequest::Step(CutId(id), step)));
            let asked: Vec<_> = calls.iter().map(|call| self.cluster.ask(NODE, call.shard, ask(call.step))).collect();
            self.cluster.settle();
            while asked.iter().any(|request| !self.cluster.hooks.replies.contains_key(request)) {
                self.pass_a_second();
            }

            let round_micros = self.cluster.now.micros_since(began);
            assert!(round_micros < cut.wait_micros(), "the node answers before its caller gives up");
            let results = asked.iter().map(|request| self.cluster.hooks.replies[request].clone().map(backup_answer));
            cut.advance(calls.into_iter().zip(results).collect(), round_micros)?;
        }
        Ok(())
    }
}

fn backup_answer(answer: Answer) -> BackupAnswer {
    let Answer::Backup(answer) = answer else { panic!("{answer:?} answers no step of a backup") };
    *answer
}

#[test]
fn a_cut_waits_for_checkpoints_that_take_minutes_together() {
    let mut operator = Operator::with_slow_disk(25);
    let mut cut = operator.begin();
    operator.run(&mut cut, 1).unwrap();
    assert!(operator.seconds >= 7 * 25);

    // Even the shard that was ready first must have kept its files throughout.
    for &shard in cut.complete().unwrap().keys() {
        let renew = Operation::Backup(Box::new(BackupRequest::Step(CutId(1), BackupStep::Renew)));
        operator.cluster.answer(NODE, shard, renew).unwrap();
    }
}

#[test]
fn a_cut_fails_if_no_checkpoint_finishes_and_the_next_waits_for_started_ones() {
    let mut operator = Operator::with_slow_disk(u64::MAX);
    let mut cut = operator.begin();
    let error = operator.run(&mut cut, 1).unwrap_err();
    assert!(error.message().contains("have finished none for 60 s"), "{error}");

    operator.checkpoint_seconds = 15;
    operator.run(&mut operator.begin(), 2).unwrap();
}

#[test]
fn a_cut_that_the_nodes_run_needs_no_quick_operator() {
    let delay = |step| if step == BackupStep::Mark { HOLD_MICROS_MAX / SECOND + 1 } else { 0 };
    let mut operator = Operator { delay, ..Operator::new() };
    operator.run(&mut operator.begin(), 1).unwrap();
}
