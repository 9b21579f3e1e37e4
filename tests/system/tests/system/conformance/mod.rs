//! The Rust side of `tests/conformance`, whose table of cases runs through every interface of kv.

mod driver;

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use kv_proto::methods::{KV_SERVICE, Method, TOPICS_SERVICE};
use tokio::net::TcpListener;

/// Runs the table with pytest, while this process serves as the driver of the Rust client and of `MemoryKv`.
#[tokio::test]
#[ignore = "needs the Python and TypeScript packages, which tests/conformance/run builds"]
async fn every_interface_follows_the_table() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut pytest = Command::new(root().join("target/python/bin/python"));
    pytest.args(["-B", "-m", "pytest"]).current_dir(root().join("tests/conformance"));
    pytest.env("RUST_DRIVER_PORT", listener.local_addr().unwrap().port().to_string());

    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            tokio::spawn(driver::serve(connection));
        }
    });
    let status = tokio::task::spawn_blocking(move || pytest.status()).await.unwrap().unwrap();
    assert!(status.success(), "pytest: {status}");
}

#[test]
fn every_operation_has_a_row() {
    let table: toml::Table = toml::from_str(&read("tests/conformance/cases.toml")).unwrap();
    let rows = table.values().filter_map(toml::Value::as_table).flat_map(|section| section.values());
    let names = rows.filter_map(|row| row.get("covers")?.as_array()).flatten();
    let covered: BTreeSet<_> = names.map(|name| name.as_str().unwrap().to_owned()).collect();

    let operations: BTreeSet<_> = data_methods().chain(actions()).collect();
    let missing: Vec<_> = operations.difference(&covered).collect();
    assert!(missing.is_empty(), "add rows to tests/conformance/cases.toml whose `covers` lists {missing:?}");
    let unknown: Vec<_> = covered.difference(&operations).collect();
    assert!(unknown.is_empty(), "tests/conformance/cases.toml covers operations that don't exist: {unknown:?}");
}

/// Returns the names of the `Kv` and `Topics` methods, including those that exist only on a batch stream.
fn data_methods() -> impl Iterator<Item = String> {
    let is_for_data = |method: &Method| match method.path() {
        Some(path) => path.starts_with(KV_SERVICE) || path.starts_with(TOPICS_SERVICE),
        None => *method != Method::Other,
    };
    Method::ALL.into_iter().filter(is_for_data).map(|method| format!("{method:?}"))
}

/// Returns the variants of the core's `Action`, such as `Action::Put`. Rust can't enumerate the variants of an enum, so
/// this reads them from the source.
fn actions() -> Vec<String> {
    let source = read("kv-core/src/model/command/mod.rs");
    let body = source.lines().skip_while(|line| *line != "pub enum Action {").take_while(|line| *line != "}");
    let names = body.filter_map(|line| line.strip_prefix("    ")?.split(['(', ',', ' ']).next());
    names.filter(|name| name.starts_with(char::is_uppercase)).map(|name| format!("Action::{name}")).collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}
