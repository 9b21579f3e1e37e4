//! Measures the resources that the servers and the client use during a benchmark, as the difference between two
//! samples.
//!
//! Each node reports the usage of its process. A process that runs several nodes is counted once. If a node does not
//! respond, or restarted between the samples, server usage is not reported at all, because a partial sum would be
//! misleading.

use std::{collections::BTreeMap, time::Duration};

use kv_client::{Client, ClusterStatus, NodeId, ProcessUsage};

use crate::output::exit::Exit;

/// A sample of the client's and the servers' cumulative resource usage.
#[derive(Debug)]
pub(super) struct UsageSample {
    client_cpu: Duration,
    pub(super) status: ClusterStatus,
}

impl UsageSample {
    /// Samples the resource usage of this process and of all nodes.
    ///
    /// # Errors
    /// Fails if the cluster status can't be fetched.
    pub(super) async fn take(client: &Client) -> Result<Self, Exit> {
        let status = client.status().await?;
        Ok(Self { client_cpu: cpu_of_this_process(), status })
    }

    /// Groups the sampled usage by server process. Returns `None` if any node did not report its usage.
    fn processes(&self) -> Option<Processes> {
        let mut processes = BTreeMap::new();
        for node in &self.status.nodes {
            let report = node.report.as_ref().ok()?;
            let process = report.process?;
            let machine = node.address.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
            let entry = processes.entry((machine, process.process, process.started));
            let (_, nodes) = entry.or_insert_with(|| (process, Vec::new()));
            nodes.push(LogUsage {
                node: node.node,
                syncs: report.log_syncs?,
                written_bytes: report.log_written_bytes?,
            });
        }
        Some(processes)
    }
}

/// The resource usage of each server process and the WAL counters of its nodes, keyed by host name, process id and
/// start time.
type Processes = BTreeMap<(String, u64, u64), (ProcessUsage, Vec<LogUsage>)>;

/// A node's cumulative WAL counters: syncs and bytes written.
#[derive(Debug)]
struct LogUsage {
    node: NodeId,
    syncs: u64,
    written_bytes: u64,
}

fn cpu_of_this_process() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}

/// The resources that the client and the servers used between two samples.
#[derive(Debug)]
pub(super) struct Usage {
    /// CPU time used by the benchmark client.
    pub(super) client_cpu: Duration,
    /// Resource usage of each server process, or `None` if it is unknown for any of them.
    pub(super) processes: Option<Vec<ProcessDelta>>,
}

/// The resources that one server process used between two samples.
#[derive(Debug, PartialEq)]
pub(super) struct ProcessDelta {
    /// The nodes that run in this process.
    pub(super) nodes: Vec<NodeId>,
    /// Number of WAL blocks that the process's nodes synced to disk.
    pub(super) log_syncs: u64,
    /// Number of bytes that the process's nodes wrote to their WALs.
    pub(super) log_written_bytes: u64,
    pub(super) cpu: Duration,
    pub(super) voluntary_switches: u64,
    /// Resident memory at the second sample, in bytes. This is an absolute value, not a difference.
    pub(super) resident_bytes: u64,
}

impl Usage {
    /// Computes the resources used between two samples.
    pub(super) fn between(before: &UsageSample, after: &UsageSample) -> Self {
        Self { client_cpu: after.client_cpu.saturating_sub(before.client_cpu), processes: deltas(before, after) }
    }
}

fn deltas(before: &UsageSample, after: &UsageSample) -> Option<Vec<ProcessDelta>> {
    let (before, after) = (before.processes()?, after.processes()?);
    if !before.keys().eq(after.keys()) {
        return None;
    }
    let pairs = before.into_values().zip(after.into_values());
    pairs
        .map(|((was, logs_before), (is, logs_after))| {
            if !logs_before.iter().map(|log| log.node).eq(logs_after.iter().map(|log| log.node)) {
                return None;
            }
            let sum = |logs: &[LogUsage], field: fn(&LogUsage) -> u64| logs.iter().map(field).sum::<u64>();
            let more = |field| sum(&logs_after, field).checked_sub(sum(&logs_before, field));
            Some(ProcessDelta {
                nodes: logs_after.iter().map(|log| log.node).collect(),
                log_syncs: more(|log| log.syncs)?,
                log_written_bytes: more(|log| log.written_bytes)?,
                cpu: is.cpu.checked_sub(was.cpu)?,
                // A thread's context switches drop out of the sum when it exits, so the sum can decrease.
                voluntary_switches: is.voluntary_switches.saturating_sub(was.voluntary_switches),
                resident_bytes: is.resident_bytes,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_client::{ClusterId, MapVersion, NodeReport, NodeStatus};

    fn node(id: u64, started: u64, used: u64) -> NodeStatus {
        let process = ProcessUsage {
            process: 7,
            started,
            cpu: Duration::from_millis(used),
            voluntary_switches: used,
            resident_bytes: 1_000,
        };
        let report = NodeReport {
            version: String::new(),
            ready: true,
            uptime: Duration::ZERO,
            log_bytes: 0,
            disk_free_bytes: 0,
            requests_outstanding: 0,
            log_syncs: Some(id * used),
            log_written_bytes: Some(used * 512),
            process: Some(process),
        };
        NodeStatus { node: NodeId(id), address: format!("host:{id}"), zone: String::new(), report: Ok(report) }
    }

    fn sample(nodes: Vec<NodeStatus>) -> UsageSample {
        let status = ClusterStatus { cluster: ClusterId(1), map_version: MapVersion(1), nodes, shards: Vec::new() };
        UsageSample { client_cpu: Duration::ZERO, status }
    }

    #[test]
    fn nodes_of_one_process_are_counted_once() {
        let before = sample(vec![node(1, 5, 10), node(2, 5, 10), node(3, 6, 10)]);
        let after = sample(vec![node(1, 5, 30), node(2, 5, 30), node(3, 6, 15)]);
        let usage = Usage::between(&before, &after).processes.unwrap();
        assert_eq!(usage.len(), 2);
        assert_eq!((&usage[0].nodes[..], usage[0].log_syncs), (&[NodeId(1), NodeId(2)][..], 20 + 40));
        assert_eq!(usage[0].log_written_bytes, 2 * 20 * 512);
        assert_eq!((usage[0].cpu, usage[1].cpu), (Duration::from_millis(20), Duration::from_millis(5)));
        assert_eq!((&usage[1].nodes[..], usage[1].log_syncs), (&[NodeId(3)][..], 15));
    }

    #[test]
    fn incomplete_samples_give_no_process_usage() {
        let before = sample(vec![node(1, 5, 10), node(2, 6, 10)]);
        let mut silent = node(2, 6, 20);
        silent.report = Err("no answer".to_owned());
        for after in [vec![node(1, 5, 20), node(2, 7, 1)], vec![node(1, 5, 20), silent], vec![node(1, 5, 20)]] {
            assert!(Usage::between(&before, &sample(after)).processes.is_none());
        }
    }
}
