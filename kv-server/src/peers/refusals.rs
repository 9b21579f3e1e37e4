//! A node's reaction to peers that refuse its handshakes.

use std::sync::Mutex;

use kv_client::admin::NOT_HEARD_OF;
use kv_core::{
    bootstrap::{BootstrapMessage, BootstrapRefusal},
    identity::{self, Refusal, RefusalKind},
    types::{ClusterId, Incarnation, MapVersion, NodeId},
};
use kv_proto::v1;

use crate::{
    convert::FromPeer,
    shared::{Shared, inbox::Event},
    support::{
        clock,
        locks::lock,
        stop::{Failure, Trouble},
    },
};

/// Collects the refusals of this node's handshakes. The core decides what follows from them.
#[derive(Default)]
pub(super) struct HandshakeRefusals {
    received: Mutex<identity::RefusalTracker>,
}

impl HandshakeRefusals {
    /// Handles a refused handshake, and returns why the peer is not reached.
    pub(super) fn on_refused(&self, shared: &Shared, by: NodeId, refusal: v1::PeerRefusal) -> String {
        // The peer's advice to upgrade this node would be wrong. The next greeting has the level of its build.
        if shared.peering.hold.release_if_level_rose(
            shared.identity.node(),
            shared.peering.level_needed(),
            &refusal.message,
        ) {
            return "the cluster's level has risen".to_owned();
        }

        let kind = match refusal.reason() {
            v1::RefusalReason::Wiped | v1::RefusalReason::NotAMember => RefusalKind::Banned,
            v1::RefusalReason::OlderCopy => RefusalKind::OlderCopy,
            v1::RefusalReason::StillRuns => RefusalKind::StillRuns,
            v1::RefusalReason::WrongCluster => RefusalKind::OtherCluster,
            v1::RefusalReason::WrongNode | v1::RefusalReason::Protocol => RefusalKind::Passing,
            // This version does not know the reason. The peer counts as not reached.
            v1::RefusalReason::Unspecified => return refusal.message,
        };

        // A peer with an older map has not heard that this node has joined. Its ban must not stop the node.
        let admitted = shared.identity.cluster().and_then(|cluster| cluster.admitted);
        let told_kind = kind;
        let kind = admitted.map_or(kind, |admitted| kind.of_a_newcomer(admitted, MapVersion(refusal.map_version)));
        if kind != told_kind {
            return NOT_HEARD_OF.to_owned();
        }

        let mut told = lock(&self.received);
        match told.record_refusal(clock::now(), by, kind, &refusal.message, shared.view.nodes_known()) {
            Some(expelled) => {
                if expelled.is_copy {
                    shared.peering.starts.mark_as_copy(by);
                }
                // The directory of a node that is not founded can't be wrong, so its configuration is.
                let is_bootstrapped = shared.identity.cluster().is_some();
                let trouble = if is_bootstrapped { Trouble::DataDirectory } else { Trouble::Configuration };
                let failure = Failure::new(trouble, expelled.message);
                // The wire has no reason of its own for a removal, so the text tells it. That works with older builds
                // too.
                if is_bootstrapped && refusal.message == (Refusal::Removed { node: shared.identity.node() }).to_string()
                {
                    shared.stop.retire(failure);
                } else {
                    shared.stop.fail_with(failure);
                }
            }
            // After a restart a peer needs seconds to notice that the last process is gone, if no packet told it.
            None if kind == RefusalKind::StillRuns => {
                return "it waits until this node's last process no longer answers".to_owned();
            }
            // Another member may have the address now. That counts as not reached.
            None if refusal.reason() == v1::RefusalReason::WrongNode => {}
            None => shared.peering.contacts.log_refusal_by_peer(by, &refusal.message),
        }
        refusal.message
    }

    /// Handles an accepted handshake.
    pub(super) fn on_accepted(&self, by: NodeId) {
        lock(&self.received).record_acceptance(by);
    }
}

/// A listed node that a member bans does not end, but joins. The founding protocol decides that, since the node may have
/// another incarnation by now than the one with which it greeted.
///
/// # Errors
/// Why the peer is not reached, if the refusal is such a ban.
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
