//! The gRPC services for clients and for peers, which are served on separate ports.

mod access;
mod backup;
mod cluster;
mod health;
mod kv;
mod kv_stream;
mod kv_watch;
mod routes;
mod stream_codec;
mod topics;
mod unary;
mod watch_route;

use std::sync::Arc;

use kv_proto::{
    limits::{MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX},
    methods::Method,
};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::{Response, Status, codec::CompressionEncoding::Gzip, service::Routes};
use tonic_health::pb::health_server::HealthServer;

use self::{
    access::AccessService,
    backup::BackupService,
    cluster::ClusterService,
    health::HealthService,
    kv::KvService,
    routes::{Limits, Router, ServiceRoutes},
};
use crate::{
    access::guard_grpc,
    net::{
        accept::{
            call_accounting::CountedCalls,
            listener::PortListener,
            serve::{OtherProtocol, serve},
        },
        http2,
        port::Port,
    },
    peers::{PREFACE, PeerService, serve_frames},
    shared::Shared,
};

/// Maximum size in bytes of a health check request. Health checks need no certificate, and contain only a service name.
const HEALTH_BYTES_MAX: usize = 4 * 1024;

const STORE_LIMITS: Limits =
    Limits { accepts_gzip: true, request_bytes_max: Some(MESSAGE_BYTES_MAX), response_bytes_max: None };

/// The result of a gRPC handler whose response message has type `T`.
type Answer<T> = Result<Response<T>, Status>;

/// Serves gRPC on the client port until the node shuts down.
pub(crate) async fn serve_clients(listener: PortListener, shared: Arc<Shared>) {
    let health = HealthServer::new(HealthService { lifecycle: Arc::clone(&shared.lifecycle) })
        .accept_compressed(Gzip)
        .max_decoding_message_size(HEALTH_BYTES_MAX);
    let router = backup_routes(access_routes(store_routes(&shared), &shared), &shared);
    let reflection = "the committed descriptors decode";
    let others = Routes::new(health)
        .add_service(reflection_builder().build_v1().expect(reflection).accept_compressed(Gzip))
        .add_service(reflection_builder().build_v1alpha().expect(reflection).accept_compressed(Gzip));

    let closing = shared.lifecycle.closing.clone();
    let route = guard_grpc(router.or_else(others), Port::Clients, &shared);
    let calls = CountedCalls { route, closing: Some(closing.clone()) };
    serve(http2::server(Port::Clients, shared.clients.memory.bytes_max), calls, None, listener, closing).await;
}

/// Serves the peer port until the last phase of the node's shutdown.
pub(crate) async fn serve_peers(listener: PortListener, shared: Arc<Shared>) {
    // With TLS, nodes forward client requests to each other on this port.
    let router = if shared.security.tls.is_some() {
        peer_access_routes(store_routes(&shared), &shared)
    } else {
        Router::default()
    };
    let route = guard_grpc(peer_routes(router, &shared).or_else(Routes::default()), Port::Peers, &shared);
    let calls = CountedCalls { route, closing: None };

    let server = http2::server(Port::Peers, shared.clients.memory.bytes_max);
    let own = Arc::clone(&shared);
    let frames = OtherProtocol {
        first_byte: PREFACE[0],
        serve: Arc::new(move |connection| Box::pin(serve_frames(Arc::clone(&own), connection))),
    };
    serve(server, calls, Some(frames), listener, shared.lifecycle.closing_last.clone()).await;
}

/// Builds the routes for the `Kv`, `Topics` and `Cluster` services.
fn store_routes(shared: &Arc<Shared>) -> Router {
    let service = Arc::new(KvService::new(shared));
    let router = kv_routes(Router::default(), Arc::clone(&service));
    cluster_routes(topic_routes(router, service), shared)
}

fn kv_routes(router: Router, service: Arc<KvService>) -> Router {
    let limits = Limits { response_bytes_max: Some(MESSAGE_BYTES_MAX), ..STORE_LIMITS };
    ServiceRoutes::new(router, Arc::clone(&service), limits)
        .streaming(Method::Batch, KvService::batch)
        .unary(Method::Get, KvService::get)
        .unary(Method::GetTtl, KvService::get_ttl)
        .unary(Method::Put, KvService::put)
        .unary(Method::PutWithTtl, KvService::put_with_ttl)
        .unary(Method::Delete, KvService::delete)
        .unary(Method::Renew, KvService::renew)
        .unary(Method::Increment, KvService::increment)
        .unary(Method::Transact, KvService::transact)
        .unary(Method::Execute, KvService::execute)
        .unary(Method::OpenSession, KvService::open_session)
        .unary(Method::Snapshot, KvService::snapshot)
        .server_streaming(Method::Scan, KvService::scan)
        .route(Method::Watch, watch_route::route(service))
        .finish()
}

fn topic_routes(router: Router, service: Arc<KvService>) -> Router {
    ServiceRoutes::new(router, service, STORE_LIMITS)
        .unary(Method::CreateTopic, KvService::create_topic)
        .unary(Method::DescribeTopic, KvService::describe_topic)
        .unary(Method::ListTopics, KvService::list_topics)
        .unary(Method::DeleteTopic, KvService::delete_topic)
        .unary(Method::Publish, KvService::publish)
        .unary(Method::PublishWith, KvService::publish_with)
        .server_streaming(Method::Subscribe, KvService::subscribe)
        .unary(Method::Claim, KvService::claim)
        .unary(Method::Ack, KvService::ack)
        .unary(Method::Fail, KvService::fail)
        .finish()
}

fn cluster_routes(router: Router, shared: &Arc<Shared>) -> Router {
    let service = Arc::new(ClusterService { shared: Arc::clone(shared) });
    ServiceRoutes::new(router, service, STORE_LIMITS)
        .unary(Method::Topology, ClusterService::topology)
        .server_streaming(Method::WatchTopology, ClusterService::watch_topology)
        .unary(Method::Status, ClusterService::status)
        .unary(Method::TransferLeader, ClusterService::transfer_leader)
        .unary(Method::ChangeNode, ClusterService::change_node)
        .unary(Method::PlanReplicas, ClusterService::plan_replicas)
        .unary(Method::SplitShard, ClusterService::split_shard)
        .unary(Method::AcceptPlan, ClusterService::accept_plan)
        .unary(Method::ChangePolicy, ClusterService::change_policy)
        .unary(Method::Init, ClusterService::init)
        .unary(Method::Invite, ClusterService::invite)
        .finish()
}

fn access_routes(router: Router, shared: &Arc<Shared>) -> Router {
    let service = Arc::new(AccessService { shared: Arc::clone(shared) });
    ServiceRoutes::new(router, service, Limits { accepts_gzip: true, ..Limits::default() })
        .unary(Method::ChangeUser, AccessService::change_user)
        .unary(Method::ListUsers, AccessService::list_users)
        .unary(Method::ListActs, AccessService::list_acts)
        .finish()
}

fn backup_routes(router: Router, shared: &Arc<Shared>) -> Router {
    let service = Arc::new(BackupService { shared: Arc::clone(shared) });
    ServiceRoutes::new(router, service, Limits { accepts_gzip: true, ..Limits::default() })
        .unary(Method::RunSteps, BackupService::run_steps)
        .unary(Method::NoteBackup, BackupService::note_backup)
        .unary(Method::NoteRestore, BackupService::note_restore)
        .unary(Method::PutRestored, BackupService::put_restored)
        .finish()
}

fn peer_routes(router: Router, shared: &Arc<Shared>) -> Router {
    let service = Arc::new(PeerService { shared: Arc::clone(shared) });
    let bytes_max = Some(PEER_MESSAGE_BYTES_MAX);
    let limits = Limits { accepts_gzip: false, request_bytes_max: bytes_max, response_bytes_max: bytes_max };
    ServiceRoutes::new(router, service, limits)
        .streaming(Method::Exchange, PeerService::exchange)
        .unary(Method::Join, PeerService::join)
        .finish()
}

fn peer_access_routes(router: Router, shared: &Arc<Shared>) -> Router {
    let service = Arc::new(AccessService { shared: Arc::clone(shared) });
    ServiceRoutes::new(router, service, Limits::default())
        .unary(Method::Apply, AccessService::apply)
        .unary(Method::Confirm, AccessService::confirm)
        .finish()
}

/// Returns a gRPC reflection builder with the descriptors of everything that clients may call. The peer service is left
/// out.
fn reflection_builder() -> tonic_reflection::server::Builder<'static> {
    let mut own = FileDescriptorSet::decode(kv_proto::DESCRIPTORS).expect("the committed descriptors decode");
    own.file.retain(|file| file.name() != "kv/v1/peer.proto");
    // Register both versions of the reflection service, so that each lists both.
    tonic_reflection::server::Builder::configure()
        .include_reflection_service(false)
        .register_file_descriptor_set(own)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
}
