//! Scrapes counters from the servers' metrics endpoints.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

const SCRAPE_WAIT: Duration = Duration::from_secs(10);

/// Server-side counters, summed over all nodes of a cluster. A counter that the system does not export is NaN, as is
/// every result derived from it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    pub(super) log_syncs: f64,
    pub(super) file_reads: f64,
    pub(super) checkpoint_bytes: f64,
}

impl Counters {
    /// Scrapes the metrics of each node and sums the counters. This blocks the thread, so it must not be called while a
    /// workload is running.
    pub(super) fn of(nodes: &[SocketAddr]) -> Result<Self, String> {
        let metrics = nodes.iter().map(scrape).collect::<io::Result<String>>();
        let metrics = metrics.map_err(|error| format!("a node gives no metrics: {error}"))?;
        Ok(Self {
            log_syncs: sum(&metrics, &["kv_log_sync_seconds_count", "etcd_disk_wal_fsync_duration_seconds_count"]),
            file_reads: sum(&metrics, &["kv_index_reads_total"]),
            checkpoint_bytes: sum(&metrics, &["kv_checkpoint_written_bytes_total"]),
        })
    }

    pub(super) fn since(&self, before: &Self) -> Self {
        Self {
            log_syncs: self.log_syncs - before.log_syncs,
            file_reads: self.file_reads - before.file_reads,
            checkpoint_bytes: self.checkpoint_bytes - before.checkpoint_bytes,
        }
    }
}

/// Returns a node's response to `GET /metrics`. This blocks the thread.
pub(crate) fn scrape(node: &SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect(node)?;
    stream.set_read_timeout(Some(SCRAPE_WAIT))?;
    // Use HTTP/1.0, so that the response is not chunked and the server closes the connection after it.
    stream.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {node}\r\n\r\n").as_bytes())?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.lines().next().unwrap_or_default();
    if status.contains(" 200 ") { Ok(answer) } else { Err(io::Error::other(status)) }
}

/// Sums all samples in the Prometheus text `metrics` whose name is in `names`. Returns NaN if there are none.
pub(crate) fn sum(metrics: &str, names: &[&str]) -> f64 {
    let samples =
        metrics.lines().filter(|line| line.split([' ', '{']).next().is_some_and(|name| names.contains(&name)));
    let values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.reduce(|sum, value| sum + value).unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_add_up_and_an_absent_metric_is_not_zero() {
        let metrics = "# HELP reads 7\nreads 2\nreads{of=\"a b\"} 1e+03\nreads_late 5\n";
        assert_eq!(sum(metrics, &["reads"]), 1_002.0);
        assert!(sum(metrics, &["syncs"]).is_nan());
    }
}
