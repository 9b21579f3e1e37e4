//! Runs etcd with a storage quota of 8 GiB instead of the default 2 GiB.
//!
//! History is compacted only on request. Periodic compaction is driven by the clock, which keeps running while the
//! cluster is suspended, so it would fall into the turns of later workloads.

use std::{error::Error, path::Path, process::Command};

use kv_tests::harness::{Process, free_ports};
use tonic::{Request, client::Grpc, codegen::http::uri::PathAndQuery, transport::Endpoint};
use tonic_prost::ProstCodec;

use super::{Kind, NODES, System, UNARY_CONNECTIONS, version};
use crate::{
    drivers::Driver,
    etcd::wire::{StatusRequest, kv_client::KvClient, maintenance_client::MaintenanceClient},
};

pub(super) const PACKAGE: &str = "the Debian package etcd-server";

/// Starts a three-member etcd cluster with its data under `place`.
pub(super) fn start(kind: Kind, place: &Path) -> Result<System, String> {
    let version = version("etcd", PACKAGE)?;
    let ports = free_ports::<{ 2 * NODES }>()?;
    let (peers, clients) = ports.split_at(NODES);
    let url = |port: &u16| format!("http://127.0.0.1:{port}");
    let members: Vec<_> = peers.iter().enumerate().map(|(node, port)| format!("n{}={}", node + 1, url(port))).collect();
    let mut processes = Vec::new();
    for (index, (peer, client)) in peers.iter().zip(clients).enumerate() {
        let name = format!("n{}", index + 1);
        let mut command = Command::new("etcd");
        command
            .args(["--name", &name])
            .args(["--listen-peer-urls", &url(peer), "--initial-advertise-peer-urls", &url(peer)])
            .args(["--listen-client-urls", &url(client), "--advertise-client-urls", &url(client)])
            .args(["--initial-cluster", &members.join(","), "--initial-cluster-state", "new"])
            .args(["--quota-backend-bytes", "8589934592"])
            .arg("--data-dir")
            .arg(place.join(&name));
        processes.push(Process::spawn_logged(&mut command, &place.join(format!("{name}.out")))?);
    }
    Ok(System {
        kind,
        version,
        addresses: clients.iter().map(url).collect(),
        metrics: clients.iter().map(|port| ([127, 0, 0, 1], *port).into()).collect(),
        processes,
        first_directory: place.join("n1"),
    })
}

#[derive(prost::Message)]
struct CompactionRequest {
    #[prost(int64, tag = "1")]
    revision: i64,
    /// Whether etcd delays its response until the old revisions are physically removed from the member's database.
    #[prost(bool, tag = "2")]
    physical: bool,
}

/// Compacts etcd's history, discarding everything before the current revision.
pub(super) async fn compact(address: &str) -> Result<(), Box<dyn Error>> {
    let channel = Endpoint::from_shared(address.to_owned())?.connect().await?;
    let status = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await?;
    let revision = status.into_inner().header.ok_or("an answer has no header")?.revision;

    let mut grpc = Grpc::new(channel);
    grpc.ready().await?;
    let request = Request::new(CompactionRequest { revision, physical: true });
    grpc.unary(request, PathAndQuery::from_static("/etcdserverpb.KV/Compact"), ProstCodec::<_, ()>::default()).await?;
    Ok(())
}

/// Opens several connections to each etcd member. Client tasks are assigned to them round-robin.
pub(super) async fn drivers(addresses: &[String]) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for address in addresses.iter().cycle().take(UNARY_CONNECTIONS * addresses.len()) {
        let endpoint = Endpoint::from_shared(address.clone()).map_err(|error| error.to_string())?;
        drivers.push(Driver::Etcd(KvClient::new(endpoint.connect().await.map_err(|error| error.to_string())?)));
    }
    Ok(drivers)
}
