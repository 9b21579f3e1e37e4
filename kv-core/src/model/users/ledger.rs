//! The meta shard's account of users and administrative acts.
//!
//! Invariant: the ledger judges the caller of each command again, by the table at that place of the log. So an
//! administrator who was revoked can't act through a node that has not heard of it yet.

use std::{collections::BTreeMap, sync::Arc};

use super::{Need, Proof, Refused, UserChange, Users};
use crate::model::types::NodeId;

/// Most acts that the ledger keeps. Past it the oldest one goes.
pub const ACTS_MAX: usize = 2_048;
/// Longest description of an act, in bytes. The node cuts a longer one.
pub const ACT_BYTES_MAX: usize = 1_024;

/// An administrative act.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Act {
    /// Its time in seconds since 1970, by the clock of the node that was asked.
    pub seconds: u64,
    /// That node.
    pub node: NodeId,
    /// The caller's name; empty if it has none.
    pub user: String,
    /// The caller's address.
    pub from: String,
    /// A description for people.
    pub what: String,
}

impl Act {
    /// Whether it is the same order from the same host within a minute. Retries must not push other acts out.
    fn repeats(&self, last: &Self) -> bool {
        let [host, last_host] = [self, last].map(|act| act.from.rsplit_once(':').map(|(host, _)| host));
        (&self.user, &self.what, host) == (&last.user, &last.what, last_host)
            && self.seconds.abs_diff(last.seconds) < 60
    }
}

/// A command for the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it travels in a box")]
pub enum LedgerCommand {
    /// Changes nothing. A read of the ledger after it is linearizable, and its caller an administrator at this time.
    Read(Proof, u64),
    /// Records an act, and makes its change if it has one.
    Record(Proof, Act, Option<UserChange>),
    /// Takes the table that the nodes have, if it is newer. That happens only after a recovery.
    Restore(Arc<Users>),
    /// Records an event that no user has ordered, unless the ledger has it already. It needs
    /// [`Level::GENERATIONS`](crate::model::level::Level::GENERATIONS).
    Event(Act),
}

/// Users and acts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ledger {
    /// The table.
    pub users: Arc<Users>,
    /// The last acts, numbered from 1.
    pub acts: BTreeMap<u64, Act>,
}

impl Ledger {
    /// Applies a command. Returns the numbers of the acts that came or went.
    ///
    /// # Errors
    /// If it is refused. Then nothing has changed.
    pub fn apply(&mut self, command: &LedgerCommand) -> Result<Vec<u64>, Refused> {
        match command {
            LedgerCommand::Read(proof, seconds) => self.judge(proof, *seconds)?,
            LedgerCommand::Restore(users) if users.version > self.users.version && users.is_on => {
                self.users = Arc::clone(users);
            }
            LedgerCommand::Restore(_) => {}
            LedgerCommand::Record(proof, act, change) => {
                if !matches!(change, Some(UserChange::Rescue(_))) {
                    self.judge(proof, act.seconds)?;
                }
                if let Some(change) = change {
                    self.users = Arc::new(self.users.after(change, act.seconds)?);
                }
                if change.is_none() && self.acts.last_key_value().is_some_and(|(_, last)| act.repeats(last)) {
                    return Ok(Vec::new());
                }
                return Ok(self.push(act));
            }
            LedgerCommand::Event(act) if !self.has(&act.what) => return Ok(self.push(act)),
            LedgerCommand::Event(_) => {}
        }
        Ok(Vec::new())
    }

    /// Whether it has an act with this description.
    #[must_use]
    pub fn has(&self, what: &str) -> bool {
        self.acts.values().any(|act| act.what == what)
    }

    /// Adds an act. Returns the numbers of the acts that came or went.
    fn push(&mut self, act: &Act) -> Vec<u64> {
        let number = self.acts.last_key_value().map_or(1, |(last, _)| last.saturating_add(1));
        self.acts.insert(number, act.clone());
        let gone = if self.acts.len() > ACTS_MAX { self.acts.pop_first() } else { None };
        gone.map(|(oldest, _)| oldest).into_iter().chain([number]).collect()
    }

    fn judge(&self, proof: &Proof, seconds: u64) -> Result<(), Refused> {
        let may = self.users.identify(proof, seconds).is_some_and(|user| user.rights.allow(Need::Admin));
        if may || !self.users.is_on { Ok(()) } else { Err(Refused::NoAdministrator) }
    }
}
