//! Records one machine's disk during a run, along with the durability guarantees that the machine had given at each
//! point.
//!
//! The recording, called the tape, holds a disk image from before each operation that modifies the disk, and the events
//! between those images: batches submitted to the WAL, batches reported as synced, the contents recovered at a start,
//! and replica states that were lost or verified. For each image, these events determine the [`ExpectedState`] that a
//! restart must find.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use kv_core::{
    log::record::{LogBatch, Recovered},
    types::{LogIndex, ReplicaId, ShardId},
};

use crate::disk::{MemoryStore, SimDisk, expected_log, image::Image};

/// An event in the recording of a machine's disk. Each event changes the state that the machine must recover if it
/// crashes afterwards.
#[derive(Clone, Debug)]
pub(crate) enum TapeEvent {
    /// The WAL starts to write this batch. From now on, a restart may find the complete batch.
    Begun(LogBatch),
    /// The in-flight WAL batch is reported as synced. From now on, a restart must find it.
    Synced,
    /// The node restarted and recovered these WAL contents. They show whether the batch that was being written during
    /// the crash survived.
    Opened(Recovered),
    /// The shard's state can no longer be read from this disk and must be fetched from a peer.
    StateLost(ShardId),
    /// The node's replica of this shard loaded and verified its state, so that state must now survive a restart.
    Verified(ShardId),
    /// The replica's checkpoint at this log index was reported as durable.
    Durable(ReplicaId, LogIndex),
    /// The machine's files are about to be corrupted, so any replica's state may be lost.
    Corrupted,
    /// The machine's key index now has the given contents.
    Tree(MemoryStore),
}

/// An in-progress recording of one machine's disk images and the durability events between them.
#[derive(Debug)]
pub(crate) struct Tape {
    pub(crate) node: usize,
    disk: SimDisk,
    /// The recorded events, each with the number of disk images taken before it.
    events: Vec<(usize, TapeEvent)>,
}

/// The contents that a node must find when it restarts from a recorded disk image.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpectedState {
    /// The expected WAL contents, excluding the in-flight batch.
    pub(crate) settled: Rc<Recovered>,
    /// The expected WAL contents including the in-flight batch, if there is one.
    pub(crate) in_flight: Option<Rc<Recovered>>,
    /// Shards whose state on this node may have been lost, and so need not be readable after a restart.
    pub(crate) lost: Rc<BTreeSet<ShardId>>,
    /// For each replica, the log index of the checkpoint that was reported as durable. That checkpoint must exist after
    /// a restart, unless a fault may have destroyed the replica's state.
    pub(crate) durable: Rc<BTreeMap<ReplicaId, LogIndex>>,
    /// The machine's key index at the time of the disk image.
    pub(crate) tree: MemoryStore,
}

impl Tape {
    /// Starts recording a machine's disk.
    pub(crate) fn new(node: usize, disk: &SimDisk) -> Self {
        disk.record_images();
        Self { node, disk: disk.clone(), events: Vec::new() }
    }

    /// Adds an event to the recording if `node` is the machine being recorded.
    pub(crate) fn record(&mut self, node: usize, event: impl FnOnce() -> TapeEvent) {
        if node == self.node {
            self.events.push((self.disk.images_taken(), event()));
        }
    }

    /// Finishes the recording, and returns each disk image together with the state that a restart from that image must
    /// recover. `begin` is the expected state at the start of the recording.
    ///
    /// # Errors
    /// Fails if a restart during the recording recovered WAL contents other than those expected at that point.
    pub(crate) fn end(self, begin: ExpectedState, shards: &[ShardId]) -> Result<Vec<(Image, ExpectedState)>, String> {
        let mut expected = begin;
        let mut events = self.events.into_iter().peekable();
        let mut out = Vec::new();
        for (number, image) in self.disk.take_images().into_iter().enumerate() {
            while let Some((_, event)) = events.next_if(|(at, _)| *at <= number) {
                expected.apply(event, shards)?;
            }
            out.push((image, expected.clone()));
        }
        Ok(out)
    }
}

impl ExpectedState {
    /// Checks whether `recovered` is an acceptable result of recovering the WAL, either with or without the in-flight
    /// batch.
    pub(crate) fn allows(&self, recovered: &Recovered) -> bool {
        *recovered == *self.settled || self.in_flight.as_deref() == Some(recovered)
    }

    fn apply(&mut self, event: TapeEvent, shards: &[ShardId]) -> Result<(), String> {
        match event {
            TapeEvent::Begun(batch) => {
                let mut with = (*self.settled).clone();
                expected_log::add(&mut with, &batch);
                self.in_flight = Some(Rc::new(with));
            }
            TapeEvent::Synced => self.settled = self.in_flight.take().ok_or("a batch is synced that was not begun")?,
            TapeEvent::Opened(recovered) => {
                if !self.allows(&recovered) {
                    return Err(format!("a start found {recovered:?}, and {:?} was promised", self.settled));
                }
                self.settled = Rc::new(recovered);
                self.in_flight = None;
            }
            TapeEvent::StateLost(shard) => {
                Rc::make_mut(&mut self.lost).insert(shard);
            }
            TapeEvent::Verified(shard) => {
                Rc::make_mut(&mut self.lost).remove(&shard);
            }
            TapeEvent::Durable(replica, index) => {
                Rc::make_mut(&mut self.durable).insert(replica, index);
            }
            TapeEvent::Corrupted => Rc::make_mut(&mut self.lost).extend(shards),
            TapeEvent::Tree(tree) => self.tree = tree,
        }
        Ok(())
    }
}
