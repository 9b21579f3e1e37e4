//! Runs a NATS cluster with one JetStream key-value bucket, which has three replicas in file storage and keeps only the
//! latest value of each key. With `sync_interval: always`, a write is synced before it is acknowledged.

use std::{fs, path::Path, process::Command, sync::Arc, time::Duration};

use async_nats::jetstream::{self, Context, kv::Config, stream::StorageType};
use kv_tests::harness::{Process, free_ports, until};
use tokio::time::timeout;

use super::{Kind, NODES, SERVES_WAIT, System, version};
use crate::drivers::Driver;

pub(super) const PACKAGE: &str = "the Debian package nats-server";
const BUCKET: &str = "bench";
/// Timeout for one attempt to create or open the bucket. NATS doesn't respond to these requests during an election.
const ATTEMPT_WAIT: Duration = Duration::from_secs(1);

/// Starts three NATS servers with their data under `place`, and creates the bucket.
pub(super) async fn start(kind: Kind, place: &Path) -> Result<System, String> {
    let version = version("nats-server", PACKAGE)?;
    let ports = free_ports::<{ 2 * NODES }>()?;
    let (peers, clients) = ports.split_at(NODES);
    let url = |port: &u16| format!("nats://127.0.0.1:{port}");
    let routes: Vec<_> = peers.iter().map(url).collect();

    let mut processes = Vec::new();
    for (index, (peer, client)) in peers.iter().zip(clients).enumerate() {
        let name = format!("n{}", index + 1);
        let settings = serde_json::json!({
            "server_name": name,
            "listen": format!("127.0.0.1:{client}"),
            "jetstream": { "store_dir": place.join(&name), "sync_interval": "always" },
            "cluster": { "name": "bench", "listen": format!("127.0.0.1:{peer}"), "routes": routes },
        });
        let file = place.join(format!("{name}.conf"));
        fs::write(&file, format!("{settings:#}")).map_err(|error| format!("{}: {error}", file.display()))?;

        let mut command = Command::new("nats-server");
        command.arg("--config").arg(file);
        processes.push(Process::spawn_logged(&mut command, &place.join(format!("{name}.out")))?);
    }

    let addresses: Vec<_> = clients.iter().map(url).collect();
    let bucket = Config {
        bucket: BUCKET.to_owned(),
        history: 1,
        storage: StorageType::File,
        num_replicas: NODES,
        ..Config::default()
    };
    request(&addresses[0], async |context| context.create_key_value(bucket.clone()).await).await?;
    Ok(System { kind, version, addresses, metrics: Vec::new(), processes, first_directory: place.join("n1") })
}

/// Opens one connection to each server. The client library pipelines the requests of the tasks that share it.
pub(super) async fn drivers(addresses: &[String]) -> Result<Vec<Driver>, String> {
    let mut drivers = Vec::new();
    for address in addresses {
        let bucket = request(address, async |context| context.get_key_value(BUCKET).await).await?;
        drivers.push(Driver::Nats(Arc::new(bucket)));
    }
    Ok(drivers)
}

/// Connects to a server and sends a JetStream management request, retrying until the cluster has elected its leaders.
async fn request<T, E: ToString>(address: &str, send: impl AsyncFn(Context) -> Result<T, E>) -> Result<T, String> {
    let attempt = async || {
        let client = async_nats::connect(address).await.map_err(|error| error.to_string())?;
        let response = timeout(ATTEMPT_WAIT, send(jetstream::new(client))).await;
        response.map_err(|_| "JetStream did not respond".to_owned())?.map_err(|error| error.to_string())
    };
    until(SERVES_WAIT, attempt).await
}
