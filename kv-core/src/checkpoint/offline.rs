//! Reads and writes checkpoints of a node that does not run, for [`crate::node::recovery`].

use crate::{
    checkpoint::{
        chain::{
            chains,
            confirmed::{note_confirmed, read_confirmed},
            directory, set_directory, sets, staging_directory, sync_names,
        },
        format::{closing::ClosingFile, file_writer::FileWriter, merged_reader::MergedReader},
        step::{Damaged, Slice, StepReport},
    },
    model::types::ReplicaId,
    state::record::{Footer, StateHeader, digest::RecordSum},
    storage::{
        disk::{DiskError, FileDisk},
        log::record::RecoveredShard,
    },
};

/// The checkpoints of a replica from which its log goes on.
#[derive(Debug)]
pub struct Verified {
    /// The newest of which all files are whole.
    pub whole: Option<Footer>,
    /// The path of the newest file of each damaged checkpoint that a start would prefer to it.
    pub damaged: Vec<String>,
    /// Whether a checkpoint lies above the log's end. Then the disk has lost synced entries.
    pub is_log_truncated: bool,
}

/// Reads a replica's checkpoints, the newest first, until one is whole. Changes nothing. `read` is told after each part
/// how many bytes it had.
///
/// # Errors
/// If directories can't be read. A file whose end can't be read is ignored, with those that build on it.
pub fn verify_checkpoints(
    files: &mut dyn FileDisk,
    recovered: &RecoveredShard,
    read: &mut impl FnMut(usize),
) -> Result<Verified, DiskError> {
    let replica = recovered.replica;
    let newest_set = sets(&files.list(&directory(replica))?).last().copied();
    let mut places: Vec<String> = newest_set.into_iter().map(|set| set_directory(replica, set)).collect();
    // The files of an install may wait to take the place of the others.
    if let Some(install) = &recovered.install {
        let staging = staging_directory(replica, install.staging);
        if read_confirmed(files, &staging)?.contains(&(install.index, install.digest)) {
            places.push(staging);
        }
    }

    let mut found = Vec::new();
    for place in places {
        let content = chains(files, &place)?;
        found.extend(content.chains.into_iter().map(|chain| (chain, place.clone())));
    }

    // A checkpoint below the log's boundary is of no use, since the entries that follow it are gone.
    found.retain(|(chain, _)| chain.footer.header.index >= recovered.boundary.index);
    found.sort_by_key(|(chain, _)| std::cmp::Reverse(chain.footer.header.index));
    let last = recovered.entries.last().map_or(recovered.boundary.index, |entry| entry.index);
    let is_log_truncated = found.iter().any(|(chain, _)| chain.footer.header.index > last);

    let mut damaged = Vec::new();
    for (chain, place) in found {
        let names = chain.names();
        if is_whole(files, &place, &names, &chain.footer, read) {
            return Ok(Verified { whole: Some(chain.footer), damaged, is_log_truncated });
        }
        damaged.extend(names.last().map(|name| format!("{place}/{name}")));
    }
    Ok(Verified { whole: None, damaged, is_log_truncated })
}

/// Removes the [damaged](Verified::damaged) checkpoints of a replica. A start would trust their stored indexes, and
/// might compact the log that can replace them before anything reads the damaged part.
///
/// # Errors
/// If the disk fails.
pub fn remove_damaged(files: &mut dyn FileDisk, replica: ReplicaId, paths: &[String]) -> Result<(), DiskError> {
    paths.iter().try_for_each(|path| files.remove(path))?;
    // Also without paths: a recovery that was killed may have removed files and not synced that.
    match sets(&files.list(&directory(replica))?).last() {
        Some(set) => files.sync_directory(&set_directory(replica, *set)),
        None => Ok(()),
    }
}

/// Whether a checkpoint is noted as confirmed.
///
/// # Errors
/// If directories can't be read.
pub fn is_confirmed(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<bool, DiskError> {
    let Some(&set) = sets(&files.list(&directory(replica))?).last() else { return Ok(false) };
    Ok(read_confirmed(files, &set_directory(replica, set))?.contains(&(footer.header.index, footer.digest)))
}

/// Notes a checkpoint as confirmed, because a new log begins behind it. Otherwise no other replica could get it.
///
/// # Errors
/// If the disk fails or is full.
pub fn confirm(files: &mut dyn FileDisk, replica: ReplicaId, footer: &Footer) -> Result<(), DiskError> {
    let Some(&set) = sets(&files.list(&directory(replica))?).last() else { return Ok(()) };
    sync_names(files, replica, set)?;
    note_confirmed(files, &set_directory(replica, set), (footer.header.index, footer.digest), |_| true)
}

/// Whether all files can be read and add up to the digest.
fn is_whole(
    files: &mut dyn FileDisk,
    place: &str,
    names: &[String],
    footer: &Footer,
    read: &mut impl FnMut(usize),
) -> bool {
    let mut prove = || -> Result<bool, Damaged> {
        let mut merge = MergedReader::open(files, place, names)?;
        loop {
            let mut slice = Slice::default();
            let is_end = merge.slice(files, &mut slice, &mut Vec::new())?;
            read(slice.bytes);
            if is_end {
                return Ok(merge.digest(&footer.header) == footer.digest);
            }
        }
    };
    prove() == Ok(true)
}

/// Writes the first checkpoint of a replica that begins without any record. Nothing else of it may be there.
///
/// # Errors
/// If the disk fails or is full.
pub fn begin_anew(files: &mut dyn FileDisk, replica: ReplicaId, header: StateHeader) -> Result<(), DiskError> {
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
    note_confirmed(files, &place, confirmed, |_| false)
}
