//! The gRPC services for clients and for peers, each on its own port.

mod access;
mod backup;
mod cluster;
mod health;
mod kv;
mod kv_stream;
mod kv_watch;
mod topics;
mod watch_route;

use std::sync::Arc;

use kv_proto::{
    limits::{MESSAGE_BYTES_MAX, PEER_MESSAGE_BYTES_MAX},
    v1::{
        access_server::AccessServer, backup_server::BackupServer, cluster_server::ClusterServer, kv_server::KvServer,
        peer_access_server::PeerAccessServer, peer_server::PeerServer, topics_server::TopicsServer,
    },
};
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::{codec::CompressionEncoding, service::Routes};
use tonic_health::pb::health_server::HealthServer;

use self::{
    access::AccessService, backup::BackupService, cluster::ClusterService, health::HealthService, kv::KvService,
};
use crate::{
    access::guard,
    net::{
        accept::{
            call_accounting::CountCalls,
            listener::PortListener,
            serve::{OtherProtocol, serve},
        },
        http2::{self, PEER_PENDING_RESETS_MAX, PENDING_RESETS_MAX},
        port::Port,
    },
    peers::{PREFACE, PeerService, serve_frames},
    shared::Shared,
};

/// Longest request of a health check, which needs no certificate. It has only a service's name.
const HEALTH_BYTES_MAX: usize = 4 * 1024;

/// Serves clients until the node closes.
pub(crate) async fn serve_clients(listener: PortListener, shared: Arc<Shared>) {
    let health = HealthServer::new(HealthService { lifecycle: Arc::clone(&shared.lifecycle) })
        .max_decoding_message_size(HEALTH_BYTES_MAX);
    let access =
        AccessServer::new(AccessService { shared: Arc::clone(&shared) }).accept_compressed(CompressionEncoding::Gzip);
    let backup = BackupServer::new(BackupService { shared: Arc::clone(&shared) });
    let routes = store_routes(&shared).add_service(health).add_service(access).add_service(backup);
    let reflection = "the committed descriptors decode";
    let routes = routes.add_service(descriptions().build_v1().expect(reflection));
    let routes = routes.add_service(descriptions().build_v1alpha().expect(reflection));
    let server =
        http2::server(PENDING_RESETS_MAX).layer(CountCalls { closing: Some(shared.lifecycle.closing.clone()) });
    serve(server, guarded(routes, Port::Clients, &shared), None, listener, shared.lifecycle.closing.clone()).await;
}

/// Serves peers until the node closes.
pub(crate) async fn serve_peers(listener: PortListener, shared: Arc<Shared>) {
    let peer = PeerServer::new(PeerService { shared: Arc::clone(&shared) })
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
    let server = http2::server(PEER_PENDING_RESETS_MAX).layer(CountCalls { closing: None });
    let access = PeerAccessServer::new(AccessService { shared: Arc::clone(&shared) });
    // With TLS, nodes pass calls on at this port.
    let routes = if shared.security.tls.is_some() {
        store_routes(&shared).add_service(peer).add_service(access)
    } else {
        Routes::new(peer)
    };
    let own = Arc::clone(&shared);
    let frames = OtherProtocol {
        first_byte: PREFACE[0],
        serve: Arc::new(move |connection| Box::pin(serve_frames(Arc::clone(&own), connection))),
    };
    serve(server, guarded(routes, Port::Peers, &shared), Some(frames), listener, shared.lifecycle.closing_last.clone())
        .await;
}

/// The services `Kv`, `Topics` and `Cluster`.
fn store_routes(shared: &Arc<Shared>) -> Routes {
    // Responses are not compressed: it would cost more CPU than the saved bandwidth is worth.
    let service = Arc::new(KvService::new(shared));
    let kv = KvServer::from_arc(Arc::clone(&service))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let topics = TopicsServer::from_arc(Arc::clone(&service))
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let cluster = ClusterServer::new(ClusterService { shared: Arc::clone(shared) })
        .accept_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MESSAGE_BYTES_MAX);
    let watch = axum::routing::any(move |call| async move { watch_route::serve(&service, call).await });
    Routes::new(kv).add_service(topics).add_service(cluster).into_axum_router().route("/kv.v1.Kv/Watch", watch).into()
}

fn guarded(routes: Routes, port: Port, shared: &Arc<Shared>) -> Routes {
    guard(routes.into_axum_router(), port, shared).into()
}

/// Descriptions for gRPC reflection. They cover everything that clients may call, but not the service between nodes.
fn descriptions() -> tonic_reflection::server::Builder<'static> {
    let mut own = FileDescriptorSet::decode(kv_proto::DESCRIPTORS).expect("the committed descriptors decode");
    own.file.retain(|file| file.name() != "kv/v1/peer.proto");
    // Each version of the reflection service lists both versions.
    tonic_reflection::server::Builder::configure()
        .include_reflection_service(false)
        .register_file_descriptor_set(own)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET)
}
