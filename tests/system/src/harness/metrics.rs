//! Fetches and parses the metrics of running nodes.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use kv_client::transport;
use kv_core::types::ShardId;
use rustls::ClientConfig;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

/// Maximum time for one request to `/metrics`, including the connection's setup.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(20);

/// The metrics of one node that describe its WAL, its checkpoint files and its Raft logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StorageMetrics {
    /// Size of the WAL segments in use.
    pub(super) wal_bytes: u64,
    /// Bytes written to the WAL since the node started.
    pub(super) wal_written_bytes: u64,
    /// Size of the checkpoint files in use.
    pub(super) checkpoint_bytes: u64,
    /// The memory limit for the Raft logs of all replicas together.
    pub(super) logs_bytes_max: u64,
    pub(super) replicas: BTreeMap<ShardId, ReplicaMetrics>,
}

/// The metrics that describe one replica's Raft log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaMetrics {
    pub(super) log_bytes: u64,
    pub(super) applied: u64,
    /// Number of entries applied since the last confirmed checkpoint.
    pub(super) unconfirmed: u64,
}

/// Returns the metrics of each node of the process whose HTTP port is at `address`.
pub(super) async fn scrape(
    address: SocketAddr,
    tls: Option<&Arc<ClientConfig>>,
) -> Result<Vec<StorageMetrics>, String> {
    let fetch = async {
        let Some(tls) = tls else {
            return get(TcpStream::connect(address).await.map_err(|error| error.to_string())?).await;
        };
        let mut without_http2 = ClientConfig::clone(tls);
        without_http2.alpn_protocols.clear();
        let endpoint = transport::endpoint(&address.to_string()).map_err(|error| error.to_string())?;
        get(transport::open_tls(&endpoint, Arc::new(without_http2), None).await.map_err(|error| error.to_string())?)
            .await
    };
    let text = timeout(SCRAPE_TIMEOUT, fetch).await.unwrap_or_else(|_| Err("the request timed out".to_owned()));
    text.and_then(|text| parse(&text)).map_err(|error| format!("no metrics from {address}: {error}"))
}

async fn get(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result<String, String> {
    let request = b"GET /metrics HTTP/1.0\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.map_err(|error| error.to_string())?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.map_err(|error| error.to_string())?;
    Ok(text)
}

/// Parses a response to `GET /metrics`. A host labels the samples of each of its nodes with `member`.
fn parse(response: &str) -> Result<Vec<StorageMetrics>, String> {
    let mut nodes = BTreeMap::<_, StorageMetrics>::new();
    for line in response.lines().filter(|line| line.starts_with("kv_")) {
        let Some((series, value)) = line.rsplit_once(' ') else { continue };
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        let label = |name: &str| labels.split(',').find_map(|pair| pair.strip_prefix(name)?.split('"').nth(1));

        let node = nodes.entry(label("member=")).or_default();
        let shard = label("shard=").and_then(|shard| shard.parse().ok()).map(ShardId);
        let field = match (name, shard) {
            ("kv_log_bytes", _) => &mut node.wal_bytes,
            ("kv_log_written_bytes_total", _) => &mut node.wal_written_bytes,
            ("kv_checkpoint_stored_bytes", _) => &mut node.checkpoint_bytes,
            ("kv_memory_log_max_bytes", _) => &mut node.logs_bytes_max,
            ("kv_shard_log_bytes", Some(shard)) => &mut node.replicas.entry(shard).or_default().log_bytes,
            ("kv_shard_applied", Some(shard)) => &mut node.replicas.entry(shard).or_default().applied,
            ("kv_shard_unconfirmed", Some(shard)) => &mut node.replicas.entry(shard).or_default().unconfirmed,
            _ => continue,
        };
        *field = value.parse::<f64>().map_err(|error| format!("{line}: {error}"))? as u64;
    }

    let nodes: Vec<_> = nodes.into_values().filter(|node| node.logs_bytes_max > 0).collect();
    if nodes.is_empty() {
        return Err(format!("the response is `{}`", response.lines().next().unwrap_or_default()));
    }
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_of_a_host_are_kept_apart() {
        let text = "kv_memory_log_max_bytes{member=\"1\"} 7\nkv_memory_log_max_bytes{member=\"2\"} 8\n\
                    kv_shard_log_bytes{member=\"2\",shard=\"3\"} 9\n";
        let nodes = parse(text).unwrap();
        assert!(nodes[0].replicas.is_empty());
        assert_eq!(nodes[1].replicas[&ShardId(3)].log_bytes, 9);
    }

    #[test]
    fn a_response_without_metrics_is_an_error() {
        assert!(parse("HTTP/1.0 401 Unauthorized\r\n\r\n").unwrap_err().contains("401"));
    }
}
