//! `--kind overload`: ten times the load that a cluster can bear, from honest clients.
//!
//! First the peak is searched with puts and gets in a closed loop. The number of outstanding calls rises until the
//! goodput does not. Then ten times the peak's calls are outstanding, from as many clients as that needs. The three
//! servers share the first core and the clients use the second, so that the servers are the bottleneck.
//!
//! Requirements: goodput (calls that succeed within their deadline of 5 s) is at least 90 % of the peak's; there is no
//! election; memory stays within a bound; all nodes live. The reported latency is the caller's, with the time in its
//! client's queue. It grows with the number of outstanding calls, and is not judged.

use std::time::Duration;

use kv_client::load::{self, Kv, Load, Plan, Window};
use kv_tests::harness::{LocalCluster, usage};

use crate::{
    cluster::{Layout, NODES, settle, terms},
    options::Options,
};

/// The numbers of outstanding calls in the search for the peak.
const OUTSTANDING: [u32; 6] = [32, 64, 128, 256, 512, 1_024];
/// The search goes on while the goodput rises by this factor.
const GOODPUT_GAIN_MIN: f64 = 1.05;
/// The overload as a multiple of the peak's outstanding calls.
const OVERLOAD_FACTOR: u32 = 10;
/// Minimum goodput, as a share of the peak's.
const GOODPUT_SHARE_MIN: f64 = 0.9;
/// Maximum number of outstanding calls of a client. It is below the limit of a stream to one node.
const CALLS_PER_CLIENT_MAX: u32 = 512;
/// Time of load before the measurement.
const WARM_UP: Duration = Duration::from_secs(2);
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum growth of a node's memory: the bounds of queued requests (64 MiB), of tables and of the log's entries.
const RESIDENT_GROWTH_MAX_BYTES: u64 = 768 * 1024 * 1024;

/// Measures it. Returns whether all requirements held.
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

/// Measures a window with this number of outstanding calls, and prints its line of the table.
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

/// The maximum memory of any node.
fn resident(cluster: &LocalCluster) -> Result<u64, String> {
    let mut most = 0;
    for node in 1..=NODES {
        let process = cluster.process(node).ok_or("a node does not run")?;
        most = most.max(usage::usage(process)?.resident_bytes);
    }
    Ok(most)
}

/// Binds this thread, and all that it starts from now on, to one core. On a machine with a single core this has no
/// effect.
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
