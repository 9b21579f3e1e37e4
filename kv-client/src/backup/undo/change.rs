//! The undo of one key.

use bytes::Bytes;
use kv_client::{Client, Consistency, ErrorKind, Revision, import::is_part};
use kv_core::backup::Difference;

use crate::backup::{error::Result, live_restore::Selection};

/// The way in which a key has changed between two backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// Only the earlier backup has it.
    Deleted,
    /// Its value or its time to live changed.
    Overwritten,
    /// Only the later backup has it.
    Created,
}

/// The decision of an undo about one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// It gets its earlier state.
    Undo,
    /// It has its earlier state already.
    AlreadyUndone,
    /// It stays, since it has changed again after the later backup.
    Changed,
    /// It stays, since it had a time to live, or was created with one. Otherwise released locks would return.
    Expiring,
    /// It stays, since it is a part of a topic or a blob, which must change as a whole.
    Part,
    /// It stays, since it is a ticket, which may have been revoked.
    Ticket,
}

/// A key that differs between the backups.
#[derive(Clone)]
pub(super) struct Change {
    pub(super) key: Bytes,
    pub(super) kind: ChangeKind,
    left_out: Option<Verdict>,
    earlier_value: Option<Bytes>,
    /// Its revision in the later backup, and whether it had a time to live there.
    later: Option<(Revision, bool)>,
}

impl Change {
    pub(super) fn new(Difference { key, earlier, later }: Difference, selection: &Selection) -> Self {
        // Copies, since each small entry could keep a whole buffer of the reader alive.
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

    /// The memory that it takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.earlier_value.as_ref().map_or(0, Bytes::len)
    }

    /// Compares it with the key in the cluster.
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

    /// Gives the key its earlier state, if it is still as the later backup has it.
    pub(super) async fn undo(&self, client: &Client) -> Result<Verdict> {
        // The condition alone would miss a time to live that was set since the preview, which draws no revision.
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
            // The other writer may be a second undo, or a write that a killed one had already sent.
            Err(error) if error.kind() == ErrorKind::Conflict => match self.check(client).await? {
                Verdict::AlreadyUndone => Ok(Verdict::AlreadyUndone),
                _ => Ok(Verdict::Changed),
            },
            Err(error) => Err(error.into()),
        }
    }
}
