//! Writes the tables and plots of the manual from the saved results.
//!
//! `just benchmarks` measures and saves [`RESULTS`], or with `--secondary` [`SECONDARY`]. This module reads nothing else,
//! so `peers --render` can change the look of a table without a new measurement.

mod markdown;
mod secondary;
mod steady;

use std::{fs, path::Path};

use kv_judge::records::page::with_parts;

use crate::{plots, results::Results};

/// The raw results of puts, gets and failover. Like all paths here, it starts at the root of the repository.
pub const RESULTS: &str = "docs/benchmarks/results.jsonl";
/// The raw results of the other measurements, which only tests/bench/operations.md shows. They have a setup of their own.
pub const SECONDARY: &str = "tests/bench/results/secondary.jsonl";
/// The pages that have tables. A table of [`RESULTS`] follows `<!-- measured: NAME -->`, and a table of [`SECONDARY`]
/// follows `<!-- secondary: NAME -->`. Both end at `<!-- end -->`.
const PAGES: [&str; 4] =
    ["README.md", "docs/benchmarks.md", "tests/bench/steady-state.md", "tests/bench/operations.md"];

/// Rewrites the tables and plots from the saved results.
///
/// # Errors
/// If a file can't be read or written, or a page asks for a figure that was not measured.
pub fn render() -> Result<(), String> {
    for (path, text) in rendered(Path::new("."))? {
        fs::write(&path, text).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

/// The path of each page and plot, and the text that it should have.
fn rendered(root: &Path) -> Result<Vec<(String, String)>, String> {
    let read = |path: &str| fs::read_to_string(root.join(path)).map_err(|error| format!("{path}: {error}"));
    let results = Results::parse(&read(RESULTS)?).map_err(|error| format!("{RESULTS}: {error}"))?;
    let secondary = Results::parse(&read(SECONDARY)?).map_err(|error| format!("{SECONDARY}: {error}"))?;

    let mut files = plots::files(&results).map(|(name, svg)| (format!("docs/benchmarks/{name}"), svg)).to_vec();
    for path in PAGES {
        let page = with_parts(&read(path)?, "measured", |name| steady::named(name, &results))
            .and_then(|page| with_parts(&page, "secondary", |name| secondary::named(name, &secondary)));
        files.push((path.to_owned(), page.map_err(|error| format!("{path}: {error}"))?));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> &'static Path {
        let mut above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
        above.find(|directory| directory.join("Cargo.lock").is_file()).unwrap()
    }

    #[test]
    fn pages_and_plots_show_the_saved_results() {
        for (path, text) in rendered(root()).unwrap() {
            assert!(
                fs::read_to_string(root().join(&path)).unwrap() == text,
                "{path} differs: run `just benchmarks --render`"
            );
        }
    }
}
