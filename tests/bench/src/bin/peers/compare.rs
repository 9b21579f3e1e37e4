//! Puts and gets: the same workloads on several systems, whose runs alternate.

use std::{collections::BTreeMap, path::Path, time::Duration};

use kv_bench::{
    kind::Kind,
    results::Series,
    workload::{self, Tier, Workload},
};
use kv_client::load::{Choice, Keys, Load, Pace, Plan};

use crate::{
    drivers::Driver,
    measure::{self, Usage},
    options::Args,
    report::{Cell, Report},
    systems::{self, System},
};

/// The load runs for so long before each measured window.
const WARM_UP: Duration = Duration::from_millis(500);
/// Most puts that are outstanding while the keys are first written, and most bytes of their values.
const FILL_PUTS: usize = 256;
const FILL_BYTES: usize = 1 << 20;

/// Runs the workloads that the command line names, prints a table for each, and writes the files that it asks for.
///
/// # Errors
/// If a system does not start, or a file can't be written.
pub(crate) async fn run(args: &Args) -> Result<Vec<Series>, String> {
    let workloads = workload::named(&args.workloads)?;
    let kinds = if args.systems.is_empty() { Kind::ALL.to_vec() } else { args.systems.clone() };
    let data = systems::data(args.data.clone())?;
    let mut systems = Vec::new();
    for kind in kinds {
        let system = System::start(kind, args.server.clone(), &[], data.path()).await?;
        println!("{}", system.describe());
        systems.push(system);
    }

    let mut report = Report::new(systems.iter().map(System::describe).collect());
    // The size of the values that each system holds.
    let mut filled = BTreeMap::new();
    for workload in workloads {
        let mut contenders = Vec::new();
        for system in &systems {
            if system.kind.tiers().contains(&workload.tier) {
                contenders.push((system, system.drivers(workload.out).await?));
            }
        }

        for (system, _) in &contenders {
            if !workload.is_new && filled.insert(system.kind, workload.value_bytes) != Some(workload.value_bytes) {
                fill(system, workload, args.keys).await?;
            }
        }

        // The systems take turns, so that other work of the machine affects all alike.
        for run in 0..args.repeat {
            for (system, drivers) in &contenders {
                let cell = measure(system, drivers.clone(), plan(workload, args.keys, run), args.secs).await?;
                report.add(workload, system.kind, cell);
            }
        }
        println!("\n{}", report.table(workload));
    }

    // The servers end first, so that the disk is measured alone.
    drop(systems);
    let syncs = measure::disk_syncs(data.path())?;
    println!("\nthe disk alone: {syncs}");
    report.disk = Some(syncs);

    if let Some(path) = &args.json {
        write(path, &report.json(&command()))?;
    }
    if let Some(path) = &args.html {
        write(path, &report.html(&command()))?;
    }
    if let Some(directory) = &args.plots {
        std::fs::create_dir_all(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
        for (name, svg) in report.plots() {
            write(&directory.join(name), &svg)?;
        }
    }
    Ok(report.series())
}

/// Gives each key a value of the workload's size.
pub(crate) async fn fill(system: &System, workload: &Workload, keys: u64) -> Result<(), String> {
    let out = FILL_PUTS.min(FILL_BYTES / workload.value_bytes) as u32;
    let filled = kv_client::load::fill(&system.drivers(out).await?, &Plan { out, ..plan(workload, keys, 0) }).await;
    filled.map_err(|error| format!("{}: the keys could not be written: {error}", system.kind.name()))
}

/// A workload as a load. Each run has new keys of its own.
pub(crate) fn plan(workload: &Workload, keys: u64, run: u32) -> Plan {
    let (prefix, choice) = match workload.is_new {
        true => (format!("new{run}/"), Choice::New),
        false => ("bench/".to_owned(), Choice::Uniform),
    };
    Plan {
        put_percent: if workload.tier == Tier::Read { 0 } else { 100 },
        pace: Pace::Closed,
        out: workload.out,
        keys: Keys { prefix, bytes: 16, count: keys, choice },
        value_bytes: workload.value_bytes,
        count: None,
        seed: 1,
    }
}

pub(crate) async fn measure(system: &System, drivers: Vec<Driver>, plan: Plan, secs: u64) -> Result<Cell, String> {
    let load = Load::start(drivers, plan)?;
    tokio::time::sleep(WARM_UP).await;
    let before = Usage::of(&system.processes())?;
    let window = load.window(Duration::from_secs(secs)).await;
    let used = Usage::of(&system.processes())?.since(&before);
    load.stop().await;
    Ok(Cell { window, used })
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display()))
}

fn command() -> String {
    std::env::args().collect::<Vec<_>>().join(" ")
}
