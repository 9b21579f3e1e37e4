//! Joins an existing cluster.
//!
//! 1. The node writes and syncs a new incarnation to its data directory.
//! 2. It sends a join request to each configured address in turn, until one responds. The cluster always assigns the
//!    same id to the same incarnation, so the request is idempotent. An additional member of a host joins through the
//!    host's first member, so it needs no invitation.
//! 3. It writes and syncs the response: first the cluster's incarnation and the users, then everything else. Only then
//!    does it identify itself as a member in handshakes.
//!
//! After a crash in step 1 or 2, the node resends its request. After a crash in step 3, it starts as a member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{
    bootstrap::{Admittance, JoinerFile},
    error::{Cause, Error, ErrorKind},
    identity::ClusterIncarnation,
    shard_map::NodeDescription,
    users::Users,
};
use kv_proto::v1;
use tokio::time::{sleep, timeout};

use crate::{
    admin::membership,
    config::Config,
    convert::id_to_wire,
    disk::DataDirectory,
    node::entry::known_cluster::Membership,
    shared::{Shared, inbox::Event},
    support::stop::{Failure, Trouble},
};

/// Timeout for a join request to one node, which may itself have to wait for the leader of the meta shard.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node started with `--peers` waits before its first join request. The wait gives peers, which reconnect
/// twice per second, time to reveal whether another member used to have this address. If so, the node asks to replace
/// that member.
const CALL_WAIT: Duration = Duration::from_secs(2);
/// Delay before sending the join request to the next address.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Delay before retrying a rejected join request, for the second and later nodes of a process that runs several (see
/// `--members`). It is longer than the normal retry delay, because each request adds an entry to the meta shard's Raft
/// log.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Drives this node's side of joining an existing cluster, and persists its state in the node's data directory.
pub(crate) struct JoinDriver {
    directory: DataDirectory,
    shared: Arc<Shared>,
    file: JoinerFile,
    /// Peer addresses of the nodes to send join requests to.
    seed_addresses: Vec<String>,
    request: v1::JoinRequest,
}

impl JoinDriver {
    /// Prepares to join a cluster. Persists a new incarnation in an unused data directory, or resumes with the stored
    /// one.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub(super) fn begin(
        config: &Config,
        mut directory: DataDirectory,
        entropy: u128,
        shared: &Arc<Shared>,
        own: &NodeDescription,
    ) -> Result<Self, Failure> {
        // The low half of the entropy reveals nothing about the incarnation, which is a hash of the whole value.
        shared.peering.starts.count_start(&directory, entropy as u64)?;
        let file = match directory.joiner() {
            Some(file) => file.clone(),
            None => {
                let file = JoinerFile::first(entropy);
                directory.write_joiner(file.clone())?;
                file
            }
        };

        shared.identity.set_incarnation(file.incarnation);
        if file.admittance.is_none() {
            shared.lifecycle.set_unready(Some("requesting to join the cluster".to_owned()));
        }
        let incarnation = id_to_wire(file.incarnation.0);
        let request = v1::JoinRequest { incarnation, level: shared.identity.level.0, ..membership::join_request(own) };
        Ok(Self { directory, shared: Arc::clone(shared), file, seed_addresses: config.seed_addresses(), request })
    }

    pub(super) fn membership(&self) -> Result<Option<Membership>, Failure> {
        let Some(Admittance { node, record, map }) = self.file.admittance.clone() else { return Ok(None) };
        Membership::read(&self.directory, node, record, Some(map)).map(Some)
    }

    /// Spawns the task that sends join requests until the node is admitted.
    pub(super) fn start(&self) {
        let addresses = self.seed_addresses.clone();
        let request = self.request.clone();
        self.shared
            .spawn("the join request", |shared| async move { join_with_retries(&shared, &addresses, &request).await });
    }

    /// Persists the node's admission to the cluster. Returns `true` on success, and `false` if the node was already
    /// admitted or the write failed.
    pub(super) fn on_admitted(&mut self, admittance: Admittance) -> bool {
        if self.file.admittance.is_some() {
            return false;
        }
        self.file.admittance = Some(admittance);
        // This blocks the event loop, but nothing else is running yet.
        match self.directory.write_joiner(self.file.clone()) {
            Ok(()) => true,
            Err(error) => {
                self.shared.stop.fail_with(error.into());
                false
            }
        }
    }
}

/// Sends the join request to each address in turn until the node is admitted. Meanwhile, publishes the failures as the
/// reason why the node is not ready.
async fn join_with_retries(shared: &Shared, addresses: &[String], request: &v1::JoinRequest) {
    let mut reasons: BTreeMap<&String, String> = BTreeMap::new();
    let mut waiting = String::new();
    let mut was_unreachable = false;
    let has_peer_list = shared.identity.has_peer_list;
    let taken_for_member = &shared.peering.taken_for_member;

    // If peers connect to this node expecting an existing member, its first request can already ask to replace that
    // member.
    if has_peer_list {
        let _has_a_new_address = timeout(CALL_WAIT, taken_for_member.cancelled()).await;
    }

    let first = shared.host.first();
    // An additional member only contacts its host's first member, so use a single address to label the failure reasons.
    for address in addresses.iter().take(if first.is_some() { 1 } else { usize::MAX }).cycle() {
        // Only incoming connections prove that the address belongs to this node. Otherwise, a node with a copy of a
        // member's configuration would replace that member at its next restart.
        let request = v1::JoinRequest { replaces: taken_for_member.is_cancelled(), ..request.clone() };
        let answer = match &first {
            Some(first) => join_host(first, request).await,
            None => membership::send_join(shared, address, request, RESPONSE_TIMEOUT).await,
        };

        let cluster_incarnation = answer.as_ref().map_or_else(
            |_| ClusterIncarnation::default(),
            |told| ClusterIncarnation { number: told.life, run: told.life_run },
        );
        let is_refused = first.is_some() && answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::Invalid);
        was_unreachable |= answer.as_ref().is_err_and(|error| error.is(Cause::Unreachable));
        let users = answer.as_ref().map_or_default(|told| told.users.clone());

        match answer.and_then(|response| membership::parse_join_response(response, shared.identity.incarnation())) {
            // The admission makes the node a member, so the users and the cluster's incarnation must be persisted
            // first.
            Ok(admittance) => match store_prerequisites(shared, cluster_incarnation, users).await {
                Ok(true) => {
                    tracing::info!(node = %admittance.node, %address, "the cluster has admitted this node");
                    return shared.inbox.push(Event::Admitted(Box::new(admittance)));
                }
                Ok(false) => drop(reasons.insert(address, "it responded, but this node's disk is full".to_owned())),
                Err(failure) => return shared.stop.fail_with(failure),
            },
            Err(error) if has_peer_list && error.is(Cause::AddressInUse) => {
                let reason = "a member has this address; the cluster replaces it once it is silent, its peers reach this \
                              node instead, each of its shards has a majority without it, and `repair-paused` is off. Check \
                              --peer and `kv status`";
                reasons.insert(address, reason.to_owned());
            }
            // An additional member keeps retrying instead, because its failure would also stop the host's serving
            // members. So does a node that its peers take for a member, because it is waiting to replace that member.
            Err(error) if error.kind() == ErrorKind::Invalid && first.is_none() && !taken_for_member.is_cancelled() => {
                let sentence = format!("the cluster rejected this node: {}", error.message());
                return shared.stop.fail(Trouble::DataDirectory, sentence);
            }
            Err(error) if error.is(Cause::UnknownCall) => {
                let advice = "--peers and --join need the peer address, which `kv node list` shows under PEERS";
                reasons.insert(address, format!("{} ({advice})", error.message()));
            }
            Err(error) => drop(reasons.insert(address, error.message().to_owned())),
        }

        let list: Vec<_> = reasons.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let mut sentence = format!("waiting to join the cluster; {}", list.join("; "));
        if was_unreachable {
            sentence = shared.view.addresses.with_likely_cause(sentence);
        }
        if sentence != waiting {
            tracing::info!(reason = %sentence, "the node has not joined yet");
            shared.lifecycle.set_unready(Some(sentence.clone()));
            waiting = sentence;
        }
        sleep(if is_refused { REFUSED_RETRY_DELAY } else { RETRY_DELAY }).await;
    }
}

/// Joins the cluster as an additional node of a process that runs several (see `--members`). The join request is sent
/// through the process's first node.
async fn join_host(first: &Arc<Shared>, request: v1::JoinRequest) -> Result<v1::JoinResponse, Error> {
    let map = first.view.known_map()?;
    let host = first.identity.node();
    // If an earlier member of this host had the same address, it lost its data directory and must be replaced.
    let mut members = map.map().members.hosts.members(host).into_iter().filter_map(|member| map.node(member));
    let replaces = members.any(|member| member.peer_address == request.peer_address && !first.is_on_host(member.node));
    membership::join(first, v1::JoinRequest { host: host.0, replaces, ..request }).await
}

/// Persists the parts of a join response that the node needs before it can start as a member. These are the user table
/// and the cluster's incarnation, an id that changes with each recovery from quorum loss. Returns `false` if the disk
/// is full.
async fn store_prerequisites(
    shared: &Shared,
    cluster_incarnation: ClusterIncarnation,
    users: Bytes,
) -> Result<bool, Failure> {
    if !users.is_empty() {
        let users = Arc::new(Users::decode(users).unwrap_or_else(|_| Users::locked()));
        shared.security.enforce(Arc::clone(&users))?;
        if !shared.security.users.store_now(users).await? {
            return Ok(false);
        }
    }
    Ok(shared.peering.starts.join(cluster_incarnation).await?)
}
