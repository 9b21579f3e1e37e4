//! Tests that the served OpenAPI description matches the node's actual paths, methods and parameters exactly.

use std::{collections::BTreeSet, fs, path::Path};

use kv_server::testing::TestCluster;
use serde_json::Value;

use crate::http::support::{Caller, start_with};

const METHODS: [&str; 5] = ["GET", "PUT", "POST", "PATCH", "DELETE"];

/// Starts a node with all HTTP routes enabled, and creates the key `t` and the topic `t`. Returns the cluster, an HTTP
/// client, and the OpenAPI description that the node serves.
async fn start() -> (TestCluster, Caller, Value) {
    let (cluster, caller) = start_with(1, |config| config.ui = true).await;
    caller.put("t", "1").await;
    caller.ask("PUT /v1/topics/t?timeout=60").await.expect(201);
    let description = caller.ask("GET /v1/openapi.json").await.expect(200).json();
    (cluster, caller, description)
}

fn paths(description: &Value) -> impl Iterator<Item = (String, &Value)> {
    let items = description["paths"].as_object().unwrap().iter();
    items.map(|(path, item)| (path.replace("{key}", "t").replace("{topic}", "t"), item))
}

/// Returns the names of an OpenAPI operation's query parameters. A base64 variant such as `key64` counts as its plain
/// name.
fn parameters<'a>(description: &'a Value, operation: &'a Value) -> BTreeSet<&'a str> {
    let resolve = |parameter: &'a Value| match parameter["$ref"].as_str() {
        Some(reference) => description.pointer(&reference[1..]).unwrap(),
        None => parameter,
    };
    let all = operation["parameters"].as_array().into_iter().flatten().map(resolve);
    all.filter(|one| one["in"] == "query").map(|one| one["name"].as_str().unwrap().trim_end_matches("64")).collect()
}

/// Adds to `words` every string literal in the Rust sources under `path` that could be a URL path or a part of a path.
fn collect_words(path: &Path, words: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect_words(&entry.unwrap().path(), words);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let is_word = |text: &&str| text.chars().all(|one| one.is_ascii_alphanumeric() || "/._-{*}".contains(one));
        words.extend(fs::read_to_string(path).unwrap().split('"').filter(is_word).map(str::to_owned));
    }
}

/// Checks that the node serves exactly the paths in its OpenAPI description. The HTTP router can't list its routes, so
/// the test collects every string literal that could be a path from the source files that define the routes, and sends
/// a request to each.
#[tokio::test]
async fn the_node_serves_the_described_paths_and_no_others() {
    let (_cluster, caller, description) = start().await;
    let mut words = BTreeSet::new();
    for source in ["src/api/http", "src/access/mod.rs"] {
        collect_words(&Path::new(env!("CARGO_MANIFEST_DIR")).join(source), &mut words);
    }

    let mut served = BTreeSet::new();
    for word in words.into_iter().filter(|word| !word.is_empty()) {
        let path = match word.strip_prefix('/') {
            Some(rest) if rest.ends_with('/') => format!("{word}t"),
            Some(_) => word,
            None => format!("/v1/topics/t/{word}"),
        };
        if caller.ask(&format!("GET {path}?zzz")).await.status != 404 {
            served.insert(path);
        }
    }
    assert_eq!(served, paths(&description).map(|(path, _)| path).collect::<BTreeSet<_>>());
}

#[tokio::test]
async fn each_path_takes_the_described_methods_and_parameters_and_no_others() {
    let (_cluster, caller, description) = start().await;
    for (path, item) in paths(&description) {
        for method in METHODS {
            let request = format!("{method} {path}");
            let Some(operation) = item.get(method.to_lowercase()) else {
                assert_eq!(caller.ask(&request).await.status, 405, "{request} is not described");
                continue;
            };

            // The parameters `key` and `increment` select the operation. The error for an unknown parameter lists all
            // parameters that the operation accepts.
            let mut described = parameters(&description, operation);
            let choosing = ["key", "increment"].into_iter().filter(|name| described.contains(name));
            let query = choosing.fold("zzz".to_owned(), |query, name| format!("{query}&{name}=1"));
            let reply = caller.ask(&format!("{request}?{query}")).await;
            if described.is_empty() && !path.starts_with("/v1/") {
                assert!(operation["responses"].get(reply.status.to_string()).is_some(), "{request}");
                continue;
            }

            let problem = reply.assert_refused(400, "no parameter `zzz`").json();
            let (_, list) = problem["detail"].as_str().unwrap().split_once("it takes ").unwrap();
            let taken: BTreeSet<_> = list.split(", ").filter(|name| *name != "none").collect();
            described.extend(path.starts_with("/v1/keys/").then_some("key"));
            assert_eq!(taken, described, "{request}");
        }
    }
}
