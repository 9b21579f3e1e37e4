//! Merges files of a checkpoint: a base and its deltas into a new base, or many unconfirmed deltas into one.
//!
//! The files up to the newest confirmed checkpoint are merged into a base. This is still the newest confirmed
//! checkpoint, and can be given to peers.
//!
//! Invariant: deltas above a confirmed checkpoint are never merged into a base. Otherwise the replica would have
//! nothing to give to a peer that lags, and if another replica were lost, no checkpoint could ever be confirmed again.
//! If there are too many of these deltas, they are merged into one delta on top of the confirmed checkpoint. The new
//! delta has the name of the newest one and replaces it by a rename.
//!
//! For a new base, the digest is computed from all records and compared with the one that was updated from delta to
//! delta. If they differ, a file is wrong, or the tree from which old records were read, and nothing is replaced.
//! Deltas alone have no digest of their own: each is verified by its hash, and their sum by the next load or the next
//! base. Checkpoints that are written during a merge need not wait, because the merged file holds the same state as the
//! newest of its sources.

use std::ops::Range;

use bytes::Bytes;

use crate::{
    checkpoint::{
        chain::{ChainFile, known::ReplicaFiles, names},
        format::{Kind, closing::ClosingFile, file_writer::FileWriter, merged_reader::MergedReader},
        step::{Damaged, Failure, Progress, StepReport},
        tasks::context::WorkerContext,
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::disk::{DiskError, FileDisk, StateStore},
};

/// Deltas are merged once they have more bytes than this and more bytes than the base. Only confirmed files are merged
/// into a base, so that the newest confirmed checkpoint can be given to peers.
pub const MERGE_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// Deltas are merged once the merge frees more bytes than this and more than half of the base. Deleted records stay on
/// the disk until then.
pub(crate) const MERGE_FREED_BYTES_MIN: u64 = 1024 * 1024;
/// Deltas are merged once there are this many.
pub const MERGE_FILES: usize = 32;
/// With this many files, a replica writes no further checkpoint until some of them are merged, because more could not
/// be offered to a peer.
pub const FILES_MAX: usize = 60;

/// The numbers of files at which merges are due: [`MERGE_FILES`] and [`FILES_MAX`], or fewer in simulations.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MergeBounds {
    pub(crate) deltas: usize,
    pub(crate) files_max: usize,
}

impl MergeBounds {
    /// Bounds with this number of deltas, and a number of files in the same proportion.
    pub(crate) fn of(deltas: usize) -> Self {
        let deltas = deltas.clamp(2, MERGE_FILES);
        Self { deltas, files_max: (deltas * FILES_MAX).div_ceil(MERGE_FILES) }
    }
}

/// The files of a replica to merge now, as a range of [`ReplicaFiles::files`]: those of its newest confirmed checkpoint
/// if they have grown enough, otherwise those above it if there are too many. If no checkpoint is confirmed, all files
/// may become a base.
pub(crate) fn due(known: &ReplicaFiles, bounds: MergeBounds) -> Option<Range<usize>> {
    let confirmed = known.confirmed_files();
    if have_grown(confirmed, bounds) {
        return Some(0..confirmed.len());
    }
    (known.files.len() >= bounds.files_max).then_some(confirmed.len()..known.files.len())
}

fn have_grown(files: &[ChainFile], bounds: MergeBounds) -> bool {
    let Some((base, deltas)) = files.split_first() else { return false };
    let bytes: u64 = deltas.iter().map(|file| file.description.bytes).sum();
    let freed_bytes: u64 = deltas.iter().map(|file| file.freed_bytes).sum();
    deltas.len() >= bounds.deltas
        || bytes > base.description.bytes.max(MERGE_BYTES_MIN)
        || freed_bytes > (base.description.bytes / 2).max(MERGE_FREED_BYTES_MIN)
}

pub(crate) struct MergeTask {
    replica: ReplicaId,
    directory: String,
    merged: Vec<ChainFile>,
    /// The state that the first of them is based on, if they are deltas.
    based_on: Option<(LogIndex, Digest)>,
    /// Whether none of them is confirmed.
    is_unconfirmed: bool,
    /// The footer of the newest, known once they are open.
    footer: Footer,
    phase: Phase,
}

enum Phase {
    Open,
    Records(MergedReader, Box<FileWriter>),
    Close(ClosingFile),
    Remove,
}

impl MergeTask {
    /// Merges this range of a replica's files.
    pub(crate) fn new(replica: ReplicaId, known: &ReplicaFiles, places: Range<usize>) -> Self {
        let based_on = known.files[..places.start].last().map(|file| (file.index, file.digest));
        let is_unconfirmed = places.start >= known.confirmed_files().len();
        debug_assert!(
            is_unconfirmed || places == (0..known.confirmed_files().len()),
            "a merge never takes confirmed and unconfirmed files together"
        );
        let (directory, merged) = (known.directory(replica), known.files[places].to_vec());
        Self { replica, directory, merged, based_on, is_unconfirmed, footer: Footer::default(), phase: Phase::Open }
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Whether the merge would remove the file of a checkpoint that has just been confirmed, or change it while a peer
    /// reads it.
    pub(crate) fn conflicts_with(&self, confirmed: LogIndex) -> bool {
        self.is_unconfirmed && self.merged.iter().any(|file| file.index == confirmed)
    }

    /// Whether the merge can still be abandoned without effect on the existing files.
    pub(crate) fn may_be_abandoned(&self) -> bool {
        matches!(self.phase, Phase::Open | Phase::Records(..))
    }

    pub(crate) fn step<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<Progress, Failure> {
        match &mut self.phase {
            Phase::Open => {
                let merge = MergedReader::open(&mut cx.files, &self.directory, &names(&self.merged))?;
                let newest = merge.readers().last().ok_or_else(|| Damaged("there is nothing to merge".to_owned()))?;
                self.footer = newest.end().footer.footer.clone();
                let writer = FileWriter::new(self.directory.clone(), self.footer.header.index, self.based_on);
                self.phase = Phase::Records(merge, Box::new(writer));
            }
            Phase::Records(..) => self.records(cx, step)?,
            Phase::Close(closing) => {
                if let Some(description) = closing.step(&mut cx.files, step)? {
                    let kind = if self.based_on.is_some() { Kind::Delta } else { Kind::Base };
                    let freed_bytes = match kind {
                        Kind::Base => 0,
                        Kind::Delta => self.merged.iter().map(|file| file.freed_bytes).sum(),
                    };
                    let file = ChainFile { freed_bytes, ..ChainFile::new(description, kind, &self.footer) };
                    let known = cx
                        .replicas
                        .get_mut(&self.replica)
                        .expect("the merge of a replica that is loaded again is abandoned");
                    point!(BaseMerged if kind == Kind::Base);
                    point!(DeltasMerged if kind == Kind::Delta);
                    let first = known.files.iter().position(|file| file.index == self.merged[0].index);
                    let first = first.expect("only a merge takes files away, and a replica has one at a time");
                    debug_assert_eq!(
                        Some(file.index),
                        self.merged.last().map(|newest| newest.index),
                        "a merged file holds the state of its newest source"
                    );
                    known.files.splice(first..first + self.merged.len(), [file]);
                    known.assert_chain();
                    closing.attach(&cx.store, self.replica)?;
                    self.phase = Phase::Remove;
                }
            }
            Phase::Remove => {
                let mut old = names(&self.merged);
                if self.based_on.is_some() {
                    // The new file has replaced the newest one under its name.
                    old.pop();
                }
                let old = old.into_iter().map(|name| format!("{}/{name}", self.directory));
                cx.offers.remove_unless_offered(&mut cx.files, old)?;
                return Ok(Progress::Done);
            }
        }
        Ok(Progress::More)
    }

    fn records<F: FileDisk, S: StateStore>(
        &mut self,
        cx: &mut WorkerContext<F, S>,
        step: &mut StepReport,
    ) -> Result<(), Failure> {
        let Phase::Records(merge, writer) = &mut self.phase else { return Ok(()) };
        let mut slice = cx.slice();
        let mut records: Vec<(Bytes, Option<Bytes>)> = Vec::new();
        let is_end = merge.slice_with_tombstones(&mut cx.files, &mut slice, &mut records)?;
        for (key, value) in &records {
            // A base needs no tombstones, since there are no older records for them to hide.
            if value.is_some() || self.based_on.is_some() {
                writer.push(key, value.as_deref());
            }
        }
        writer.flush(&mut cx.files)?;
        slice.report(step);
        if !is_end {
            return Ok(());
        }
        if self.based_on.is_none() && merge.digest(&self.footer.header) != self.footer.digest {
            let what = format!("the files in {} do not add up to their digest", self.directory);
            return Err(Damaged(what).into());
        }
        let description = writer.finish(&mut cx.files, self.footer.clone())?;
        if let Phase::Records(_, writer) = std::mem::replace(&mut self.phase, Phase::Remove) {
            self.phase = Phase::Close(ClosingFile::for_tree(writer, description, &cx.store));
        }
        Ok(())
    }

    /// Removes the unfinished file. A file that is complete already stays.
    pub(crate) fn abandon<F: FileDisk>(&self, files: &mut F) -> Result<(), DiskError> {
        match &self.phase {
            Phase::Records(_, writer) => files.remove(&writer.unfinished_path()),
            Phase::Close(closing) => files.remove(&closing.writer.unfinished_path()),
            Phase::Open | Phase::Remove => Ok(()),
        }
    }
}
