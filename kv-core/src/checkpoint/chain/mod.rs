//! The files that make up a replica's checkpoint: a base and a chain of deltas, each based on the previous file.
//!
//! A replica's directory `r<replica>` contains file sets named `set-<number>`. Only the set with the highest number is
//! valid. A checkpoint received from a peer is assembled in `staging-<hash>` and becomes the next set through a single
//! rename, so a crash leaves either the old files or the new ones, never a mixture.

pub(crate) mod compaction_policy;
pub(crate) mod confirmed;
pub(crate) mod hash_cache;
pub(crate) mod replica_files;

use std::collections::BTreeMap;

use crate::{
    checkpoint::{
        format::{
            FileFooter, FileKind,
            file_reader::{FileTrailer, read_trailer},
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

/// Metadata of one base or delta file in a replica's checkpoint chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChainFile {
    pub(crate) description: FileDescription,
    /// The file's uncompressed size.
    pub(crate) logical_bytes: u64,
    pub(crate) kind: FileKind,
    /// The log index of the state formed by the chain up to and including this file.
    pub(crate) index: LogIndex,
    pub(crate) digest: Digest,
    /// The size of the state at this file's checkpoint. Always known for the newest file of a loaded replica.
    pub(crate) size: Option<StateSize>,
    /// Number of shard splits whose moved records this replica had dropped as of this checkpoint. `dropped_bytes` is
    /// the space that those records took in a base file.
    pub(crate) dropped_children: usize,
    pub(crate) dropped_bytes: u64,
    /// An upper bound on the size of the deletion rows that a compaction up to this checkpoint keeps.
    pub(crate) deletion_bytes: u64,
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
            deletion_bytes: footer.header.deletion_bytes(),
        }
    }
}

/// A base file and its deltas, oldest first, together with the newest file's footer.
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

/// Returns the footer of each replica's newest checkpoint. Replicas without a checkpoint are omitted.
///
/// This only reads the footers, so the rest of a checkpoint may still be corrupt. Don't truncate the Raft log until the
/// checkpoint has been loaded.
///
/// # Errors
/// Fails if a directory can't be read. Files that are unreadable or have a corrupt footer are ignored.
pub fn newest_footers(files: &mut dyn FileDisk) -> Result<BTreeMap<ReplicaId, Footer>, DiskError> {
    newest_checkpoints(files).map(|(footers, _)| footers)
}

/// Like [`newest_footers`], but also returns the number of bytes that the largest replica's files take on disk.
///
/// # Errors
/// Fails in the same cases as [`newest_footers`].
pub fn newest_checkpoints(files: &mut dyn FileDisk) -> Result<(BTreeMap<ReplicaId, Footer>, u64), DiskError> {
    let mut footers = BTreeMap::new();
    let mut largest_bytes: u64 = 0;
    for name in files.list("")? {
        let number = name.strip_prefix('r').and_then(|number| number.parse().ok());
        let Some(replica) = number.map(ReplicaId).filter(|replica| directory(*replica) == name) else { continue };
        let Some(set) = set_numbers(&files.list(&name)?).last().copied() else { continue };
        if let Some(chain) = read_set_content(files, &set_directory(replica, set))?.chains.into_iter().next() {
            // If the process was killed, the file may be visible under a name that isn't durable yet and would be lost
            // on power failure.
            sync_names(files, replica, set)?;
            footers.insert(replica, chain.footer);
            largest_bytes = largest_bytes.max(chain.files.iter().map(|file| file.description.bytes).sum());
        }
    }
    Ok((footers, largest_bytes))
}

/// Fsyncs the directories that hold a file set, so that the names of the set and its files are durable. After the
/// process is killed, the OS may show names that are not on disk yet.
pub(crate) fn sync_names(files: &mut dyn FileDisk, replica: ReplicaId, set: u64) -> Result<(), DiskError> {
    files.sync_directory(&set_directory(replica, set))?;
    files.sync_directory(&directory(replica))?;
    files.sync_directory("")
}

/// The checkpoint files found in a file set's directory.
pub(crate) struct SetContent {
    /// The complete chains (a base and its deltas) in the directory, newest first.
    pub(crate) chains: Vec<Chain>,
    /// The names of all fully written files, including any that are now corrupt.
    pub(crate) names: Vec<String>,
    /// The names of partially written files.
    pub(crate) unfinished: Vec<String>,
    /// One error for each file whose footer is unreadable or doesn't match the file's name.
    pub(crate) corrupt: Vec<CorruptFile>,
}

/// Lists the files in a file set's directory and assembles them into chains. Reads only the footer of each file.
pub(crate) fn read_set_content(files: &mut dyn FileDisk, directory: &str) -> Result<SetContent, DiskError> {
    read_set_content_without(files, directory, &[])
}

/// Like [`read_set_content`], but treats the files named in `excluded` as if they had been removed.
pub(crate) fn read_set_content_without(
    files: &mut dyn FileDisk,
    directory: &str,
    excluded: &[String],
) -> Result<SetContent, DiskError> {
    let mut content = SetContent { chains: Vec::new(), names: Vec::new(), unfinished: Vec::new(), corrupt: Vec::new() };
    let mut trailers = Vec::new();
    for name in files.list(directory)?.into_iter().filter(|name| !excluded.contains(name)) {
        let Some(meant) = parse_file_name(&name) else {
            if name.ends_with(UNFINISHED_SUFFIX) {
                content.unfinished.push(name);
            }
            continue;
        };
        match read_trailer(files, directory, &name) {
            Ok(end) if (end.footer.kind(), end.footer.index()) == meant => trailers.push(end),
            Ok(_) => content.corrupt.push(CorruptFile(format!("{directory}/{name} is not the expected file"))),
            Err(corrupt_file) => content.corrupt.push(corrupt_file),
        }
        content.names.push(name);
    }

    // Sort newest first. If a base and a delta hold the same state, the base comes first, since it doesn't depend on
    // other files.
    trailers.sort_by_key(|end| std::cmp::Reverse((end.footer.index(), end.footer.kind())));
    content.chains = (0..trailers.len()).filter_map(|newest| chain_to(&trailers, newest)).collect();
    Ok(content)
}

fn chain_to(trailers: &[FileTrailer], newest: usize) -> Option<Chain> {
    let mut files = Vec::new();
    let mut next = Some(newest);
    while let Some(end) = next.and_then(|next| trailers.get(next)) {
        let FileFooter { footer, based_on, saved_bytes, .. } = &end.footer;
        files.push(ChainFile::new(end.description.clone(), *saved_bytes, end.footer.kind(), footer));
        let Some((index, digest)) = *based_on else {
            files.reverse();
            return Some(Chain { files, footer: trailers[newest].footer.footer.clone() });
        };
        // A file is always based on one with a lower index, so the loop terminates.
        next = trailers.iter().position(|end| (end.footer.index(), end.footer.footer.digest) == (index, digest));
    }

    // A file is missing, so these deltas don't lead back to a base.
    None
}

/// Returns the path of a replica's checkpoint directory.
pub(crate) fn directory(replica: ReplicaId) -> String {
    format!("r{replica}")
}

/// Returns the path of the directory that holds one of a replica's file sets.
pub(crate) fn set_directory(replica: ReplicaId, set: u64) -> String {
    format!("r{replica}/set-{set}")
}

/// Returns the path of the staging directory in which files received from a peer are collected.
pub(crate) fn staging_directory(replica: ReplicaId, staging: StagingId) -> String {
    format!("r{replica}/{}", staging_name(staging))
}

/// Returns a staging directory's name, relative to the replica's directory.
pub(crate) fn staging_name(staging: StagingId) -> String {
    format!("staging-{:032x}", staging.0)
}

/// Returns the numbers of the `set-<number>` directories among `names`, in ascending order.
pub(crate) fn set_numbers(names: &[String]) -> Vec<u64> {
    let number = |name: &String| name.strip_prefix("set-").and_then(|number| number.parse().ok());
    let mut sets: Vec<u64> = names.iter().filter_map(number).collect();
    sets.sort_unstable();
    sets
}
