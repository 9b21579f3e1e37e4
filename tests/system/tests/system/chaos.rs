//! One short run of `chaos`: real processes under faults, with every answer judged.

use std::{fs, process::Command};

use kv_judge::records::chaos;

use crate::programs;

/// The run ends after this many faults, so that a busy machine tests as much as an idle one.
const FAULTS: u64 = 4;

#[test]
fn real_processes_give_no_wrong_answer_under_kills_pauses_and_partitions() {
    let mut directory = tempfile::tempdir().unwrap();
    let record = directory.path().join("chaos.jsonl");

    let mut run = Command::new(env!("CARGO_BIN_EXE_chaos"));
    run.args(["--loopback", "--nemesis", "kill,pause,partition", "--faults", &FAULTS.to_string(), "--secs", "300"]);
    run.args(["--shards", "3", "--tasks", "6", "--pause-ms", "60"]);
    run.arg("--server").arg(programs::directory().join("kv-server"));
    run.arg("--directory").arg(directory.path().join("run")).arg("--campaign").arg(&record);
    let ran = run.output().unwrap();

    // The report of a failed run names the directory, which has its history and logs.
    directory.disable_cleanup(!ran.status.success());
    let report = format!("{}{}", String::from_utf8_lossy(&ran.stdout), String::from_utf8_lossy(&ran.stderr));
    assert!(ran.status.success(), "{report}");

    let runs = chaos::read_all(&fs::read_to_string(record).unwrap()).unwrap();
    assert!(runs[0].faults.values().sum::<u64>() >= FAULTS, "{report}");
}
