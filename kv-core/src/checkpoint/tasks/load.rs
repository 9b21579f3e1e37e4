//! Loading: finds a replica's newest intact checkpoint, and makes the tree hold exactly that state.
//!
//! Every file is read to its end, and the digest is computed from all records, so that nothing is used without
//! verification in this run. Then the deltas above the tree's mark are inserted into the tree, and the tree is scanned
//! against the same digest. If anything is wrong with the tree, it is rebuilt from the files and scanned again. Files
//! that are not part of the loaded checkpoint are removed only after the load has succeeded: if no checkpoint is
//! useful, all files stay.
//!
//! A [tree of files](crate::storage::file_tree) gets the files with their indexes when they are verified, and is
//! scanned like any other.
//!
//! All this takes time in proportion to the size of the state. Only a state that was just [copied](super::split_copy)
//! is taken as it is.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{
            Chain, chains,
            confirmed::{confirmed_name, read_confirmed},
            directory,
            known::ReplicaFiles,
            set_directory, sets, staging_directory, staging_name, sync_names,
            tree::{TreeScan, mark_tree, read_mark},
        },
        format::{file_reader::FileReader, merged_reader::MergedReader},
        job::CheckpointEvent,
        step::{Damaged, Failure, Progress, StepReport},
        tasks::context::WorkerContext,
    },
    model::types::{Digest, LogIndex, ReplicaId, ShardId},
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{
        disk::{DiskError, FileDisk, StateStore, StoreError},
        log::record::Install,
    },
};

/// Number of times that the tree is rebuilt before the load is put off.
const REBUILDS_MAX: u32 = 3;

/// The parameters of a load.
#[derive(Debug)]
pub(crate) struct Wanted {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) at_least: LogIndex,
    pub(crate) install: Option<Install>,
    pub(crate) initial: Option<StateHeader>,
}

pub(crate) struct LoadTask {
    wanted: Wanted,
    set: u64,
    /// Checkpoints that the set's notes confirm.
    confirmed: Vec<(LogIndex, Digest)>,
    /// Checkpoints that have not been tried yet, the newest first.
    candidates: VecDeque<Chain>,
    /// The one being tried. For the initial state it has no files.
    chain: Chain,
    /// The errors of those that could not be used.
    reasons: Vec<String>,
    rebuilds: u32,
    phase: Phase,
}

enum Phase {
    Begin,
    /// Takes the next candidate.
    Next,
    /// Reads all files to verify them.
    Prove(MergedReader),
    /// Reads the mark of the tree.
    Tree,
    /// Inserts deltas into the tree.
    Insert {
        next: usize,
        reader: Option<Box<FileReader>>,
    },
    /// Fills an empty tree.
    Rebuild(Option<MergedReader>),
    Scan(TreeScan),
    /// Removes files that are not part of the loaded checkpoint.
    Clean(TreeScan),
}

impl LoadTask {
    pub(crate) fn new(wanted: Wanted) -> Self {
        let chain = Chain { files: Vec::new(), footer: Footer::default() };
        let candidates = VecDeque::new();
        Self {
            wanted,
            set: 0,
            confirmed: Vec::new(),
            candidates,
            chain,
            reasons: Vec::new(),
            rebuilds: 0,
            phase: Phase::Begin,
        }
    }

    pub(crate) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        match self.work(cx, step) {
            // Another checkpoint may be intact, or the tree can be rebuilt. A failing disk ends the load at once.
            Err(Failure::Files(Damaged(reason))) if !matches!(self.phase, Phase::Next) => {
                point!(OlderCheckpointTried if !self.candidates.is_empty());
                self.reasons.push(reason);
                self.phase = Phase::Next;
                Ok(Progress::More)
            }
            Err(Failure::Store(error)) => {
                self.tree_is_bad(error)?;
                Ok(Progress::More)
            }
            other => other,
        }
    }

    /// No checkpoint can be used. All files stay; an install may replace them.
    pub(crate) fn failed<F, S>(&self, cx: &mut WorkerContext<F, S>, reason: &str) -> CheckpointEvent {
        let Wanted { shard, replica, .. } = self.wanted;
        let known = ReplicaFiles { set: self.set, has_failed: true, ..ReplicaFiles::default() };
        cx.replicas.insert(replica, known);
        let reasons: Vec<&str> = self.reasons.iter().map(String::as_str).chain([reason]).collect();
        CheckpointEvent::LoadFailed { shard, replica, reason: reasons.join("; ") }
    }

    fn work<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        match &mut self.phase {
            Phase::Begin => self.begin(cx)?,
            Phase::Next => self.try_next(cx)?,
            Phase::Prove(_) => self.prove(cx, step)?,
            Phase::Tree => self.look_at_tree(cx)?,
            Phase::Insert { .. } => self.insert(cx, step)?,
            Phase::Rebuild(_) => self.rebuild(cx, step)?,
            Phase::Scan(_) => self.scan(cx, step)?,
            Phase::Clean(_) => {
                if !self.chain.files.is_empty() {
                    sync_names(&mut cx.files, self.wanted.replica, self.set)?;
                }
                self.clean(cx)?;
                self.loaded(cx, step);
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::More)
    }

    /// Switches to the files of an install if that has not been done yet, and lists the checkpoints.
    fn begin<F: FileDisk, S>(&mut self, cx: &mut WorkerContext<F, S>) -> Result<(), Failure> {
        let replica = self.wanted.replica;
        cx.offers.drop_replica(replica);
        cx.drop_scans(replica);
        let had_failed = cx.replicas.remove(&replica).is_some_and(|known| known.has_failed);
        let names = cx.files.list(&directory(replica))?;
        self.set = sets(&names).last().copied().unwrap_or(0);
        let mut content = chains(&mut cx.files, &set_directory(replica, self.set))?;
        if let Some(install) = &self.wanted.install {
            // If a later checkpoint is already based on the install's files, those in staging are not needed.
            let newest = content.chains.first().map(|chain| chain.footer.header.index);
            let is_installed = !had_failed && newest.is_some_and(|newest| newest >= install.index);
            if !is_installed && is_proven(cx, replica, install, &names)? {
                let next = set_directory(replica, self.set + 1);
                point!(InstallFinishedByLoad);
                cx.files.rename(&staging_directory(replica, install.staging), &next)?;
                cx.files.sync_directory(&directory(replica))?;
                cx.stagings.installed(replica, install.staging);
                self.set += 1;
                content = chains(&mut cx.files, &next)?;
            }
        }
        self.reasons.extend(content.damaged.into_iter().map(|Damaged(reason)| reason));
        self.confirmed = read_confirmed(&mut cx.files, &set_directory(replica, self.set))?;
        self.candidates = content.chains.into();
        self.phase = Phase::Next;
        Ok(())
    }

    fn try_next<F: FileDisk, S: StateStore>(&mut self, cx: &mut WorkerContext<F, S>) -> Result<(), Failure> {
        while let Some(chain) = self.candidates.pop_front() {
            let header = &chain.footer.header;
            if header.index < self.wanted.at_least {
                break;
            }
            let install = self.wanted.install.as_ref().filter(|install| install.index == header.index);
            if install.is_some_and(|install| install.digest != chain.footer.digest) {
                self.reasons.push("the files of an install have another digest".to_owned());
                continue;
            }
            if let Some(copied) = cx.copied.remove(&self.wanted.replica)
                && copied.footer == chain.footer
                && (cx.store.file_trees().is_some()
                    || read_mark(&cx.store, self.wanted.replica).is_ok_and(|mark| mark == Some(header.index)))
            {
                point!(SplitChildServedAtOnce);
                let mut scan = TreeScan::new();
                (scan.sessions, scan.data_bytes) = (copied.sessions, copied.data_bytes);
                scan.resident = copied.resident.into_iter().collect();
                (self.chain, self.phase) = (chain, Phase::Clean(scan));
                return Ok(());
            }
            match self.open_to_prove(cx, &chain) {
                Ok(merge) => {
                    self.chain = chain;
                    self.phase = Phase::Prove(merge);
                    return Ok(());
                }
                Err(Damaged(reason)) => {
                    point!(OlderCheckpointTried if !self.candidates.is_empty());
                    self.reasons.push(reason);
                }
            }
        }
        let Wanted { at_least, install, .. } = &self.wanted;
        let at_least = *at_least;
        let is_replaced = install.is_some();
        // The log reaches back to the initial state, so nothing is lost, whatever happened to the files.
        if let Some(initial) = self.wanted.initial.take_if(|initial| initial.index >= at_least && !is_replaced) {
            point!(BeganFromTheLogAlone if !self.reasons.is_empty());
            let digest = RecordSum::default().digest(&initial);
            self.chain = Chain { files: Vec::new(), footer: Footer { header: initial, digest } };
            self.phase = Phase::Rebuild(None);
            return Ok(());
        }
        Err(Failure::Files(Damaged(format!("no checkpoint at or above index {at_least} can be read"))))
    }

    fn open_to_prove<F: FileDisk, S: StateStore>(
        &self,
        cx: &mut WorkerContext<F, S>,
        chain: &Chain,
    ) -> Result<MergedReader, Damaged> {
        let bytes = chain.files.iter().map(|file| file.description.bytes).sum();
        let plan = cx.store.file_trees().map(|trees| {
            // The old tree gives its memory back first.
            let _replaced_later = cx.store.remove(self.wanted.replica);
            trees.plan(bytes)
        });
        MergedReader::open_to_index(&mut cx.files, &set_directory(self.wanted.replica, self.set), &chain.names(), plan)
    }

    fn prove<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        let Phase::Prove(merge) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        let is_end = merge.slice(&mut cx.files, &mut slice, &mut Vec::new())?;
        slice.report(step);
        if is_end {
            if merge.digest(&self.chain.footer.header) != self.chain.footer.digest {
                let index = self.chain.footer.header.index;
                return Err(Damaged(format!("the files of checkpoint {index} do not add up to its digest")).into());
            }
            let Some(trees) = cx.store.file_trees() else {
                self.phase = Phase::Tree;
                return Ok(());
            };
            let (replica, directory) = (self.wanted.replica, set_directory(self.wanted.replica, self.set));
            cx.store.reset(replica)?;
            for (name, index) in self.chain.names().iter().zip(merge.take_indexes()) {
                trees.attach(replica, &format!("{directory}/{name}"), index)?;
            }
            self.phase = Phase::Scan(TreeScan::new());
        }
        Ok(())
    }

    fn look_at_tree<F, S: StateStore>(&mut self, cx: &mut WorkerContext<F, S>) -> Result<(), Failure> {
        cx.store.begin_proof(self.wanted.replica);
        let mark = read_mark(&cx.store, self.wanted.replica)?;
        let stands_at = mark.and_then(|mark| self.chain.files.iter().position(|file| file.index == mark));
        self.phase = match stands_at {
            Some(at) => Phase::Insert { next: at + 1, reader: None },
            None => {
                point!(TreeRebuilt);
                Phase::Rebuild(None)
            }
        };
        Ok(())
    }

    fn insert<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        let replica = self.wanted.replica;
        let Phase::Insert { next, reader } = &mut self.phase else { return Ok(()) };
        let Some(file) = self.chain.files.get(*next) else {
            mark_tree(&cx.store, replica, self.chain.footer.header.index)?;
            self.phase = Phase::Scan(TreeScan::new());
            return Ok(());
        };
        if reader.is_none() {
            point!(TreeWasBehind);
            let directory = set_directory(replica, self.set);
            *reader = Some(Box::new(FileReader::open(&mut cx.files, &directory, &file.description.name)?));
        }
        let open = reader.as_mut().expect("it was opened above");
        let mut slice = cx.slice();
        let mut records = Vec::new();
        while !slice.is_full() {
            let Some((key, value)) = open.advance(&mut cx.files)? else { break };
            slice.count(&key, value.as_deref());
            records.push((key, value));
        }
        let changes: Vec<_> = records.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
        cx.store.write(replica, &changes)?;
        slice.report(step);
        if !slice.is_full() {
            (*next, *reader) = (*next + 1, None);
        }
        Ok(())
    }

    fn rebuild<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        if cx.store.file_trees().is_some() {
            self.phase = Phase::Prove(self.open_to_prove(cx, &self.chain)?);
            return Ok(());
        }
        let replica = self.wanted.replica;
        let Phase::Rebuild(merge) = &mut self.phase else { return Ok(()) };
        let Some(merge) = merge else {
            cx.store.reset(replica)?;
            let directory = set_directory(replica, self.set);
            *merge = Some(MergedReader::open(&mut cx.files, &directory, &self.chain.names())?);
            return Ok(());
        };
        let mut slice = cx.slice();
        let mut live: Vec<(Bytes, Bytes)> = Vec::new();
        let is_end = merge.slice(&mut cx.files, &mut slice, &mut live)?;
        let changes: Vec<_> = live.iter().map(|(key, value)| (&key[..], Some(&value[..]))).collect();
        cx.store.write(replica, &changes)?;
        slice.report(step);
        if is_end {
            mark_tree(&cx.store, replica, self.chain.footer.header.index)?;
            self.phase = Phase::Scan(TreeScan::new());
        }
        Ok(())
    }

    fn scan<F, S: StateStore>(&mut self, cx: &mut WorkerContext<F, S>, step: &mut StepReport) -> Result<(), Failure> {
        let Phase::Scan(scan) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        let is_end = scan.slice(&cx.store, self.wanted.replica, &mut slice)?;
        slice.report(step);
        if is_end {
            if scan.digest(&self.chain.footer.header) != self.chain.footer.digest {
                point!(TreeLied);
                return Err(StoreError("it does not hold what the checkpoint does".to_owned()).into());
            }
            let scan = std::mem::replace(scan, TreeScan::new());
            self.phase = Phase::Clean(scan);
        }
        Ok(())
    }

    fn tree_is_bad(&mut self, error: StoreError) -> Result<(), Failure> {
        point!(TreeFailed);
        if self.rebuilds >= REBUILDS_MAX {
            return Err(error.into());
        }
        self.rebuilds += 1;
        self.phase = Phase::Rebuild(None);
        Ok(())
    }

    /// Removes all files of the replica except those of the loaded checkpoint, and staging directories that are not in
    /// use.
    fn clean<F: FileDisk, S>(&mut self, cx: &mut WorkerContext<F, S>) -> Result<(), Failure> {
        let replica = self.wanted.replica;
        let root = directory(replica);
        let set = format!("set-{}", self.set);
        for name in cx.files.list(&root)? {
            if name != set && !cx.stagings.has_name(replica, &name) {
                cx.files.remove(&format!("{root}/{name}"))?;
            }
        }
        let mut keep = self.chain.names();
        keep.extend(self.confirmed().map(|(index, digest)| confirmed_name(*index, *digest)));
        for name in cx.files.list(&set_directory(replica, self.set))? {
            if !keep.contains(&name) {
                cx.files.remove(&format!("{root}/{set}/{name}"))?;
            }
        }
        Ok(())
    }

    /// The loaded checkpoints that are confirmed.
    fn confirmed(&self) -> impl Iterator<Item = &(LogIndex, Digest)> {
        let is_here =
            |note: &&(LogIndex, Digest)| self.chain.files.iter().any(|file| (file.index, file.digest) == **note);
        self.confirmed.iter().filter(is_here)
    }

    fn loaded<F, S>(&mut self, cx: &mut WorkerContext<F, S>, step: &mut StepReport) {
        let confirmed = self.confirmed().map(|(index, _)| *index).max();
        let Phase::Clean(scan) = &mut self.phase else { return };
        let Wanted { shard, replica, .. } = self.wanted;
        let (footer, data_bytes) = (self.chain.footer.clone(), scan.data_bytes);
        let files = std::mem::take(&mut self.chain.files);
        let checkpoints = files.iter().map(|file| (file.index, file.digest)).collect();
        cx.replicas.insert(
            replica,
            ReplicaFiles {
                set: self.set,
                files,
                footer: footer.clone(),
                data_bytes,
                confirmed: confirmed.unwrap_or_default(),
                inserted: footer.header.index,
                is_loaded: true,
                has_failed: false,
            },
        );
        cx.replicas[&replica].assert_chain();
        debug_assert!(footer.header.index >= self.wanted.at_least, "the log reaches back to the loaded state");
        let (sessions, resident) = (std::mem::take(&mut scan.sessions), std::mem::take(&mut scan.resident));
        step.events.push(CheckpointEvent::Loaded {
            shard,
            replica,
            footer,
            data_bytes,
            checkpoints,
            confirmed,
            sessions,
            resident,
        });
    }
}

/// Whether the files of an install are in staging, synced and verified. The existence of the directory does not prove
/// that: its name is the hash of a list, and the same files may have been fetched again under it.
fn is_proven<F: FileDisk, S>(
    cx: &mut WorkerContext<F, S>,
    replica: ReplicaId,
    install: &Install,
    names: &[String],
) -> Result<bool, DiskError> {
    if !names.contains(&staging_name(install.staging)) {
        return Ok(false);
    }
    if let Some(is_verified) = cx.stagings.is_verified(replica, install.staging) {
        return Ok(is_verified);
    }
    // For a staging directory of an earlier run, the note is the proof, because verification writes it last.
    let notes = read_confirmed(&mut cx.files, &staging_directory(replica, install.staging))?;
    let is_noted = notes.contains(&(install.index, install.digest));
    point!(StagingUnproven if !is_noted);
    Ok(is_noted)
}
