//! Our own server, as `serve` runs it, with its defaults.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use kv_client::{Client, Consistency, Durability, load::Kv};
use kv_proto::v1::kv_client::KvClient;
use kv_tests::harness::LocalCluster;
use tonic::transport::Endpoint;

use super::{Kind, NODES, System, UNARY_CONNECTIONS, version};
use crate::drivers::Driver;

pub(super) const PACKAGE: &str = "this workspace: cargo build --release -p kv-server";

/// The given server, or else the one in this program's directory.
pub(super) fn program(given: Option<PathBuf>) -> Result<String, String> {
    let server = match given {
        Some(server) => server,
        None => std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("kv-server"),
    };
    Ok(server.to_string_lossy().into_owned())
}

/// Starts so many nodes with these further settings.
pub(super) async fn start(
    kind: Kind,
    nodes: usize,
    server: Option<PathBuf>,
    settings: &[&str],
    place: &Path,
) -> Result<System, String> {
    let server = program(server)?;
    let version = version(&server, PACKAGE)?;
    let of_kind: &[&str] = match kind {
        Kind::KvLease => &["--read-lease"],
        _ => &[],
    };
    let cluster = LocalCluster::start(Path::new(&server), place, nodes, &[settings, of_kind].concat()).await?;
    let addresses = (1..=nodes).map(|node| cluster.addresses(node).client.clone()).collect();
    Ok(System { kind, version, addresses, processes: cluster.into_processes() })
}

/// One client for all callers, with one connection to each node.
pub(super) async fn drivers(system: &System) -> Result<Vec<Driver>, String> {
    let builder = Client::builder().endpoints(system.addresses.clone()).deadline(Duration::from_secs(5));
    let client = builder.connect().await.map_err(|error| error.to_string())?;
    let durability = if system.kind == Kind::KvAsync { Durability::Async } else { Durability::Sync };
    Ok(vec![Driver::Kv(Kv { client, consistency: Consistency::Linearizable, durability: Some(durability) })])
}

/// Some connections to each node, as for etcd. Callers take them in turn, without regard to the leaders.
pub(super) async fn unary_drivers(system: &System) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for address in system.addresses.iter().cycle().take(UNARY_CONNECTIONS * NODES) {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| error.to_string())?;
        drivers.push(Driver::KvUnary(KvClient::new(endpoint.connect().await.map_err(|error| error.to_string())?)));
    }
    Ok(drivers)
}
