//! Checks and reverts the change to a single key.

use bytes::Bytes;
use kv_core::backup::Difference;

use crate::{
    api::client::Client,
    backup::{error::Result, live_restore::Selection},
    import::is_part,
    model::{
        error::ErrorKind,
        types::{Consistency, Revision},
    },
};

/// How a key changed between two backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key exists only in the earlier backup.
    Deleted,
    /// The key's value or time to live differs between the two backups.
    Overwritten,
    /// The key exists only in the later backup.
    Created,
}

/// What an undo does with a key that changed between two backups: revert it, or skip it for the given reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The key is reverted to its state in the earlier backup.
    Undo,
    /// The key already matches the earlier backup, so no write is needed.
    AlreadyUndone,
    /// The key is skipped because it was modified again after the later backup.
    Changed,
    /// The key is skipped because it had a time to live in the earlier backup, or was created with one between the
    /// backups. Such keys include distributed locks, and reverting them would bring back locks that were released.
    Expiring,
    /// The key is skipped because it is part of a topic or a blob. These consist of many keys, which can't be reverted
    /// individually.
    Part,
    /// The key is skipped because it stores a WebSocket access ticket. Reverting it could bring back a revoked ticket.
    Ticket,
}

impl Verdict {
    /// Returns the name that `kv undo` prints for this verdict.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Undo => "undo",
            Self::AlreadyUndone => "already_undone",
            Self::Changed => "changed",
            Self::Expiring => "expiring",
            Self::Part => "topic_or_blob",
            Self::Ticket => "ticket",
        }
    }
}

/// A key that differs between two backups, with the information needed to revert it.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) key: Bytes,
    pub(super) kind: ChangeKind,
    left_out: Option<Verdict>,
    earlier_value: Option<Bytes>,
    /// The key's revision in the later backup, and whether it had a time to live there. `None` if the key was deleted.
    later: Option<(Revision, bool)>,
}

impl Change {
    pub(super) fn new(Difference { key, earlier, later }: Difference, selection: &Selection) -> Self {
        // Copy the bytes, since a small slice could otherwise keep one of the reader's buffers alive in full.
        let key = Bytes::copy_from_slice(key.as_bytes());
        let kind = match (&earlier, &later) {
            (None, _) => ChangeKind::Created,
            (_, None) => ChangeKind::Deleted,
            _ => ChangeKind::Overwritten,
        };

        let left_out = if earlier.iter().chain(&later).any(|found| is_part(&key, found.entry.value.as_bytes())) {
            Some(Verdict::Part)
        } else if selection.excludes_ticket(&key) {
            Some(Verdict::Ticket)
        } else if earlier.as_ref().or(later.as_ref()).is_some_and(|first| first.ttl.is_some()) {
            Some(Verdict::Expiring)
        } else {
            None
        };

        let earlier = earlier.filter(|_| left_out.is_none());
        let earlier_value = earlier.map(|found| Bytes::copy_from_slice(found.entry.value.as_bytes()));
        let later = later.map(|found| (found.entry.revision, found.ttl.is_some()));
        Self { key, kind, left_out, earlier_value, later }
    }

    /// Returns the memory used by this change, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.earlier_value.as_ref().map_or(0, Bytes::len)
    }

    /// Reads the key's current state from the cluster and decides whether to revert or skip it. Writes nothing.
    pub(super) async fn check(&self, client: &Client) -> Result<Verdict> {
        if let Some(verdict) = self.left_out {
            return Ok(verdict);
        }
        let present = client.ttl(&self.key).consistency(Consistency::Linearizable).await?;
        let has_ttl = present.as_ref().is_some_and(|present| present.ttl.is_some());

        Ok(if !has_ttl && present.as_ref().map(|present| &present.value) == self.earlier_value.as_ref() {
            Verdict::AlreadyUndone
        } else if present.map(|present| (present.revision, has_ttl)) == self.later {
            Verdict::Undo
        } else {
            Verdict::Changed
        })
    }

    /// Reverts the key to its state in the earlier backup, provided that it still matches the later backup.
    pub(super) async fn undo(&self, client: &Client) -> Result<Verdict> {
        // Check again first. Setting a time to live does not bump the revision, so the conditional write alone would
        // miss one that was set since the preview.
        let verdict = self.check(client).await?;
        if verdict != Verdict::Undo {
            return Ok(verdict);
        }

        let revision = self.later.map_or(Revision(0), |(revision, _)| revision);
        let written = match &self.earlier_value {
            Some(value) => client.put(&self.key, value.clone()).if_revision(revision).await,
            None => client.delete(&self.key).if_revision(revision).await,
        };
        match written {
            Ok(_) => Ok(Verdict::Undo),
            // The conflicting write may have come from a concurrent undo, or have been in flight when an earlier undo
            // was killed.
            Err(error) if error.kind() == ErrorKind::Conflict => match self.check(client).await? {
                Verdict::AlreadyUndone => Ok(Verdict::AlreadyUndone),
                _ => Ok(Verdict::Changed),
            },
            Err(error) => Err(error.into()),
        }
    }
}
