//! A node of the fake cluster. It runs the generated gRPC services on a dedicated thread and runtime, so dropping the
//! node closes its sockets just as a process crash would.

use std::{net::TcpListener, pin::Pin, thread::JoinHandle, time::Duration};

use futures_util::{Stream, StreamExt, stream};
use kv_proto::v1::{
    self,
    batch_request_message::Message as Asked,
    batch_response_message::Message as Said,
    cluster_server::{Cluster, ClusterServer},
    kv_server::{Kv, KvServer},
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Code, Request, Response, Status, Streaming, transport::Server};

use super::{Shared, members::AdminOperation, store::Reaction};

pub struct Node {
    pub id: u64,
    pub address: String,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Node {
    pub fn start(id: u64, store: Shared) -> Self {
        Self::start_on(TcpListener::bind("127.0.0.1:0").expect("a free port"), id, store)
    }

    /// Starts a fake node on a socket that is already listening. Clients that connected earlier are served from this
    /// point on.
    pub fn start_on(listener: TcpListener, id: u64, store: Shared) -> Self {
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("bound").to_string();
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async move {
                let incoming = TcpListenerStream::new(tokio::net::TcpListener::from_std(listener).expect("a socket"));
                let service = Service { id, store };
                let server = Server::builder()
                    .add_service(KvServer::new(service.clone()))
                    .add_service(ClusterServer::new(service))
                    .serve_with_incoming(incoming);
                tokio::select! {
                    served = server => served.expect("it serves until it is stopped"),
                    _stopped = stopped => {}
                }
            });
        });
        Self { id, address, stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _its_panic_was_printed = thread.join();
        }
    }
}

#[derive(Clone)]
struct Service {
    id: u64,
    store: Shared,
}

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Kv for Service {
    type BatchStream = ReceiverStream<Result<v1::BatchResponseMessage, Status>>;
    type ScanStream = Answers<v1::ScanResponse>;
    type WatchStream = Answers<v1::WatchResponse>;

    async fn batch(
        &self,
        request: Request<Streaming<v1::BatchRequestMessage>>,
    ) -> Result<Response<Self::BatchStream>, Status> {
        self.store.lock().connections.extend(request.remote_addr());
        let (answers, stream) = mpsc::channel(16);
        let service = self.clone();
        tokio::spawn(async move {
            let id = service.id;
            let store = service.store.clone();
            *store.lock().streams.entry(id).or_default() += 1;
            service.serve_batch_stream(request.into_inner(), answers).await;
            *store.lock().streams.entry(id).or_default() -= 1;
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn get(&self, _: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn put(&self, _: Request<v1::PutRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn put_with_ttl(&self, _: Request<v1::PutWithTtlRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn renew(&self, _: Request<v1::RenewRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn get_ttl(&self, _: Request<v1::GetRequest>) -> Result<Response<v1::GetTtlResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn increment(&self, _: Request<v1::IncrementRequest>) -> Result<Response<v1::IncrementResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn execute(&self, _: Request<v1::ExecuteRequest>) -> Result<Response<v1::TransactResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn transact(&self, _: Request<v1::TransactRequest>) -> Result<Response<v1::TransactResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn snapshot(&self, _: Request<v1::SnapshotRequest>) -> Result<Response<v1::SnapshotResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner().message().await?.expect("a request");
        let mut store = self.store.lock();
        store.watched.push((self.id, request));
        let responses = store.watches.pop_front().ok_or_else(|| Status::unimplemented(""))?;
        let silence = stream::pending().take(usize::from(store.keeps_watches_open));
        Ok(Response::new(stream::iter(responses).map(Ok).chain(silence).boxed()))
    }

    async fn open_session(
        &self,
        _: Request<v1::OpenSessionRequest>,
    ) -> Result<Response<v1::OpenSessionResponse>, Status> {
        Err(Status::unimplemented("the client uses the stream"))
    }
}

impl Service {
    async fn serve_batch_stream(
        self,
        mut asked: Streaming<v1::BatchRequestMessage>,
        answers: mpsc::Sender<Result<v1::BatchResponseMessage, Status>>,
    ) {
        let mut sent_version = 0;
        while let Some(Ok(message)) = asked.next().await {
            while self.store.lock().frozen.contains(&self.id) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }

            let response_message = match message.message.expect("a message") {
                Asked::Hello(hello) => {
                    sent_version = hello.map_version;
                    let outstanding_max = self.store.lock().outstanding_max;
                    let limits = v1::Limits { outstanding_max, message_bytes_max: 1 << 20 };
                    let cluster = self.store.lock().cluster();
                    assert_eq!(hello.cluster, cluster, "the client names the cluster that it found");
                    Said::Welcome(v1::Welcome { cluster, node: self.id, limits: Some(limits), map: None })
                }
                Asked::Batch(batch) => {
                    let mut store = self.store.lock();
                    assert!(batch.ops.len() <= 1_024, "{} operations in one message", batch.ops.len());
                    store.messages.push(batch.ops.len());

                    let mut results = Vec::new();
                    let mut breaks = false;
                    for op in batch.ops {
                        let id = op.id;
                        match store.handle(self.id, op) {
                            Reaction::Answer(result) => {
                                results.push(v1::Result { id, denied: false, result: Some(result) })
                            }
                            Reaction::Silence => {}
                            Reaction::Break => breaks = true,
                        }
                    }
                    if breaks {
                        return;
                    }

                    let map = (store.map.version > sent_version && store.pushes_map).then(|| store.map.clone());
                    sent_version = if map.is_some() { store.map.version } else { sent_version };
                    Said::Batch(v1::BatchResponse { results, map })
                }
            };

            if answers.send(Ok(v1::BatchResponseMessage { message: Some(response_message) })).await.is_err() {
                return;
            }
        }
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    type WatchTopologyStream = Answers<v1::TopologyResponse>;

    async fn topology(&self, _: Request<v1::TopologyRequest>) -> Result<Response<v1::TopologyResponse>, Status> {
        let store = self.store.lock();
        Ok(Response::new(v1::TopologyResponse {
            cluster: store.cluster(),
            node: self.id,
            map: Some(store.map.clone()),
            durability: v1::Durability::Sync.into(),
        }))
    }

    async fn watch_topology(
        &self,
        _: Request<v1::WatchTopologyRequest>,
    ) -> Result<Response<Self::WatchTopologyStream>, Status> {
        Err(Status::unimplemented("the client hears of changes on its streams"))
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        let mut store = self.store.lock();
        if self.id == 1 {
            store.advance();
        }
        Ok(Response::new(v1::StatusResponse {
            node: self.id,
            version: "1.2.3".into(),
            commit: "0123456789abcdef".into(),
            ready: true,
            caught_up: store.caught_up,
            shards: store.map.shards.iter().filter_map(|row| store.replica(row, self.id)).collect(),
            map_version: store.map.version,
            log_bytes: 3 << 20,
            disk_free_bytes: 40 << 30,
            host_members: store.members.on_each_host,
            holds_level: store.members.holds_level,
            outlook: store.members.outlook.clone(),
            replication: 3,
            founded_shards: 3,
            unreached: store.members.unreached.iter().filter(|peer| peer.node != self.id).cloned().collect(),
            ..Default::default()
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.admin_operation(AdminOperation::TransferLeader { shard: request.shard, to: request.to })?;
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }

    async fn change_node(
        &self,
        request: Request<v1::ChangeNodeRequest>,
    ) -> Result<Response<v1::ChangeNodeResponse>, Status> {
        let request = request.into_inner();
        self.admin_operation(AdminOperation::SetMemberState { node: request.node, standing: request.standing() })?;
        Ok(Response::new(v1::ChangeNodeResponse {}))
    }

    async fn plan_replicas(
        &self,
        request: Request<v1::PlanReplicasRequest>,
    ) -> Result<Response<v1::PlanReplicasResponse>, Status> {
        let v1::PlanReplicasRequest { shard, epoch, nodes, .. } = request.into_inner();
        self.admin_operation(AdminOperation::Plan { shard, epoch, nodes })?;
        Ok(Response::new(v1::PlanReplicasResponse {}))
    }

    async fn init(&self, _: Request<v1::InitRequest>) -> Result<Response<v1::InitResponse>, Status> {
        Ok(Response::new(v1::InitResponse::default()))
    }

    async fn invite(&self, _: Request<v1::InviteRequest>) -> Result<Response<v1::InviteResponse>, Status> {
        Err(Status::unimplemented("these nodes have no TLS"))
    }

    async fn change_policy(
        &self,
        _: Request<v1::ChangePolicyRequest>,
    ) -> Result<Response<v1::ChangePolicyResponse>, Status> {
        Err(Status::unimplemented("this node has no policy"))
    }

    async fn accept_plan(&self, _: Request<v1::AcceptPlanRequest>) -> Result<Response<v1::AcceptPlanResponse>, Status> {
        let map = &mut self.store.lock().map;
        map.version += 1;
        map.awaits_acceptance = false;
        Ok(Response::new(v1::AcceptPlanResponse {}))
    }

    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardResponse>, Status> {
        let v1::SplitShardRequest { shard, epoch, .. } = request.into_inner();
        self.admin_operation(AdminOperation::Split { shard, epoch })?;
        Ok(Response::new(v1::SplitShardResponse {}))
    }
}

impl Service {
    fn admin_operation(&self, operation: AdminOperation) -> Result<(), Status> {
        let mut store = self.store.lock();
        if store.members.released.contains(&self.id) && !matches!(operation, AdminOperation::TransferLeader { .. }) {
            return Err(Status::unimplemented(""));
        }
        store.handle_operation(self.id, operation).map_err(|detail| {
            let code = Code::FailedPrecondition;
            let message = detail.message.clone();
            let details = kv_proto::status::to_details(code.into(), &message, &detail);
            Status::with_details(code, message, details)
        })
    }
}
