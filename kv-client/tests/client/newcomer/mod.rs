//! Tests the code that a new user is likely to write first. Each snippet must either work or produce a compiler error
//! that points to the fix.

#[cfg(feature = "blocking")]
mod blocking;
#[cfg(feature = "json")]
mod json;
mod watched_map;

use std::assert_matches;
use std::{fs, ops::Bound, path::Path, process::Command};

use kv_client::{Bytes, Client, ErrorKind, Event, Keys, Transaction, testing::MemoryKv};

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Compiles `source` against kv-client with rustc and returns the compiler errors.
fn errors_of(source: &str) -> Vec<String> {
    let program = std::env::current_exe().unwrap();
    let directory = tempfile::tempdir().unwrap();
    // Cargo puts the files of each build of a crate into `build/PACKAGE/HASH/out`.
    let list = |directory: &Path| fs::read_dir(directory).into_iter().flatten().map(|entry| entry.unwrap().path());
    let builds = list(program.ancestors().nth(4).unwrap()).flat_map(|package| list(&package));
    let outputs: Vec<_> = builds.map(|build| build.join("out")).collect();
    let is_library = |name: &str| name.starts_with("libkv_client-") && name.ends_with(".rlib");
    // There are also builds with other features. The newest library is the one built from the current sources.
    let files = outputs.iter().flat_map(|output| list(output));
    let libraries = files.filter(|file| is_library(&file.file_name().unwrap().to_string_lossy()));
    let library = libraries.max_by_key(|file| file.metadata().unwrap().modified().unwrap()).unwrap();
    fs::write(directory.path().join("typed.rs"), source).unwrap();
    let compiled = Command::new(Path::new(env!("CARGO")).with_file_name("rustc"))
        .args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "typed.rs"])
        .arg(format!("--extern=kv_client={}", library.display()))
        .args(outputs.iter().map(|output| format!("-Ldependency={}", output.display())))
        .current_dir(&directory)
        .output();
    String::from_utf8(compiled.unwrap().stderr).unwrap().split("error[").skip(1).map(str::to_owned).collect()
}

#[test]
fn the_compiler_names_the_way_to_write_borrowed_text_and_numbers() {
    let calls = [
        "client.put(\"k\", &text)",
        "client.put(\"k\", 5)",
        "txn.put(\"k\", &text)",
        "Transaction::new().put(\"k\", &text)",
        "client.election(\"k\").campaign(&text)",
    ];
    let source =
        format!("use kv_client::*;\nfn typed(client: Client, txn: Txn, text: String) {{\n{};\n}}", calls.join(";\n"));
    let errors = errors_of(&source);
    assert_eq!(errors.len(), calls.len(), "{errors:#?}");
    for (error, call) in errors.iter().zip(calls) {
        assert!(
            [call, "`Client::put_copy`", "a number, pass `.to_string()`"].iter().all(|part| error.contains(part)),
            "{error}"
        );
    }
}

#[tokio::test]
async fn generic_callers_and_inferred_values_still_compile() {
    async fn write(client: &Client, keys: impl Into<Keys>, value: impl Into<Bytes> + Clone) -> Event {
        let mut watching = client.watch(keys).await.unwrap();
        client.put("k", value.clone()).await.unwrap();
        client
            .transact(Transaction::new().put("k", value).put("zeros", vec![0; 3]).put("empty", Vec::new()))
            .await
            .unwrap();
        watching.next().await.unwrap().unwrap()
    }
    assert_matches!(write(&MemoryKv::new().client(), .., "v").await, Event::Put(entry) if entry.value == "v");
}

#[tokio::test]
async fn entries_read_as_text_and_as_the_numbers_that_counters_take() {
    let client = MemoryKv::new().client();
    for value in ["5", "-5", "0", "+5", "05", "5\n", "", "9223372036854775808"] {
        client.put("k", value).await.unwrap();
        let entry = client.get("k").await.unwrap().unwrap();
        assert_eq!(entry.text().unwrap(), value);
        assert_eq!(entry.number().ok(), client.increment("k", 0).await.ok());
    }
    client.put("k", Bytes::from_static(b"\xff")).await.unwrap();
    let entry = client.scan(..).await.unwrap().remove(0);
    for error in [entry.text().unwrap_err(), entry.number().unwrap_err()] {
        assert_eq!((error.kind(), error.key()), (ErrorKind::Invalid, Some(&b"k"[..])));
    }
}

#[tokio::test]
async fn the_closure_of_a_transaction_moves_values_counts_its_runs_and_has_its_own_errors() {
    let client = MemoryKv::new().client();
    client.put("price", "1.5").await.unwrap();
    let key = "price".to_owned();
    let mut runs = 0;
    let doubled = client.try_transaction(|txn| {
        runs += 1;
        let key = key.clone();
        let rival = client.clone();
        async move {
            let price: f64 = txn.get(&key).await?.ok_or("no price")?.text()?.parse()?;
            rival.put(&key, "free").await?;
            txn.put(key, (2.0 * price).to_string());
            Ok::<_, Failed>(())
        }
    });
    assert!(doubled.await.unwrap_err().is::<std::num::ParseFloatError>());
    assert_eq!(runs, 2);
}

#[tokio::test]
async fn a_call_is_spawned_and_a_text_watches_one_key() {
    let client = MemoryKv::new().client();
    let key = "a".to_owned();
    let watches = [client.watch("a").await, client.watch(&key).await, client.watch(key).await];
    for key in ["ab", "b", "a"] {
        tokio::spawn(client.put(key, "1").into_future()).await.unwrap().unwrap();
    }
    for watching in watches {
        assert_matches!(watching.unwrap().next().await, Some(Ok(Event::Put(entry))) if entry.key == "a");
    }
    assert_eq!(client.scan(Keys::range("a".."b")).await.unwrap().len(), 2);
}

#[test]
fn each_form_of_range_selects_its_keys() {
    let ranges: [(Keys, &str); 9] = [
        (Keys::default(), "abc"),
        (Keys::all().from("b").to("c"), "b"),
        (("a".."b").into(), "a"),
        (("a"..="b").into(), "ab"),
        (("b"..).into(), "bc"),
        ((.."b").into(), "a"),
        ((..="b").into(), "ab"),
        ((..).into(), "abc"),
        ((Bound::Excluded("a"), Bound::Unbounded).into(), "bc"),
    ];
    for (keys, expected) in ranges {
        let selected: String = ["a", "b", "c"].into_iter().filter(|key| keys.contains(key)).collect();
        assert_eq!(selected, expected, "{keys:?}");
    }
}
