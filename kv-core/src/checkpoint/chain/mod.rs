//! The files that make up a replica's checkpoint: a base and a chain of deltas, each based on the file before it.
//!
//! A replica's directory `r<replica>` holds sets of files, `set-<number>`. Only the set with the highest number is
//! valid. A checkpoint from a peer is prepared as `staging-<hash>` and becomes the next set by one rename, so that
//! after a crash there are either the old files or the new ones, never a mixture.

pub(crate) mod compaction_policy;
pub(crate) mod confirmed;
pub(crate) mod hash_cache;
pub(crate) mod replica_files;

use std::collections::BTreeMap;

use crate::{
    checkpoint::{
        format::{
            FileFooter, FileKind,
            file_reader::{FileEnd, read_end},
            file_writer::{UNFINISHED_SUFFIX, parse_file_name},
            stored_index::StateSize,
        },
        job::FileDescription,
        step::CorruptFile,
    },
    model::types::{Digest, LogIndex, ReplicaId},
    state::record::Footer,
    storage::{
        disk::{DiskError, FileDisk},
        log::record::StagingId,
    },
};

/// One file of a chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainFile {
    pub(crate) description: FileDescription,
    /// The size that the file would have without compression.
    pub(crate) logical_bytes: u64,
    pub(crate) kind: FileKind,
    /// The index of the state that the chain up to this file holds.
    pub(crate) index: LogIndex,
    pub(crate) digest: Digest,
    /// The size of that state. It is always known for the newest file of a loaded replica.
    pub(crate) size: Option<StateSize>,
    /// The number of split children that this state has dropped, and the bytes that their records took in a base.
    pub(crate) dropped_children: usize,
    pub(crate) dropped_bytes: u64,
}

impl ChainFile {
    pub(crate) fn new(description: FileDescription, saved_bytes: u64, kind: FileKind, footer: &Footer) -> Self {
        Self {
            logical_bytes: description.bytes + saved_bytes,
            description,
            kind,
            index: footer.header.index,
            digest: footer.digest,
            size: None,
            dropped_children: footer.header.dropped.len(),
            dropped_bytes: StateSize::of_dropped(&footer.header.dropped).live_bytes,
        }
    }
}

/// A base and its deltas, the oldest first, with the footer of the newest.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub(crate) files: Vec<ChainFile>,
    pub(crate) footer: Footer,
}

impl Chain {
    pub(crate) fn names(&self) -> Vec<String> {
        names(&self.files)
    }
}

pub(crate) fn names(files: &[ChainFile]) -> Vec<String> {
    files.iter().map(|file| file.description.name.clone()).collect()
}

/// The newest checkpoint of every replica that has one. This reads only the ends of the files, so no log may be given
/// up before the checkpoint has been loaded.
///
/// # Errors
/// If directories can't be read. A file that can't be read, or whose end is damaged, is ignored.
pub fn newest_footers(files: &mut dyn FileDisk) -> Result<BTreeMap<ReplicaId, Footer>, DiskError> {
    newest_checkpoints(files).map(|(footers, _)| footers)
}

/// The same, with the size of the largest replica's files.
///
/// # Errors
/// Those of [`newest_footers`].
pub fn newest_checkpoints(files: &mut dyn FileDisk) -> Result<(BTreeMap<ReplicaId, Footer>, u64), DiskError> {
    let mut footers = BTreeMap::new();
    let mut largest_bytes: u64 = 0;
    for name in files.list("")? {
        let number = name.strip_prefix('r').and_then(|number| number.parse().ok());
        let Some(replica) = number.map(ReplicaId).filter(|replica| directory(*replica) == name) else { continue };
        let Some(set) = set_numbers(&files.list(&name)?).last().copied() else { continue };
        if let Some(chain) = read_set_content(files, &set_directory(replica, set))?.chains.into_iter().next() {
            // After a kill the file may be visible under a name that a power cut would still take away.
            sync_names(files, replica, set)?;
            footers.insert(replica, chain.footer);
            largest_bytes = largest_bytes.max(chain.files.iter().map(|file| file.description.bytes).sum());
        }
    }
    Ok((footers, largest_bytes))
}

/// Makes the names of a set and of its files durable. After a kill, the system may show names that are not on the disk
/// yet.
pub(crate) fn sync_names(files: &mut dyn FileDisk, replica: ReplicaId, set: u64) -> Result<(), DiskError> {
    files.sync_directory(&set_directory(replica, set))?;
    files.sync_directory(&directory(replica))?;
    files.sync_directory("")
}

/// The content of a set's directory.
pub(crate) struct SetContent {
    /// Complete chains, the newest first.
    pub(crate) chains: Vec<Chain>,
    /// Names of all complete files, including those that are damaged now.
    pub(crate) names: Vec<String>,
    /// Names of unfinished files.
    pub(crate) unfinished: Vec<String>,
    /// The errors of files whose ends can't be read.
    pub(crate) corrupt: Vec<CorruptFile>,
}

/// Lists the content of a set. Reads only the ends of its files.
pub(crate) fn read_set_content(files: &mut dyn FileDisk, directory: &str) -> Result<SetContent, DiskError> {
    let mut content = SetContent { chains: Vec::new(), names: Vec::new(), unfinished: Vec::new(), corrupt: Vec::new() };
    let mut ends = Vec::new();
    for name in files.list(directory)? {
        let Some(meant) = parse_file_name(&name) else {
            if name.ends_with(UNFINISHED_SUFFIX) {
                content.unfinished.push(name);
            }
            continue;
        };
        match read_end(files, directory, &name) {
            Ok(end) if (end.footer.kind(), end.footer.index()) == meant => ends.push(end),
            Ok(_) => content.corrupt.push(CorruptFile(format!("{directory}/{name} holds another file"))),
            Err(damaged) => content.corrupt.push(damaged),
        }
        content.names.push(name);
    }

    // The newest first. If a base and a delta hold the same state, the base comes first, since it needs no other file.
    ends.sort_by_key(|end| std::cmp::Reverse((end.footer.index(), end.footer.kind())));
    content.chains = (0..ends.len()).filter_map(|newest| chain_to(&ends, newest)).collect();
    Ok(content)
}

fn chain_to(ends: &[FileEnd], newest: usize) -> Option<Chain> {
    let mut files = Vec::new();
    let mut next = Some(newest);
    while let Some(end) = next.and_then(|next| ends.get(next)) {
        let FileFooter { footer, based_on, saved_bytes, .. } = &end.footer;
        files.push(ChainFile::new(end.description.clone(), *saved_bytes, end.footer.kind(), footer));
        let Some((index, digest)) = *based_on else {
            files.reverse();
            return Some(Chain { files, footer: ends[newest].footer.footer.clone() });
        };
        // A file is always based on one with a lower index, so the loop ends.
        next = ends.iter().position(|end| (end.footer.index(), end.footer.footer.digest) == (index, digest));
    }

    // A file is missing, so these deltas lead back to no base.
    None
}

/// The directory of a replica.
pub(crate) fn directory(replica: ReplicaId) -> String {
    format!("r{replica}")
}

/// The directory of a set of files.
pub(crate) fn set_directory(replica: ReplicaId, set: u64) -> String {
    format!("r{replica}/set-{set}")
}

/// The directory in which files from a peer are collected.
pub(crate) fn staging_directory(replica: ReplicaId, staging: StagingId) -> String {
    format!("r{replica}/{}", staging_name(staging))
}

/// Its name within the replica's directory.
pub(crate) fn staging_name(staging: StagingId) -> String {
    format!("staging-{:032x}", staging.0)
}

/// The numbers of the sets among these names, ascending.
pub(crate) fn set_numbers(names: &[String]) -> Vec<u64> {
    let number = |name: &String| name.strip_prefix("set-").and_then(|number| number.parse().ok());
    let mut sets: Vec<u64> = names.iter().filter_map(number).collect();
    sets.sort_unstable();
    sets
}
