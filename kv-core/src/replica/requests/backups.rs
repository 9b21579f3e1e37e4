//! Request admission for backups and restores. During a restore, a shard accepts the restore's puts and rejects client
//! requests.

use super::{
    Requests,
    proposals::{CommandWaiter, QueuedCommand},
    refusals::{check_extended, check_leading},
};
use crate::{
    model::{
        backup::BackupRequest,
        command::Command,
        error::{Error, ErrorKind, RETRY_MUCH_LATER_MS},
        level::Level,
        types::Durability,
    },
    replica::{consensus::Consensus, machine::Machine},
    turn::{Context, WriteKind, io::Operation},
};

const RESTORING: &str =
    "a restore is under way; if it was interrupted, run the same `kv restore` again, or `kv restore --cancel`";
pub(super) const RESTORE_OVER: &str =
    "another `kv restore` has ended this restore, or a recovery has; `kv restore --cancel` opens all shards";

/// Rejects a client write if a backup is being restored. A lagging replica may not have applied the start of the
/// restore yet. In that case the write passes this check, and is rejected when it is applied.
#[inline]
pub(crate) fn check_open(machine: &Machine) -> Result<(), Error> {
    if machine.state().is_some_and(|state| state.header().is_closed()) { Err(restoring_error()) } else { Ok(()) }
}

/// Rejects a read while a restore is writing to the shard.
#[inline]
pub(super) fn check_readable(machine: &Machine) -> Result<(), Error> {
    if machine.state().is_some_and(|state| state.header().notes.restore.hides_keys()) {
        Err(restoring_error())
    } else {
        Ok(())
    }
}

/// Rejects a client's read or write if a backup is being restored, and the restore currently blocks that kind of
/// operation.
#[inline]
pub(super) fn check_for_client(operation: &Operation, machine: &Machine) -> Result<(), Error> {
    use Operation::{Changes, Get, GetTtl, Page, Transact, Write};
    match operation {
        Write { .. } | Transact(_) | Operation::AwaitMessages(_) => check_open(machine),
        Operation::Step(step) if step.transaction().is_some() => check_open(machine),
        Get { .. } | GetTtl { .. } | Page { .. } | Changes(_) => check_readable(machine),
        _ => Ok(()),
    }
}

#[cold]
pub(super) fn restoring_error() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, RESTORING).with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS))
}

impl Requests {
    /// Checks that this replica can take part in a backup: it must be the leader, and no restore may be in progress.
    pub(crate) fn check_backup(&self, consensus: &Consensus, machine: &Machine, cx: &Context<'_>) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        check_open(machine).map_err(|_| Error::invalid(RESTORING))
    }

    /// Returns whether a command that makes all replicas take a checkpoint (a mark or a shard split) is waiting to be
    /// proposed or applied.
    pub(crate) fn has_mark(&self) -> bool {
        self.proposals.has_mark() || self.proposals.has_split()
    }

    /// Queues the command for a backup or restore request. The command records a backup's completion, records a
    /// restore's progress, or writes a batch of restored keys.
    #[cold]
    pub(super) fn queue_backup(
        &mut self,
        waiting: CommandWaiter,
        request: BackupRequest,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_>,
    ) -> Result<(), Error> {
        let command = match request {
            BackupRequest::Step(..) => unreachable!("the node takes the steps of a backup"),
            BackupRequest::Note(note) => {
                self.check_capacity(WriteKind::Essential, consensus, machine, cx)?;
                check_extended(machine, Level::BACKUP_NOTES, false, consensus)?;
                Command::Note(Box::new(note))
            }
            BackupRequest::Put(number, puts) => {
                self.check_transaction(&puts, consensus, machine, cx)?;
                Command::Restore(number, Box::new(puts))
            }
        };
        self.proposals.queue(QueuedCommand { waiting, command, durability: Durability::Sync });
        Ok(())
    }
}
