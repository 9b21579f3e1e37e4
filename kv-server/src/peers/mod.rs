//! Connections between nodes: each node opens three to each peer. The peers are those of the newest map; before the
//! cluster is founded, they are the configured members.
//!
//! A node sends on the connections that it opened and reads on those that its peers opened. Messages of one connection
//! keep their order. They are dropped if a queue is full or a connection breaks; the core is told, and they are never
//! sent twice.
//!
//! Invariant: once the core needs a level, no later message reaches a peer whose build has a lower one. Each queue
//! closes at once if it leads to such a peer, and refuses one that answers later.

mod accept;
mod connect;
mod frames;
mod link;
mod queue;
mod search;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use kv_core::{
    founding::FoundingMessage,
    identity::{self, Refusal, RefusalKind},
    io::Input,
    level::Level,
    message::{Lane, PeerMessage},
    shard_map::ShardMap,
    types::{MapVersion, NodeId},
};
use kv_proto::v1;
use tokio_util::sync::{CancellationToken, DropGuard};

#[cfg(test)]
pub(crate) use self::accept::judge;
use self::queue::LaneQueue;
pub(crate) use self::{
    accept::{PeerService, serve_frames},
    frames::PREFACE,
};
use crate::{
    convert::{HeartbeatRow, founding_to_wire, message_to_wire},
    shared::{Shared, directory_starts, inbox::Event},
    support::{
        clock,
        stop::{Failure, Trouble},
    },
};

/// The connections to all peers.
pub(crate) struct Peers {
    shared: Arc<Shared>,
    refusals: Arc<Refusals>,
    lanes: BTreeMap<(NodeId, Lane), OpenLane>,
}

/// One connection, and the task that maintains it until this is dropped.
struct OpenLane {
    queue: Arc<LaneQueue>,
    _task: DropGuard,
}

impl Peers {
    /// Starts to connect to all other configured members. Must be called inside the event loop's runtime.
    pub(crate) fn start(shared: &Arc<Shared>) -> Self {
        shared.spawn("the count of its starts", directory_starts::keep_counting(Arc::clone(shared)));
        shared.spawn("the search for moved peers", search::find_moved_peers(Arc::clone(shared)));
        shared.spawn("the wait for a peer's call", search::warn_if_not_called(Arc::clone(shared)));
        let mut peers = Self { shared: Arc::clone(shared), refusals: Arc::default(), lanes: BTreeMap::new() };
        peers.connect_to(&shared.members.keys().copied().collect());
        peers
    }

    /// Connects to the nodes of a new map, and ends the connections to those that it no longer has.
    pub(crate) fn follow(&mut self, map: &ShardMap) {
        self.connect_to(&map.nodes.iter().map(|node| node.node).collect());
    }

    /// Requires this level of all peers' builds from now on. Connections to older ones end.
    pub(crate) fn need_level(&self, level: Level) {
        self.shared.level_needed.send_replace(level);
        self.lanes.values().for_each(|lane| lane.queue.need_level(level));
    }

    fn connect_to(&mut self, nodes: &BTreeSet<NodeId>) {
        let shared = &self.shared;
        self.lanes.retain(|(node, _), _| nodes.contains(node));
        shared.contacts.retain(nodes);
        shared.addresses.retain(nodes);
        for node in nodes.iter().filter(|node| **node != shared.node()) {
            for lane in [Lane::Main, Lane::Bulk, Lane::Snapshot] {
                self.lanes.entry((*node, lane)).or_insert_with(|| {
                    let queue = Arc::new(LaneQueue::new(lane, shared.memory.thousandths));
                    queue.need_level(*shared.level_needed.borrow());
                    let task = connect::LaneTask::new(*node, lane, &queue, shared, &self.refusals);
                    let is_over = CancellationToken::new();
                    let over = is_over.clone();
                    shared.spawn("a connection to a peer", async move {
                        tokio::select! {
                            biased;
                            () = over.cancelled() => {}
                            () = task.run() => {}
                        }
                    });
                    OpenLane { queue, _task: is_over.drop_guard() }
                });
            }
        }
    }

    /// Queues a message of the core. If it is dropped at once, the core is told.
    pub(crate) fn send(&self, to: NodeId, message: PeerMessage) {
        let (lane, shard, bytes) = (message.lane(), message.shard(), message.bytes_about());
        let is_taken = match HeartbeatRow::of(&message) {
            Some(heartbeat) => {
                self.lanes.get(&(to, lane)).is_some_and(|lane| lane.queue.push_heartbeat(heartbeat, bytes))
            }
            None => self.put(to, lane, || (message_to_wire(message), bytes)),
        };
        if !is_taken {
            self.shared.metrics.undelivered();
            self.shared.inbox.push(Event::Input(Input::Undelivered { to, shard }));
        }
    }

    /// Queues a message of the founding protocol, which repeats lost messages.
    pub(crate) fn send_founding(&self, to: NodeId, message: &FoundingMessage) {
        let _asked_again = self.put(to, Lane::Main, || (founding_to_wire(message), 1_024));
    }

    /// Number of queued messages.
    pub(crate) fn queued(&self) -> usize {
        self.lanes.values().map(|lane| lane.queue.len()).sum()
    }

    fn put(&self, to: NodeId, lane: Lane, message: impl FnOnce() -> (v1::PeerMessage, usize)) -> bool {
        self.lanes.get(&(to, lane)).is_some_and(|OpenLane { queue, .. }| {
            queue.is_up() && {
                let (message, bytes) = message();
                queue.push(message, bytes)
            }
        })
    }
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.shared.starts.close();
    }
}

/// Collects the refusals of this node's handshakes. The core decides what follows from them.
#[derive(Default)]
struct Refusals {
    told: Mutex<identity::Refusals>,
}

impl Refusals {
    /// Handles a refused handshake, and returns why the peer is not reached.
    fn refused(&self, shared: &Shared, by: NodeId, refusal: v1::PeerRefusal) -> String {
        let kind = match refusal.reason() {
            v1::RefusalReason::Wiped | v1::RefusalReason::NotAMember => RefusalKind::Banned,
            v1::RefusalReason::OlderCopy => RefusalKind::OlderCopy,
            v1::RefusalReason::StillRuns => RefusalKind::StillRuns,
            v1::RefusalReason::WrongCluster => RefusalKind::OtherCluster,
            v1::RefusalReason::WrongNode | v1::RefusalReason::Protocol => RefusalKind::Passing,
            // This version does not know the reason. The peer counts as not reached.
            v1::RefusalReason::Unspecified => return refusal.message,
        };
        let admitted = shared.cluster.get().and_then(|cluster| cluster.admitted);
        let told_kind = kind;
        let kind = admitted.map_or(kind, |admitted| kind.of_a_newcomer(admitted, MapVersion(refusal.map_version)));
        if kind != told_kind {
            return "it has not heard of this node yet".to_owned();
        }
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        match told.refused(clock::now(), by, kind, &refusal.message, shared.nodes_known()) {
            Some(expelled) => {
                if expelled.is_copy {
                    shared.starts.mark_as_copy(by);
                }
                // The directory of a node that is not founded can't be wrong, so its configuration is.
                let is_founded = shared.cluster.get().is_some();
                let trouble = if is_founded { Trouble::DataDirectory } else { Trouble::Configuration };
                let failure = Failure::new(trouble, expelled.sentence);
                // Refusals have no reason of their own for a removal, and older builds must be understood.
                if is_founded && refusal.message == (Refusal::Removed { node: shared.node() }).to_string() {
                    shared.stop.retire(failure);
                } else {
                    shared.stop.failed(failure);
                }
            }
            // After a restart a peer needs seconds to notice that the last process is gone, if no packet told it.
            None if kind == RefusalKind::StillRuns => {
                return "it waits until this node's last process no longer answers".to_owned();
            }
            // Another member may have the address now. That counts as not reached.
            None if refusal.reason() == v1::RefusalReason::WrongNode => {}
            None => shared.contacts.refused_by(by, &refusal.message),
        }
        refusal.message
    }

    /// Handles an accepted handshake.
    fn accepted(&self, by: NodeId) {
        self.told.lock().unwrap_or_else(PoisonError::into_inner).accepted(by);
    }
}
