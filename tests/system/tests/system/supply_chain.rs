//! Checks that kv only links crates from crates.io, that their licences are on our allowlist, and that certain crates
//! appear in only one version.
//!
//! The lists come from `deny.toml`. Sources and versions are checked in the lock file, which covers every platform.
//! Licences are checked using cargo's metadata for the current platform, which works offline. *Caveat*: the licences of
//! packages used only on other platforms are left to `cargo deny`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

use cargo_metadata::{Metadata, MetadataCommand};

const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(name: &str) -> String {
    let path = root().join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

struct Locked {
    name: String,
    version: String,
    source: Option<String>,
}

fn locked() -> Vec<Locked> {
    let field = |package: &str, name: &str| {
        let line = package.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = \""))?;
        Some(line.trim_end_matches('"').to_owned())
    };
    let text = read("Cargo.lock");
    let packages: Vec<_> = text
        .split("[[package]]")
        .skip(1)
        .map(|package| Locked {
            name: field(package, "name").expect("a package has a name"),
            version: field(package, "version").expect("a package has a version"),
            source: field(package, "source"),
        })
        .collect();
    assert!(packages.len() > 50, "the lock file was not understood: {} packages", packages.len());
    packages
}

fn versions() -> BTreeMap<String, Vec<String>> {
    let mut versions: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for package in locked() {
        versions.entry(package.name).or_default().push(package.version);
    }
    versions
}

fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());
    command
}

fn host() -> String {
    let output = Command::new("rustc").arg("-vV").output().expect("rustc runs");
    let text = String::from_utf8(output.stdout).expect("rustc speaks UTF-8");
    text.lines().find_map(|line| line.strip_prefix("host: ")).expect("rustc names its host").to_owned()
}

fn metadata() -> Metadata {
    let options = ["--locked", "--offline", "--filter-platform", &host()].map(str::to_owned);
    MetadataCommand::new()
        .manifest_path(root().join("Cargo.toml"))
        .other_options(options)
        .exec()
        .expect("cargo metadata runs without network: what this test was built from is there")
}

/// Returns the strings in the array `list` in the given section of `deny.toml`.
fn listed(section: &str, list: &str) -> BTreeSet<String> {
    let text = read("deny.toml");
    let section = text.split(&format!("[{section}]\n")).nth(1).expect("the section is there");
    let section = section.split("\n[").next().expect("split gives at least one");
    let list = section.split(&format!("\n{list} = [")).nth(1).expect("the list is there");
    let list = list.split("\n]").next().expect("split gives at least one");
    list.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Checks whether the `allowed` licences satisfy an SPDX expression. A slash is accepted as the legacy syntax for `OR`.
fn is_allowed(expression: &str, allowed: &BTreeSet<String>) -> bool {
    let spaced = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let words: Vec<_> = spaced.split_whitespace().collect();
    let (verdict, rest) = either(&words, allowed);
    verdict && rest.is_empty()
}

fn either<'a, 'b>(words: &'a [&'b str], allowed: &BTreeSet<String>) -> (bool, &'a [&'b str]) {
    let (mut verdict, mut rest) = both(words, allowed);
    while rest.first() == Some(&"OR") {
        let (other, after) = both(&rest[1..], allowed);
        verdict = verdict || other;
        rest = after;
    }
    (verdict, rest)
}

fn both<'a, 'b>(words: &'a [&'b str], allowed: &BTreeSet<String>) -> (bool, &'a [&'b str]) {
    let (mut verdict, mut rest) = one(words, allowed);
    while rest.first() == Some(&"AND") {
        let (other, after) = one(&rest[1..], allowed);
        verdict = verdict && other;
        rest = after;
    }
    (verdict, rest)
}

fn one<'a, 'b>(words: &'a [&'b str], allowed: &BTreeSet<String>) -> (bool, &'a [&'b str]) {
    match words {
        ["(", inner @ ..] => {
            let (verdict, rest) = either(inner, allowed);
            match rest {
                [")", rest @ ..] => (verdict, rest),
                _ => (false, rest),
            }
        }
        // A licence exception only grants additional rights, but the allowlist must still name it explicitly.
        [license, "WITH", exception, rest @ ..] => (allowed.contains(&format!("{license} WITH {exception}")), rest),
        [license, rest @ ..] => (allowed.contains(*license), rest),
        [] => (false, words),
    }
}

#[test]
fn licence_expressions_are_understood() {
    let allowed = ["MIT", "Zlib"].map(str::to_owned).into();
    for good in
        ["MIT", "MIT OR GPL-3.0", "GPL-3.0/MIT", "MIT AND Zlib", "(GPL-3.0 OR MIT) AND Zlib", "GPL-3.0 AND X OR MIT"]
    {
        assert!(is_allowed(good, &allowed), "{good}");
    }
    for bad in ["", "GPL-3.0", "MIT AND GPL-3.0", "(MIT OR Zlib) AND GPL-3.0", "MIT WITH X", "(MIT", "MIT)"] {
        assert!(!is_allowed(bad, &allowed), "{bad}");
    }
}

#[test]
fn all_packages_come_from_crates_io_or_are_ours() {
    let ours: BTreeSet<_> = metadata().workspace_packages().iter().map(|package| package.name.to_string()).collect();
    assert!(ours.contains("kv-core"));
    assert!(ours.contains("kv-tests"));
    for package in locked() {
        match package.source.as_deref() {
            Some(source) => assert_eq!(source, CRATES_IO, "{} {}", package.name, package.version),
            None => assert!(ours.contains(&package.name), "{} has no source", package.name),
        }
    }
}

#[test]
fn all_licences_are_on_the_list() {
    let allowed = listed("licenses", "allow");
    assert!(allowed.contains("MIT"), "the list was not understood: {allowed:?}");
    for package in metadata().packages {
        let license = package.license.clone().unwrap_or_default();
        assert!(is_allowed(&license, &allowed), "{} {} is under {license:?}", package.name, package.version);
    }
}

#[test]
fn crates_that_must_have_one_version_have_one() {
    let versions = versions();
    for name in ["tonic", "prost", "h2", "raft"] {
        let found = versions.get(name).map_or_default(Vec::as_slice);
        assert_eq!(found.len(), 1, "{name}: {found:?}");
    }
}

#[test]
fn h2_is_new_enough() {
    let version = &versions()["h2"][0];
    let parts: Vec<u64> = version.split('.').map(|part| part.parse().expect("a number")).collect();
    assert!(parts.as_slice() >= [0, 4, 19].as_slice(), "h2 {version} closes connections that carry many small frames");
}

/// Returns the names of all packages linked into kv-client when it is built with the given feature flags.
fn client_links(features: &[&str]) -> BTreeSet<String> {
    let kinds = ["-e", "normal", "--prefix", "none", "--format", "{p}"];
    let output = cargo().args(["tree", "--locked", "--offline", "-p", "kv-client"]).args(kinds).args(features).output();
    let output = output.expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).expect("cargo speaks UTF-8");
    let names: BTreeSet<_> = tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect();
    assert!(names.contains("kv-core"), "the tree was not understood: {names:?}");
    assert!(names.contains("tonic"), "the tree was not understood: {names:?}");
    names
}

#[test]
fn only_a_client_that_reads_backups_links_zstd() {
    assert!(client_links(&[]).contains("zstd-sys"));
    assert!(!client_links(&["--no-default-features"]).contains("zstd-sys"));
}

#[test]
fn the_server_compiles_nothing_of_the_command_line_or_of_backups() {
    let packages = compiled(&["-p", "kv-server", "-e", "normal"]);
    for name in ["age", "object_store", "reqwest", "comfy-table", "hdrhistogram"] {
        assert!(!packages.iter().any(|package| package.starts_with(&format!("{name} v"))), "kv-server links {name}");
    }
}

#[test]
fn an_application_that_embeds_a_node_compiles_nothing_of_the_program() {
    let program = compiled(&["-p", "kv-server", "-e", "normal"]);
    let embedded = compiled(&["-p", "kv-server", "-e", "normal", "--no-default-features"]);
    for name in ["mimalloc", "rustyline", "clap_mangen", "clap_complete", "indicatif", "toml", "tracing-subscriber"] {
        let is_named = |package: &String| package.starts_with(&format!("{name} v"));
        assert!(program.iter().any(is_named), "the program lacks {name}");
        assert!(!embedded.iter().any(is_named), "an application compiles {name}");
    }
}

#[test]
fn the_simulator_builds_without_a_runtime_or_grpc() {
    let output = cargo().args(["tree", "--locked", "--offline", "-p", "kv-sim", "--prefix", "none"]).output();
    let tree = String::from_utf8(output.expect("cargo runs").stdout).expect("cargo speaks UTF-8");
    let has = |name: &str| tree.lines().any(|line| line.split(' ').next() == Some(name));
    assert!(has("raft"), "{tree}");
    assert!(!has("tokio"), "{tree}");
    assert!(!has("tonic"), "{tree}");
}

#[test]
fn an_application_that_embeds_the_client_compiles_nothing_of_the_command_line() {
    let all = client_links(&[]);
    let embedded = client_links(&["--no-default-features"]);
    let manifest = read("kv-client/Cargo.toml");
    let optional =
        manifest.lines().filter_map(|line| line.split_once(" = { workspace = true, optional")).map(|(name, _)| name);
    let optional: Vec<_> = optional.collect();
    assert!(optional.contains(&"clap"), "{optional:?}");
    assert!(optional.contains(&"hdrhistogram"), "{optional:?}");
    for name in optional {
        assert!(all.contains(name), "an application compiles {name}");
        assert!(!embedded.contains(name), "an application compiles {name}");
    }
}

/// Returns the packages that a build compiles, each with its features. A package compiled with two different feature
/// sets appears twice.
pub(crate) fn compiled(arguments: &[&str]) -> BTreeSet<String> {
    let format = ["--prefix", "none", "--format", "{p} {f}"];
    let output = cargo().args(["tree", "--locked", "--offline"]).args(arguments).args(format).output();
    let output = output.expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).expect("cargo speaks UTF-8");
    let packages: BTreeSet<_> = tree.lines().map(|line| line.trim_end_matches("(*)").trim().to_owned()).collect();
    assert!(packages.len() > 100, "the tree was not understood: {tree}");
    packages
}

#[test]
fn the_shipped_programs_have_no_clock_that_tests_can_pause() {
    let can_pause = |packages: &[&str]| {
        let compiled = compiled(&[packages, &["-e", "normal,build"]].concat());
        compiled.iter().any(|package| package.starts_with("tokio v") && package.contains("test-util"))
    };
    assert!(can_pause(&["--workspace"]));
    assert!(!can_pause(&["-p", "kv-server", "-p", "kv-client", "-p", "kv-tests"]));
}

#[test]
fn every_exception_has_a_reason_and_is_needed() {
    let exceptions = read("deny.toml");
    let ids: Vec<_> = exceptions.lines().filter(|line| line.contains("id = \"RUSTSEC-")).collect();
    assert_eq!(ids.len(), 3, "an exception more or less: say why here too");
    assert!(ids.iter().all(|line| line.contains("reason = \"") && line.len() > 100));
    let versions = versions();
    for name in ["protobuf", "fxhash", "instant"] {
        assert!(versions.contains_key(name), "{name} is gone: take its exception out of deny.toml");
    }
}

#[test]
fn property_tests_generate_the_same_cases_on_every_run() {
    let seed = proptest::test_runner::Config::default().rng_seed;
    assert_ne!(seed, proptest::test_runner::RngSeed::Random, "cargo reads the seed from .cargo/config.toml");
}
