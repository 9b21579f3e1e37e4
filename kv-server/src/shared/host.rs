//! The members that share this process. A node that runs alone is a host with one member.

use std::sync::{Arc, OnceLock, Weak};

use crate::support::open_files::open_files_max;

/// The place of a member in its host. `T` is the state of a member.
pub(crate) struct HostSlot<T> {
    index: usize,
    members: Arc<[OnceLock<Weak<T>>]>,
}

impl<T> HostSlot<T> {
    /// The first of so many places.
    pub(crate) fn first_of(count: usize) -> Self {
        Self { index: 0, members: (0..count).map(|_| OnceLock::new()).collect() }
    }

    /// Another place of the same host, counted from 0.
    pub(crate) fn at(&self, index: usize) -> Self {
        Self { index, members: Arc::clone(&self.members) }
    }

    /// Shows the member to the others.
    pub(crate) fn register(&self, member: &Arc<T>) {
        self.members[self.index].get_or_init(|| Arc::downgrade(member));
    }

    /// Notes that no member comes for this place.
    pub(crate) fn leave_empty(&self) {
        self.members[self.index].get_or_init(Weak::new);
    }

    /// Whether one of the two has happened for each place.
    pub(crate) fn has_started(&self) -> bool {
        self.members.iter().all(|member| member.get().is_some())
    }

    /// For a further member: the first one.
    pub(crate) fn first(&self) -> Option<Arc<T>> {
        self.members[0].get().filter(|_| self.index > 0)?.upgrade()
    }

    /// The members that have started, the first one first.
    pub(super) fn started(&self) -> impl Iterator<Item = Arc<T>> {
        self.members.iter().filter_map(|member| member.get()?.upgrade())
    }

    /// The number of places.
    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// Whether there are other places.
    pub(crate) fn is_shared(&self) -> bool {
        self.members.len() > 1
    }

    /// This member's part of the files that the process may open.
    pub(crate) fn files_max(&self) -> u64 {
        open_files_max() / self.members.len() as u64
    }
}
