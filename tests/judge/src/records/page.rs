//! Generates parts of docs/reliability.md from the test records.
//!
//! Each generated part lies between `<!-- records: NAME -->` and `<!-- end -->`. [`regenerate`] replaces these parts
//! and leaves the rest of the page unchanged.

use std::fmt::Write;

use super::{chaos, matrix, simulated::Campaign};

/// The contents of the record files in `tests/records`.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    /// The contents of `simulated.txt`, which lists simulation campaigns.
    pub simulated: &'a str,
    /// The contents of `chaos.jsonl`, which lists runs on real processes.
    pub chaos: &'a str,
}

/// Returns the Markdown text `page` with its table of tested faults regenerated from the test run records.
///
/// # Errors
/// Fails if a record is invalid, or if a `<!-- records: NAME -->` marker in `page` has an unknown name or is not
/// terminated.
pub fn regenerate(page: &str, records: &Records<'_>) -> Result<String, String> {
    let simulated = Campaign::sum(&Campaign::read_all(records.simulated)?);
    let runs = chaos::read_all(records.chaos)?;
    let real = chaos::Sum::of(&runs);
    with_parts(page, "records", |name| match name {
        "matrix" => Ok(matrix::table(&simulated.faults, &real.faults)),
        _ => Err(format!("there is no part {name}")),
    })
}

/// Returns `page` with the text between each `<!-- KIND: NAME -->` marker and its `<!-- end -->` replaced by
/// `part(NAME)`.
///
/// # Errors
/// Fails if `part` fails or a marker is not terminated.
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

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDS: Records<'_> = Records {
        simulated: "seeds 1..9 hours 48.00 failed 1 (3) crash 5 kill 2000\n",
        chaos: r#"{"faults":{"kill":3}}"#,
    };

    #[test]
    fn only_the_text_between_the_markers_changes() {
        let page = "a\n<!-- records: matrix -->\nstale\n<!-- end -->\nc\n";
        let once = regenerate(page, &RECORDS).unwrap();
        assert!(once.starts_with("a\n<!-- records: matrix -->\n| fault |"), "{once}");
        assert!(once.ends_with(" |\n<!-- end -->\nc\n"), "{once}");
        assert_eq!(regenerate(&once, &RECORDS).unwrap(), once);
    }

    #[test]
    fn a_page_that_can_not_be_filled_is_an_error() {
        for (page, why) in [
            ("<!-- records: other -->\n<!-- end -->", "there is no part other"),
            ("<!-- records: matrix -->\n", "matrix has no end"),
            ("<!-- records: matrix", "a marker has no end"),
        ] {
            assert_eq!(regenerate(page, &RECORDS), Err(why.to_owned()));
        }
    }
}
