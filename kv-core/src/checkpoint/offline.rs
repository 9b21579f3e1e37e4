//! Reads and writes the checkpoints of a stopped node, for [`crate::node::recovery`].

use crate::{
    checkpoint::{
        chain::{
            Chain, SetContent,
            confirmed::{confirmed_name, read_confirmed, record_confirmed},
            directory, read_set_content, read_set_content_without, set_directory, set_numbers, staging_directory,
            sync_names,
        },
        format::{
            FileKind,
            closing::ClosingFile,
            file_reader::read_trailer,
            file_writer::{FileWriter, file_name, parse_file_name},
            merged_reader::MergedReader,
        },
        step::{CorruptFile, StepBudget, StepReport},
    },
    model::types::{LogIndex, ReplicaId},
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{
        disk::{DiskError, FileDisk},
        log::record::RecoveredShard,
    },
};

/// The result of verifying, offline, the checkpoints from which a replica's Raft log can be replayed.
#[derive(Debug)]
pub struct CheckpointVerification {
    /// The footer of the newest checkpoint whose files are all intact, if any.
    pub newest_intact: Option<Footer>,
    /// The corrupt checkpoints that the node would try on startup before the newest intact one. Each is identified by
    /// the path of its newest file. This includes a corrupt base whose compaction inputs still exist, because the node
    /// would prefer the base to those inputs.
    pub corrupt: Vec<String>,
    /// Whether a checkpoint lies beyond the end of the Raft log, which means that the disk lost fsynced entries.
    pub is_log_truncated: bool,
    /// One message for each file that is corrupt, missing or unusable. Files that a compaction replaced are not
    /// reported.
    pub skipped: Vec<String>,
}

/// Reads a replica's checkpoints, newest first, until it finds an intact one. Doesn't modify anything. Reports progress
/// by calling `read` with the byte count of each batch.
///
/// # Errors
/// Fails if a directory can't be read.
pub fn verify_checkpoints(
    files: &mut dyn FileDisk,
    recovered: &RecoveredShard,
    read: &mut impl FnMut(usize),
) -> Result<CheckpointVerification, DiskError> {
    let replica = recovered.replica;
    let newest_set = set_numbers(&files.list(&directory(replica))?).last().copied();
    let mut places: Vec<String> = newest_set.into_iter().map(|set| set_directory(replica, set)).collect();
    // The files of a snapshot install may still be in staging, waiting to replace the current set.
    if let Some(install) = &recovered.install {
        let staging = staging_directory(replica, install.staging);
        if read_confirmed(files, &staging)?.contains(&(install.index, install.digest)) {
            places.push(staging);
        }
    }

    let mut found = Vec::new();
    let mut contents = Vec::new();
    let mut failed = Vec::new();
    for place in &places {
        // Assemble the chains as the node will once the corrupt bases are removed, so that newer deltas build on the
        // inputs of those bases.
        let mut content = read_set_content(files, place)?;
        let mut excluded = Vec::new();
        for base in bases_with_inputs(&content) {
            if let Err(error) = verify_files(files, place, std::slice::from_ref(&base), read) {
                failed.push((format!("{place}/{base}"), error));
                excluded.push(base);
                content = read_set_content_without(files, place, &excluded)?;
            }
        }
        found.extend(content.chains.iter().map(|chain| (chain.clone(), place)));
        contents.push((place, content));
    }

    // A checkpoint below the Raft log's truncation point is unusable, since the entries that follow it are gone.
    found.retain(|(chain, _)| chain.footer.header.index >= recovered.boundary.index);
    found.sort_by_key(|(chain, _)| std::cmp::Reverse(chain.footer.header.index));
    let last = recovered.entries.last().map_or(recovered.boundary.index, |entry| entry.index);
    let is_log_truncated = found.iter().any(|(chain, _)| chain.footer.header.index > last);

    let mut newest_intact = None;
    for (chain, place) in found {
        let names = chain.names();
        let Err(error) = verify_files(files, place, &names, read) else {
            newest_intact = Some(chain.footer);
            break;
        };
        let Some(newest) = names.last() else { continue };
        failed.push((format!("{place}/{newest}"), error));
    }
    let mut skipped: Vec<_> =
        failed.iter().map(|(path, CorruptFile(reason))| format!("{path} can't be used: {reason}")).collect();
    let corrupt = failed.into_iter().map(|(path, _)| path).collect();

    let reached = newest_intact.as_ref().map(|footer| footer.header.index);
    for (place, content) in contents {
        skipped.extend(describe_gaps(files, place, &content, reached)?);
        skipped
            .extend(content.corrupt.into_iter().map(|CorruptFile(reason)| format!("{reason} (the file is damaged)")));
    }
    Ok(CheckpointVerification { newest_intact, corrupt, is_log_truncated, skipped })
}

/// Returns the names of the bases whose state is also held by a complete chain of older files, which are the inputs of
/// the major compaction that wrote the base. A compacted delta has no such chain, since it overwrites its newest input.
fn bases_with_inputs(content: &SetContent) -> Vec<String> {
    let (bases, longer): (Vec<_>, Vec<_>) = content.chains.iter().partition(|chain| chain.files.len() == 1);
    let state = |footer: &Footer| (footer.header.index, footer.digest);
    let has_inputs = |base: &Footer| longer.iter().any(|chain| state(&chain.footer) == state(base));
    bases.into_iter().filter(|base| has_inputs(&base.footer)).flat_map(Chain::names).collect()
}

/// Returns an error message for each checkpoint that is unusable because one of its files is missing. Checkpoints up to
/// log index `reached` are ignored.
fn describe_gaps(
    files: &mut dyn FileDisk,
    place: &str,
    content: &SetContent,
    reached: Option<LogIndex>,
) -> Result<Vec<String>, DiskError> {
    let mut present: Vec<_> = content.names.iter().filter_map(|name| Some((parse_file_name(name)?.1, name))).collect();
    present.sort_unstable();
    let complete: Vec<_> = content.chains.iter().filter_map(|chain| chain.names().pop()).collect();

    let mut gaps = Vec::new();
    for (_, name) in present.iter().filter(|(index, name)| Some(*index) > reached && !complete.contains(name)) {
        let Some((needed, _)) = read_trailer(files, place, name).ok().and_then(|end| end.footer.based_on) else {
            continue;
        };
        gaps.push(match present.iter().find(|(index, _)| *index == needed) {
            Some((_, before)) => format!("{place}/{name} builds on {before}, and that chain is broken"),
            None => format!("{place}/{name} builds on delta-{needed} or base-{needed}, which is missing"),
        });
    }

    // No other file refers to the newest files, so only their confirmation markers show that they existed.
    let newest = present.last().map(|(index, _)| *index).max(reached);
    for (index, _) in read_confirmed(files, place)?.into_iter().filter(|(index, _)| Some(*index) > newest) {
        gaps.push(format!("{place}/delta-{index} or base-{index} is missing"));
    }
    Ok(gaps)
}

/// Returns the replicas that have a set of checkpoint files on disk.
///
/// # Errors
/// Fails if a directory can't be read.
pub fn stored_replicas(files: &mut dyn FileDisk) -> Result<Vec<ReplicaId>, DiskError> {
    let mut replicas = Vec::new();
    for name in files.list("")? {
        let Some(replica) = name.strip_prefix('r').and_then(|number| number.parse().ok()).map(ReplicaId) else {
            continue;
        };
        if !set_numbers(&files.list(&directory(replica))?).is_empty() {
            replicas.push(replica);
        }
    }
    Ok(replicas)
}

/// Returns the names of the files that may have been written for a checkpoint: a base file, a delta file, and the
/// marker file that records its confirmation by a quorum. None of these files can be older than the checkpoint, so
/// their timestamps indicate when it was taken.
#[must_use]
pub fn names_of(footer: &Footer) -> [String; 3] {
    let index = footer.header.index;
    [file_name(FileKind::Base, index), file_name(FileKind::Delta, index), confirmed_name(index, footer.digest)]
}

/// Removes a replica's [corrupt](CheckpointVerification::corrupt) checkpoints. If they were kept, the node would load
/// them on startup from their saved key indexes, without reading the files. It might then truncate the Raft log entries
/// needed to rebuild the state before it noticed the corruption.
///
/// # Errors
/// Fails on a disk error.
pub fn remove_corrupt(files: &mut dyn FileDisk, replica: ReplicaId, paths: &[String]) -> Result<(), DiskError> {
    paths.iter().try_for_each(|path| files.remove(path))?;
    // Fsync even if `paths` is empty: an earlier recovery may have been killed after removing files but before the
    // fsync.
    match set_numbers(&files.list(&directory(replica))?).last() {
        Some(set) => files.sync_directory(&set_directory(replica, *set)),
        None => Ok(()),
    }
}

/// Returns whether a checkpoint has a confirmation marker on disk.
///
/// # Errors
/// Fails if a directory can't be read.
pub fn is_confirmed(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<bool, DiskError> {
    let Some(&set) = set_numbers(&files.list(&directory(replica))?).last() else { return Ok(false) };
    Ok(read_confirmed(files, &set_directory(replica, set))?.contains(&(footer.header.index, footer.digest)))
}

/// Durably marks a checkpoint as confirmed, which allows it to be sent to other replicas. A cluster recovery uses this
/// when it starts the replica's new Raft log right after that checkpoint.
///
/// # Errors
/// Fails on a disk error, or if the disk is full.
pub fn confirm(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<(), DiskError> {
    let Some(&set) = set_numbers(&files.list(&directory(replica))?).last() else { return Ok(()) };
    sync_names(files, replica, set)?;
    // Don't rewrite an existing marker, because its timestamp shows how old the checkpoint is.
    if is_confirmed(files, replica, footer)? {
        return Ok(());
    }
    record_confirmed(files, &set_directory(replica, set), footer.header.index, footer.digest, |_| true)
}

/// Checks that all files of a chain are readable and together match the checkpoint's digest.
fn verify_files(
    files: &mut dyn FileDisk,
    place: &str,
    names: &[String],
    read: &mut impl FnMut(usize),
) -> Result<(), CorruptFile> {
    let mut reader = MergedReader::open(files, place, names)?;
    loop {
        let mut budget = StepBudget::default();
        let is_end = reader.read_batch(files, &mut budget, &mut Vec::new())?;
        read(budget.bytes);
        if is_end {
            return reader.verify();
        }
    }
}

/// Writes the first checkpoint of a replica that starts with no records. The replica must have no other data on disk.
///
/// # Errors
/// Fails on a disk error, or if the disk is full.
pub fn write_empty_checkpoint(
    files: &mut dyn FileDisk,
    replica: ReplicaId,
    header: StateHeader,
) -> Result<(), DiskError> {
    let place = set_directory(replica, 1);
    files.remove(&directory(replica))?;
    files.create_directory(&place)?;
    sync_names(files, replica, 1)?;
    let footer = Footer { digest: RecordSum::default().digest(&header), header };
    let (index, digest) = (footer.header.index, footer.digest);
    let mut writer = Box::new(FileWriter::new(place.clone(), &footer.header, None, 0));
    let description = writer.finish(files, footer)?;
    let mut closing = ClosingFile::new(writer, description);
    while closing.step(files, &mut StepReport::default())?.is_none() {}
    record_confirmed(files, &place, index, digest, |_| false)
}
