//! Checks that the commands shown in the manual exist, that its links resolve, and that the README lists every page.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use super::{read, root};

/// A Markdown page of the manual, loaded from disk.
struct Page {
    /// The page's path, relative to the repository root.
    path: PathBuf,
    text: String,
}

/// Loads every page of the manual: the Markdown files in the repository root and in `docs/`, and the testing and
/// benchmark guides.
fn pages() -> Vec<Page> {
    let markdown = |folder: &str| {
        let entries = fs::read_dir(root().join(folder)).unwrap().map(|entry| entry.unwrap().file_name());
        let names = entries.filter(|name| name.to_string_lossy().ends_with(".md"));
        names.map(|name| Path::new(folder).join(name)).collect::<Vec<_>>()
    };
    let paths = [markdown(""), markdown("docs"), vec!["tests/README.md".into()], markdown("tests/bench")].concat();
    paths.into_iter().map(|path| Page { text: fs::read_to_string(root().join(&path)).unwrap(), path }).collect()
}

impl Page {
    /// Returns the lines of all fenced code blocks on the page that are tagged with `language`.
    fn blocks(&self, language: &str) -> Vec<String> {
        let mut lines = Vec::new();
        let mut inside = None;
        for line in self.text.lines() {
            match (line.strip_prefix("```"), inside.is_some()) {
                (Some(name), false) => inside = Some(name.to_owned()),
                (Some(_), true) => inside = None,
                (None, _) if inside.as_deref() == Some(language) => lines.push(line.to_owned()),
                _ => {}
            }
        }
        assert!(inside.is_none(), "{}: a block is not closed", self.path.display());
        lines
    }

    /// Returns the page's local links, each as a path relative to the repository root and an optional heading anchor.
    fn links(&self) -> Vec<(PathBuf, Option<String>)> {
        let targets = self.text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
        let folder = self.path.parent().unwrap();
        let split = |link: &str| match link.split_once('#') {
            Some(("", heading)) => (self.path.clone(), Some(heading.to_owned())),
            Some((path, heading)) => (folder.join(path), Some(heading.to_owned())),
            None => (folder.join(link), None),
        };
        targets.filter(|link| !link.starts_with("http")).map(split).collect()
    }
}

/// Converts a Markdown heading to the anchor that links use to refer to it.
fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|character| character.is_alphanumeric() || [' ', '-', '_'].contains(character));
    kept.collect::<String>().replace(' ', "-")
}

#[test]
fn links_lead_to_files_and_headings() {
    let mut checked = 0;
    for page in pages() {
        for (path, heading) in page.links() {
            let description = format!("{} links to {}", page.path.display(), path.display());
            assert!(root().join(&path).exists(), "{description}");
            if let Some(heading) = heading {
                let text = fs::read_to_string(root().join(&path)).unwrap();
                let headings = text.lines().filter(|line| line.starts_with('#')).map(anchor);
                assert!(headings.into_iter().any(|anchor| anchor == heading), "{description}#{heading}");
            }
            checked += 1;
        }
    }
    assert!(checked > 30, "{checked}");
}

#[test]
fn the_readme_lists_every_page() {
    let readme = read("README.md");
    let guide = read("tests/bench/README.md");
    for page in pages().iter().filter(|page| page.path != Path::new("README.md")) {
        // Pages under tests/bench are listed in the benchmark guide instead.
        let (list, link) = match page.path.strip_prefix("tests/bench") {
            Ok(name) if name != Path::new("README.md") => (&guide, name),
            _ => (&readme, page.path.as_path()),
        };
        assert!(list.contains(&format!("]({})", link.display())), "{}", page.path.display());
    }
}

#[test]
fn the_first_screen_runs_and_tests_it() {
    let readme = read("README.md");
    let screen: Vec<_> = readme.lines().take(24).collect();
    let commands = screen.iter().filter(|line| line.starts_with("cargo ")).count();
    assert_eq!(commands, 2, "{screen:?}");
}

fn is_variable(word: &str) -> bool {
    word.split_once('=').is_some_and(|(name, _)| name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_'))
}

#[test]
fn every_command_is_one_that_exists() {
    let ci = read(".ci/run").replace(" --locked", "");
    let metadata = cargo_metadata::MetadataCommand::new().manifest_path(root().join("Cargo.toml")).no_deps().exec();
    let metadata = metadata.unwrap();
    let binaries = |package: &str| {
        let package = metadata.packages.iter().find(|found| found.name.as_str() == package);
        let targets = &package.unwrap_or_else(|| panic!("there is no such package")).targets;
        targets.iter().filter(|target| target.is_bin()).map(|target| target.name.clone()).collect::<Vec<_>>()
    };
    let is_target = |name: &str| {
        let mut targets = metadata.packages.iter().flat_map(|package| &package.targets);
        targets.any(|target| target.name == name && (target.is_test() || target.is_bench()))
    };
    let mut checked = 0;
    // The tutorial's commands are run by a separate test.
    let is_checked = |page: &&Page| !page.path.ends_with("benchmarks.md") && !page.path.ends_with("tutorial.md");
    for line in pages().iter().filter(is_checked).flat_map(|page| page.blocks("sh")) {
        // Skip environment variable assignments that precede the command.
        let words: Vec<_> = line.split_whitespace().skip_while(|word| is_variable(word)).collect();
        let after = |flag: &str| words.iter().position(|word| *word == flag).map(|at| words[at + 1]);
        match words.as_slice() {
            ["cargo", "test" | "bench", ..] if after("--test").or(after("--bench")).is_some_and(is_target) => {}
            // CI must run the same commands that the README opens with.
            ["cargo", "test", ..] => assert!(ci.contains(&line), "{line}"),
            ["cargo", "playground", "--execute", "\"put", "hello", "world;", "get", "hello;", "status\""] => {
                assert!(ci.contains(&line), "{line}");
            }
            ["cargo", "playground"] => {}
            ["just", recipe, ..] => {
                let is_recipe = |line: &str| line.split([' ', ':']).next() == Some(recipe);
                assert!(read("justfile").lines().any(is_recipe), "{line}");
            }
            ["cargo", "run" | "build", ..] => {
                let has = binaries(after("-p").unwrap());
                assert!(after("--bin").is_none_or(|name| has.iter().any(|binary| binary == name)), "{line}");
            }
            ["cargo", "install", ..] => {
                assert!(root().join(after("--path").unwrap()).join("Cargo.toml").is_file(), "{line}");
            }
            [program, ..] if ["kv", "kv-server"].contains(&program.trim_start_matches("target/release/")) => {
                let name = program.trim_start_matches("target/release/");
                let package = if name == "kv" { "kv-client" } else { name };
                assert!(binaries(package).iter().any(|binary| binary == name), "{line}");
            }
            ["kv-test", ..] => {
                // Let the shell split the arguments. `--help` makes the binary exit as soon as it has parsed them.
                let arguments = line.split(" -- ").next().unwrap().replacen("kv-test", "\"$0\"", 1);
                let script = format!("{arguments} --help");
                let ran = Command::new("sh").args(["-c", &script, env!("CARGO_BIN_EXE_kv-test")]).output().unwrap();
                assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
            }
            [script, ..] if script.starts_with(".ci/") => assert!(root().join(script).is_file(), "{line}"),
            ["venv/bin/python", script, ..] => assert!(root().join(script).is_file(), "{line}"),
            ["export", ..] | ["python3", "-m", "venv", ..] => {}
            [] => {}
            _ => panic!("nobody checks this command: {line}"),
        }
        checked += 1;
    }
    assert!(checked > 20, "{checked}");
}

/// Returns the arguments of every command in the manual that runs the binary `program` through cargo.
fn commands_of(program: &str) -> Vec<String> {
    let lines = pages().iter().flat_map(|page| page.blocks("sh")).collect::<Vec<_>>();
    let of = lines.iter().filter(|line| line.contains(&format!("--bin {program} ")));
    let arguments: Vec<_> = of.map(|line| line.split_once(" -- ").unwrap().1.to_owned()).collect();
    assert!(!arguments.is_empty(), "{program} is shown nowhere");
    arguments
}

#[test]
fn chaos_accepts_the_documented_arguments() {
    for arguments in commands_of("chaos") {
        let ran = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(arguments.split_whitespace())
            .arg("--help")
            .output()
            .unwrap();
        assert!(ran.status.success(), "chaos {arguments}: {}", String::from_utf8_lossy(&ran.stderr));
    }
}

/// Checks that each crate has at most one integration test binary. Each one takes seconds to link, for every
/// contributor and on every CI run.
#[test]
fn integration_tests_are_one_program_for_each_crate() {
    let metadata = cargo_metadata::MetadataCommand::new().manifest_path(root().join("Cargo.toml")).no_deps().exec();
    for package in metadata.unwrap().packages {
        let tests = package.targets.iter().filter(|target| target.is_test());
        let programs: Vec<_> = tests.map(|target| &target.name).collect();
        assert!(programs.len() <= 1, "{}: make these modules of one program: {programs:?}", package.name);
    }
}

#[test]
fn no_text_is_left_to_be_filled_in() {
    for page in pages() {
        assert!(!page.text.contains("@@"), "{}", page.path.display());
    }
}
