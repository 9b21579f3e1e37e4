//! Writes the tables and plots of the manual from the saved results.
//!
//! `just benchmarks` measures and saves [`RESULTS`]. This module reads nothing else, so `peers --render` can change the
//! look of a table without a new measurement.

mod markdown;
mod steady;

use std::{fs, path::Path};

use kv_judge::records::page::with_parts;

use crate::{plots, results::Results};
pub use markdown::ranged;

/// The raw results of puts, gets and failover. Like all paths here, it starts at the root of the repository.
pub const RESULTS: &str = "docs/benchmarks/results.jsonl";
/// The pages that have tables. A table stands between `<!-- measured: NAME -->` and `<!-- end -->`.
const PAGES: [&str; 3] = ["README.md", "docs/benchmarks.md", "tests/bench/steady-state.md"];

/// Rewrites the tables and plots from the saved results.
///
/// # Errors
/// If a file can't be read or written, or a page asks for an unknown table.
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

    let mut files = plots::files(&results).map(|(name, svg)| (format!("docs/benchmarks/{name}"), svg)).to_vec();
    for path in PAGES {
        let page = with_parts(&read(path)?, "measured", |name| steady::named(name, &results));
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
