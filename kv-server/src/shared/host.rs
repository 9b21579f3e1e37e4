//! Tracks the nodes (members) that run in this process, which is called their *host*. A standalone node is a host with
//! one member.

use std::sync::{Arc, OnceLock, Weak};

use crate::support::open_files::open_files_max;

/// One node's slot in the table of all nodes that run in this process. `T` is a node's shared state.
pub(crate) struct HostSlot<T> {
    index: usize,
    members: Arc<[OnceLock<Weak<T>>]>,
}

impl<T> HostSlot<T> {
    /// Creates a table for `count` nodes and returns its first slot.
    pub(crate) fn new(count: usize) -> Self {
        Self { index: 0, members: (0..count).map(|_| OnceLock::new()).collect() }
    }

    /// Returns the slot at the zero-based `index` in the same table.
    pub(crate) fn at(&self, index: usize) -> Self {
        Self { index, members: Arc::clone(&self.members) }
    }

    /// Stores `member` in this slot, making it visible to the other nodes in the process.
    pub(crate) fn register(&self, member: &Arc<T>) {
        self.members[self.index].get_or_init(|| Arc::downgrade(member));
    }

    /// Marks this slot as permanently empty, because no node will start in it.
    pub(crate) fn leave_empty(&self) {
        self.members[self.index].get_or_init(Weak::new);
    }

    /// Returns whether every slot has been either registered or marked as empty.
    pub(crate) fn has_started(&self) -> bool {
        self.members.iter().all(|member| member.get().is_some())
    }

    /// Returns the first node of this process, which may run several nodes. Returns `None` if called for the first node
    /// itself, or if that node is not running.
    pub(crate) fn first(&self) -> Option<Arc<T>> {
        self.members[0].get().filter(|_| self.index > 0)?.upgrade()
    }

    /// Iterates over the running nodes of the process, in slot order.
    pub(super) fn started(&self) -> impl Iterator<Item = Arc<T>> {
        self.members.iter().filter_map(|member| member.get()?.upgrade())
    }

    /// Returns the number of node slots in the process.
    pub(crate) fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns whether the process has slots for more than one node.
    pub(crate) fn is_shared(&self) -> bool {
        self.members.len() > 1
    }

    /// Returns this node's share of the process's open file limit.
    pub(crate) fn files_max(&self) -> u64 {
        open_files_max() / self.members.len() as u64
    }
}
