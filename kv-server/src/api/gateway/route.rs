//! Routing of unary calls. Any node accepts them and finds the shard's leader, so simple clients don't need the shard
//! map.
//!
//! A call is served locally if this node leads its shard. Otherwise it is forwarded to the leader on a batch stream
//! that it shares with other calls. [`Relay`] decides which node to try and whether to retry on another.

use std::{borrow::Cow, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kv_client::records;
use kv_core::{
    error::{Error, ErrorKind, Outcome, RETRY_IMMEDIATELY_MS},
    io::{Answer, Operation},
    router::{OperationKind, Relay, Remedy, Retry},
    scan::{Page, PageRequest},
    shard_map::ShardRow,
    types::{NodeId, Position, RequestId, Time, UserId, VALUE_BYTES_MAX},
};
use kv_proto::{limits::DEADLINE_MAX, methods::Method, v1};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, reader::wait_for_revocation_with, relay::RemoteOperation, session_token, topics::wire_error};
use crate::{
    access::{Admission, Caller},
    convert::{
        answer_to_wire, kind_of, make_sync, operation_from_wire, page_from_wire, position_of, read_bytes,
        unexpected_answer,
    },
    net::admission::{ConnectionState, Demand, Permit, no_memory_for_value},
    support::clock,
};

/// Routes one call or scan page to a replica, retrying until a deadline.
#[derive(Clone, Copy)]
pub(super) struct Route<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) deadline: Time,
    pub(super) user: UserId,
}

/// The response of a local or remote replica.
pub(super) enum Reply {
    /// The response of a replica on this node.
    Local(Answer),
    /// The response of a remote replica, still in wire format.
    Remote(v1::result::Result),
}

impl Reply {
    pub(super) fn into_wire(self) -> Result<v1::result::Result, Error> {
        match self {
            Self::Local(answer) => answer_to_wire(answer),
            Self::Remote(result) => Ok(result),
        }
    }

    pub(super) fn into_page(self, asked: &PageRequest) -> Result<Page, Error> {
        match self {
            Self::Local(Answer::Page(page)) => Ok(*page),
            Self::Remote(v1::result::Result::Page(page)) => page_from_wire(page, asked),
            _ => Err(unexpected_answer()),
        }
    }
}

impl<'a> Route<'a> {
    /// Creates a route whose deadline is `timeout` from now, capped at [`DEADLINE_MAX`].
    pub(super) fn new(gateway: &'a Gateway, timeout: Duration) -> Self {
        let deadline = clock::now().plus_micros(timeout.min(DEADLINE_MAX).as_micros() as u64);
        Self { gateway, deadline, user: UserId::NOBODY }
    }

    /// Authorizes, rate-limits and executes a unary call. On success, returns the result variant that corresponds to
    /// the type of `call`.
    pub(super) async fn call(
        mut self,
        caller: &Caller,
        mut call: v1::op::Operation,
    ) -> Result<v1::result::Result, Error> {
        let shared = &self.gateway.shared;
        let key = position_of(&call)?;
        let initial_shards =
            shared.identity.cluster().ok_or_else(|| shared.lifecycle.not_bootstrapped())?.record.shards;
        let shard = session_token::initial_shard(key, initial_shards);
        session_token::take_shard(&mut call, shard, initial_shards)?;

        let mut operation = operation_from_wire(Some(call.clone()))?;
        if self.gateway.checks_records
            && let keys = records::keys_to_check(operation.required_permission())
            && !keys.is_empty()
        {
            self.check_records(caller, keys).await?;
        }

        let revoked = wait_for_revocation_with(Outcome::Unknown, shared, caller);
        let charge = {
            let admission = Admission::new(&shared.security, caller);
            self.user = admission.user();
            admission.admit(&mut operation, UserId::NOBODY)?
        };
        // Admission may have changed the long poll, and a remote node must receive the admitted version.
        if let (v1::op::Operation::AwaitMessages(sent), Operation::AwaitMessages(admitted)) = (&mut call, &operation) {
            sent.last_hash = admitted.last_hash;
        }

        let (call, operation) = (&call, &operation);
        let ask = |deadline| async move { Route { deadline, ..self }.ask(key, call, operation).await?.into_wire() };
        let is_get = matches!(Method::of_wire(Some(call)), Method::Get | Method::GetTtl);
        let connection = caller.connection().filter(|_| is_get && self.gateway.admits_values);
        let result = tokio::select! {
            biased;
            error = revoked => Err(error),
            result = get_within_budget(connection, self.deadline, ask) => result,
        };

        if let Some(charge) = charge {
            charge.settle(&result);
        }

        let mut answer = result?;
        session_token::add_shard(&mut answer, shard);
        Ok(answer)
    }

    /// Fails if any of `keys` is a record of a topic or blob.
    fn check_records(&self, caller: &Caller, keys: Vec<Bytes>) -> BoxFuture<'static, Result<(), Error>> {
        let left = Duration::from_micros(self.deadline.micros_since(clock::now()));
        let client = self.gateway.client(caller.clone(), left);
        Box::pin(async move {
            records::check_writes(&client, &keys, Instant::now() + left).await.map_err(|error| wire_error(&error))
        })
    }

    /// Executes an admitted operation on the shard that owns the ring position `key`, with retries. `call` is the same
    /// operation in wire format, for forwarding to other nodes.
    pub(super) async fn ask(
        &self,
        key: Position,
        call: &v1::op::Operation,
        operation: &Operation,
    ) -> Result<Reply, Error> {
        let shared = &self.gateway.shared;
        let kind = kind_of(operation);
        let first = self.preferred_node(key, kind)?;
        let mut relay =
            Relay::new(shared.identity.node(), self.deadline, kind, self.gateway.is_local_only).with_leader_hint(first);
        let mut call = Cow::Borrowed(call);
        let mut operation = Cow::Borrowed(operation);

        loop {
            let map = shared.view.known_map().map_err(|error| relay.give_up(error))?;
            let Some(row) = map.row_at(key) else {
                return Err(relay.give_up(Error::not_applied(ErrorKind::StaleEpoch, "the map is changing")));
            };

            let (node, answer_micros_max) = relay.next(row, clock::now());
            let tried = if node == shared.identity.node() {
                self.ask_local(row, operation.as_ref().clone()).await.map(Reply::Local)
            } else {
                let wait_millis = if let Operation::AwaitMessages(wait) = &*operation { wait.millis } else { 0 };
                let timeout = Duration::from_micros(answer_micros_max) + Duration::from_millis(wait_millis);
                let shard = row.shard;
                let user = self.user;
                let (forwarder, call) = (self.gateway.forwarder(&call), call.as_ref().clone());
                let fails_if_unresponsive = wait_millis == 0 && relay.aborts_on_silence();
                let remote = RemoteOperation { to: node, shard, user, call, timeout, fails_if_unresponsive };
                // Boxed, because otherwise this large future would inflate the future of every local call.
                Box::pin(remote.send(row.epoch, shared, forwarder)).await.map(Reply::Remote)
            };
            let error = match tried {
                Ok(reply) => {
                    self.remember_leader(kind, row, node, true);
                    return Ok(reply);
                }
                Err(error) => error,
            };

            let retry = relay.failed(node, &error, clock::now());
            if kind == OperationKind::ReadAnywhere && Remedy::of(error.kind()) == Remedy::AnotherNode {
                shared.view.failed_reads.record(node, clock::now());
            }
            match error.kind() {
                _ if relay.is_unresponsive(node) => self.remember_leader(kind, row, node, false),
                ErrorKind::Conflict | ErrorKind::SessionExpired | ErrorKind::Overloaded => {
                    self.remember_leader(kind, row, node, true);
                }
                // These errors concern the request (its deadline passed, or it is invalid), and say nothing about the
                // node.
                ErrorKind::Timeout | ErrorKind::Invalid => {}
                _ => self.remember_leader(kind, row, node, false),
            }

            match retry {
                Retry::Immediately => {}
                Retry::AfterBackoff(micros) => sleep(Duration::from_micros(micros)).await,
                Retry::No => return Err(relay.give_up(error)),
            }
            if relay.must_be_sync() {
                make_sync(call.to_mut(), operation.to_mut());
            }
        }
    }

    /// Returns the remote node to try first, which is normally the shard's known leader. For a read that any replica
    /// can serve, picks a reachable replica instead, preferring those that haven't failed recently and then those in
    /// this node's zone.
    fn preferred_node(&self, key: Position, kind: OperationKind) -> Result<Option<NodeId>, Error> {
        let shared = &self.gateway.shared;
        let map = shared.view.known_map()?;
        let Some(row) = map.row_at(key) else { return Ok(None) };
        if kind != OperationKind::ReadAnywhere {
            return Ok(shared.view.leaders.leader_of(row.shard));
        }

        let own = shared.identity.node();
        if row.replica_on(own).is_some() {
            return Ok(None);
        }

        let now = clock::now();
        let rank = |node: &NodeId| {
            let is_avoided = shared.view.failed_reads.is_avoided(*node, now);
            let is_near = map.map().share_zone(own, *node);
            // Spread reads over the replicas in this zone. Among those in other zones, pick the shard's first replica.
            (is_avoided, !is_near, if is_near { fastrand::u32(..) } else { 0 })
        };
        let replicas = row.replicas.iter().map(|place| place.node);
        Ok(replicas.filter(|node| shared.peering.starts.is_connected(*node)).min_by_key(rank))
    }

    /// Updates the leader cache with whether `node` responded as the shard's leader. Does nothing if the local node has
    /// a replica of the shard, since that replica has better information about the leader.
    fn remember_leader(&self, kind: OperationKind, row: &ShardRow, node: NodeId, leads: bool) {
        if kind != OperationKind::ReadAnywhere && row.replica_on(self.gateway.shared.identity.node()).is_none() {
            self.gateway.shared.view.leaders.record_response(row.shard, node, leads);
        }
    }

    /// This is not an `async fn`, so that the returned future holds the operation only once.
    fn ask_local(&self, row: &ShardRow, operation: Operation) -> impl Future<Output = Result<Answer, Error>> {
        let request = kv_core::io::Request {
            id: RequestId(0),
            shard: row.shard,
            epoch: Some(row.epoch),
            deadline: self.deadline,
            operation,
        };
        #[cfg(feature = "traces")]
        return super::traced::ask_local(&self.gateway.shared, request);
        #[cfg(not(feature = "traces"))]
        self.gateway.shared.inbox.call(request)
    }
}

/// Executes a get, for which the callback `get` makes one attempt with the given deadline. If `connection` is given and
/// has no memory for the value, drops the value, waits for a reservation, and retries.
pub(super) async fn get_within_budget<F: Future<Output = Result<v1::result::Result, Error>>>(
    connection: Option<&Arc<ConnectionState>>,
    mut deadline: Time,
    get: impl Fn(Time) -> F,
) -> Result<v1::result::Result, Error> {
    let mut reservation: Option<Permit> = None;
    let mut wait = None;
    loop {
        let result = get(deadline).await;
        let Some(connection) = connection else { return result };
        let reserved_bytes = reservation.take().map(|reservation| reservation.amount());
        let Some(bytes) = bytes_to_wait_for(connection, &result, reserved_bytes.unwrap_or(0)) else { return result };
        drop(result);
        if reserved_bytes.is_some() {
            Box::pin(sleep(Duration::from_millis(RETRY_IMMEDIATELY_MS))).await;
        }

        // A gRPC call is cancelled at the client's deadline anyway. If the client set none, the time it spends reading
        // its other responses must not count against the default deadline.
        let is_grpc = connection.speaks_http2();
        let (left_micros, end) = *wait.get_or_insert_with(|| {
            let left_micros = deadline.micros_since(clock::now());
            (left_micros, Instant::now() + if is_grpc { DEADLINE_MAX } else { Duration::from_micros(left_micros) })
        });
        let admitted = Box::pin(timeout_at(end, connection.admit(Demand::Value(bytes)))).await;
        reservation = Some(admitted.ok().filter(|_| Instant::now() < end).ok_or_else(no_memory_for_value)??);
        if is_grpc {
            deadline = clock::now().plus_micros(left_micros);
        }
    }
}

/// Checks whether the `result` of a get fits in the connection's memory budget. Returns `None` if the result can be
/// sent. Otherwise returns the number of bytes to wait for before retrying the get.
fn bytes_to_wait_for(
    connection: &ConnectionState,
    result: &Result<v1::result::Result, Error>,
    reserved_bytes: usize,
) -> Option<usize> {
    match result {
        Ok(answer) => Some(read_bytes(answer))
            .filter(|bytes| *bytes > reserved_bytes && !connection.admit_unreserved(Demand::Value(*bytes))),
        // The replica has too many values in flight and doesn't report this value's size, so assume the maximum.
        Err(error) if error.kind() == ErrorKind::Overloaded && error.retry_after_ms() == Some(RETRY_IMMEDIATELY_MS) => {
            Some(VALUE_BYTES_MAX)
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::status::PUSHBACK;
    use prost::Message;
    use tokio::net::TcpStream;
    use tonic::{Code, codegen::http};

    use super::*;
    use crate::testing::TestCluster;

    /// The future is moved several times for each call, so its size shows in the CPU time of every get and put.
    #[test]
    #[cfg(not(feature = "traces"))]
    fn the_future_of_a_unary_call_is_small() {
        fn size<F>(_: fn(&'static Gateway, &'static Caller, Duration, v1::op::Operation) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = size(Gateway::call);
        assert!(bytes <= 3 * 1024, "{bytes} bytes");
    }

    #[tokio::test]
    async fn a_timed_out_write_gets_its_error_from_the_node_not_the_transport() {
        let cluster = TestCluster::start(1).await.unwrap();
        cluster.faults(1).unwrap().stall_log();
        // Use h2 directly, because tonic's client would time out the call itself.
        let socket = TcpStream::connect(cluster.addresses(1).unwrap().client).await.unwrap();
        let (mut calls, connection) = h2::client::handshake(socket).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("http://kv/kv.v1.Kv/Put")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("grpc-timeout", "1S");
        let (answer, mut body) = calls.send_request(request.body(()).unwrap(), false).unwrap();
        let put = v1::PutRequest { key: "k".into(), ..Default::default() }.encode_to_vec();
        let message = [&[0], (put.len() as u32).to_be_bytes().as_slice(), &put].concat();
        body.send_data(message.into(), true).unwrap();
        let answer = answer.await.unwrap();
        let header_value = |name| answer.headers()[name].to_str().unwrap().parse::<i32>().unwrap();
        assert_eq!(
            (header_value("grpc-status"), header_value(PUSHBACK)),
            (Code::DeadlineExceeded.into(), -1),
            "{:?}",
            answer.headers()
        );
    }
}
