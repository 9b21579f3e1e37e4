//! Handles peers that reject this node's handshakes.

use std::sync::Mutex;

use kv_core::{
    bootstrap::{BootstrapMessage, BootstrapRefusal},
    identity::{self, RefusalKind},
    types::{ClusterId, Incarnation, MapVersion, NodeId},
};
use kv_proto::v1;

use super::link::LinkError;
use crate::{
    convert::FromPeer,
    shared::{Shared, inbox::Event},
    support::{
        clock,
        locks::lock,
        stop::{Failure, Trouble},
    },
};

/// Tracks which peers rejected this node's handshakes. The core's `RefusalTracker` decides whether the node must stop
/// as a result.
#[derive(Default)]
pub(super) struct HandshakeRefusals {
    received: Mutex<identity::RefusalTracker>,
}

impl HandshakeRefusals {
    /// Handles a peer's rejection of this node's handshake, and returns the reason to report for the failed connection.
    /// Some rejections cause this node to stop.
    pub(super) fn on_refused(&self, shared: &Shared, by: NodeId, refusal: v1::PeerRefusal) -> LinkError {
        let kind = match refusal.reason() {
            v1::RefusalReason::Wiped | v1::RefusalReason::NotAMember => RefusalKind::Banned,
            v1::RefusalReason::OlderCopy => RefusalKind::OlderCopy,
            v1::RefusalReason::StillRuns => RefusalKind::StillRuns,
            v1::RefusalReason::WrongCluster => RefusalKind::OtherCluster,
            v1::RefusalReason::WrongNode | v1::RefusalReason::Protocol => RefusalKind::Passing,
            // The peer gave no reason code, or one that this version doesn't know. Treat the peer as unreachable.
            v1::RefusalReason::Unspecified => return refusal.message.into(),
            v1::RefusalReason::Joining => return LinkError::Joining(by, refusal.message),
        };

        // A peer with an older map doesn't know yet that this node joined, so its rejection must not stop the node.
        let admitted = shared.identity.cluster().and_then(|cluster| cluster.admitted);
        let reported_kind = kind;
        let kind = admitted.map_or(kind, |admitted| kind.of_a_newcomer(admitted, MapVersion(refusal.map_version)));
        if kind != reported_kind {
            return LinkError::Joining(shared.identity.node(), "it has not heard of this node yet".to_owned());
        }

        let mut tracker = lock(&self.received);
        match tracker.record_refusal(clock::now(), by, kind, &refusal.message, shared.view.nodes_known()) {
            Some(expelled) => {
                if expelled.is_copy {
                    shared.peering.starts.mark_as_copy(by);
                }
                // Before bootstrap the data directory can't be at fault, so the configuration must be.
                let is_bootstrapped = shared.identity.cluster().is_some();
                let trouble = if is_bootstrapped { Trouble::DataDirectory } else { Trouble::Configuration };
                let failure = Failure::new(trouble, expelled.message);
                if is_bootstrapped && refusal.is_removed {
                    shared.stop.retire(failure);
                } else {
                    shared.stop.fail_with(failure);
                }
            }
            // After a restart, a peer needs a few seconds to detect that the previous process is gone, unless it saw
            // the connection close.
            None if kind == RefusalKind::StillRuns => {
                return "it is waiting for this node's previous process to stop responding".into();
            }
            // The address may now belong to another member. Treat the peer as unreachable.
            None if refusal.reason() == v1::RefusalReason::WrongNode => {}
            None => shared.peering.contacts.log_refusal_by_peer(by, &refusal.message),
        }
        refusal.message.into()
    }

    /// Records that peer `by` accepted this node's handshake.
    pub(super) fn on_accepted(&self, by: NodeId) {
        lock(&self.received).record_acceptance(by);
    }
}

/// Handles a peer's rejection of this node's handshake, for a node that was started with `--peers` and has no cluster
/// yet.
///
/// If the peer says that this node's disk was wiped or that this node is not a member, the cluster already exists. This
/// node should then join it instead of exiting. The rejection is forwarded to the bootstrap protocol for that decision,
/// because the data directory's id may have changed since the handshake.
///
/// # Errors
/// Fails for those two kinds of rejection, with the reason to report for the failed connection.
pub(super) fn check_listed(
    shared: &Shared,
    by: NodeId,
    refusal: &v1::PeerRefusal,
    incarnation: Incarnation,
) -> Result<(), String> {
    if !matches!(refusal.reason(), v1::RefusalReason::Wiped | v1::RefusalReason::NotAMember) {
        return Ok(());
    }
    let reason = BootstrapRefusal::NotNamed { cluster: ClusterId::default() };
    shared.inbox.push(Event::Peer(by, FromPeer::Bootstrap(BootstrapMessage::Refusal { incarnation, reason })));
    Err("its cluster exists without this data directory".to_owned())
}
