//! Ages a running cluster without TLS, for test scripts that can't call [`kv_tests::harness::age`] themselves.
//!
//! Usage: `age ENDPOINTS HTTP_ADDRESS...`, with the HTTP address of every node.

use std::{env, error::Error, net::SocketAddr, time::Duration};

use kv_client::Client;

/// Deadline for each call. It is generous, because the machine may be busy.
const DEADLINE: Duration = Duration::from_mins(1);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = env::args().skip(1);
    let endpoints = arguments.next().ok_or("usage: age ENDPOINTS HTTP_ADDRESS...")?;
    let nodes: Vec<SocketAddr> = arguments.map(|address| address.parse()).collect::<Result<_, _>>()?;

    let client = Client::builder().url(&endpoints)?.deadline(DEADLINE).connect().await?;
    Ok(kv_tests::harness::age(&client, &nodes, None).await?)
}
