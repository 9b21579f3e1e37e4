//! Checks that commands commonly run in sequence don't compile any dependency twice. The `packaging/features` crate
//! ensures this by unifying features.

use std::collections::BTreeSet;

use crate::supply_chain::compiled;

/// The package and feature arguments of the `cargo playground` alias.
const PLAYGROUND: [&str; 4] =
    ["--package", "kv-server", "--features", "kv-features/tests,kv-core/serde,kv-core/testing"];

/// Returns a build's third-party dependencies, each with its version and features. `edges` selects the dependency
/// kinds, as in `cargo tree -e`.
fn dependencies(build: &[&str], edges: &str) -> BTreeSet<String> {
    let mut packages = compiled(&[build, &["-e", edges]].concat());
    packages.retain(|package| !package.is_empty() && !package.starts_with("kv-"));
    packages
}

/// Checks that dev-dependencies enable no extra features in the binaries' dependencies. One of the tests runs
/// `cargo build`, so extra features would make those dependencies compile twice.
#[test]
fn tests_enable_no_feature_that_the_workspace_binaries_do_not() {
    let programs = compiled(&["--workspace", "-e", "normal,build"]);
    let tests = compiled(&["--workspace", "-e", "normal,build,dev"]);
    let again: Vec<_> = programs.difference(&tests).collect();
    assert!(again.is_empty(), "tests give these more features; name them in tests/system/Cargo.toml: {again:#?}");
}

#[test]
fn the_playground_has_the_features_of_the_tests() {
    let alias = include_str!("../../../../.cargo/config.toml");
    assert!(alias.contains(&PLAYGROUND.join(r#"", ""#)), "{alias}");

    let playground = dependencies(&PLAYGROUND, "normal,build");
    let tests = dependencies(&["--workspace"], "normal,build,dev");
    let again: Vec<_> = playground.difference(&tests).collect();
    assert!(again.is_empty(), "tests give these other features; name them in packaging/features: {again:#?}");
}

#[test]
fn the_playground_and_the_tests_share_one_build_of_the_core() {
    let core = |build: &[&str]| compiled(build).into_iter().find(|package| package.starts_with("kv-core v")).unwrap();
    let playground = core(&[&PLAYGROUND[..], &["-e", "normal"]].concat());
    assert_eq!(playground, core(&["--workspace"]), "name the core's features in .cargo/config.toml");
}

#[test]
fn the_server_and_the_command_line_give_a_dependency_the_same_features() {
    fn name_and_version(package: &str) -> Vec<&str> {
        package.split(' ').take(2).collect()
    }

    let server = dependencies(&["-p", "kv-server"], "normal,no-proc-macro");
    let command_line = dependencies(&["-p", "kv-client"], "normal,no-proc-macro");
    let of_server: BTreeSet<_> = server.iter().map(|package| name_and_version(package)).collect();

    let again: Vec<_> =
        command_line.difference(&server).filter(|package| of_server.contains(&name_and_version(package))).collect();
    assert!(again.is_empty(), "the server gives these other features; name them in packaging/features: {again:#?}");
}
