//! Keeps the earlier loads of a cluster from distorting the next one.

use std::{
    fs::{self, File},
    io,
    path::Path,
    time::Duration,
};

use kv_bench::{
    kind::Kind,
    workload::{Workload, YCSB_A},
};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{measure::Usage, systems::System};

/// Once a minute, etcd compacts the history that is a minute old.
const ETCD_COMPACTION_DELAY: Duration = Duration::from_secs(120);
/// A cluster is idle if its servers use less CPU than this in a second.
const IDLE_CPU: Duration = Duration::from_millis(100);
/// A cluster has failed if it is not idle after so many seconds.
const IDLE_WAIT_SECS_MAX: u32 = 300;

/// Before a load with gets: lets earlier merges and compactions end, and brings the data into the page cache.
pub(super) async fn prepare(system: &System, workload: &Workload, directory: &Path) -> Result<(), String> {
    if workload.put_percent == 100 {
        return Ok(());
    }
    if system.kind == Kind::Etcd && workload.name == YCSB_A.name {
        sleep(ETCD_COMPACTION_DELAY).await;
    }
    wait_until_idle(system).await?;

    let directory = directory.to_owned();
    spawn_blocking(move || read_data_files(&directory)).await.map_err(|error| error.to_string())
}

async fn wait_until_idle(system: &System) -> Result<(), String> {
    for _ in 0..IDLE_WAIT_SECS_MAX {
        let before = Usage::of(&system.processes())?;
        sleep(Duration::from_secs(1)).await;
        if Usage::of(&system.processes())?.since(&before).cpu < IDLE_CPU {
            return Ok(());
        }
    }
    Err(format!("the servers are still busy {IDLE_WAIT_SECS_MAX} s after the last load"))
}

/// Reads kv's checkpoint files and etcd's database. Some virtual machines evict idle pages even with free memory, which
/// would favour the system that has rewritten its files last.
fn read_data_files(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let name = entry.file_name().to_string_lossy().into_owned();
        if path.is_dir() {
            read_data_files(&path);
        } else if name.starts_with("base-") || name.starts_with("delta-") || name == "db" {
            let _removed_meanwhile = File::open(path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
        }
    }
}
