//! Tests that the documentation is consistent with the simulator.

use std::{fs, path::Path, process::Command};

use kv_judge::records::matrix::ROWS;
use kv_sim::simulator::report::Counts;

#[test]
fn sim_accepts_the_documented_arguments() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let files = [".", "docs", "tests"].into_iter().flat_map(|folder| fs::read_dir(root.join(folder)).unwrap());
    let pages = files.map(|file| file.unwrap().path()).filter(|path| path.extension().is_some_and(|end| end == "md"));
    let text: String = pages.map(|page| fs::read_to_string(page).unwrap()).collect();
    let commands = text.lines().filter(|line| line.starts_with("cargo ") && line.contains("-p kv-sim -- "));
    let commands: Vec<_> = commands.map(|line| line.split_once(" -- ").unwrap().1).collect();
    assert!(!commands.is_empty(), "sim is shown nowhere");
    for arguments in commands {
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        let ran = sim.args(arguments.split_whitespace()).arg("--help").output().unwrap();
        assert!(ran.status.success(), "sim {arguments}: {}", String::from_utf8_lossy(&ran.stderr));
    }
}

#[test]
fn every_simulated_fault_is_in_the_matrix() {
    for (kind, _) in Counts::default().faults() {
        let rows = ROWS.iter().filter(|row| row.simulated.contains(&kind)).count();
        assert_eq!(rows, 1, "{kind}");
    }
}
