//! Reads and writes checkpoints of a node that does not run, for [`crate::node::recovery`].

use crate::{
    checkpoint::{
        chain::{
            SetContent,
            confirmed::{confirmed_name, read_confirmed, record_confirmed},
            directory, read_set_content, set_directory, set_numbers, staging_directory, sync_names,
        },
        format::{
            FileKind,
            closing::ClosingFile,
            file_reader::read_end,
            file_writer::{FileWriter, file_name, parse_file_name},
            merged_reader::MergedReader,
        },
        step::{CorruptFile, Slice, StepReport},
    },
    model::types::{LogIndex, ReplicaId},
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{
        disk::{DiskError, FileDisk},
        log::record::RecoveredShard,
    },
};

/// The checkpoints of a replica from which its log goes on.
#[derive(Debug)]
pub struct CheckpointVerification {
    /// The newest of which all files are whole.
    pub newest_intact: Option<Footer>,
    /// The path of the newest file of each damaged checkpoint that a start would prefer to it.
    pub corrupt: Vec<String>,
    /// Whether a checkpoint lies above the log's end. Then the disk has lost synced entries.
    pub is_log_truncated: bool,
    /// One sentence for each file that is damaged, missing or of no use. Files that a merge has replaced don't count.
    pub skipped: Vec<String>,
}

/// Reads a replica's checkpoints, the newest first, until one is whole. Changes nothing. `read` is told after each part
/// how many bytes it had.
///
/// # Errors
/// If directories can't be read.
pub fn verify_checkpoints(
    files: &mut dyn FileDisk,
    recovered: &RecoveredShard,
    read: &mut impl FnMut(usize),
) -> Result<CheckpointVerification, DiskError> {
    let replica = recovered.replica;
    let newest_set = set_numbers(&files.list(&directory(replica))?).last().copied();
    let mut places: Vec<String> = newest_set.into_iter().map(|set| set_directory(replica, set)).collect();
    // The files of an install may wait to take the place of the others.
    if let Some(install) = &recovered.install {
        let staging = staging_directory(replica, install.staging);
        if read_confirmed(files, &staging)?.contains(&(install.index, install.digest)) {
            places.push(staging);
        }
    }

    let mut found = Vec::new();
    let mut contents = Vec::new();
    for place in &places {
        let content = read_set_content(files, place)?;
        found.extend(content.chains.iter().map(|chain| (chain.clone(), place)));
        contents.push((place, content));
    }

    // A checkpoint below the log's boundary is of no use, since the entries that follow it are gone.
    found.retain(|(chain, _)| chain.footer.header.index >= recovered.boundary.index);
    found.sort_by_key(|(chain, _)| std::cmp::Reverse(chain.footer.header.index));
    let last = recovered.entries.last().map_or(recovered.boundary.index, |entry| entry.index);
    let is_log_truncated = found.iter().any(|(chain, _)| chain.footer.header.index > last);

    let mut newest_intact = None;
    let mut corrupt = Vec::new();
    let mut skipped = Vec::new();
    for (chain, place) in found {
        let names = chain.names();
        let Err(CorruptFile(reason)) = verify_files(files, place, &names, read) else {
            newest_intact = Some(chain.footer);
            break;
        };
        let Some(newest) = names.last() else { continue };
        skipped.push(format!("{place}/{newest} can't be used: {reason}"));
        corrupt.push(format!("{place}/{newest}"));
    }

    let reached = newest_intact.as_ref().map(|footer| footer.header.index);
    for (place, content) in contents {
        skipped.extend(describe_gaps(files, place, &content, reached)?);
        skipped
            .extend(content.corrupt.into_iter().map(|CorruptFile(reason)| format!("{reason} (the file is damaged)")));
    }
    Ok(CheckpointVerification { newest_intact, corrupt, is_log_truncated, skipped })
}

/// Describes the checkpoints above `reached` that lack a file.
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
        let Some((needed, _)) = read_end(files, place, name).ok().and_then(|end| end.footer.based_on) else { continue };
        gaps.push(match present.iter().find(|(index, _)| *index == needed) {
            Some((_, before)) => format!("{place}/{name} builds on {before}, and that chain is broken"),
            None => format!("{place}/{name} builds on delta-{needed} or base-{needed}, which is missing"),
        });
    }

    // No file builds on the newest ones, so only their notes show that they existed.
    let newest = present.last().map(|(index, _)| *index).max(reached);
    for (index, _) in read_confirmed(files, place)?.into_iter().filter(|(index, _)| Some(*index) > newest) {
        gaps.push(format!("{place}/delta-{index} or base-{index} is missing"));
    }
    Ok(gaps)
}

/// The replicas that have a set of checkpoint files.
///
/// # Errors
/// If directories can't be read.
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

/// The names that a checkpoint's newest file and its note can have. None of them is written before the checkpoint is made.
#[must_use]
pub fn names_of(footer: &Footer) -> [String; 3] {
    let index = footer.header.index;
    [file_name(FileKind::Base, index), file_name(FileKind::Delta, index), confirmed_name(index, footer.digest)]
}

/// Removes the [damaged](CheckpointVerification::damaged) checkpoints of a replica. A start would trust their stored indexes, and
/// might compact the log that can replace them before anything reads the damaged part.
///
/// # Errors
/// If the disk fails.
pub fn remove_corrupt(files: &mut dyn FileDisk, replica: ReplicaId, paths: &[String]) -> Result<(), DiskError> {
    paths.iter().try_for_each(|path| files.remove(path))?;
    // Also without paths: a recovery that was killed may have removed files and not synced that.
    match set_numbers(&files.list(&directory(replica))?).last() {
        Some(set) => files.sync_directory(&set_directory(replica, *set)),
        None => Ok(()),
    }
}

/// Whether a checkpoint is noted as confirmed.
///
/// # Errors
/// If directories can't be read.
pub fn is_confirmed(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<bool, DiskError> {
    let Some(&set) = set_numbers(&files.list(&directory(replica))?).last() else { return Ok(false) };
    Ok(read_confirmed(files, &set_directory(replica, set))?.contains(&(footer.header.index, footer.digest)))
}

/// Notes a checkpoint as confirmed, because a new log begins behind it. Otherwise no other replica could get it.
///
/// # Errors
/// If the disk fails or is full.
pub fn confirm(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<(), DiskError> {
    let Some(&set) = set_numbers(&files.list(&directory(replica))?).last() else { return Ok(()) };
    sync_names(files, replica, set)?;
    // The time of an existing note tells how old the checkpoint is.
    if is_confirmed(files, replica, footer)? {
        return Ok(());
    }
    record_confirmed(files, &set_directory(replica, set), (footer.header.index, footer.digest), |_| true)
}

/// Checks that all files can be read and add up to the digest.
fn verify_files(
    files: &mut dyn FileDisk,
    place: &str,
    names: &[String],
    read: &mut impl FnMut(usize),
) -> Result<(), CorruptFile> {
    let mut reader = MergedReader::open(files, place, names)?;
    loop {
        let mut slice = Slice::default();
        let is_end = reader.slice(files, &mut slice, &mut Vec::new())?;
        read(slice.bytes);
        if is_end {
            return reader.verify();
        }
    }
}

/// Writes the first checkpoint of a replica that begins without any record. Nothing else of it may be there.
///
/// # Errors
/// If the disk fails or is full.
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
    let confirmed = (footer.header.index, footer.digest);
    let mut writer = Box::new(FileWriter::new(place.clone(), &footer.header, None, 0));
    let description = writer.finish(files, footer)?;
    let mut closing = ClosingFile::new(writer, description);
    while closing.step(files, &mut StepReport::default())?.is_none() {}
    record_confirmed(files, &place, confirmed, |_| false)
}
