//! `--kind overload`: well-behaved clients offer ten times the load that the cluster can sustain.
//!
//! The test first finds the peak with a closed loop of puts and gets, by raising the number of in-flight calls until
//! goodput stops increasing. It then keeps ten times that many calls in flight, using as many clients as necessary. The
//! three servers share the first core and the clients use the second, so that the servers are the bottleneck.
//!
//! Requirements: goodput (calls that succeed within their 5 s deadline) is at least 90 % of the peak, no election takes
//! place, memory growth is bounded, and no node exits. The reported latency is measured at the caller, so it includes
//! the time spent in the client's queue. It grows with the number of in-flight calls, and is not checked.

use std::time::Duration;

use kv_client::load::{self, Kv, Load, Plan, Window};
use kv_tests::harness::{LocalCluster, usage};

use crate::{
    cluster::{Layout, NODES, settle, terms},
    options::Options,
};

/// The concurrency levels (numbers of in-flight calls) that are tried in order to find the peak goodput.
const OUTSTANDING: [u32; 6] = [32, 64, 128, 256, 512, 1_024];
/// Minimum goodput gain, as a factor, for the search for peak goodput to continue. The search stops when raising the
/// concurrency gains no more than this.
const GOODPUT_GAIN_MIN: f64 = 1.05;
/// Concurrency under overload, as a multiple of the concurrency at peak goodput.
const OVERLOAD_FACTOR: u32 = 10;
/// Minimum goodput under overload, as a fraction of the peak goodput.
const GOODPUT_SHARE_MIN: f64 = 0.9;
/// Maximum number of in-flight calls per client. This is below the number of calls that a client's stream to a node can
/// carry.
const CALLS_PER_CLIENT_MAX: u32 = 512;
/// How long the load runs before measurement starts.
const WARM_UP: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum growth of a node's resident memory under overload. It covers the limits on queued requests (64 MiB),
/// memtables and Raft log entries.
const RESIDENT_GROWTH_MAX_BYTES: u64 = 768 * 1024 * 1024;

/// Runs the overload test, and returns whether all requirements were met.
pub(crate) async fn run(options: &Options, layout: &Layout) -> Result<bool, String> {
    pin_to_core(0)?;
    let flags: Vec<_> = options.server_flags.split_whitespace().collect();
    let mut cluster = layout.start(&flags).await?;
    pin_to_core(1)?;

    let client = cluster.client(DEADLINE).await?;
    load::fill(&[Kv::from(client.clone())], &plan(options, 64)).await?;
    settle(&client).await?;

    println!("overload    servers on the first core, clients on the second; half puts, half gets");
    println!("{:>11} {:>10} {:>9} {:>9}  failed", "outstanding", "a second", "p50 ms", "p99 ms");
    let length = Duration::from_secs(options.secs);
    let mut peak: Option<(u32, f64)> = None;
    for out in OUTSTANDING {
        let window = measure_load(&cluster, options, out, length).await?;
        let is_more = peak.is_none_or(|(_, before)| window.per_second() > before * GOODPUT_GAIN_MIN);
        if !is_more {
            break;
        }
        peak = Some((out, window.per_second()));
    }

    let (out, goodput) = peak.ok_or("no load was offered")?;
    let status = async || client.status().await.map_err(|error| error.to_string());
    let terms_before = terms(&status().await?);
    let resident_before = resident(&cluster)?;
    let window = measure_load(&cluster, options, out * OVERLOAD_FACTOR, length).await?;

    let mut broken = Vec::new();
    if window.per_second() < goodput * GOODPUT_SHARE_MIN {
        broken.push(format!("goodput fell from {goodput:.0} to {:.0} a second", window.per_second()));
    }
    let elections = terms(&status().await?).saturating_sub(terms_before);
    if elections > 0 {
        broken.push(format!("{elections} elections"));
    }
    let growth = resident(&cluster)?.saturating_sub(resident_before);
    if growth > RESIDENT_GROWTH_MAX_BYTES {
        broken.push(format!("memory grew by {} MiB", growth / 1024 / 1024));
    }
    if let Err(ended) = cluster.check_running() {
        broken.push(ended);
    }

    println!(
        "overload    {:.0} % of the peak's goodput with {OVERLOAD_FACTOR} times as much outstanding, {elections} elections, {} MiB more memory",
        100.0 * window.per_second() / goodput,
        growth / 1024 / 1024
    );
    broken.iter().for_each(|broken| println!("  VIOLATION {broken}"));
    Ok(broken.is_empty())
}

fn plan(options: &Options, out: u32) -> Plan {
    Plan { out, seed: options.seed, ..Plan::default() }
}

/// Measures one window with `out` calls in flight, and prints the result as a table row.
async fn measure_load(cluster: &LocalCluster, options: &Options, out: u32, length: Duration) -> Result<Window, String> {
    let mut clients = Vec::new();
    for _ in 0..out.div_ceil(CALLS_PER_CLIENT_MAX) {
        clients.push(Kv::from(cluster.client(DEADLINE).await?));
    }
    let load = Load::start(clients, plan(options, out))?;
    tokio::time::sleep(WARM_UP).await;
    let window = load.window(length).await;
    load.stop().await;
    let mut both = load::Side::default();
    for side in [&window.record.puts, &window.record.gets] {
        both.latency.add(&side.latency).expect("all have the same bounds");
    }
    let ms = |quantile| both.latency.value_at_quantile(quantile) as f64 / 1e3;
    println!("{out:>11} {:>10.0} {:>9.2} {:>9.2}  {:?}", window.per_second(), ms(0.5), ms(0.99), window.record.errors);
    Ok(window)
}

/// Returns the highest resident memory usage among the nodes, in bytes.
fn resident(cluster: &LocalCluster) -> Result<u64, String> {
    let mut most = 0;
    for node in 1..=NODES {
        let process = cluster.process(node).ok_or("a node does not run")?;
        most = most.max(usage::usage(process)?.resident_bytes);
    }
    Ok(most)
}

/// Pins the current thread to `core`, along with all threads and processes that it starts afterwards. Has no effect on
/// a single-core machine.
#[cfg(target_os = "linux")]
fn pin_to_core(core: usize) -> Result<(), String> {
    use rustix::{
        io::Errno,
        thread::{CpuSet, sched_setaffinity},
    };
    let mut cores = CpuSet::new();
    cores.set(core);
    match sched_setaffinity(None, &cores) {
        Err(Errno::INVAL) if core > 0 => Ok(()),
        set => set.map_err(|error| format!("core {core}: {error}")),
    }
}

#[cfg(not(target_os = "linux"))]
fn pin_to_core(_core: usize) -> Result<(), String> {
    Err("the overload needs Linux, to give the servers a core of their own".to_owned())
}
