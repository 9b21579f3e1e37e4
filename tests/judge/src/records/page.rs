//! The parts of docs/reliability.md that are generated from the records.
//!
//! Each stands between `<!-- records: NAME -->` and `<!-- end -->`. [`filled`] writes these parts, and leaves the rest of
//! the page alone.

use std::fmt::Write;

use super::{chaos, matrix, proofs, simulated::Campaign};
use crate::checkers::words::number;

/// The texts of the files in `tests/records`.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    /// `simulated.txt`.
    pub simulated: &'a str,
    /// `chaos.jsonl`.
    pub chaos: &'a str,
    /// `mutants.md`.
    pub mutants: &'a str,
    /// `proofs.jsonl`.
    pub proofs: &'a str,
}

/// The page with current figures.
///
/// # Errors
/// An invalid record, a marker with an unknown name, or a marker without an end.
pub fn filled(page: &str, records: &Records<'_>) -> Result<String, String> {
    let simulated = Campaign::sum(&Campaign::read_all(records.simulated)?);
    let runs = chaos::read_all(records.chaos)?;
    let real = chaos::Sum::of(&runs);
    with_parts(page, "records", |name| match name {
        "totals" => Ok([
            simulated_total(&simulated),
            real_total(&real),
            failover(&runs),
            planted_total(records.mutants)?,
            other_total(&proofs::read_all(records.proofs)?),
        ]
        .concat()),
        "matrix" => Ok(matrix::table(&simulated.faults, &real.faults)),
        _ => Err(format!("there is no part {name}")),
    })
}

/// The page with the text of `part(NAME)` between each `<!-- KIND: NAME -->` and its `<!-- end -->`.
///
/// # Errors
/// That of `part`, or a marker without an end.
pub fn with_parts(page: &str, kind: &str, part: impl Fn(&str) -> Result<String, String>) -> Result<String, String> {
    let marker = format!("<!-- {kind}: ");
    let mut filled = String::with_capacity(page.len());
    let mut rest = page;
    while let Some((before, marked)) = rest.split_once(&marker) {
        let (name, after) = marked.split_once(" -->\n").ok_or("a marker has no end")?;
        let (_, after) = after.split_once("<!-- end -->").ok_or_else(|| format!("{name} has no end"))?;
        write!(filled, "{before}{marker}{name} -->\n{}<!-- end -->", part(name)?).expect("a string takes all");
        rest = after;
    }
    filled.push_str(rest);
    Ok(filled)
}

fn simulated_total(sum: &Campaign) -> String {
    let days = sum.hours / 24.0;
    let faults = number(sum.faults.values().sum::<u64>());
    format!("- **Simulated**: {days:.1} days with {faults} faults. Seeds that failed: {}.\n", sum.failed.len())
}

fn real_total(sum: &chaos::Sum) -> String {
    format!(
        "- **Real processes**: {} runs in {} minutes, with {} operations and {} faults. Runs that broke a promise: {}.\n",
        sum.runs,
        sum.secs / 60,
        number(sum.operations),
        number(sum.faults_of_all_kinds()),
        sum.violated
    )
}

/// The failovers of the version that was measured last. Versions elect differently, so a mix would describe none of them.
fn failover(runs: &[chaos::Line]) -> String {
    let Some(last) = runs.iter().rfind(|run| !run.failover_ms.is_empty()) else {
        return "- **Failover** was not measured.\n".to_owned();
    };

    let of_version = runs.iter().filter(|run| run.version == last.version);
    let mut all: Vec<u64> = of_version.flat_map(|run| run.failover_ms.iter().copied()).collect();
    all.sort_unstable();
    let quantile =
        |of_100: usize| all.get((all.len() * of_100 / 100).min(all.len().saturating_sub(1))).copied().unwrap_or(0);
    format!(
        "- **Failover** in the runs of version {}, under load: {} shards lost their leader to a kill, and took \
         writes again after {} ms (p50), {} ms (p99) and {} ms (worst).\n",
        last.version,
        number(all.len() as u64),
        number(quantile(50)),
        number(quantile(99)),
        number(quantile(100))
    )
}

/// The sum that `sim --mutants` prints below its table.
fn planted_total(printed: &str) -> Result<String, String> {
    match printed.trim_end().lines().next_back() {
        Some(sum) if !sum.starts_with('|') => Ok(format!("- **Planted bugs**: {sum}.\n")),
        _ => Err("the table of planted bugs has no sum below it".to_owned()),
    }
}

fn other_total(proofs: &[proofs::Proof]) -> String {
    let failed = proofs::latest(proofs).filter(|proof| proof.has_failed());
    let failed: Vec<_> = failed.map(|proof| proof.what.as_str()).collect();
    format!(
        "- **Other long checks**, such as fuzzing and a crash at every step of a disk: {}. Failed in their last run: {}.\n",
        proofs::latest(proofs).count(),
        if failed.is_empty() { "none".to_owned() } else { failed.join("; ") }
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDS: Records<'_> = Records {
        simulated: "seeds 1..9 hours 48.00 failed 1 (3) crash 5 kill 2000\n",
        chaos: "{\"nemeses\":[\"kill\"],\"secs\":90,\"operations\":1500,\"faults\":{\"kill\":3},\"failover_ms\":[700,500,900]}\n\
                {\"nemeses\":[\"kill\"],\"secs\":30,\"violations\":[\"lost\"]}\n\
                {\"nemeses\":[\"kill\",\"pause\"],\"nodes\":5,\"secs\":60}\n",
        mutants: "| bug | found   |\n| --- | --- |\n| B1  | yes |\n\n1 bugs looked for, 0 failed, 0 left out\n",
        proofs: "{\"date\":\"2026-11-22\",\"command\":\"sim --networks\",\"what\":\"networks\",\"said\":\"none unsafe\"}\n",
    };
    const TOTALS: &str = "<!-- records: totals -->\n<!-- end -->";

    #[test]
    fn only_the_text_between_the_markers_changes() {
        let page = "a\n<!-- records: totals -->\nstale\n<!-- end -->\nb\n<!-- records: matrix -->\n<!-- end -->\nc\n";
        let once = filled(page, &RECORDS).unwrap();
        assert!(once.starts_with("a\n<!-- records: totals -->\n- **Simulated**"), "{once}");
        assert!(once.contains(".\n<!-- end -->\nb\n<!-- records: matrix -->\n| fault |"), "{once}");
        assert!(once.ends_with(" |\n<!-- end -->\nc\n"), "{once}");
        assert_eq!(filled(&once, &RECORDS).unwrap(), once);
    }

    #[test]
    fn the_totals_add_the_records_up() {
        let totals = filled(TOTALS, &RECORDS).unwrap();
        for expected in [
            "2.0 days with 2,005 faults. Seeds that failed: 1.\n",
            "3 runs in 3 minutes, with 1,500 operations and 3 faults. Runs that broke a promise: 1.\n",
            "3 shards lost their leader",
            "after 700 ms (p50), 900 ms (p99) and 900 ms (worst).\n",
            ": 1 bugs looked for, 0 failed, 0 left out.\n",
            ": 1. Failed in their last run: none.\n",
        ] {
            assert!(totals.contains(expected), "{totals}");
        }
    }

    #[test]
    fn failover_counts_only_the_version_that_was_measured_last() {
        let chaos = r#"{"version":"0.1.0","failover_ms":[700,800,900]}
                       {"version":"0.1.3","failover_ms":[60]}
                       {"version":"0.1.3","failover_ms":[80]}
                       {"version":"0.1.4"}"#;
        let totals = filled(TOTALS, &Records { chaos, ..RECORDS }).unwrap();
        assert!(totals.contains("version 0.1.3, under load: 2 shards"), "{totals}");
        assert!(totals.contains("80 ms (worst)"), "{totals}");
    }

    #[test]
    fn the_last_run_of_a_check_counts_even_if_it_failed() {
        let failure = r#"{"date":"2026-12-01","command":"sim","what":"networks","said":"FAILED with status 1: no"}"#;
        let totals = |proofs: String| filled(TOTALS, &Records { proofs: &proofs, ..RECORDS }).unwrap();
        assert!(
            totals(format!("{}{failure}\n", RECORDS.proofs)).contains(": 1. Failed in their last run: networks.\n")
        );
        assert!(totals(format!("{failure}\n{}", RECORDS.proofs)).contains(": 1. Failed in their last run: none.\n"));
    }

    #[test]
    fn a_page_that_can_not_be_filled_is_an_error() {
        for (page, why) in [
            ("<!-- records: other -->\n<!-- end -->", "there is no part other"),
            ("<!-- records: totals -->\n", "totals has no end"),
            ("<!-- records: totals", "a marker has no end"),
        ] {
            assert_eq!(filled(page, &RECORDS), Err(why.to_owned()));
        }
        assert!(filled(TOTALS, &Records { mutants: "| a |\n", ..RECORDS }).is_err());
    }
}
