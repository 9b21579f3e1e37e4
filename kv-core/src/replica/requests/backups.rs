//! Admission for backups and restores. While a restore runs, a shard takes its puts, and nothing from clients.

use super::{
    Requests,
    admission::check_extended,
    proposals::{Queued, Waiting},
    refusals::check_leading,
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
    storage::disk::StateStore,
    turn::{Context, WriteKind},
};

const RESTORING: &str = "a restore is under way; if it was interrupted, run the same `kv restore` again";

/// Refuses a client while a restore runs.
#[inline]
pub(crate) fn check_open(machine: &Machine) -> Result<(), Error> {
    if machine.state().is_some_and(|state| state.header().notes.restore.is_running()) { Err(closed()) } else { Ok(()) }
}

#[cold]
fn closed() -> Error {
    Error::not_applied(ErrorKind::NoQuorum, RESTORING).with(|detail| detail.retry_after_ms = Some(RETRY_MUCH_LATER_MS))
}

impl Requests {
    /// Checks that this replica may take part in a cut.
    pub(crate) fn check_backup<S: StateStore>(
        &self,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_, S>,
    ) -> Result<(), Error> {
        check_leading(consensus, machine, cx)?;
        check_open(machine).map_err(|_| Error::invalid(RESTORING))
    }

    /// Whether commands wait to be proposed.
    pub(crate) fn has_queued(&self) -> bool {
        self.proposals.has_queued()
    }

    /// Whether a mark or a split waits to be proposed or applied.
    pub(crate) fn has_mark(&self) -> bool {
        self.proposals.has_mark() || self.proposals.has_split()
    }

    /// Queues a note, or the puts of a restore.
    #[cold]
    pub(super) fn queue_backup<S: StateStore>(
        &mut self,
        waiting: Waiting,
        request: BackupRequest,
        consensus: &Consensus,
        machine: &Machine,
        cx: &Context<'_, S>,
    ) -> Result<(), Error> {
        let command = match request {
            BackupRequest::Step(..) => unreachable!("the node takes the steps of a backup"),
            BackupRequest::Note(note) => {
                self.check_room(WriteKind::Essential, consensus, machine, cx)?;
                check_extended(machine, Level::GENERATIONS, false, consensus)?;
                Command::Note(Box::new(note))
            }
            BackupRequest::Put(number, puts) => {
                self.check_transaction(&puts, None, consensus, machine, cx)?;
                // A state that lags may not know that the restore has ended, and that clients have written since.
                let state = machine.state().filter(|state| self.proposals.is_caught_up(state, consensus.term()));
                let state =
                    state.ok_or_else(|| Error::not_applied(ErrorKind::NoQuorum, "the leader is catching up"))?;
                let restore = state.header().notes.restore;
                if restore.number != number || !restore.is_running() {
                    return Err(Error::invalid("another `kv restore` has finished or cancelled this restore"));
                }
                Command::Transact(Box::new(puts))
            }
        };
        self.proposals.queue(Queued { waiting, command, durability: Durability::Sync });
        Ok(())
    }
}
