//! Joins a cluster that exists.
//!
//! 1. The data directory gets an incarnation, synced.
//! 2. The node asks the configured addresses in turn, until one answers. The cluster gives the same id to the same
//!    incarnation, however often it asks. A further member of a host asks the first one, so it needs no invitation.
//! 3. The answer is stored, synced: first in which life of the cluster the node joins it, and the users, then all else. Only
//!    then does the node greet others as a member.
//!
//! After a crash in step 1 or 2 the node asks again, and after one in step 3 it begins as a member.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{
    bootstrap::{Admittance, JoinerFile},
    command::NoChangeReason,
    error::{Error, ErrorKind},
    identity::ClusterIncarnation,
    level::Level,
    shard_map::NodeDescription,
    users::Users,
};
use kv_proto::v1;
use tokio::time::{sleep, timeout};

use crate::{
    admin::membership,
    config::Config,
    convert::{UNKNOWN_CALL, id_to_wire},
    disk::DataDirectory,
    node::entry::known_cluster::Membership,
    shared::{Shared, inbox::Event},
    support::stop::{Failure, Trouble},
};

/// How long one node may take to answer. It may have to wait for the node that leads the meta shard.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node with `--peers` first waits for calls to a member at its address. Peers repeat them twice a second.
const CALL_WAIT: Duration = Duration::from_secs(2);
/// Pause before the next address is asked.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The same after the refusal of a further member. Each request is an entry of the meta shard.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The beginning of the reason why a node that joins is not ready. It refuses all requests with that reason.
const WAITING: &str = "waiting to join the cluster";

/// The node's part, with the data directory that it writes to.
pub(crate) struct JoinDriver {
    directory: DataDirectory,
    shared: Arc<Shared>,
    file: JoinerFile,
    /// Addresses for peers of the nodes to ask.
    seed_addresses: Vec<String>,
    request: v1::JoinRequest,
}

impl JoinDriver {
    /// Stores the incarnation of a new directory, or continues with that of a used one.
    ///
    /// # Errors
    /// If the disk fails.
    pub(super) fn begin(
        config: &Config,
        mut directory: DataDirectory,
        entropy: u128,
        shared: &Arc<Shared>,
        own: &NodeDescription,
    ) -> Result<Self, Failure> {
        // The low half reveals nothing about the incarnation, which is a hash of the whole.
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

    /// Begins to ask.
    pub(super) fn start(&self) {
        let addresses = self.seed_addresses.clone();
        let request = self.request.clone();
        self.shared
            .spawn("the join request", |shared| async move { join_with_retries(&shared, &addresses, &request).await });
    }

    /// Stores the answer. True if it is one, and is on the disk.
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

/// Asks one address after the other until one has an answer, and reports what is waited for.
async fn join_with_retries(shared: &Shared, addresses: &[String], request: &v1::JoinRequest) {
    let mut reasons: BTreeMap<&String, String> = BTreeMap::new();
    let mut waiting = String::new();
    let has_peer_list = shared.identity.has_peer_list;
    let taken_for_member = &shared.peering.taken_for_member;

    // If peers call this node in a member's place, its first request can already ask to replace that member.
    if has_peer_list {
        let _has_a_new_address = timeout(CALL_WAIT, taken_for_member.cancelled()).await;
    }

    let first = shared.host.first();
    // A further member asks only the first member of its host, so a single address stands for that in the reasons.
    for address in addresses.iter().take(if first.is_some() { 1 } else { usize::MAX }).cycle() {
        // Only calls that arrive here show that the address is this node's. One with a copy of a member's configuration
        // would otherwise replace that member at its next restart.
        let request = v1::JoinRequest { replaces: taken_for_member.is_cancelled(), ..request.clone() };
        let answer = match &first {
            Some(first) => join_host(shared, first, request).await,
            None => membership::send_join(shared, address, request, RESPONSE_TIMEOUT).await,
        };

        let cluster_incarnation = answer.as_ref().map_or_else(
            |_| ClusterIncarnation::default(),
            |told| ClusterIncarnation { number: told.life, run: told.life_run },
        );
        let is_refused = first.is_some() && answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::Invalid);
        let users = answer.as_ref().map(|told| told.users.clone()).unwrap_or_default();

        match answer.and_then(|response| membership::parse_join_response(response, shared.identity.incarnation())) {
            // The admittance makes the node a member, so the users and the cluster's incarnation must be on disk before
            // it.
            Ok(admittance) => match store_prerequisites(shared, cluster_incarnation, users).await {
                Ok(true) => {
                    tracing::info!(node = %admittance.node, %address, "the cluster has admitted this node");
                    return shared.inbox.push(Event::Admitted(Box::new(admittance)));
                }
                Ok(false) => drop(reasons.insert(address, "it responded, but this node's disk is full".to_owned())),
                Err(failure) => return shared.stop.fail_with(failure),
            },
            Err(error) if has_peer_list && NoChangeReason::is_address_in_use(error.message()) => {
                let reason = "a member has this address; the cluster replaces it once it is silent, its peers reach this \
                              node instead, each of its shards has a majority without it, and `repair-paused` is off. Check \
                              --peer and `kv status`";
                reasons.insert(address, reason.to_owned());
            }
            // A further member keeps asking instead, because its end would stop the members that serve.
            Err(error) if error.kind() == ErrorKind::Invalid && first.is_none() => {
                let sentence = format!("the cluster rejected this node: {}", error.message());
                return shared.stop.fail(Trouble::DataDirectory, sentence);
            }
            Err(error) if error.message() == UNKNOWN_CALL => {
                let advice = "--peers and --join need the peer address, which `kv node list` shows under PEERS";
                reasons.insert(address, format!("{UNKNOWN_CALL} ({advice})"));
            }
            Err(error) => drop(reasons.insert(address, without_quoted_reasons(error.message()))),
        }

        let list: Vec<_> = reasons.iter().map(|(address, reason)| format!("{address}: {reason}")).collect();
        let mut sentence = format!("{WAITING}; {}", list.join("; "));
        if sentence.contains("Connection refused") {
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

/// A refusal without the reasons of another node that waits to join. Those quote this node's reasons, so both would grow with
/// each request. They also come behind the words of a member that has passed the request on.
fn without_quoted_reasons(refusal: &str) -> String {
    match refusal.split_once(WAITING) {
        Some((before, _)) => format!("{before}it has an empty data directory, and waits to join too"),
        None => refusal.to_owned(),
    }
}

/// Has the first member of the host ask for a further one.
async fn join_host(further: &Shared, first: &Arc<Shared>, request: v1::JoinRequest) -> Result<v1::JoinResponse, Error> {
    let map = first.view.known_map()?;
    let host = first.identity.node();
    // A leader of an older build would ignore the host, and admit the member as a machine of its own.
    if map.map().members.level < Level::HOSTS {
        // The upgrade waits for this host to be ready, and at its end the members of all hosts join at once.
        further.lifecycle.exempt_from_readiness();
        let reason = "further members join once all nodes run this version, and no upgrade is held";
        return Err(Error::not_applied(ErrorKind::NoQuorum, reason));
    }
    // A member of this host that had the address has lost its directory.
    let mut members = map.map().members.hosts.members(host).into_iter().filter_map(|member| map.node(member));
    let replaces = members.any(|member| member.peer_address == request.peer_address && !first.is_on_host(member.node));
    membership::join(first, v1::JoinRequest { host: host.0, replaces, ..request }).await
}

/// Stores the parts of the answer without which the node must not begin. False if the disk has no room.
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
