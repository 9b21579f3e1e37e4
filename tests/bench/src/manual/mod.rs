//! Generates the manual's benchmark tables and plots from the saved results.
//!
//! `just benchmarks` runs the benchmarks and saves their output to [`RESULTS`]. That file is this module's only source
//! of data, so `peers --render` can reformat a table without rerunning the benchmarks.

mod contention;
mod markdown;
mod steady;

use std::{fs, path::Path};

use kv_judge::records::page::with_parts;

use crate::{plots, results::Results};
pub use markdown::median_with_range;
pub(crate) use markdown::rounded;

/// Path of the raw results of the put, get, transaction and failover benchmarks. Like all paths in this module, it
/// is relative to the repository root.
pub const RESULTS: &str = "docs/benchmarks/results.jsonl";
/// The Markdown pages that contain generated tables. Each table sits between the markers `<!-- measured: NAME -->` and
/// `<!-- end -->`.
const PAGES: [&str; 3] = ["README.md", "docs/benchmarks.md", "tests/bench/steady-state.md"];

/// Regenerates the manual's benchmark tables and plots from the saved results.
///
/// # Errors
/// Fails if a file cannot be read or written, or if a page refers to an unknown table.
pub fn render() -> Result<(), String> {
    for (path, text) in rendered(Path::new("."))? {
        fs::write(&path, text).map_err(|error| format!("{path}: {error}"))?;
    }
    Ok(())
}

/// Renders every page and plot from the saved results, and returns each file's path and expected contents.
fn rendered(root: &Path) -> Result<Vec<(String, String)>, String> {
    let read = |path: &str| fs::read_to_string(root.join(path)).map_err(|error| format!("{path}: {error}"));
    let results = Results::parse(&read(RESULTS)?).map_err(|error| format!("{RESULTS}: {error}"))?;

    let mut files = plots::files(&results).map(|(name, svg)| (format!("docs/benchmarks/{name}"), svg)).to_vec();
    for path in PAGES {
        let page = with_parts(&read(path)?, "measured", |name| steady::render_section(name, &results));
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
