//! Checks that the fault matrix in `docs/reliability.md` matches the recorded test runs. Run `just reliability` to
//! regenerate it.

use std::{env, fs};

use kv_judge::records::{
    chaos, matrix,
    page::{Records, regenerate},
};

use super::{read, root};

const PAGE: &str = "docs/reliability.md";

fn record(name: &str) -> String {
    read(&format!("tests/records/{name}"))
}

#[test]
fn the_fault_matrix_matches_the_recorded_runs() {
    let [simulated, chaos] = ["simulated.txt", "chaos.jsonl"].map(record);
    let records = Records { simulated: &simulated, chaos: &chaos };
    let page = read(PAGE);
    assert!(page.contains("<!-- records: matrix -->"), "the matrix is not shown");

    let now = regenerate(&page, &records).unwrap();
    if env::var_os("KV_REGENERATE").is_some() {
        fs::write(root().join(PAGE), now).unwrap();
    } else {
        assert!(page == now, "the records say something else now: KV_REGENERATE=1 writes it");
    }
}

#[test]
fn every_fault_on_real_processes_is_in_the_matrix() {
    let sum = chaos::Sum::of(&chaos::read_all(&record("chaos.jsonl")).unwrap());
    assert!(sum.faults.len() > 10, "{:?}", sum.faults);
    for kind in sum.faults.keys() {
        assert_eq!(matrix::ROWS.iter().filter(|row| row.real.contains(&kind.as_str())).count(), 1, "{kind}");
    }
}
