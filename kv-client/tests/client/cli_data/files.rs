//! Tests `kv export` and `kv import`.

use std::{fs, io::Write, os::unix::ffi::OsStrExt};

use nix::sys::signal::Signal;

use crate::cli_data::{Cluster, block_until, json, words};

fn line(key: &str, value: impl std::fmt::Display) -> String {
    format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n")
}

#[test]
fn the_name_of_a_file_is_escaped_in_errors() {
    let mut cluster = Cluster::start();
    let directory = tempfile::tempdir().unwrap();
    let path = format!("{}/a\x1b[2J", directory.path().to_str().unwrap());
    let is_escaped = |cluster: &Cluster, line: &str| {
        let stderr = cluster.kv(&line.replace("PATH", &path)).err;
        assert!(stderr.contains(r"a\x1b[2J"), "{line}: {stderr}");
        assert!(!stderr.contains('\x1b'), "{line}: {stderr}");
    };
    for line in [
        "put k --file PATH",
        "import PATH",
        "txn PATH",
        "blob put b/x PATH",
        "backup list PATH",
        "restore PATH",
        "get k --endpoints 127.0.0.1:1?tls=PATH",
    ] {
        is_escaped(&cluster, line);
    }

    fs::write(&path, "no contexts").unwrap();
    cluster.variables.push(("KV_CONTEXTS", path.clone()));
    is_escaped(&cluster, "context list");
    cluster.kv("import a b\rc").fails(2, r"b\rc");
}

#[test]
#[ignore = "slow"]
fn an_export_is_imported_to_the_byte() {
    let cluster = Cluster::start();
    cluster.run(&[b"put", b"a\xff", b"-"], b"\0\xfe").ok();
    cluster.run(&words("put large -"), &vec![1; kv_client::VALUE_BYTES_MAX]).ok();
    cluster.run(&[b"put", "ü\n".as_bytes(), b""], b"").ok();
    cluster.ok("put t soon --ttl 1h");
    assert_eq!(cluster.ok("export a"), "{\"key64\":\"Yf8=\",\"value64\":\"AP4=\"}\n");
    let before = cluster.kv("scan -o raw").bytes;
    let exported = cluster.ok("export");
    let windows = format!("\u{feff}{}", exported.trim_end().replace('\n', "\r\n\r\n"));
    let wide: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for input in [exported.as_bytes(), &wide, cluster.ok("scan -o json").as_bytes()] {
        assert_eq!(cluster.ok("del --all-keys --yes"), "4\n");
        assert_eq!(cluster.run(&words("import -"), input).ok(), "4\n");
        assert!(cluster.kv("scan -o raw").bytes == before);
        assert!((3_000_000..=3_600_000).contains(&json(&cluster.ok("export t"))["ttl_ms"].as_u64().unwrap()));
    }
}

#[test]
fn the_last_line_of_a_key_wins() {
    let cluster = Cluster::start();
    let lines: String = (0..300).map(|number| line(&format!("k{}", number % 10), number)).collect();
    assert_eq!(cluster.run(&words("import -"), lines.as_bytes()).ok(), "300\n");
    assert_eq!(cluster.ok("export"), (0..10).map(|key| line(&format!("k{key}"), 290 + key)).collect::<String>());
}

#[test]
fn an_invalid_file_writes_nothing_and_a_pipe_reports_where_to_resume() {
    let cluster = Cluster::start();
    let text = format!("{}\n{{\"key\":\"b\"}}\n{}", line("a", 1), line("c", 3));
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    fs::write(&path, &text).unwrap();
    let path = path.as_os_str().as_bytes();
    cluster.run(&[b"import", path], b"").fails(2, "line 3: the value is missing");
    assert_eq!(cluster.ok("scan"), "");
    cluster.run(&words("import -"), text.as_bytes()).fails(2, "--from-line 3");
    assert_eq!(cluster.ok("scan"), "a\t1\n");
    assert_eq!(cluster.run(&[b"import", path, b"--from-line=4"], b"").ok(), "1\n");
    assert_eq!(cluster.ok("scan"), "a\t1\nc\t3\n");
}

#[test]
fn an_export_without_keys_is_imported_and_empty_input_is_not() {
    let cluster = Cluster::start();
    let export = cluster.ok("export");
    assert_eq!(cluster.run(&words("import -"), export.as_bytes()).ok(), "0\n");

    let path = cluster.path("empty");
    for empty in ["", "\n", "\u{feff} \r\n"] {
        fs::write(&path, empty).unwrap();
        cluster.kv(&format!("import {path}")).fails(2, "the input is empty");
        cluster.run(&words("import -"), empty.as_bytes()).fails(2, "the input is empty");
    }
}

#[test]
fn an_import_that_is_stopped_names_its_next_line() {
    let mut cluster = Cluster::start();
    let begin = |cluster: &Cluster, key: &str| {
        let mut import = cluster.spawn("import - --timeout 3s", None);
        import.child.stdin.as_mut().unwrap().write_all(line(key, 1).repeat(2).as_bytes()).unwrap();
        import.child.stdin.as_mut().unwrap().write_all(line(key, 2).as_bytes()).unwrap();
        block_until(|| cluster.kv(&format!("get {key}")).out == "2");
        import
    };
    let import = begin(&cluster, "a");
    import.signal(Signal::SIGTERM);
    let (code, err) = import.wait_for_exit();
    assert_eq!(code, 1, "{code} {err}");
    assert!(err.ends_with("--from-line 4\n"), "{code} {err}");

    let mut import = begin(&cluster, "b");
    cluster.nodes.kill(1).unwrap();
    import.child.stdin.as_mut().unwrap().write_all(line("c", 1).as_bytes()).unwrap();
    // The response for line 3 may have been lost when the node was killed.
    let (code, err) = import.wait_for_exit();
    assert!([5, 6, 8].contains(&code), "{code} {err}");
    assert!(["line 3\n", "line 4\n"].iter().any(|end| err.ends_with(end)), "{code} {err}");
}

#[test]
fn an_array_over_several_lines_is_imported_with_its_json_values() {
    let cluster = Cluster::start();
    let text = "[\n  {\n    \"key\": \"a\",\n    \"value\": {\"z\": 1.50, \"b\": [true]}\n  }, {\"key\": \"b\", \"value\": 7}\n]";
    assert_eq!(cluster.run(&words("import -"), text.as_bytes()).ok(), "2\n");
    assert_eq!(cluster.ok("scan"), "a\t{\"z\":1.50,\"b\":[true]}\nb\t7\n");
}

#[test]
fn a_revoked_ticket_is_imported_only_on_request() {
    let cluster = Cluster::start();
    let ticket = cluster.ok("ticket issue backend --all");
    let revoke = || cluster.run(&words("ticket revoke -"), ticket.as_bytes());
    cluster.ok("put tickets/zoo mine");
    let export = cluster.ok("export");
    let import = |line: &str| cluster.run(&words(line), export.as_bytes());
    revoke().ok();
    cluster.ok("del tickets/zoo");

    import("import -").fails(4, "--tickets include");
    assert_eq!(import("import - --tickets skip").ok(), "1\n");
    assert_eq!(cluster.ok("scan"), "tickets/zoo\tmine\n");
    revoke().fails(3, "no such ticket");

    // A resumed import has to see the ticket again, or it would succeed without mentioning it.
    cluster.run(&words("import -"), format!("{export}wrong\n{export}").as_bytes()).fails(2, "--from-line 1");

    assert_eq!(import("import - --tickets include").ok(), "2\n");
    revoke().ok();
}
