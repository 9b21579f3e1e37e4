//! Runs a Valkey cluster with one master and two replicas.

use std::{path::Path, process::Command};

use kv_tests::harness::{Process, free_ports};

use super::{Kind, NODES, System, version};
use crate::drivers::Driver;

pub(super) const PACKAGE: &str = "the package valkey-server of conda-forge";
/// Number of pipelined Valkey connections that all gets share.
const SHARED_CONNECTIONS: usize = 8;

/// Starts a Valkey master and its replicas, with their data under `place`.
pub(super) fn start(kind: Kind, place: &Path) -> Result<System, String> {
    let version = version("valkey-server", PACKAGE)?;
    let ports = free_ports::<NODES>()?;
    let mut processes = Vec::new();
    for (index, port) in ports.iter().enumerate() {
        let data = place.join(index.to_string());
        std::fs::create_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
        let mut command = Command::new("valkey-server");
        command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"]).arg(&data);
        command.args(["--save", "", "--appendonly", "yes", "--appendfsync", "always"]);
        // The values are random, so compressing them during a rewrite would only waste CPU.
        command.args(["--rdbcompression", "no"]);
        // Without this, the master waits five seconds for more replicas before it syncs the first one.
        command.args(["--repl-diskless-sync-max-replicas", "2"]);
        // Replication must not time out while the nodes are suspended.
        command.args(["--repl-timeout", "86400"]);
        if index > 0 {
            command.args(["--replicaof", &format!("127.0.0.1 {}", ports[0])]);
        }
        processes.push(Process::spawn_logged(&mut command, &place.join(format!("{index}.out")))?);
    }
    let addresses = vec![format!("redis://127.0.0.1:{}", ports[0])];
    Ok(System { kind, version, addresses, metrics: Vec::new(), processes, first_directory: place.join("0") })
}

/// Connects to the Valkey master, and returns one driver for each of `callers` concurrent tasks.
pub(super) async fn drivers(system: &System, callers: usize) -> Result<Vec<Driver>, String> {
    let client = redis::Client::open(system.addresses[0].as_str()).map_err(|error| error.to_string())?;
    // The last put of a run can wait a second for a replica's acknowledgement, which exceeds the default response
    // timeout.
    let config = redis::AsyncConnectionConfig::new().set_response_timeout(Some(std::time::Duration::from_secs(10)));
    let connect =
        async || client.get_multiplexed_async_connection_with_config(&config).await.map_err(|error| error.to_string());

    let mut readers = Vec::new();
    for _ in 0..SHARED_CONNECTIONS {
        readers.push(connect().await?);
    }

    let mut drivers = Vec::new();
    for reader in readers.into_iter().cycle().take(callers) {
        drivers.push(Driver::Redis { writer: connect().await?, reader, is_alone: callers == 1 });
    }
    Ok(drivers)
}
