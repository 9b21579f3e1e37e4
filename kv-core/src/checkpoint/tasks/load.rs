//! Finds a replica's newest intact checkpoint, and loads exactly that state into the replica's tree.
//!
//! The first load after startup trusts the files' [stored indexes](crate::checkpoint::format::stored_index), and reads
//! only the memory-resident records. A [verification](super::verification) then runs in the background while the
//! replica serves requests. A missing index is rebuilt from its own file, except that the whole chain is read if the
//! index of the base or of the newest file is missing. Only the newest index holds the size of the state.
//!
//! The load after a snapshot install trusts the indexes that were stored when the snapshot was verified, and needs no
//! further verification.
//!
//! Any other load is a reload after corruption was found. It deletes the stored indexes, reads every file in full, and
//! recomputes the digest from all records. This takes time proportional to the size of the state.
//!
//! Files that are not part of the loaded checkpoint are removed only after the load succeeds. If no checkpoint is
//! usable, all files are kept.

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
        step::{CorruptFile, Progress, STEP_BYTES_MAX, StepReport, TaskError},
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

/// Maximum number of times that a checkpoint load rebuilds the replica's key index after an index error. After that,
/// the load is deferred.
const REBUILDS_MAX: u32 = 3;

/// The parameters of a `CheckpointJob::Load`.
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
    /// The index and digest of each checkpoint that has a confirmation marker in the file set.
    confirmed: Vec<(LogIndex, Digest)>,
    /// The checkpoints that have not been tried yet, newest first.
    candidates: VecDeque<Chain>,
    /// The checkpoint currently being tried. Has no files when loading the initial state.
    chain: Chain,
    /// The error messages for checkpoints and files that turned out to be unusable.
    reasons: Vec<String>,
    rebuilds: u32,
    trust: FileTrust,
    /// The sessions and other memory-resident records read so far, in key order.
    resident: Vec<(Bytes, Bytes)>,
    phase: Phase,
}

/// How far a load can trust the checkpoint files without reading them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileTrust {
    /// The checkpoint files are not trusted, and must all be read and verified.
    None,
    /// The checkpoint files were verified before the last restart, and the key indexes saved at that time can be
    /// reused.
    Stored,
    /// The checkpoint files were already verified since this process started.
    Verified,
}

enum Phase {
    Begin,
    /// Picks the next checkpoint to try loading.
    Next,
    /// Clears the replica's part of the key index.
    Reset,
    /// Reads all files to verify them and build their key indexes.
    Verify(MergedReader),
    /// Adds the checkpoint file with this position (oldest first) to the replica's key index, reusing the file's saved
    /// index.
    Attach(usize),
    /// Reads the checkpoint file with this position (oldest first) to rebuild its key index, because the saved index is
    /// missing or too large.
    Reindex(usize, Box<FileReader>),
    /// Reads the sessions and other memory-resident records.
    Resident,
    /// Removes the files that are not part of the loaded checkpoint.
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
            // Fall back to an older checkpoint, which may be intact. `Next` itself fails only when no candidate is
            // left, and that fails the load.
            Err(TaskError::Files(CorruptFile(reason))) if !matches!(self.phase, Phase::Next) => {
                point!(OlderCheckpointTried if !self.candidates.is_empty());
                self.reasons.push(reason);
                self.trust = FileTrust::None;
                self.phase = Phase::Next;
                Ok(Progress::More)
            }
            // A bad stored index may be the cause, so rebuild the tree from the files themselves.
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

    /// Records that the replica has no usable checkpoint, and returns the `LoadFailed` event. All files are kept,
    /// though a Raft snapshot may replace them later.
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
                // If the previous process was killed, the names of the loaded files may not be durable yet. Make them
                // durable before removing the files that they replace.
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

    /// Starts loading a replica. If a received Raft snapshot is waiting to be installed, first switches to that
    /// snapshot's files. Then lists the checkpoints that the load can try.
    fn begin(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let replica = self.request.replica;

        // Offers and the scrub refer to files that this load may remove.
        cx.offers.drop_replica(replica);
        cx.scrubs.remove(&replica);

        // Only a replica's first load in this process trusts the indexes from an earlier run. A later load may have
        // been caused by corruption.
        self.trust = if cx.replicas.contains_key(&replica) { FileTrust::None } else { FileTrust::Stored };
        let had_failed = cx.replicas.remove(&replica).is_some_and(|known| known.has_failed);

        let names = cx.files.list(&directory(replica))?;
        self.set = set_numbers(&names).last().copied().unwrap_or(0);
        let mut content = read_set_content(cx.files.as_mut(), &set_directory(replica, self.set))?;

        if let Some(install) = &self.request.install {
            // The WAL still records an install after it has completed. If the current set has reached the install's
            // index, the staged files aren't needed, unless that set failed to load.
            let newest = content.chains.first().map(|chain| chain.footer.header.index);
            let is_installed = !had_failed && newest.is_some_and(|newest| newest >= install.index);
            if !is_installed && is_staging_verified(cx, replica, install, &names)? {
                // A single rename makes the staged files the newest set, so a crash leaves either the old files or the
                // new ones.
                let next = set_directory(replica, self.set + 1);
                point!(InstallFinishedByLoad);
                cx.files.rename(&staging_directory(replica, install.staging), &next)?;
                cx.files.sync_directory(&directory(replica))?;

                // If this process just verified the staged files and stored their indexes, they need no background
                // verification.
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
            // The Raft log no longer has the entries that follow this checkpoint, and the remaining candidates are even
            // older.
            if header.index < self.request.at_least {
                break;
            }

            // At the index of an install, accept only the state whose digest the WAL recorded.
            let install = self.request.install.as_ref().filter(|install| install.index == header.index);
            if install.is_some_and(|install| install.digest != chain.footer.digest) {
                self.reasons.push("the files of an install have another digest".to_owned());
                continue;
            }

            // If this process just copied the checkpoint from a split's parent, the copy already verified the files and
            // filled the tree.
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

        // As long as the Raft log reaches back to the initial state, no data is lost, whatever happened to the files.
        // That is never the case after a snapshot install.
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
        // Release the old tree's memory before planning the new one.
        cx.store.reset(self.request.replica)?;
        self.resident.clear();

        // If the files aren't trusted, delete the stored indexes too, so that no later startup serves from files that
        // this load finds corrupt.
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
        let mut budget = cx.step_budget();
        let is_end = merge.read_batch(cx.files.as_mut(), &mut budget, &mut Vec::new())?;
        budget.report(step);

        // Store and attach the indexes only after the digest matches, so that the tree never serves a wrong state.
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

        // Two cases require reading the whole chain. If the base's index is missing, most of the data has to be read
        // anyway. And if the newest index doesn't have the state's size, the size can only be computed from all
        // records.
        if (number == 0 && stored.is_none()) || (number + 1 == self.chain.files.len() && size.is_none()) {
            point!(TreeRebuilt);
            self.trust = FileTrust::None;
            self.phase = Phase::Reset;
        } else if let Some(stored) =
            stored.filter(|stored| cx.store.stored_indexes_fit() || !stored.index.exceeds(plan))
        {
            self.attach(cx.store.as_ref(), number, stored)?;
        } else {
            // The index is missing, or was built for a larger memory budget. It can be rebuilt from its own file alone.
            point!(FileReindexed);
            let reader = FileReader::open_to_index(cx.files.as_mut(), &self.directory(), &file.name, Some(plan))?;
            self.chain.files[number].size = size;
            self.phase = Phase::Reindex(number, Box::new(reader));
        }
        Ok(())
    }

    fn reindex(&mut self, cx: &mut WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let &mut Phase::Reindex(number, ref mut reader) = &mut self.phase else { return Ok(()) };
        let mut budget = cx.step_budget();
        reader.skip(cx.files.as_mut(), &mut budget)?;
        budget.report(step);
        let Some(index) = reader.take_index(self.chain.files[number].size) else { return Ok(()) };
        index.store(cx.store.as_ref(), self.request.replica);
        self.attach(cx.store.as_ref(), number, index)
    }

    /// Adds the checkpoint file at position `number` to the replica's key index, and advances the load to the next file
    /// or phase.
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

    /// Reads the next batch of the records that a replica keeps in memory, such as locks and sessions. They are always
    /// read from the checkpoint files. Caching them alongside the saved key indexes would be unsafe, because that
    /// database could silently lose a record.
    fn read_resident(&mut self, cx: &WorkerContext, step: &mut StepReport) -> Result<(), TaskError> {
        let mut budget = cx.step_budget();

        // Locks, the meta shard's records, the commit list and sessions are adjacent in key order, so one range scan
        // covers them. Each step resumes after the last key read.
        let from = self.resident.last().map_or(vec![SPACE_LOCKS], |(last, _)| [&last[..], &[0]].concat());
        let count_max = budget.records_left();
        let span = Span {
            from: &from,
            to: &[SPACE_CHILD_SESSIONS],
            reverse: false,
            count_max,
            bytes_max: STEP_BYTES_MAX,
            shares_buffers: false,
            changed_after: None,
        };
        for (key, value) in cx.store.scan(self.request.replica, &span)? {
            budget.count(&key, Some(&value));
            self.resident.push((key, value));
        }

        budget.report(step);
        if !budget.is_full() {
            self.phase = Phase::Clean;
        }
        Ok(())
    }

    /// Removes all of the replica's files except the loaded checkpoint and staging directories that are in use.
    fn clean(&mut self, cx: &mut WorkerContext) -> Result<(), TaskError> {
        let replica = self.request.replica;
        let root = directory(replica);
        let set = format!("set-{}", self.set);

        // Remove older sets and staging directories from earlier runs. A staging directory from this run may be
        // receiving a snapshot right now.
        for name in cx.files.list(&root)? {
            if name != set && !cx.stagings.has_name(replica, &name) {
                cx.files.remove(&format!("{root}/{name}"))?;
            }
        }

        // Any other file in the set is unfinished, was compacted away, or belongs to an unusable checkpoint.
        // Confirmation markers are kept as long as their checkpoints are.
        cx.store.retain_indexes(replica, &|hash| self.chain.files.iter().any(|file| file.description.hash == hash));
        let mut keep = self.chain.names();
        keep.extend(self.confirmed().map(|(index, digest)| confirmed_name(*index, *digest)));
        for name in cx.files.list(&set_directory(replica, self.set))? {
            if !keep.contains(&name) {
                cx.files.remove(&format!("{root}/{set}/{name}"))?;
            }
        }

        // A corrupt file must not reappear after a power failure, because the next startup would trust its stored
        // index. Also, a load without files has not yet fsynced the removals made by a killed process.
        if self.set > 0 && (!self.reasons.is_empty() || self.chain.files.is_empty()) {
            cx.files.sync_directory(&self.directory())?;
        }
        Ok(())
    }

    /// Returns the index and digest of each confirmed checkpoint in the loaded chain.
    fn confirmed(&self) -> impl Iterator<Item = &(LogIndex, Digest)> {
        let is_in_chain =
            |note: &&(LogIndex, Digest)| self.chain.files.iter().any(|file| (file.index, file.digest) == **note);
        self.confirmed.iter().filter(is_in_chain)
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

/// Returns whether the files of a received Raft snapshot are in their staging directory, and were fsynced and verified.
///
/// It isn't enough that the directory exists. Its name is a hash of the snapshot's file list, so a later, incomplete
/// transfer of the same files would use the same directory.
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
    // For a staging directory from an earlier run, rely on the confirmation marker, which verification writes last.
    let markers = read_confirmed(cx.files.as_mut(), &staging_directory(replica, install.staging))?;
    let is_marked_confirmed = markers.contains(&(install.index, install.digest));
    point!(StagingUnverified if !is_marked_confirmed);
    Ok(is_marked_confirmed)
}
