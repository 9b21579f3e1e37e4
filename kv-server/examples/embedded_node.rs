//! An application with an embedded kv node, which it uses to count its own runs in a data directory.
//!
//! `cargo run -p kv-server --example embedded_node DIRECTORY --init` creates the store. Leave `--init` out of later
//! runs.

use std::{error::Error, path::PathBuf};

use kv_client::{Client, NodeId};
use kv_server::{Config, Ending, Server};

async fn work(server: &Server) -> kv_client::Result<()> {
    let client = Client::connect(format!("kv://{}", server.addresses().client)).await?;
    println!("run {}", client.increment("runs", 1).await?);
    client.close().await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let data = PathBuf::from(std::env::args_os().nth(1).ok_or("name a directory for the data")?);
    let members = [(NodeId(1), "127.0.0.1:7201".to_owned())];
    let mut config = Config::new(NodeId(1), members.into(), data);
    // No peer will ever connect, so any free port will do.
    config.peer_listen = Some("127.0.0.1:0".to_owned());
    config.memory_bytes = Some(256 << 20);
    let server = Server::start(config)?;

    // Only `init` creates a cluster, so a wrong directory can't pass for an empty store.
    if std::env::args_os().any(|argument| argument == "--init") {
        server.init().await?;
    }

    // A failed node doesn't restart itself, so cancel the work if the node stops.
    let worked = tokio::select! {
        worked = work(&server) => worked,
        _ = server.ended() => Ok(()),
    };

    server.shutdown();
    match server.ended().await {
        Ending::Failed(failure) => Err(failure.into()),
        _ => Ok(worked?),
    }
}
