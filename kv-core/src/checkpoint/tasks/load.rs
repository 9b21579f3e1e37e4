//! Loading: finds a replica's newest intact checkpoint, and makes the tree hold exactly that state.
//!
//! The first load after a start trusts the files' [stored indexes](crate::checkpoint::format::stored_index), and reads
//! only the records that stay in memory. A [proof](super::proof) follows while the replica serves. A missing index is
//! rebuilt from its file alone, unless it is the newest: only that one has the size of the state.
//!
//! The load of an install trusts the indexes that its verification has stored, and needs no proof.
//!
//! Otherwise a replica is loaded again because something was damaged. That load deletes the stored indexes, reads every
//! file to its end, and computes the digest from all records. It takes time in proportion to the size of the state.
//!
//! Files that are not part of the loaded checkpoint are removed only after the load has succeeded: if no checkpoint is
//! useful, all files stay.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{
            Chain,
            confirmed::{confirmed_name, read_confirmed},
            directory, read_set_content,
            replica_files::ReplicaFiles,
            set_directory, set_numbers, staging_directory, staging_name, sync_names,
        },
        format::{file_reader::FileReader, merged_reader::MergedReader, stored_index::StoredIndex},
        job::CheckpointEvent,
        step::{CorruptFile, Progress, SLICE_BYTES_MAX, StepReport, TaskError},
        tasks::context::WorkerContext,
    },
    model::types::{Digest, LogIndex, ReplicaId, ShardId},
    state::record::{
        Footer, SPACE_CHILD_SESSIONS, SPACE_LOCKS, StateHeader, codec::session_of_key, digest::RecordSum, is_resident,
    },
    storage::{
        disk::{DiskError, Span},
        file_tree::FileTrees,
        log::record::Install,
    },
};

/// Number of times that the tree is rebuilt before the load is put off.
const REBUILDS_MAX: u32 = 3;

/// The parameters of a load.
#[derive(Debug)]
pub(crate) struct LoadRequest {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    pub(crate) at_least: LogIndex,
    pub(crate) install: Option<Install>,
    pub(crate) initial: Option<StateHeader>,
}

pub(crate) struct LoadTask {
    request: LoadRequest,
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
    trust: FileTrust,
    /// Sessions and the other records that stay in memory, ascending, as far as they are read.
    resident: Vec<(Bytes, Bytes)>,
    phase: Phase,
}

/// The load's knowledge of the files before it reads them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileTrust {
    /// Nothing: all must be read.
    None,
    /// An earlier process has verified them and stored their indexes.
    Stored,
    /// This process has.
    Verified,
}

enum Phase {
    Begin,
    /// Takes the next candidate.
    Next,
    /// Empties the tree.
    Reset,
    /// Reads all files to verify and index them.
    Verify(MergedReader),
    /// Gives the file with this number to the tree, with its stored index.
    Attach(usize),
    /// Reads that file, because its stored index is of no use.
    Reindex(usize, Box<FileReader>),
    /// Reads the records that stay in memory.
    Resident,
    /// Removes files that are not part of the loaded checkpoint.
    Clean,
}

impl LoadTask {
    pub(crate) fn new(request: LoadRequest) -> Self {
        let chain = Chain { files: Vec::new(), footer: Footer::default() };
        let candidates = VecDeque::new();
        Self {
            request,
            set: 0,
            confirmed: Vec::new(),
            candidates,
            chain,
            reasons: Vec::new(),
            rebuilds: 0,
            trust: FileTrust::None,
            resident: Vec::new(),
            phase: Phase::Begin,
        }
    }

    pub(crate) fn step(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match self.work(cx, step) {
            // An older checkpoint may be intact. `Next` itself fails only when no candidate is left, which ends the
            // load.
            Err(TaskError::Files(CorruptFile(reason))) if !matches!(self.phase, Phase::Next) => {
                point!(OlderCheckpointTried if !self.candidates.is_empty());
                self.reasons.push(reason);
                self.trust = FileTrust::None;
                self.phase = Phase::Next;
                Ok(Progress::More)
            }
            // A wrong stored index may be the cause, so the tree is rebuilt from the files themselves.
            Err(TaskError::Store(_)) if self.rebuilds < REBUILDS_MAX => {
                point!(TreeFailed);
                self.rebuilds += 1;
                self.trust = FileTrust::None;
                self.phase = Phase::Reset;
                Ok(Progress::More)
            }
            other => other,
        }
    }

    /// No checkpoint can be used. All files stay; an install may replace them.
    pub(crate) fn failed(&self, cx: &mut WorkerContext, reason: &str) -> CheckpointEvent {
        let LoadRequest { shard, replica, .. } = self.request;
        let known = ReplicaFiles { set: self.set, has_failed: true, ..ReplicaFiles::default() };
        cx.replicas.insert(replica, known);
        let reasons: Vec<&str> = self.reasons.iter().map(String::as_str).chain([reason]).collect();
        CheckpointEvent::LoadFailed { shard, replica, reason: reasons.join("; ") }
    }

    fn work(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<Progress, TaskError> {
        match &mut self.phase {
            Phase::Begin => self.begin(cx)?,
            Phase::Next => self.try_next(cx)?,
            Phase::Verify(_) => self.verify(cx, step)?,
            Phase::Reset => self.reset(cx)?,
            &mut Phase::Attach(number) => self.attach_stored(cx, number)?,
            Phase::Reindex(..) => self.reindex(cx, step)?,
            Phase::Resident => self.read_resident(cx, step)?,
            Phase::Clean => {
                // After a kill, the names of the loaded files may not be durable yet. They must be, before the files
                // that they replace are removed.
                if !self.chain.files.is_empty() {
                    sync_names(cx.files.as_mut(), self.request.replica, self.set)?;
                }
                self.clean(cx)?;
                self.loaded(cx, step);
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::More)
    }

    /// Switches to the files of an install if that has not been done yet, and lists the checkpoints.
    fn begin(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let replica = self.request.replica;

        // Offers and the scrub refer to files that this load may remove.
        cx.offers.drop_replica(replica);
        cx.scrubs.remove(&replica);

        // Only a replica's first load in this process trusts the indexes of an earlier run. A later load may have been
        // caused by damage.
        self.trust = if cx.replicas.contains_key(&replica) { FileTrust::None } else { FileTrust::Stored };
        let had_failed = cx.replicas.remove(&replica).is_some_and(|known| known.has_failed);

        let names = cx.files.list(&directory(replica))?;
        self.set = set_numbers(&names).last().copied().unwrap_or(0);
        let mut content = read_set_content(cx.files.as_mut(), &set_directory(replica, self.set))?;

        if let Some(install) = &self.request.install {
            // The log still names an install after it is complete. If the set has reached the install's index, the
            // files in staging are not needed, unless that set has failed to load.
            let newest = content.chains.first().map(|chain| chain.footer.header.index);
            let is_installed = !had_failed && newest.is_some_and(|newest| newest >= install.index);
            if !is_installed && is_staging_verified(cx, replica, install, &names)? {
                // One rename makes the files the newest set, so a crash leaves either the old files or the new ones.
                let next = set_directory(replica, self.set + 1);
                point!(InstallFinishedByLoad);
                cx.files.rename(&staging_directory(replica, install.staging), &next)?;
                cx.files.sync_directory(&directory(replica))?;

                // A verification in this process has just read the files and stored their indexes, so they need no
                // proof.
                if cx.stagings.installed(replica, install.staging) {
                    self.trust = FileTrust::Verified;
                }
                self.set += 1;
                content = read_set_content(cx.files.as_mut(), &next)?;
            }
        }

        self.reasons.extend(content.corrupt.into_iter().map(|CorruptFile(reason)| reason));
        self.confirmed = read_confirmed(cx.files.as_mut(), &set_directory(replica, self.set))?;
        self.candidates = content.chains.into();
        self.phase = Phase::Next;
        Ok(())
    }

    fn try_next(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        while let Some(mut chain) = self.candidates.pop_front() {
            let header = &chain.footer.header;
            // The log no longer has the entries that follow this checkpoint, and the other candidates are older still.
            if header.index < self.request.at_least {
                break;
            }

            // At the index of an install, only the state that the log names will do.
            let install = self.request.install.as_ref().filter(|install| install.index == header.index);
            if install.is_some_and(|install| install.digest != chain.footer.digest) {
                self.reasons.push("the files of an install have another digest".to_owned());
                continue;
            }

            // If this process has just copied the checkpoint from a split's parent, it has verified the files and
            // filled the tree on the way.
            if let Some(copied) = cx.copied.remove(&self.request.replica)
                && copied.footer == chain.footer
                && let Some(newest) = chain.files.last_mut()
            {
                point!(SplitChildServedAtOnce);
                newest.size = Some(copied.size);
                self.trust = FileTrust::Verified;
                self.phase = Phase::Resident;
            } else {
                self.phase = Phase::Reset;
            }
            self.chain = chain;
            return Ok(());
        }

        let LoadRequest { at_least, install, .. } = &self.request;
        let at_least = *at_least;
        let is_replaced = install.is_some();

        // While the log reaches back to the initial state, nothing is lost, whatever happened to the files. After an
        // install it never does.
        if let Some(initial) = self.request.initial.take_if(|initial| initial.index >= at_least && !is_replaced) {
            point!(BeganFromTheLogAlone if !self.reasons.is_empty());
            let digest = RecordSum::default().digest(&initial);
            self.chain = Chain { files: Vec::new(), footer: Footer { header: initial, digest } };
            self.trust = FileTrust::None;
            self.phase = Phase::Reset;
            return Ok(());
        }

        Err(TaskError::Files(CorruptFile(format!("no checkpoint at or above index {at_least} can be read"))))
    }

    fn directory(&self) -> String {
        set_directory(self.request.replica, self.set)
    }

    fn reset(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        // The old tree gives its memory back before the new one is planned.
        cx.store.reset(self.request.replica)?;
        self.resident.clear();

        // Without trust the stored indexes go too, so that no later start serves from files that this load finds
        // damaged.
        self.phase = if self.trust == FileTrust::None {
            cx.store.retain_indexes(self.request.replica, &|_| false);
            let plan = cx.store.plan(self.chain.files.iter().map(|file| file.description.bytes).sum());
            Phase::Verify(MergedReader::open_to_index(
                cx.files.as_mut(),
                &self.directory(),
                &self.chain.names(),
                Some(plan),
            )?)
        } else {
            Phase::Attach(0)
        };
        Ok(())
    }

    fn verify(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let Phase::Verify(merge) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        let is_end = merge.slice(cx.files.as_mut(), &mut slice, &mut Vec::new())?;
        slice.report(step);

        // The indexes are stored and attached only after the digest has matched, so the tree never reads a wrong state.
        if is_end {
            merge.verify()?;
            for (number, index) in merge.take_indexes().into_iter().enumerate() {
                index.store(cx.store.as_ref(), self.request.replica);
                self.attach(cx.store.as_ref(), number, index)?;
            }
            self.phase = Phase::Resident;
        }
        Ok(())
    }

    fn attach_stored(&mut self, cx: &mut WorkerContext, number: usize) -> Result<(), TaskError> {
        let file = &self.chain.files[number].description;
        let stored = StoredIndex::load(cx.store.as_ref(), self.request.replica, file.hash);
        let size = stored.as_ref().and_then(|stored| stored.size);
        let plan = cx.store.plan(file.bytes);

        // Two cases call for a read of the whole chain. Without the index of the base, most of the data has to be read
        // anyway. And if the newest index lacks the size of the state, only all records together give it.
        if (number == 0 && stored.is_none()) || (number + 1 == self.chain.files.len() && size.is_none()) {
            point!(TreeRebuilt);
            self.trust = FileTrust::None;
            self.phase = Phase::Reset;
        } else if let Some(stored) =
            stored.filter(|stored| cx.store.stored_indexes_fit() || !stored.index.exceeds(plan))
        {
            self.attach(cx.store.as_ref(), number, stored)?;
        } else {
            // The index is missing, or was made for a larger memory budget. Its own file is enough to make it again.
            point!(FileReindexed);
            let reader = FileReader::open_to_index(cx.files.as_mut(), &self.directory(), &file.name, Some(plan))?;
            self.chain.files[number].size = size;
            self.phase = Phase::Reindex(number, Box::new(reader));
        }
        Ok(())
    }

    fn reindex(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let &mut Phase::Reindex(number, ref mut reader) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        reader.skip(cx.files.as_mut(), &mut slice)?;
        slice.report(step);
        let Some(index) = reader.take_index(self.chain.files[number].size) else { return Ok(()) };
        index.store(cx.store.as_ref(), self.request.replica);
        self.attach(cx.store.as_ref(), number, index)
    }

    /// Gives a file to the tree, and goes on with the next.
    fn attach(&mut self, store: &dyn FileTrees, number: usize, stored: StoredIndex) -> Result<(), TaskError> {
        let file = &self.chain.files[number].description;
        let path = format!("{}/{}", self.directory(), file.name);
        if stored.file_hash != file.hash {
            return Err(CorruptFile(format!("{path} has changed while it was loaded")).into());
        }
        store.attach(self.request.replica, &path, stored.index)?;
        self.chain.files[number].size = stored.size;
        self.phase = if number + 1 < self.chain.files.len() { Phase::Attach(number + 1) } else { Phase::Resident };
        Ok(())
    }

    /// Locks and sessions come from the files, since a store of indexes could lose one of them without a sign.
    fn read_resident(&mut self, cx: &WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let mut slice = cx.slice();

        // Locks, the meta shard's records, the commit list and sessions are adjacent in key order, so one span covers
        // them. Each step goes on behind the last key that was read.
        let from = self.resident.last().map_or(vec![SPACE_LOCKS], |(last, _)| [&last[..], &[0]].concat());
        let count_max = slice.records_left();
        let span = Span {
            from: &from,
            to: &[SPACE_CHILD_SESSIONS],
            reverse: false,
            count_max,
            bytes_max: SLICE_BYTES_MAX,
            shares_buffers: false,
        };
        for (key, value) in cx.store.scan(self.request.replica, &span)? {
            slice.count(&key, Some(&value));
            self.resident.push((key, value));
        }

        slice.report(step);
        if !slice.is_full() {
            self.phase = Phase::Clean;
        }
        Ok(())
    }

    /// Removes all files of the replica except those of the loaded checkpoint, and staging directories that are not in
    /// use.
    fn clean(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let replica = self.request.replica;
        let root = directory(replica);
        let set = format!("set-{}", self.set);

        // Older sets and the staging directories of earlier runs go. A stream may be filling one of this run right now.
        for name in cx.files.list(&root)? {
            if name != set && !cx.stagings.has_name(replica, &name) {
                cx.files.remove(&format!("{root}/{name}"))?;
            }
        }

        // Any other file in the set is unfinished, was merged, or belongs to a checkpoint that could not be used. Notes
        // of confirmation stay as long as their checkpoints do.
        cx.store.retain_indexes(replica, &|hash| self.chain.files.iter().any(|file| file.description.hash == hash));
        let mut keep = self.chain.names();
        keep.extend(self.confirmed().map(|(index, digest)| confirmed_name(*index, *digest)));
        for name in cx.files.list(&set_directory(replica, self.set))? {
            if !keep.contains(&name) {
                cx.files.remove(&format!("{root}/{set}/{name}"))?;
            }
        }

        // A damaged file must not come back after a power cut: the next start would trust its stored index. A load
        // without files has not synced yet what a killed process removed.
        if self.set > 0 && (!self.reasons.is_empty() || self.chain.files.is_empty()) {
            cx.files.sync_directory(&self.directory())?;
        }
        Ok(())
    }

    /// The loaded checkpoints that are confirmed.
    fn confirmed(&self) -> impl Iterator<Item = &(LogIndex, Digest)> {
        let is_here =
            |note: &&(LogIndex, Digest)| self.chain.files.iter().any(|file| (file.index, file.digest) == **note);
        self.confirmed.iter().filter(is_here)
    }

    fn loaded(&mut self, cx: &mut WorkerContext, step: &mut StepReport) {
        let confirmed = self.confirmed().map(|(index, _)| *index).max();
        point!(LoadedFromIndexes if self.trust == FileTrust::Stored);
        let LoadRequest { shard, replica, .. } = self.request;
        let footer = self.chain.footer.clone();
        let files = std::mem::take(&mut self.chain.files);
        let checkpoints = files.iter().map(|file| (file.index, file.digest)).collect();

        cx.replicas.insert(
            replica,
            ReplicaFiles {
                set: self.set,
                files,
                footer: footer.clone(),
                confirmed: confirmed.unwrap_or_default(),
                unverified: (self.trust == FileTrust::Stored).then_some(footer.header.index),
                is_loaded: true,
                ..ReplicaFiles::default()
            },
        );
        cx.replicas[&replica].assert_chain();
        debug_assert!(footer.header.index >= self.request.at_least, "the log reaches back to the loaded state");

        let data_bytes = cx.replicas[&replica].size().data_bytes;
        let mut resident = std::mem::take(&mut self.resident);
        let sessions = resident.iter().filter_map(|(key, value)| Some((session_of_key(key)?, value.clone()))).collect();
        resident.retain(|(key, _)| is_resident(key));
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
fn is_staging_verified(
    cx: &mut WorkerContext,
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
    let notes = read_confirmed(cx.files.as_mut(), &staging_directory(replica, install.staging))?;
    let is_noted = notes.contains(&(install.index, install.digest));
    point!(StagingUnverified if !is_noted);
    Ok(is_noted)
}
