//! Node identities, and the handshake that decides whether two nodes may communicate.
//!
//! Shards only receive messages from nodes whose handshake was accepted.
//!
//! If two processes run on copies of the same data directory, peers reject the second process as long as the first
//! responds. The second process exits after ten seconds.
//!
//! Invariant: a known node that returns with a different incarnation is rejected. Its disk was wiped, so it lost its
//! votes and the entries it acknowledged. Letting it take part under its old identity could lose those entries.
//!
//! Invariant: a node determines membership from the newest shard map it has. A node that was removed from the cluster
//! is permanently rejected by every node whose map records the removal.
//!
//! Invariant: a bootstrapped node only shuts down on a rejection from a member of its own cluster, or if a majority of
//! the configured members belong to another cluster. A node that is not bootstrapped yet accepts bootstrap messages
//! from any node, and never rejects a node permanently. So starting a process with a different member list at a peer's
//! address does not shut down a bootstrapped node. If two nodes that are not bootstrapped were started with different
//! settings, the protocol in [`crate::membership::bootstrap`] decides which of them shuts down.
//!
//! Invariant: a node that joined after bootstrap only shuts down on a rejection if the rejecting node's map is at least
//! as new as the map that admitted it ([`RefusalKind::of_a_newcomer`]). An older map doesn't contain the new node yet.
//!
//! Invariant: after a recovery from quorum loss, the nodes that took part in the recovery permanently reject all other
//! nodes ([`ClusterIncarnation`]).

mod incarnation;
mod map_file;
mod refusal;
mod refusals;
mod starts;
mod starts_file;

use crate::{
    membership::bootstrap::BootstrapRecord,
    model::{
        level::Level,
        shard_map::{self, ShardMap},
        types::{ClusterId, Incarnation, NodeId},
    },
};

pub use self::{
    map_file::{MAP_PATH, load_map, store_map},
    refusal::{PEER_PROTOCOL, Refusal, RefusalKind},
    refusals::{Expulsion, RefusalTracker, STILL_RUNS_MICROS},
    starts::{EARLIER_STARTS_MAX, INCREMENT_INTERVAL_MICROS, Introduction, PEERS_MAX, Start, Starts},
    starts_file::STARTS_PATH,
};
pub use super::bootstrap::lost_directory_advice;
pub use crate::membership::identity::incarnation::ClusterIncarnation;

/// The identity of a node that belongs to a bootstrapped cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The id of the cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node's id within its cluster.
    pub node: NodeId,
    /// The random id of the node's data directory.
    pub incarnation: Incarnation,
    /// The cluster's incarnation, which changes with each recovery from quorum loss.
    pub cluster_incarnation: ClusterIncarnation,
}

/// The handshake message with which a node identifies itself to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The version of the peer protocol that the sender speaks.
    pub protocol: u32,
    /// The sender's cluster id, or `None` if the sender is not bootstrapped yet.
    pub cluster: Option<ClusterId>,
    /// The sender's node id.
    pub node: NodeId,
    /// The random id of the sender's data directory.
    pub incarnation: Incarnation,
    /// The incarnation of the sender's cluster, which changes with each recovery from quorum loss.
    pub cluster_incarnation: ClusterIncarnation,
}

/// The state of the local node, against which an incoming handshake is checked.
#[derive(Clone, Copy, Debug)]
pub enum LocalNodeState<'a> {
    /// The local node has no bootstrap record yet.
    Unbootstrapped(NodeId),
    /// The local node is bootstrapped but has no shard map yet, so it only knows the cluster's initial members.
    Bootstrapped {
        /// The local node's identity.
        own: Identity,
        /// The cluster's bootstrap record, which lists the initial members.
        record: &'a BootstrapRecord,
    },
    /// The local node is bootstrapped, and has a shard map that lists the current members.
    WithMap {
        /// The local node's identity.
        own: Identity,
        /// The cluster's bootstrap record, which lists the initial members.
        record: &'a BootstrapRecord,
        /// The newest shard map that the local node has.
        map: &'a ShardMap,
    },
}

/// Which messages a node accepts on an incoming peer connection after the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// All messages are accepted, since both nodes belong to the same bootstrapped cluster.
    Member,
    /// Only bootstrap messages are accepted on this connection. The local node closes the connection once it is
    /// bootstrapped, which forces the peer to repeat the handshake.
    BootstrapOnly,
}

/// Checks a peer's handshake, and returns which messages to accept from it. `meant` is the node that the peer intended
/// to connect to.
///
/// # Errors
/// Returns the reason if the connection is rejected.
pub fn check_handshake(local_state: LocalNodeState<'_>, meant: NodeId, hello: &Hello) -> Result<Admission, Refusal> {
    let (node, bootstrapped) = match local_state {
        LocalNodeState::Unbootstrapped(node) => (node, None),
        LocalNodeState::Bootstrapped { own, record } => (own.node, Some((own, record, None))),
        LocalNodeState::WithMap { own, record, map } => (own.node, Some((own, record, Some(map)))),
    };

    if meant != node {
        return Err(Refusal::OtherNode { node, meant });
    }
    if hello.protocol != PEER_PROTOCOL {
        return Err(Refusal::Protocol { theirs: hello.protocol });
    }

    let Some((own, record, map)) = bootstrapped else {
        return if hello.node == node { Err(Refusal::SameNode { node }) } else { Ok(Admission::BootstrapOnly) };
    };
    match check_identity(record, map, &own, hello) {
        Ok(()) => Ok(Admission::Member),
        // An initial member is admitted so that a bootstrap message can tell it what to do. A non-member gets no
        // connection for such a message, so the rejection itself has to carry the advice.
        Err(Refusal::Unfounded) => match record.member(hello.node) {
            Some(_) if was_removed(map, hello.node) => Err(Refusal::Removed { node: hello.node }),
            Some(_) => Ok(Admission::BootstrapOnly),
            None => Err(Refusal::CannotJoin {
                node: hello.node,
                cluster: own.cluster,
                members: record.members.iter().map(|member| member.node).collect(),
            }),
        },
        Err(refusal) => Err(refusal),
    }
}

/// Checks a peer's identity on a bootstrapped node. Membership is taken from `map`, the newest shard map that the local
/// node has, or from the bootstrap record if `map` is `None`.
///
/// # Errors
/// Returns the reason if the peer is rejected. After [`Refusal::Unfounded`] the two nodes may still exchange bootstrap
/// messages, which carry more detail.
pub fn check_identity(
    record: &BootstrapRecord,
    map: Option<&ShardMap>,
    own: &Identity,
    hello: &Hello,
) -> Result<(), Refusal> {
    if hello.protocol != PEER_PROTOCOL {
        return Err(Refusal::Protocol { theirs: hello.protocol });
    }

    let Some(theirs) = hello.cluster else { return Err(Refusal::Unfounded) };
    if theirs != own.cluster {
        return Err(Refusal::OtherCluster { ours: own.cluster, theirs });
    }

    // This must come before the membership checks. A node that was left out of a recovery has a stale map, and must not
    // use it to ban members.
    if hello.cluster_incarnation.number < own.cluster_incarnation.number {
        return Err(Refusal::LeftBehind { node: hello.node });
    }
    if hello.cluster_incarnation != own.cluster_incarnation {
        return Err(Refusal::OtherLife { ours: own.cluster_incarnation, theirs: hello.cluster_incarnation });
    }

    if hello.node == own.node {
        return Err(Refusal::SameNode { node: own.node });
    }
    if was_removed(map, hello.node) {
        return Err(Refusal::Removed { node: hello.node });
    }

    let known = match map {
        Some(map) => map.nodes.iter().find(|node| node.node == hello.node).map(|node| node.incarnation),
        None => record.member(hello.node).map(|member| member.incarnation),
    };
    match known {
        None => Err(Refusal::NotAMember { node: hello.node, cluster: own.cluster }),
        // A wiped node lost its votes and acknowledged entries, so it must not take part under its old id.
        Some(incarnation) if incarnation != hello.incarnation => Err(Refusal::Wiped { node: hello.node }),
        Some(_) => Ok(()),
    }
}

/// Checks the handshake of a peer that is not bootstrapped, and that derived its node id from its position in the
/// `--peers` list. Call this before [`check_handshake`].
///
/// Once nodes have been replaced, such a derived id may not match any member's id. This check lets whichever member the
/// peer reaches reply that the peer must join the cluster instead of bootstrapping it.
///
/// # Errors
/// Fails if the local node is bootstrapped and the peer is not, unless the peer is an initial member that is still
/// waiting for the bootstrap record.
pub fn check_listed(local_state: LocalNodeState<'_>, hello: &Hello) -> Result<(), Refusal> {
    let (LocalNodeState::Bootstrapped { record, .. } | LocalNodeState::WithMap { record, .. }) = local_state else {
        return Ok(());
    };
    let is_named = record.member(hello.node).is_some_and(|member| member.incarnation == hello.incarnation);
    if is_named || hello.cluster.is_some() { Ok(()) } else { Err(Refusal::Wiped { node: hello.node }) }
}

/// Checks that a peer's build supports the cluster's feature level. Call this after the rest of the handshake was
/// accepted.
///
/// # Errors
/// Fails if the cluster requires a higher level than the peer's build supports.
pub fn check_level(node: NodeId, theirs: Level, needed: Level) -> Result<(), Refusal> {
    if theirs < needed { Err(Refusal::OlderBuild { node, theirs, needed }) } else { Ok(()) }
}

fn was_removed(map: Option<&ShardMap>, node: NodeId) -> bool {
    map.is_some_and(|map| map.members.standing(node) == shard_map::Standing::Removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        membership::bootstrap::tests::record,
        model::{
            shard_map::NodeDescription,
            types::{MapVersion, Time},
        },
    };

    #[test]
    fn each_handshake_rejection_reason() {
        let record = record(3, 12, 3);
        let cluster = record.cluster_id();
        let incarnation = record.members[0].incarnation;
        let own =
            Identity { cluster, node: NodeId(1), incarnation, cluster_incarnation: ClusterIncarnation::default() };
        let hello = Hello {
            protocol: PEER_PROTOCOL,
            cluster: Some(cluster),
            node: NodeId(2),
            incarnation: record.members[1].incarnation,
            cluster_incarnation: ClusterIncarnation::default(),
        };
        let check = |hello| check_identity(&record, None, &own, &hello);

        assert_eq!(check(hello), Ok(()));
        assert_eq!(check(Hello { protocol: 2, ..hello }), Err(Refusal::Protocol { theirs: 2 }));
        assert_eq!(check(Hello { cluster: None, ..hello }), Err(Refusal::Unfounded));

        let theirs = ClusterId(1);
        let refusal = check(Hello { cluster: Some(theirs), ..hello });
        assert_eq!(refusal, Err(Refusal::OtherCluster { ours: cluster, theirs }));

        assert_eq!(check(Hello { node: NodeId(1), ..hello }), Err(Refusal::SameNode { node: NodeId(1) }));
        assert_eq!(check(Hello { node: NodeId(4), ..hello }), Err(Refusal::NotAMember { node: NodeId(4), cluster }));

        let wiped = check(Hello { incarnation: Incarnation(0), ..hello });
        assert_eq!(wiped, Err(Refusal::Wiped { node: NodeId(2) }));
        assert!(wiped.unwrap_err().to_string().contains("the disk was wiped or replaced"));
    }

    #[test]
    fn the_newest_map_says_who_is_a_member() {
        let record = record(3, 12, 3);
        let cluster = record.cluster_id();
        let incarnation = record.members[0].incarnation;
        let own =
            Identity { cluster, node: NodeId(1), incarnation, cluster_incarnation: ClusterIncarnation::default() };

        let mut map = record.layout();
        let joined = NodeDescription { node: NodeId(4), incarnation: Incarnation(44), ..map.nodes[2].clone() };
        map.nodes.push(joined.clone());
        map.nodes.retain(|node| node.node != NodeId(2));
        map.members.standings.insert(NodeId(2), shard_map::Standing::Removed);

        let hello = |node: &NodeDescription| Hello {
            protocol: PEER_PROTOCOL,
            cluster: Some(own.cluster),
            node: node.node,
            incarnation: node.incarnation,
            cluster_incarnation: ClusterIncarnation::default(),
        };
        let handshake = |hello: &Hello, map: Option<&ShardMap>| {
            let bootstrapped = LocalNodeState::Bootstrapped { own, record: &record };
            check_handshake(
                map.map_or(bootstrapped, |map| LocalNodeState::WithMap { own, record: &record, map }),
                NodeId(1),
                hello,
            )
        };

        let newcomer = hello(&joined);
        assert_eq!(handshake(&newcomer, Some(&map)), Ok(Admission::Member));
        let unknown = Refusal::NotAMember { node: NodeId(4), cluster: own.cluster };
        assert_eq!(handshake(&newcomer, None), Err(unknown), "the initial map does not have it");

        let wiped = Hello { incarnation: Incarnation(45), ..newcomer };
        assert_eq!(handshake(&wiped, Some(&map)), Err(Refusal::Wiped { node: NodeId(4) }));

        let member = &record.members[1];
        let initial_member = Hello { node: member.node, incarnation: member.incarnation, ..newcomer };
        assert_eq!(handshake(&initial_member, None), Ok(Admission::Member));
        for removed in [initial_member, Hello { cluster: None, ..initial_member }] {
            let refusal = handshake(&removed, Some(&map)).unwrap_err();
            assert_eq!((&refusal, refusal.kind()), (&Refusal::Removed { node: NodeId(2) }, RefusalKind::Banned));
            assert!(refusal.to_string().contains("--join"), "{refusal}");
        }
    }

    #[test]
    fn only_nodes_of_the_same_cluster_incarnation_connect() {
        let record = record(3, 12, 3);
        let cluster = record.cluster_id();
        let incarnation = record.members[0].incarnation;
        let cluster_incarnation = |number, run| ClusterIncarnation { number, run };
        let result_for = |ours: ClusterIncarnation, theirs: ClusterIncarnation| {
            let own = Identity { cluster, node: NodeId(1), incarnation, cluster_incarnation: ours };
            let member = &record.members[1];
            let hello = Hello {
                protocol: PEER_PROTOCOL,
                cluster: Some(cluster),
                node: member.node,
                incarnation: member.incarnation,
                cluster_incarnation: theirs,
            };
            check_identity(&record, None, &own, &hello).map_err(|refusal| refusal.kind())
        };

        assert_eq!(result_for(cluster_incarnation(1, 7), cluster_incarnation(1, 7)), Ok(()));
        assert_eq!(
            result_for(cluster_incarnation(1, 7), ClusterIncarnation::default()),
            Err(RefusalKind::Banned),
            "it was left behind"
        );
        assert_eq!(
            result_for(ClusterIncarnation::default(), cluster_incarnation(1, 7)),
            Err(RefusalKind::Passing),
            "this node was left behind"
        );
        assert_eq!(
            result_for(cluster_incarnation(1, 7), cluster_incarnation(1, 8)),
            Err(RefusalKind::Passing),
            "two recoveries of one cluster"
        );
    }

    #[test]
    fn a_joined_node_ignores_bans_from_nodes_with_an_older_map() {
        let result_for = |kind: RefusalKind, theirs| kind.of_a_newcomer(MapVersion(7), MapVersion(theirs));
        assert_eq!(
            [0, 6, 7, 8].map(|theirs| result_for(RefusalKind::Banned, theirs) == RefusalKind::Banned),
            [false, false, true, true]
        );
        assert_eq!(result_for(RefusalKind::OlderCopy, 0), RefusalKind::OlderCopy);
    }

    #[test]
    fn an_older_build_is_refused_for_as_long_as_it_is_older() {
        assert_eq!(check_level(NodeId(2), Level::MEMBERS, Level::MEMBERS), Ok(()));
        let refusal = check_level(NodeId(2), Level::FIRST, Level::MEMBERS).unwrap_err();
        assert_eq!(refusal.kind(), RefusalKind::Passing, "{refusal}");
        assert!(refusal.to_string().contains("upgrade node 2"), "{refusal}");
    }

    #[test]
    fn a_handshake_is_checked_against_the_state_of_both_nodes() {
        let record = record(3, 12, 3);
        let cluster = record.cluster_id();
        let incarnation = record.members[0].incarnation;
        let own =
            Identity { cluster, node: NodeId(1), incarnation, cluster_incarnation: ClusterIncarnation::default() };
        let member = Hello {
            protocol: PEER_PROTOCOL,
            cluster: Some(own.cluster),
            node: NodeId(2),
            incarnation: record.members[1].incarnation,
            cluster_incarnation: ClusterIncarnation::default(),
        };
        let unbootstrapped = Hello { cluster: None, incarnation: Incarnation(7), ..member };
        let bootstrapped = LocalNodeState::Bootstrapped { own, record: &record };
        let waiting = LocalNodeState::Unbootstrapped(NodeId(1));

        assert_eq!(check_handshake(bootstrapped, NodeId(1), &member), Ok(Admission::Member));
        assert_eq!(check_handshake(bootstrapped, NodeId(1), &unbootstrapped), Ok(Admission::BootstrapOnly));
        let wiped = Hello { incarnation: Incarnation(7), ..member };
        assert_eq!(check_handshake(bootstrapped, NodeId(1), &wiped), Err(Refusal::Wiped { node: NodeId(2) }));

        for hello in [member, unbootstrapped, wiped, Hello { node: NodeId(77), ..member }] {
            // A node that is not bootstrapped may itself be misconfigured, so it doesn't reject a peer for being absent
            // from its member list.
            assert_eq!(check_handshake(waiting, NodeId(1), &hello), Ok(Admission::BootstrapOnly));
        }

        let stranger =
            check_handshake(bootstrapped, NodeId(1), &Hello { node: NodeId(4), ..unbootstrapped }).unwrap_err();
        assert!(
            stranger.to_string().contains("was bootstrapped with 3 members (1, 2, 3), and node 4 can't join"),
            "{stranger}"
        );

        for local_state in [bootstrapped, waiting] {
            let refusal = Refusal::OtherNode { node: NodeId(1), meant: NodeId(3) };
            assert_eq!(check_handshake(local_state, NodeId(3), &member), Err(refusal));
            let theirs = PEER_PROTOCOL + 1;
            assert_eq!(
                check_handshake(local_state, NodeId(1), &Hello { protocol: theirs, ..member }),
                Err(Refusal::Protocol { theirs })
            );
            let same = check_handshake(local_state, NodeId(1), &Hello { node: NodeId(1), ..member });
            assert_eq!(same, Err(Refusal::SameNode { node: NodeId(1) }));
        }
    }

    #[test]
    fn a_node_stops_only_for_refusals_by_its_own_cluster_or_a_majority() {
        let mut refusals = RefusalTracker::default();
        let mut refused = |by, kind| refusals.record_refusal(Time(0), NodeId(by), kind, "words", 3);
        let banned = refused(2, RefusalKind::Banned).unwrap();
        assert!(banned.message.contains("node 2 refuses this node: words"));
        assert!(!banned.is_copy);
        assert!(refused(2, RefusalKind::OlderCopy).unwrap().is_copy);
        assert_eq!(refused(2, RefusalKind::Passing), None);
        assert_eq!(refused(2, RefusalKind::OtherCluster), None);
        assert_eq!(refused(2, RefusalKind::OtherCluster), None, "a member that repeats itself counts once");
        assert!(refused(3, RefusalKind::OtherCluster).unwrap().message.contains("belongs to another cluster"));
        refusals.record_acceptance(NodeId(2));
        assert_eq!(refusals.record_refusal(Time(0), NodeId(3), RefusalKind::OtherCluster, "words", 3), None);
    }

    #[test]
    fn a_second_process_exits_if_the_first_keeps_responding() {
        let mut refusals = RefusalTracker::default();
        let mut refused = |seconds: u64, by| {
            refusals.record_refusal(Time(seconds * 1_000_000), NodeId(by), RefusalKind::StillRuns, "words", 3)
        };
        assert!((0..10).all(|second| refused(second, 2).is_none()));
        assert_eq!(refused(10, 1), None, "each peer by itself");
        assert!(refused(10, 2).unwrap().is_copy);
        assert!((20..30).all(|second| refused(second, 2).is_none()), "after a pause the time starts over");
        refusals.record_acceptance(NodeId(2));
        assert_eq!(refusals.record_refusal(Time(30_000_000), NodeId(2), RefusalKind::StillRuns, "words", 3), None);
    }
}
