//! Mutation testing: deliberately planted bugs (mutants) that show that the simulator's checkers can fail.
//!
//! The shipped sources contain none of these bugs. Each is defined in a file `bugs/AREA/NAME.bug` in this package:
//!
//! ```text
//! what: a vote leaves before it is synced
//! search: seeds
//! witness: 4
//!
//! --- find
//! if !is_synced {
//! --- replace
//! if !planted!() && !is_synced {
//! ```
//!
//! | key | meaning |
//! |---|---|
//! | `what` | a one-sentence description of the bug |
//! | `search` | the kind of run that finds the bug: `seeds`, or an option of `sim` such as `changes` |
//! | `witness` | a seed of that search that reproduces the bug; `sim --mutants` writes it, and `.ci/run` replays it |
//! | `hint` | optional: overrides for `sim --set` that make a rare sequence of faults more likely |
//! | `tests` | optional: a filter for this package's tests, at least one of which must fail with the bug |
//!
//! [`plant`] applies the edits of all bugs to a single copy of the sources, so one build covers them all. `planted!()`
//! is true if the environment variable [`VARIABLE`] names this bug, and `planted!("other")` is true if it names the bug
//! `other`. While a bug is disabled, its replacement code must behave like the original.

mod edits;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use self::edits::Edit;

/// The environment variable that selects which planted bug is enabled in a binary built from the mutated sources.
pub const VARIABLE: &str = "KV_PLANTED";

/// The directory of the `.bug` files, relative to the workspace root.
const BUGS: &str = "tests/sim/bugs";

/// The source directories in which bugs are planted for mutation testing. Each edit's search text must occur exactly
/// once across these directories. The simulator is included because a few bugs are planted in its own clients and
/// checkers.
const SOURCE_DIRECTORIES: [&str; 2] = ["kv-core/src", "tests/sim/src"];

/// The kinds of simulator run that can be used to find a planted bug (mutant). A `.bug` file selects one with its
/// `search` key. `seeds` means ordinary runs, and every other name is a command-line option of `sim`.
pub const SEARCHES: [&str; 16] = [
    "seeds",
    "overload",
    "changes",
    "data",
    "transactions",
    "limits",
    "leases",
    "recoveries",
    "backups",
    "topics",
    "snapshots",
    "pauses",
    "troubles",
    "wakes",
    "liveness",
    "catch-ups",
];

/// A planted bug (mutant), parsed from its `.bug` file.
#[derive(Clone, Debug, Default)]
pub struct Bug {
    /// The planted bug's name, which is its file name without the `.bug` extension.
    pub name: String,
    /// The name of the directory that contains the planted bug's `.bug` file.
    pub area: String,
    /// A one-sentence description of the planted bug.
    pub what: String,
    /// The kind of simulator run that finds the planted bug. One of [`SEARCHES`].
    pub search: String,
    /// A seed that reproduces the planted bug: the run fails with the bug enabled and passes without it.
    pub witness: Option<u64>,
    /// Space-separated `name=value` overrides of simulation parameters, which make the planted bug more likely to
    /// trigger. They apply to every run that searches for the bug.
    pub hint: String,
    /// A test name filter. At least one matching test must fail with the planted bug enabled.
    pub tests: Option<String>,
    edits: Vec<Edit>,
}

impl Bug {
    fn parse(area: &str, name: &str, text: &str) -> Result<Self, String> {
        let mut bug = Self { name: name.to_owned(), area: area.to_owned(), ..Self::default() };
        let mut parts = text.split("--- find\n");
        for line in parts.next().unwrap_or_default().lines().filter(|line| !line.is_empty()) {
            match line.split_once(": ") {
                Some(("what", what)) => what.clone_into(&mut bug.what),
                Some(("search", search)) if SEARCHES.contains(&search) => search.clone_into(&mut bug.search),
                Some(("witness", seed)) => {
                    bug.witness = Some(seed.parse().map_err(|_| format!("`{seed}` is no seed"))?)
                }
                Some(("hint", hint)) => hint.clone_into(&mut bug.hint),
                Some(("tests", tests)) => bug.tests = Some(tests.to_owned()),
                _ => {
                    return Err(format!(
                        "`{line}` is no `what`, `witness`, `hint`, `tests`, or `search` among {SEARCHES:?}"
                    ));
                }
            }
        }

        for part in parts {
            let (find, replace) = part.split_once("--- replace\n").ok_or("a `--- find` has no `--- replace`")?;
            let replace = replace.replace("planted!()", &format!("planted!({name:?})"));
            bug.edits.push(Edit { bug: name.to_owned(), find: find.to_owned(), replace });
        }

        if bug.what.is_empty() || bug.search.is_empty() || bug.edits.is_empty() {
            return Err("a bug needs `what`, `search` and at least one edit".to_owned());
        }
        Ok(bug)
    }

    /// Writes `seed` to the planted bug's `.bug` file, in the workspace at `root`, as the seed that reproduces the bug.
    ///
    /// # Errors
    /// Fails if the file can't be read or written.
    pub fn store_witness(&self, root: &Path, seed: u64) -> Result<(), String> {
        let path = root.join(BUGS).join(&self.area).join(format!("{}.bug", self.name));
        fs::write(&path, with_witness(&read(&path)?, seed)).map_err(failed(&path))
    }
}

/// Returns the text of a `.bug` file with its `witness` line set to `seed`. The line is placed after the `search` line.
fn with_witness(text: &str, seed: u64) -> String {
    let (head, edits) = text.split_at(text.find("--- find\n").unwrap_or(text.len()));
    let mut changed = String::new();
    for line in head.split_inclusive('\n').filter(|line| !line.starts_with("witness: ")) {
        changed.push_str(line);
        if line.starts_with("search: ") {
            changed.push_str(&format!("witness: {seed}\n"));
        }
    }
    changed + edits
}

/// Returns the command-line arguments that make `sim` search for a planted bug, starting at seed `first`. `search` is
/// the kind of run, and `hint` holds space-separated parameter overrides.
#[must_use]
pub fn search_arguments(search: &str, hint: &str, first: u64) -> Vec<String> {
    let mut arguments = vec!["--brief".to_owned(), "--shrink-secs=0".to_owned(), format!("--seed={first}")];
    arguments.extend((search != "seeds").then(|| format!("--{search}")));
    arguments.extend(hint.split_whitespace().map(|choice| format!("--set={choice}")));
    arguments
}

/// Reads all planted bugs in the workspace at `root`, sorted by area and name.
///
/// # Errors
/// Fails if a file is unreadable or malformed, or if two bugs have the same name.
pub fn read_all(root: &Path) -> Result<Vec<Bug>, String> {
    let mut bugs: Vec<Bug> = Vec::new();
    for path in files(root, Path::new(BUGS))?.iter().filter(|path| path.extension().is_some_and(|end| end == "bug")) {
        let stem = |path: Option<&Path>| path.and_then(Path::file_stem).unwrap_or_default().display().to_string();
        let bug = Bug::parse(&stem(path.parent()), &stem(Some(path)), &read(&root.join(path))?)
            .map_err(|reason| format!("{}: {reason}", path.display()))?;
        if bugs.iter().any(|other| other.name == bug.name) {
            return Err(format!("two bugs are named {}: rename one", bug.name));
        }
        bugs.push(bug);
    }
    Ok(bugs)
}

/// Returns the source files that planting `bugs` changes or adds, keyed by their path relative to `root`.
///
/// # Errors
/// The error lists every edit whose search text doesn't occur exactly once, and every pair of overlapping edits.
pub fn planted_sources(root: &Path, bugs: &[Bug]) -> Result<BTreeMap<PathBuf, String>, String> {
    let mut sources = BTreeMap::new();
    for folder in SOURCE_DIRECTORIES {
        for path in files(root, Path::new(folder))? {
            let is_left_out =
                path.iter().skip(2).any(|part| ["tests", "tests.rs", "bin", "planted"].iter().any(|no| part == *no));
            if !is_left_out && path.extension().is_some_and(|end| end == "rs") {
                let text = read(&root.join(&path))?;
                sources.insert(path, text);
            }
        }
    }
    let switches = Edit {
        bug: "the switches".to_owned(),
        find: "#[macro_use] pub mod points;".to_owned(),
        replace: "#[macro_use] pub mod planted; #[macro_use] pub mod points;".to_owned(),
    };
    let mut changed = edits::apply(&sources, bugs.iter().flat_map(|bug| &bug.edits).chain([&switches]))?;
    changed.insert("kv-core/src/planted.rs".into(), read(&root.join(BUGS).join("planted.rs"))?);
    Ok(changed)
}

/// Copies the workspace at `root` to `copy`, with all `bugs` planted. Files that are already up to date aren't
/// rewritten, so cargo only rebuilds what changed.
///
/// # Errors
/// Fails if [`planted_sources`] fails, or if the copy can't be written.
pub fn plant(root: &Path, bugs: &[Bug], copy: &Path) -> Result<(), String> {
    let mut wanted: BTreeMap<PathBuf, Vec<u8>> =
        planted_sources(root, bugs)?.into_iter().map(|(path, text)| (path, text.into_bytes())).collect();
    for path in files(root, Path::new(""))? {
        let bytes = fs::read(root.join(&path)).map_err(failed(&path))?;
        wanted.entry(path).or_insert(bytes);
    }

    fs::create_dir_all(copy).map_err(failed(copy))?;
    for stale in files(copy, Path::new(""))?.iter().filter(|path| !wanted.contains_key(*path)) {
        fs::remove_file(copy.join(stale)).map_err(failed(stale))?;
    }

    for (path, bytes) in wanted {
        let path = copy.join(path);
        if fs::read(&path).ok().as_ref() != Some(&bytes) {
            path.parent()
                .map_or(Ok(()), fs::create_dir_all)
                .and_then(|()| fs::write(&path, bytes))
                .map_err(failed(&path))?;
        }
    }
    Ok(())
}

/// Lists the files under `folder` recursively, as sorted paths relative to `root`. Skips `.git` and `target`.
fn files(root: &Path, folder: &Path) -> Result<Vec<PathBuf>, String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(root.join(folder)).map_err(failed(&root.join(folder)))? {
        let name = entry.map_err(failed(folder))?.file_name();
        let path = folder.join(&name);
        match name.to_str() {
            Some("target" | ".git") => {}
            _ if root.join(&path).is_dir() => found.extend(files(root, &path)?),
            _ => found.push(path),
        }
    }
    found.sort();
    Ok(found)
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(failed(path))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_text_of_every_bug_is_found_exactly_once() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let bugs = read_all(&root).unwrap();
        assert!(bugs.len() >= 164, "only {} bugs", bugs.len());
        let planted = planted_sources(&root, &bugs).unwrap_or_else(|reasons| panic!("{reasons}"));
        let all: String = planted.into_values().collect();
        for bug in &bugs {
            assert!(all.contains(&format!("planted!({:?})", bug.name)), "nothing switches {} on", bug.name);
        }
        for name in all.split("planted!(\"").skip(1).filter_map(|rest| rest.split('"').next()) {
            assert!(bugs.iter().any(|bug| bug.name == name), "an edit asks for {name}, which is no bug");
        }
    }

    #[test]
    fn a_new_witness_replaces_the_old_one_and_leaves_the_edits_alone() {
        let text = "what: it breaks\nsearch: seeds\n\n--- find\nsearch: a\n--- replace\nwitness: planted!()\n";
        let twice = with_witness(&with_witness(text, 3), 7);
        assert_eq!(twice, text.replace("seeds\n", "seeds\nwitness: 7\n"));
        assert_eq!(Bug::parse("log", "b", &twice).unwrap().witness, Some(7));
        assert!(Bug::parse("log", "b", &twice.replace('7', "seven")).is_err());
    }

    #[test]
    fn a_malformed_bug_is_refused() {
        let head = "what: it breaks\nsearch: seeds\n";
        let edit = "--- find\na\n--- replace\nplanted!()\n";
        assert_eq!(Bug::parse("log", "b", &format!("{head}{edit}")).unwrap().edits[0].replace, "planted!(\"b\")\n");
        for text in [head, edit, &format!("{head}--- find\na\n"), &format!("what: it\nsearch: luck\n{edit}")] {
            assert!(Bug::parse("log", "b", text).is_err(), "{text}");
        }
    }
}
