//! Restarts one machine from a post-crash disk, with unresponsive peers, and checks the result.
//!
//! The following must hold. The WAL opens and returns exactly what was promised, with or without the batch that was in
//! flight. Every checkpoint that was reported as durable exists. Every state that wasn't lost passes verification,
//! applies all entries that the WAL records as committed, and has the same digest as in the recorded run. No replica is
//! quarantined, no removed replica has files left, and nothing panics.

use std::collections::BTreeMap;

use kv_core::{
    checkpoint::{job::CheckpointEvent, newest_footers},
    disk::FileDisk,
    io::{Input, Notice, Output},
    log::record::{EntryKind, HardState, LogBatch, LogEntry, Record, Recovered},
    types::{BatchNumber, Digest, LogIndex, NodeId, ReplicaId, ShardId, Time},
};

use super::recording::Recording;
use crate::{
    disk::SimDisk,
    simulator::world::cluster::{
        clock::Clock,
        machine::{Machine, StartError, StartOutcome},
        tape::{ExpectedState, Tape, TapeEvent},
    },
};

/// Maximum number of rounds for a restarted machine to become idle. Each round runs the WAL, the checkpoint worker and
/// one event loop turn.
const ROUNDS_MAX: usize = 100_000;

/// The time at which the machine restarts, in microseconds. This is later than the end of the recorded run.
const NOW_MICROS: u64 = 100_000_000;

/// Repeatedly restarts a single machine, each time from a different post-crash disk, and checks its recovery.
pub(super) struct Restarter<'a> {
    recording: &'a Recording,
    pub(super) node: usize,
    machine: Machine,
    outputs: Vec<Output>,
    inputs: Vec<Input>,
    /// Number of replica states, recovered after a crash, whose digest was compared with the digest from the original
    /// run. States for which that run recorded no digest are counted in `not_seen` instead.
    pub(super) compared: u64,
    pub(super) not_seen: u64,
}

impl<'a> Restarter<'a> {
    pub(super) fn new(recording: &'a Recording) -> Self {
        let clock = Clock::new(0, 0);
        let node = recording.kind.node();
        let machine = Machine::new(NodeId(node as u64 + 1), clock, &recording.plan);
        Self { recording, node, machine, outputs: Vec::new(), inputs: Vec::new(), compared: 0, not_seen: 0 }
    }

    /// Restarts the machine from `disk` and checks its recovery against `expected`. If `tape` is given, also records
    /// the disk activity. Returns the recovered WAL contents.
    ///
    /// # Errors
    /// Returns a description of the violated property.
    pub(super) fn restart_and_check(
        &mut self,
        disk: SimDisk,
        expected: &ExpectedState,
        mut tape: Option<&mut Tape>,
    ) -> Result<Recovered, String> {
        self.machine.process = None;
        self.machine.refused = None;
        self.machine.disk = disk;
        // Only a machine without an identity file joins again, and it takes the shard map from this response.
        self.machine.join_response.clone_from(&self.recording.newcomer);
        self.machine.store = expected.tree.fork();
        self.outputs.clear();
        self.inputs.clear();

        self.check_durable(expected)?;
        let recovered_log = match self.machine.open(&self.recording.plan, NOW_MICROS, &mut self.outputs) {
            Ok(StartOutcome::Node(recovered)) => recovered,
            Ok(StartOutcome::Bootstrapping(_)) | Err(StartError::SettingsMismatch(_) | StartError::BuildTooOld) => {
                return Err("the node of a founded cluster does not know its cluster".to_owned());
            }
            Err(StartError::Corrupt(reason)) => return Err(format!("the node refuses a whole log: {reason}")),
            Err(StartError::Disk(reason)) => return Err(format!("the start fails on a whole disk: {reason}")),
        };
        if !expected.allows(&recovered_log) {
            return Err(format!("the log says {recovered_log:?}, and promised was {:?}", expected.settled));
        }

        if let Some(tape) = &mut tape {
            tape.record(self.node, || TapeEvent::Opened(recovered_log.clone()));
        }

        self.settle(tape)?;
        self.check_states(expected, &recovered_log)?;
        Ok(recovered_log)
    }

    /// Makes the restarted machine write one more WAL batch, with a payload of `bytes` bytes. The batch goes at the
    /// position where the preceding crash may have left a torn write.
    pub(super) fn write_another(
        &mut self,
        recovered_log: &Recovered,
        bytes: usize,
        tape: &mut Tape,
    ) -> Result<(), String> {
        let Some((shard, found)) = recovered_log.shards.iter().next() else { return Ok(()) };
        let process = self.machine.process.as_mut().expect("it was started");
        let last = found.entries.last().map_or(found.boundary.index, |entry| entry.index);
        let term = found.hard_state.term.next();
        let hard_state = HardState { term, vote: ReplicaId(0), commit: found.hard_state.commit };
        let kind = EntryKind::Commands;
        let context = bytes::Bytes::new();
        let data = vec![7; bytes].into();
        let entry = LogEntry { index: last.next(), term, kind, context, data };
        let records = vec![Record::HardState { shard: *shard, hard_state }, Record::Entry { shard: *shard, entry }];
        let batch = LogBatch { number: BatchNumber(u64::MAX), records, ..LogBatch::default() };
        tape.record(self.node, || TapeEvent::Begun(batch.clone()));
        process.writing = Some(batch);
        process.write_log()?;
        tape.record(self.node, || TapeEvent::Synced);
        Ok(())
    }

    /// Runs the WAL, the checkpoint worker and the node until they can make no more progress without peers.
    fn settle(&mut self, mut tape: Option<&mut Tape>) -> Result<(), String> {
        self.inputs.push(Input::DiskFree { bytes: 1 << 40 });
        for _ in 0..ROUNDS_MAX {
            let process = self.machine.process.as_mut().expect("it was started");
            for output in self.outputs.drain(..) {
                match output {
                    Output::LogBatch(batch) => process.writing = Some(batch),
                    Output::Checkpoint(job) => process.submit(*job),
                    Output::Notice(Notice::Quarantined { shard, reason }) => {
                        return Err(format!("shard {shard} is taken out of service: {reason}"));
                    }
                    Output::Notice(Notice::StateLost { shard, .. }) => {
                        if let Some(tape) = &mut tape {
                            tape.record(self.node, || TapeEvent::StateLost(shard));
                        }
                    }
                    _ => {}
                }
            }

            if let Some(batch) = &process.writing {
                if let Some(tape) = &mut tape {
                    tape.record(self.node, || TapeEvent::Begun(batch.clone()));
                }
                let (_, report) = process.write_log()?;
                if let Some(tape) = &mut tape {
                    tape.record(self.node, || TapeEvent::Synced);
                }
                self.inputs.push(Input::Synced(report));
            }

            let (events, idle) = process.step();
            for event in events {
                if let CheckpointEvent::DiskFailed { reason } = event {
                    return Err(format!("the checkpoint thread fails on a whole disk: {reason}"));
                }
                self.inputs.push(Input::Checkpoint(Box::new(event)));
            }

            if idle && self.inputs.is_empty() {
                return Ok(());
            }
            if !self.inputs.is_empty() {
                let process = self.machine.process.as_mut().expect("it was started");
                let panicked = process.turn(Time(NOW_MICROS), &mut self.inputs, &mut self.outputs);
                panicked.map_err(|message| format!("the node panics: {message}"))?;
            }
        }

        Err(format!("the node is not at rest after {ROUNDS_MAX} rounds"))
    }

    fn check_durable(&mut self, expected: &ExpectedState) -> Result<(), String> {
        // Use a copy of the disk. Inspecting the files may make them durable, which must not help the restart that
        // follows.
        let footers = newest_footers(&mut self.machine.disk.fork().files()).map_err(|error| format!("{error:?}"))?;
        let found: BTreeMap<ReplicaId, LogIndex> =
            footers.into_iter().map(|(replica, footer)| (replica, footer.header.index)).collect();
        for (shard, recovered) in &expected.settled.shards {
            let durable = expected.durable.get(&recovered.replica).copied().unwrap_or_default();
            let there = found.get(&recovered.replica).copied().unwrap_or_default();
            if there < durable && !expected.lost.contains(shard) {
                return Err(format!("shard {shard} has a checkpoint at {there}; one at {durable} was told as durable"));
            }
        }
        Ok(())
    }

    fn check_states(&mut self, expected: &ExpectedState, recovered_log: &Recovered) -> Result<(), String> {
        let directories = self.machine.disk.files().list("").map_err(|error| error.to_string())?;
        if let Some(replica) =
            recovered_log.tombstones.keys().find(|replica| directories.contains(&format!("r{replica}")))
        {
            return Err(format!("replica {replica} was removed, and still has files"));
        }

        let is_initial_member = self.recording.newcomer.is_none();
        let is_here = |shard: &ShardId| is_initial_member || recovered_log.shards.contains_key(shard);
        for shard in (0..=self.recording.plan.shards_max()).map(ShardId).filter(is_here) {
            let Some(status) = self.machine.shard_status(shard) else {
                return Err(format!("the node has no replica of shard {shard}"));
            };
            if !status.live {
                let is_empty =
                    recovered_log.shards.get(&shard).is_some_and(|found| found.boundary.index == LogIndex(0));
                if is_empty || expected.lost.contains(&shard) {
                    continue;
                }
                return Err(format!("the state of shard {shard} is not proven"));
            }

            let committed = recovered_log.shards.get(&shard).map_or(LogIndex(1), |found| found.hard_state.commit);
            if status.applied < committed {
                return Err(format!("shard {shard} stands at {}, and {committed} is committed", status.applied));
            }
            self.check_digest(shard)?;
        }
        Ok(())
    }

    fn check_digest(&mut self, shard: ShardId) -> Result<(), String> {
        let Some((index, digest)) = self.machine.state_digest(shard) else { return Ok(()) };
        match self.recording.digests.get(&(shard, index)) {
            None => self.not_seen += 1,
            Some(seen) if *seen == digest => self.compared += 1,
            Some(Digest(seen)) => {
                return Err(format!("shard {shard} at {index} has the digest {digest}, and had {}", Digest(*seen)));
            }
        }
        Ok(())
    }
}
