//! Service discovery: a server registers its address for as long as it passes a health check, and a reader keeps a list
//! of all servers. The server stops after two seconds, so the health check fails and ends the registration.
//!
//! `cargo run -p kv-client --example service_discovery [URL]`
//!
//! Under `kv-test chaos`, the server runs until the faults end. The program fails if its key stays away while the
//! cluster is reachable:
//!
//! `kv-test chaos --application-faults -- sh -c 'exec service_discovery "$KV_ENDPOINTS"'`

mod common;

use std::{
    env,
    net::SocketAddr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use common::Failed;
use kv_client::{Client, WatchedMap};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

/// The hash tag keeps all servers of the service in one shard, so a reader only has to watch that shard.
const SERVICE: &str = "example/services/{api}/";
const TTL: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive failed health checks after which the server counts as unhealthy.
const FAILURES_MAX: u32 = 3;
/// Number of consecutive reads that may find the key missing. This allows for a renewal that first has to time out.
const MISSES_MAX: u32 = 32;

/// Responds to every connection with one byte.
async fn serve(listener: TcpListener) {
    while let Ok((mut connection, _)) = listener.accept().await {
        let _or_the_client_left = connection.write_u8(1).await;
    }
}

/// Returns once the server no longer responds. Without this check, a server that hangs would stay registered.
async fn wait_until_unhealthy(address: SocketAddr) {
    let mut failures = 0;
    while failures < FAILURES_MAX {
        sleep(CHECK_INTERVAL).await;
        let response = timeout(Duration::from_secs(1), async { TcpStream::connect(address).await?.read_u8().await });
        failures = if matches!(response.await, Ok(Ok(_))) { 0 } else { failures + 1 };
    }
}

/// Prints the list of servers whenever it changes.
async fn follow(mut servers: WatchedMap) -> Result<(), Failed> {
    loop {
        // After a long outage, all keys can expire just before their servers write them again. Keep using the last list
        // while the new one is empty.
        let listed = servers.snapshot();
        if !listed.is_empty() {
            println!("servers: {:?}", listed.values().map(|entry| &entry.value).collect::<Vec<_>>());
        }
        servers.changed().await?;
    }
}

/// Fails if the key stays missing although the cluster responds. Only a test needs this.
async fn check_listed(client: &Client, key: &str) -> Result<(), Failed> {
    let mut misses = 0;
    while misses < MISSES_MAX {
        sleep(CHECK_INTERVAL).await;
        misses = if matches!(client.get(key).await, Ok(None)) { misses + 1 } else { 0 };
    }
    Err(format!("{key} is not listed, although its server is running").into())
}

/// Retries a step of the startup, during which the cluster may be unreachable.
async fn retry<T, E: Into<Failed>>(step: impl AsyncFn() -> Result<T, E>) -> Result<T, Failed> {
    loop {
        match step().await.map_err(Into::into) {
            Err(error) if error.downcast_ref().is_some_and(kv_client::Error::may_pass) => {
                eprintln!("retrying: {error}")
            }
            result => return result,
        }
        sleep(CHECK_INTERVAL).await;
    }
}

fn time_to_serve() -> Result<Duration, Failed> {
    let Ok(end) = env::var("KV_TEST_END") else { return Ok(Duration::from_secs(2)) };
    Ok((UNIX_EPOCH + Duration::from_secs(end.parse()?)).duration_since(SystemTime::now()).unwrap_or_default())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = retry(common::client).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(timeout(time_to_serve()?, serve(listener)));

    // The random id keeps this process's key apart from that of an earlier process with the same address.
    let key = format!("{SERVICE}{:016x}", fastrand::u64(..));
    let registration = retry(async || client.register(&key, address.to_string()).ttl(TTL).await).await?;
    let servers = retry(async || client.watched_map(SERVICE).await).await?;

    tokio::select! {
        () = wait_until_unhealthy(address) => println!("{address} is unhealthy"),
        result = follow(servers) => result?,
        result = check_listed(&client, &key) => result?,
    }
    if let Err(error) = registration.end().await {
        eprintln!("the key is left to expire: {error}");
    }
    Ok(())
}
