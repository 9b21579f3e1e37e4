//! Accepts connections from peers, performs the handshake, and then reads batches of messages.

use std::{fmt::Display, sync::Arc, time::Duration};

use kv_core::{
    error::{Error, ErrorKind},
    identity::{self, Admission, ClusterIncarnation, Hello, Identity, Introduction, LocalNodeState, Refusal, Start},
    io::MessageRefusal,
    level::Level,
    shard_map::CheckedMap,
    types::{ClusterId, Incarnation, NodeId},
};
use kv_proto::{
    CLUSTER, PROTOCOL,
    v1::{self, envelope::Content},
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use super::{frames::InboundConnection, search};
use crate::{
    access::{self, Attempt, EXCHANGE, Origin},
    admin::{membership, policy},
    convert::{FromPeer, batch_from_wire, error_to_status, id_from_wire, id_to_wire, level_from_wire, message_count},
    net::{accept::connection::Connection, port::Port},
    shared::{
        Shared,
        inbox::Event,
        peering::{contacts::OUTAGE_GRACE_MICROS, directory_starts as starts},
    },
    support::clock,
};

/// Time limit for a connecting peer to send its handshake. The connection is closed when it expires.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long this node rejects a peer as a duplicate before it logs a warning, in microseconds.
///
/// A restarted peer looks like a duplicate until the death of its previous process is detected, which takes up to 3 s.
/// A real duplicate exits after 10 s of rejections. This value lies between the two.
const STILL_RUNNING_GRACE_MICROS: u64 = 6_000_000;

/// The gRPC service that other nodes call.
pub(crate) struct PeerService {
    pub(crate) shared: Arc<Shared>,
}

/// A connecting peer whose handshake was accepted.
#[derive(Clone, Copy)]
struct AcceptedPeer {
    node: NodeId,
    /// Which kinds of messages are accepted from the peer.
    admission: Admission,
    /// Whether the local node was bootstrapped at the time of the handshake.
    was_bootstrapped: bool,
    /// The peer's start number and random run id, which identify the run of the peer's process that opened this
    /// connection.
    start: Start,
    /// The incarnation (random id) of the peer's data directory.
    incarnation: Incarnation,
    /// The feature level that the peer advertised.
    level: Level,
}

/// Implements the methods of the `Peer` gRPC service.
impl PeerService {
    pub(crate) async fn exchange(
        self: Arc<Self>,
        request: Request<Streaming<v1::Envelope>>,
    ) -> Result<Response<ReceiverStream<Result<v1::Envelope, Status>>>, Status> {
        let origin = Origin::of(request.extensions());
        let mut inbound = request.into_inner();
        let hello = match timeout(HANDSHAKE_TIMEOUT, inbound.message()).await {
            Ok(Ok(Some(v1::Envelope { content: Some(Content::Hello(hello)) }))) => hello,
            Ok(Err(status)) if !is_refusal(&status) => return Err(status),
            Ok(other) => {
                self.shared.metrics.peer_refused(v1::RefusalReason::Protocol.as_str_name());
                let nothing = Status::invalid_argument("a connection between nodes must begin with a handshake");
                return Err(other.err().unwrap_or(nothing));
            }
            Err(_) => return Err(Status::deadline_exceeded("the handshake did not arrive in time")),
        };

        let (answers, outgoing) = mpsc::channel(1);
        let shared = Arc::clone(&self.shared);
        let (content, peer) = handshake_response(&shared, &origin, &hello).await;
        if let Some(peer) = peer {
            let open = answers.clone();
            tokio::spawn(async move {
                read(&shared, peer, Inbound::Grpc(Box::new(inbound))).await;
                // This sender kept the response stream open while messages were being read.
                drop(open);
            });
        }

        let handshake_message = Ok(v1::Envelope { content: Some(content) });
        answers
            .try_send(handshake_message)
            .map_err(|_| Status::internal("a fresh connection has room for a greeting"))?;
        Ok(Response::new(ReceiverStream::new(outgoing)))
    }

    pub(crate) async fn join(
        self: Arc<Self>,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        // A joining node doesn't respond with the reason why it is not ready, which quotes the responses that it received.
        // If two such nodes sent each other their reasons, those would grow with every request.
        if self.shared.identity.node() == NodeId(0) {
            let message = "it has an empty data directory, and waits to join too";
            return Err(error_to_status(&Error::not_applied(ErrorKind::NoQuorum, message)));
        }
        policy::read_invitations(&self.shared, request.get_ref()).await.map_err(|error| error_to_status(&error))?;
        access::check(&self.shared, &Origin::of(request.extensions()), Attempt::Join(request.get_ref()))?;

        let Some(cluster) = self.shared.identity.cluster().map(|cluster| cluster.id.to_string()) else {
            return Err(error_to_status(&self.shared.lifecycle.not_bootstrapped()));
        };

        // A caller that knows its cluster sends the cluster id. If this address now belongs to a node of another
        // cluster, that node must not admit the caller.
        if request.metadata().get(CLUSTER).is_some_and(|theirs| theirs.as_bytes() != cluster.as_bytes()) {
            let error = Error::not_applied(ErrorKind::WrongCluster, format!("this node belongs to cluster {cluster}"));
            return Err(error_to_status(&error));
        }

        let joined = membership::join(&self.shared, request.into_inner()).await;
        joined.map(Response::new).map_err(|error| error_to_status(&error))
    }
}

/// Serves an inbound connection that uses the framed peer protocol. This is the counterpart of the gRPC `exchange`
/// handler.
pub(crate) async fn serve_frames(shared: Arc<Shared>, connection: Connection) {
    let state = Arc::clone(connection.state());
    let origin = Origin::from(Arc::clone(&state));
    if access::check(&shared, &origin, Attempt::Call(Port::Peers, EXCHANGE)).is_err() {
        return;
    }
    let first_message = timeout(HANDSHAKE_TIMEOUT, async {
        let mut receiving = InboundConnection::open(connection, Arc::clone(&state)).await?;
        let first = receiving.next().await?.and_then(|first| first.content);
        Ok::<_, Status>((receiving, first))
    });

    let (mut receiving, hello) = match first_message.await {
        Ok(Ok((receiving, Some(Content::Hello(hello))))) => (receiving, hello),
        Ok(Err(status)) if !is_refusal(&status) => return,
        Ok(_) => return shared.metrics.peer_refused(v1::RefusalReason::Protocol.as_str_name()),
        Err(_) => return,
    };
    // Count the connection as an open call, so that it isn't evicted as idle when the port is at its limit.
    let _call = state.call(0);
    let (content, peer) = handshake_response(&shared, &origin, &hello).await;
    if let (Ok(()), Some(peer)) = (receiving.answer(&v1::Envelope { content: Some(content) }).await, peer) {
        shared.metrics.peer_framed();
        read(&shared, peer, Inbound::Frames(Box::new(receiving))).await;
    }
}

/// Validates a peer's handshake and returns the response to send, along with the peer if it was accepted.
async fn handshake_response(
    shared: &Shared,
    origin: &Origin,
    hello: &v1::PeerHello,
) -> (Content, Option<AcceptedPeer>) {
    match handshake(shared, origin, hello).await {
        Ok(peer) => {
            let is_member = peer.admission == Admission::Member;
            if is_member {
                shared.view.addresses.record(peer.node, &hello.address);
            }

            // Only a regular connection from another host proves that peers can reach this node's address.
            if !hello.searches && !shared.is_on_host(peer.node) {
                shared.peering.contacts.record_accepted_caller(peer.node);
            }

            let Introduction { start, earlier } = shared.peering.starts.own();
            let welcome = v1::PeerWelcome {
                protocol: PROTOCOL,
                cluster: shared.identity.cluster().map_or_default(|cluster| id_to_wire(cluster.id.0)),
                node: shared.identity.node().0,
                incarnation: id_to_wire(shared.identity.incarnation().0),
                start: start.number,
                run: start.run,
                earlier: starts::earlier_to_wire(earlier),
                level: shared.identity.level.0,
                addresses: if is_member && hello.searches { search::known_addresses(shared) } else { Vec::new() },
            };
            (Content::Welcome(welcome), Some(peer))
        }
        Err(mut refusal) => {
            // A newly joined node compares this version with the map version that admitted it. If this one is lower, it
            // treats the rejection as temporary.
            refusal.map_version = shared.view.map_version().0;
            // A deliberately cut link has no reason code. It is not logged, and neither is a pending join.
            if !matches!(refusal.reason(), v1::RefusalReason::Unspecified | v1::RefusalReason::Joining) {
                shared.metrics.peer_refused(refusal.reason().as_str_name());
                let grace_micros = warning_grace_micros(shared, hello, refusal.reason());
                shared.peering.contacts.record_refused_caller(hello.node, &refusal.message, grace_micros, clock::now());
            }
            (Content::Refusal(refusal), None)
        }
    }
}

/// Returns how long rejections for `reason` may persist in normal operation, in microseconds. No warning is logged
/// during that time.
fn warning_grace_micros(shared: &Shared, hello: &v1::PeerHello, reason: v1::RefusalReason) -> u64 {
    let is_of_this_incarnation =
        !hello.cluster.is_empty() && hello.life == shared.peering.starts.cluster_incarnation().number;
    let is_replaced = shared.identity.cluster().is_some()
        && hello.to != shared.identity.node().0
        && shared.view.may_be_offline(NodeId(hello.to));
    match reason {
        v1::RefusalReason::StillRuns => STILL_RUNNING_GRACE_MICROS,
        // The peer will join as a new member instead.
        v1::RefusalReason::Wiped if hello.listed => OUTAGE_GRACE_MICROS,
        // The peer either just joined and isn't in the local map yet, or was just removed.
        v1::RefusalReason::NotAMember if is_of_this_incarnation => OUTAGE_GRACE_MICROS,
        // This node took over the address of the node that it replaces.
        v1::RefusalReason::WrongNode if is_replaced => u64::MAX,
        v1::RefusalReason::WrongNode if hello.node != shared.identity.node().0 => OUTAGE_GRACE_MICROS,
        _ => 0,
    }
}

/// Decides whether to accept a peer's handshake, and which kinds of messages to accept from the peer.
async fn handshake(shared: &Shared, origin: &Origin, hello: &v1::PeerHello) -> Result<AcceptedPeer, v1::PeerRefusal> {
    let node = NodeId(hello.node);
    if !shared.peering.links.allows(node, shared.identity.node()) {
        return Err(refusal(v1::RefusalReason::Unspecified, "the link is cut".to_owned()));
    }

    // This is how a node with an empty directory learns that a cluster exists, so that it doesn't bootstrap a second
    // one. The handshake counts even if it is rejected below. A handshake addressed to another node id is meant for a
    // previous owner of this address and is ignored, unless this node has a peer list, in which case it can't know its
    // former id.
    if shared.identity.cluster().is_none()
        && (shared.identity.has_peer_list || hello.to == shared.identity.node().0)
        && let Ok((Some(cluster), _)) = read_ids(hello)
    {
        shared.inbox.push(Event::MemberHandshake(cluster));
        if shared.identity.has_peer_list && !hello.searches {
            shared.peering.taken_for_member.cancel();
        }
    }

    // A node that is searching for moved peers doesn't know who has this address, so its handshake is valid for any
    // node.
    let to = if hello.searches { shared.identity.node().0 } else { hello.to };
    let hello = &v1::PeerHello { to, ..hello.clone() };

    if shared.identity.node() == NodeId(0) {
        // Other nodes may learn of this node before it receives the response to its join request.
        return Err(refusal(v1::RefusalReason::Joining, "the node is still joining the cluster".to_owned()));
    }

    let own = shared.identity.cluster();
    let map = shared.view.map();
    let local_state = match own {
        None => LocalNodeState::Unbootstrapped(shared.identity.node()),
        Some(own) => {
            let node = shared.identity.node();
            let incarnation = shared.identity.incarnation();
            let cluster_incarnation = shared.peering.starts.cluster_incarnation();
            let identity = Identity { cluster: own.id, node, incarnation, cluster_incarnation };
            match map.as_deref().map(CheckedMap::map) {
                Some(map) => LocalNodeState::WithMap { own: identity, record: &own.record, map },
                None => LocalNodeState::Bootstrapped { own: identity, record: &own.record },
            }
        }
    };

    let admission = check_handshake(local_state, hello)?;
    // Check the peer's permission before storing its start, so that an unauthorized peer can't cause disk writes.
    access::check(shared, origin, Attempt::Handshake(node))
        .map_err(|denial| refusal(v1::RefusalReason::Protocol, denial.message().to_owned()))?;

    // A stale copy of a member's directory is missing votes that the member cast. Check the peer's start before reading
    // any of its messages.
    let introduction = starts::introduction(hello.start, hello.run, &hello.earlier);
    if admission == Admission::Member {
        shared
            .peering
            .starts
            .check_peer(node, &introduction, &shared.view, &shared.stop)
            .await
            .map_err(refusal_to_wire)?;
    }

    let level = level_from_wire(hello.level);
    // A new cluster starts at this build's level, so all of its initial members must support that level.
    let is_bootstrapping = own.is_none() && hello.cluster.is_empty();
    let needed = if is_bootstrapping { shared.identity.level } else { shared.peering.level_needed() };
    identity::check_level(node, level, needed).map_err(refusal_to_wire)?;
    let incarnation = id_from_wire(&hello.incarnation, "an incarnation").map_or_default(Incarnation);
    Ok(AcceptedPeer { node, admission, was_bootstrapped: own.is_some(), start: introduction.start, incarnation, level })
}

/// Validates a peer's handshake against the local node's state, and returns which kinds of messages to accept from the
/// peer.
pub(crate) fn check_handshake(
    local_state: LocalNodeState<'_>,
    hello: &v1::PeerHello,
) -> Result<Admission, v1::PeerRefusal> {
    let (cluster, incarnation) = match read_ids(hello) {
        Ok(ids) => ids,
        // Another protocol version may encode ids differently.
        Err(_) if hello.protocol != PROTOCOL => {
            let other = Refusal::Protocol { theirs: hello.protocol };
            return Err(refusal(v1::RefusalReason::Protocol, other.to_string()));
        }
        Err(error) => return Err(refusal(v1::RefusalReason::Protocol, error.message().to_owned())),
    };
    let cluster_incarnation = ClusterIncarnation { number: hello.life, run: hello.life_run };
    let handshake_message =
        Hello { protocol: hello.protocol, cluster, node: NodeId(hello.node), incarnation, cluster_incarnation };
    let listed = if hello.listed { identity::check_listed(local_state, &handshake_message) } else { Ok(()) };
    listed
        .and_then(|()| identity::check_handshake(local_state, NodeId(hello.to), &handshake_message))
        .map_err(refusal_to_wire)
}

fn refusal_to_wire(refused: Refusal) -> v1::PeerRefusal {
    let reason = match refused {
        Refusal::Protocol { .. } | Refusal::Unfounded | Refusal::OtherLife { .. } | Refusal::OlderBuild { .. } => {
            v1::RefusalReason::Protocol
        }
        Refusal::OtherCluster { .. } => v1::RefusalReason::WrongCluster,
        Refusal::NotAMember { .. }
        | Refusal::Removed { .. }
        | Refusal::LeftBehind { .. }
        | Refusal::CannotJoin { .. } => v1::RefusalReason::NotAMember,
        Refusal::SameNode { .. } | Refusal::OtherNode { .. } => v1::RefusalReason::WrongNode,
        Refusal::Wiped { .. } => v1::RefusalReason::Wiped,
        Refusal::OlderCopy { .. } => v1::RefusalReason::OlderCopy,
        Refusal::StillRuns { .. } => v1::RefusalReason::StillRuns,
    };
    v1::PeerRefusal { is_removed: matches!(refused, Refusal::Removed { .. }), ..refusal(reason, refused.to_string()) }
}

fn refusal(reason: v1::RefusalReason, message: String) -> v1::PeerRefusal {
    v1::PeerRefusal { reason: reason.into(), message, ..Default::default() }
}

/// Returns whether a stream failed because the peer sent invalid data, as opposed to a connection failure.
fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::InvalidArgument | Code::ResourceExhausted | Code::OutOfRange)
}

fn read_ids(hello: &v1::PeerHello) -> Result<(Option<ClusterId>, Incarnation), Error> {
    let cluster = match hello.cluster.is_empty() {
        true => None,
        false => Some(ClusterId(id_from_wire(&hello.cluster, "a cluster id")?)),
    };
    Ok((cluster, Incarnation(id_from_wire(&hello.incarnation, "an incarnation")?)))
}

/// The stream of envelopes from a connected peer, over gRPC or the framed protocol.
enum Inbound {
    Grpc(Box<Streaming<v1::Envelope>>),
    Frames(Box<InboundConnection<Connection>>),
}

impl Inbound {
    async fn message(&mut self) -> Result<Option<v1::Envelope>, Status> {
        match self {
            Self::Grpc(streaming) => streaming.message().await,
            Self::Frames(receiving) => receiving.next().await,
        }
    }
}

/// Forwards a peer's messages to the inbox until the connection closes or its handshake is no longer valid.
async fn read(shared: &Arc<Shared>, peer: AcceptedPeer, mut inbound: Inbound) {
    let refuse = |reason: MessageRefusal, what: &dyn Display| {
        shared.peering.refused_messages.record(peer.node, reason, what, &shared.metrics);
    };

    let take = async {
        loop {
            let envelope = match inbound.message().await {
                Ok(Some(envelope)) => envelope,
                Ok(None) => break,
                Err(status) => {
                    if is_refusal(&status) {
                        refuse(MessageRefusal::Undecodable, &status.message());
                    }
                    break;
                }
            };
            let Some(Content::Batch(batch)) = envelope.content else {
                refuse(MessageRefusal::NotABatch, &"the connection is closed");
                break;
            };

            // A running peer periodically increments its start number and announces the new number in a batch.
            if batch.start > 0 && peer.admission == Admission::Member {
                record_start_number(shared, peer, batch.start);
            }

            let mut messages = Vec::with_capacity(message_count(&batch));
            batch_from_wire(batch, |message| match message {
                // A peer that was admitted only for bootstrap must not send messages to shards.
                Ok(FromPeer::Node(_)) if peer.admission != Admission::Member => {}
                Ok(message) => messages.push(message),
                Err(error) => refuse(MessageRefusal::UnknownMessage, &error),
            });
            // Backpressure: this waits while the inbox is full, and the connection isn't read in the meantime.
            shared.inbox.push_peer(peer.node, messages).await;
        }
    };

    // The handshake was only validated once, so close the connection as soon as anything it depended on changes.
    let is_member = peer.admission == Admission::Member;
    tokio::select! {
        () = take => {}
        () = shared.peering.links.until(peer.node, shared.identity.node(), false) => {}
        () = shared.peering.starts.until_replaced(peer.node, peer.start), if is_member => {}
        () = shared.view.until_not_member(peer.node, peer.incarnation), if is_member => {}
        () = shared.peering.until_too_old(peer.level) => {}
        // A handshake that was accepted before bootstrap must be repeated, even if bootstrap completed before this task
        // started.
        () = shared.identity.until_bootstrapped(), if !peer.was_bootstrapped => {}
        () = shared.lifecycle.closing_last.cancelled() => {}
    }
}

/// Records that a connected peer incremented its start number, the counter that exposes stale copies of its data
/// directory. The number is persisted in the background, so the peer's messages don't wait for the disk.
fn record_start_number(shared: &Arc<Shared>, peer: AcceptedPeer, number: u64) {
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let introduction = Introduction { start: Start { number, ..peer.start }, earlier: Vec::new() };
        // An error means that another start of the peer was seen in the meantime, whose connections replace this one.
        let _over = shared.peering.starts.check_peer(peer.node, &introduction, &shared.view, &shared.stop).await;
    });
}
