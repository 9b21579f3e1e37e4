//! Wire conversions for backup steps, their results, and each shard's record of the last backup and restore.

use kv_core::{
    backup::{AppliedState, BackupAnswer, BackupNotes, BackupStep, FileDescription, OfferedFiles, Restore},
    error::Error,
    types::{Digest, LogIndex, LogTime, Revision, ShardId, Term},
};

use super::{arc_from_wire, arc_to_wire, error_from_wire, error_to_wire, id_from_wire, id_to_wire};
use crate::v1::{self, BackupStepKind as Kind, backup_step_result::Result as Wire};

/// Encodes a backup step for the given shard.
pub fn backup_step_to_wire(shard: ShardId, step: BackupStep) -> v1::BackupStep {
    let of = |kind: Kind| v1::BackupStep { shard: shard.0, kind: kind.into(), ..Default::default() };
    match step {
        BackupStep::Prepare => of(Kind::Prepare),
        BackupStep::Hold { micros } => v1::BackupStep { hold_micros: micros, ..of(Kind::Hold) },
        BackupStep::Mark => of(Kind::Mark),
        BackupStep::Prove => of(Kind::Prove),
        BackupStep::Offer(index) => v1::BackupStep { index: index.0, ..of(Kind::Offer) },
        BackupStep::Read { file, offset } => v1::BackupStep { file, offset, ..of(Kind::Read) },
        BackupStep::Renew => of(Kind::Renew),
        BackupStep::Release => of(Kind::Release),
    }
}

/// Decodes a backup step. Fails if this version does not recognize the step's kind.
pub fn backup_step_from_wire(step: &v1::BackupStep) -> Result<BackupStep, Error> {
    Ok(match step.kind() {
        Kind::Unspecified => return Err(Error::invalid("this version does not know that step of a backup")),
        Kind::Prepare => BackupStep::Prepare,
        Kind::Hold => BackupStep::Hold { micros: step.hold_micros },
        Kind::Mark => BackupStep::Mark,
        Kind::Prove => BackupStep::Prove,
        Kind::Offer => BackupStep::Offer(LogIndex(step.index)),
        Kind::Read => BackupStep::Read { file: step.file, offset: step.offset },
        Kind::Renew => BackupStep::Renew,
        Kind::Release => BackupStep::Release,
    })
}

/// Encodes the result of a backup step, which may be an error.
pub fn backup_result_to_wire(result: Result<BackupAnswer, Error>) -> v1::BackupStepResult {
    let file = |FileDescription { name, bytes, hash }| v1::OfferedFile { name, bytes, hash: id_to_wire(hash) };
    let result = match result {
        Ok(BackupAnswer::Done | BackupAnswer::Noted(_)) => return v1::BackupStepResult::default(),
        Ok(BackupAnswer::Applied(state)) => Wire::Applied(v1::AppliedState {
            index: state.index.0,
            term: state.term.0,
            arc: state.arc.map(arc_to_wire),
            revision: state.revision.0,
            time: state.time.0,
        }),
        Ok(BackupAnswer::Offered(OfferedFiles { digest, data_bytes, files })) => {
            let files = files.into_iter().map(file).collect();
            Wire::Offered(v1::OfferedFiles { digest: id_to_wire(digest.0), data_bytes, files })
        }
        Ok(BackupAnswer::Piece(piece)) => Wire::Piece(piece),
        Ok(BackupAnswer::Pending) => Wire::Pending(true),
        Err(error) => Wire::Error(error_to_wire(&error)),
    };
    v1::BackupStepResult { result: Some(result) }
}

/// Decodes the result of a backup step. Returns an error if the step failed or the result is malformed.
pub fn backup_result_from_wire(result: v1::BackupStepResult) -> Result<BackupAnswer, Error> {
    let file = |v1::OfferedFile { name, bytes, hash }| {
        Ok(FileDescription { name, bytes, hash: id_from_wire(&hash, "a hash")? })
    };

    Ok(match result.result {
        None => BackupAnswer::Done,
        Some(Wire::Applied(state)) => BackupAnswer::Applied(AppliedState {
            index: LogIndex(state.index),
            term: Term(state.term),
            arc: state.arc.map(arc_from_wire),
            revision: Revision(state.revision),
            time: LogTime(state.time),
        }),
        Some(Wire::Offered(v1::OfferedFiles { digest, data_bytes, files })) => {
            let files = files.into_iter().map(file).collect::<Result<_, Error>>()?;
            BackupAnswer::Offered(OfferedFiles {
                digest: Digest(id_from_wire(&digest, "a digest")?),
                data_bytes,
                files,
            })
        }
        Some(Wire::Piece(piece)) => BackupAnswer::Piece(piece),
        Some(Wire::Pending(_)) => BackupAnswer::Pending,
        Some(Wire::Error(error)) => return Err(error_from_wire(error)),
    })
}

/// Encodes the identity and progress of a restore.
pub fn restore_to_wire(Restore { number, backup, progress }: Restore) -> v1::RestoreProgress {
    v1::RestoreProgress { number, backup, progress }
}

/// Decodes the identity and progress of a restore. A missing message decodes to the default value, which means no
/// restore.
pub fn restore_from_wire(restore: Option<v1::RestoreProgress>) -> Restore {
    let v1::RestoreProgress { number, backup, progress } = restore.unwrap_or_default();
    Restore { number, backup, progress }
}

/// Encodes a shard's record of the last backup and the last restore.
pub fn notes_to_wire(notes: BackupNotes) -> v1::BackupNotes {
    v1::BackupNotes { backup_seconds: notes.backup_seconds, restore: Some(restore_to_wire(notes.restore)) }
}
