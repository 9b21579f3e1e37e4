//! The recording of one machine's disk in a run, with the promises that the machine had made at each moment.
//!
//! The tape has an image of the disk before each step that changes it, and notes between the images: batches that the
//! log was given, batches that were reported as synced, the contents that a start found, states that were lost and
//! proven. For each image these determine what a restart must find, the [`ExpectedState`].

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use kv_core::{
    log::record::{LogBatch, Recovered},
    types::{LogIndex, ReplicaId, ShardId},
};

use crate::disk::{MemoryStore, SimDisk, expected_log, image::Image};

/// An event that changes the promises.
#[derive(Clone, Debug)]
pub(crate) enum TapeEvent {
    /// The log begins to write this batch. From now on the batch may be on the disk as a whole.
    Begun(LogBatch),
    /// The batch is reported as synced. From now on it must be on the disk.
    Synced,
    /// A start found these contents, which decide the fate of the batch in flight.
    Opened(Recovered),
    /// The replica's state can no longer be read from this disk, and has to come from a peer.
    StateLost(ShardId),
    /// The replica's state is proven.
    Verified(ShardId),
    /// A checkpoint was reported as durable.
    Durable(ReplicaId, LogIndex),
    /// Files of the machine are about to be damaged, so that any state may be lost.
    Corrupted,
    /// The present key index.
    Tree(MemoryStore),
}

/// The tape of one machine, while it is being recorded.
#[derive(Debug)]
pub(crate) struct Tape {
    pub(crate) node: usize,
    disk: SimDisk,
    /// The notes, each with the number of images taken before it.
    events: Vec<(usize, TapeEvent)>,
}

/// The contents that a restart from an image must find.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpectedState {
    /// The contents of the log without the batch in flight.
    pub(crate) settled: Rc<Recovered>,
    /// The contents of the log with the batch in flight.
    pub(crate) in_flight: Option<Rc<Recovered>>,
    /// Replicas whose state may be lost.
    pub(crate) lost: Rc<BTreeSet<ShardId>>,
    /// Checkpoints that must exist, unless the state may be lost.
    pub(crate) durable: Rc<BTreeMap<ReplicaId, LogIndex>>,
    /// The key index.
    pub(crate) tree: MemoryStore,
}

impl Tape {
    /// Begins to record the disk of a machine.
    pub(crate) fn new(node: usize, disk: &SimDisk) -> Self {
        disk.record_images();
        Self { node, disk: disk.clone(), events: Vec::new() }
    }

    /// Adds a note, if it is about the recorded machine.
    pub(crate) fn record(&mut self, node: usize, note: impl FnOnce() -> TapeEvent) {
        if node == self.node {
            self.events.push((self.disk.images_taken(), note()));
        }
    }

    /// Ends the recording, and returns each image with the promises at that moment. `begin` has the promises at the
    /// beginning.
    ///
    /// # Errors
    /// If the contents that a start found contradict the promises before it.
    pub(crate) fn end(self, begin: ExpectedState, shards: &[ShardId]) -> Result<Vec<(Image, ExpectedState)>, String> {
        let mut promise = begin;
        let mut notes = self.events.into_iter().peekable();
        let mut out = Vec::new();
        for (number, image) in self.disk.take_images().into_iter().enumerate() {
            while let Some((_, note)) = notes.next_if(|(at, _)| *at <= number) {
                promise.apply(note, shards)?;
            }
            out.push((image, promise.clone()));
        }
        Ok(out)
    }
}

impl ExpectedState {
    /// Whether a restart may find these contents in the log.
    pub(crate) fn allows(&self, told: &Recovered) -> bool {
        *told == *self.settled || self.in_flight.as_deref() == Some(told)
    }

    fn apply(&mut self, note: TapeEvent, shards: &[ShardId]) -> Result<(), String> {
        match note {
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
