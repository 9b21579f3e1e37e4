//! Tests that the environment variables of `kv` tolerate the whitespace, quotes and invisible characters introduced by
//! env files or by copy and paste.

use crate::{cli::run, fake::Cluster};

#[test]
#[ignore = "slow"]
fn each_variable_may_have_spaces_line_ends_and_quotes_around_it() {
    let cluster = Cluster::start(3);
    cluster.store.lock().write("a", "1");
    let url = cluster.url();
    let directory = tempfile::tempdir().unwrap();
    let contexts = directory.path().join("contexts.toml").display().to_string();
    run(&[("KV_CONTEXTS", &contexts)], &["context", "add", "one", &url, "--token-stdin"], b"kv_1");

    let mut misread = Vec::new();
    for (name, value, other, line) in [
        ("KV_OUTPUT", "json", ("KV_ENDPOINTS", &*url), "get a"),
        ("KV_TIMEOUT", "60s", ("KV_ENDPOINTS", &url), "get a"),
        ("KV_CONNECT_TIMEOUT", "60s", ("KV_ENDPOINTS", &url), "get a"),
        ("KV_ENDPOINTS", &url, ("KV_TIMEOUT", "60s"), "get a"),
        ("KV_CONTEXT", "one", ("KV_CONTEXTS", &contexts), "get a"),
        ("KV_CONTEXTS", &contexts, ("KV_CONTEXT", "one"), "get a"),
        ("KV_TOKEN", "kv_2", ("KV_CONTEXTS", &contexts), "get a"),
        ("KV_PEER", "host2:7201", ("KV_ENDPOINTS", &url), "node can-stop"),
    ] {
        let arguments: Vec<_> = line.split(' ').collect();
        let ran = |value: &str| run(&[(name, value), other], &arguments, b"");
        let plain = ran(value);
        assert_ne!(plain.status.code(), Some(2), "{name}: {plain:?}");

        let forms = [format!(" {value}\r\n"), format!("\u{feff}{value}\u{a0}\u{200b}"), format!("\"{value}\"\r")];
        misread.extend(forms.into_iter().filter(|form| ran(form) != plain).map(|form| format!("{name}={form:?}")));
    }
    assert!(misread.is_empty(), "{misread:#?}");
}

#[test]
fn a_format_may_have_any_case_and_a_wrong_one_gets_the_choices() {
    let cluster = Cluster::start(1);
    cluster.store.lock().write("a", "1");
    let get = |format| run(&[("KV_ENDPOINTS", &cluster.url()), ("KV_OUTPUT", format)], &["get", "a"], b"");

    assert!(get("JSON").stdout.starts_with(b"{"));
    assert!(String::from_utf8_lossy(&get("yaml").stderr).contains("table, json, raw"));
}
