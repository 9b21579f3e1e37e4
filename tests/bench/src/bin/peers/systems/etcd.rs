//! etcd, with a quota of 8 GiB and a minute of history. By default it keeps all history, and stops at 2 GiB.

use std::{path::Path, process::Command};

use kv_tests::harness::{Process, free_ports};
use tonic::transport::Endpoint;

use super::{Kind, NODES, System, UNARY_CONNECTIONS, version};
use crate::{drivers::Driver, etcd::wire::kv_client::KvClient};

pub(super) const PACKAGE: &str = "the Debian package etcd-server";

/// Starts three members.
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
            .args(["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m"])
            .args(["--quota-backend-bytes", "8589934592"])
            .arg("--data-dir")
            .arg(place.join(&name));
        processes.push(Process::spawn_logged(&mut command, &place.join(format!("{name}.out")))?);
    }
    Ok(System {
        kind,
        version,
        addresses: clients.iter().map(url).collect(),
        processes,
        first_directory: place.join("n1"),
    })
}

/// Some connections to each member; callers take them in turn.
pub(super) async fn drivers(addresses: &[String]) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for address in addresses.iter().cycle().take(UNARY_CONNECTIONS * addresses.len()) {
        let endpoint = Endpoint::from_shared(address.clone()).map_err(|error| error.to_string())?;
        drivers.push(Driver::Etcd(KvClient::new(endpoint.connect().await.map_err(|error| error.to_string())?)));
    }
    Ok(drivers)
}
