//! Runs the Python examples against a cluster. `.ci/run` does this after `.ci/python` has created the virtual
//! environment: `KV_PYTHON=$PWD/target/python/bin/python cargo test --workspace --test system e2e::python --
//! --ignored`.

use std::{path::Path, process::Command};

use crate::e2e::support::{address, cluster};

#[tokio::test]
#[ignore = "needs a python3 with grpcio and grpcio-tools, named in KV_PYTHON"]
async fn the_examples_do_what_they_say() {
    let cluster = cluster(3).await;
    let addresses: Vec<_> = cluster.nodes().map(|node| address(&cluster, node)).collect();
    let python = std::env::var("KV_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    for example in ["kv_put_get.py", "kv_write_once.py", "kv_lock.py", "kv_watch.py"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python").join(example);
        let mut command = Command::new(&python);
        command.arg(path).args(&addresses);
        let ran = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        let stdout = String::from_utf8_lossy(&ran.stdout);
        assert!(ran.status.success(), "{example}: {stdout}{}", String::from_utf8_lossy(&ran.stderr));
    }
}
