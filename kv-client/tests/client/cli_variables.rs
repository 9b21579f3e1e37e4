//! Tests that the environment variables of `kv` tolerate the whitespace, quotes and invisible characters introduced by
//! env files or by copy and paste, and that they are checked as strictly as flags.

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

        let forms = [format!(" {value}\r\n"), format!("\u{feff}{value}\u{a0}"), format!("\"{value}\"\r")];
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

#[test]
fn an_empty_variable_counts_as_unset() {
    let cluster = Cluster::start(1);
    cluster.store.lock().write("a", "1");
    let directory = tempfile::tempdir().unwrap();
    let contexts = directory.path().join("contexts.toml").display().to_string();
    run(&[("KV_CONTEXTS", &contexts)], &["context", "add", "one", &cluster.url()], b"");

    for empty in ["", "\"\"\r"] {
        let mut variables = vec![("KV_CONTEXTS", &*contexts), ("KV_CONTEXT", "one")];
        variables.extend(["KV_ENDPOINTS", "KV_OUTPUT", "KV_TIMEOUT", "KV_CONNECT_TIMEOUT"].map(|name| (name, empty)));
        let get = run(&variables, &["get", "a"], b"");
        assert_eq!(get.stdout, b"1", "{get:?}");
    }
}

#[test]
fn an_empty_selector_never_falls_back_to_the_current_context() {
    let cluster = Cluster::start(1);
    cluster.store.lock().write("a", "1");
    let url = cluster.url();
    let directory = tempfile::tempdir().unwrap();
    let home = ("XDG_CONFIG_HOME", directory.path().to_str().unwrap());
    run(&[home], &["context", "add", "one", &url, "--token-stdin"], b"kv_1");

    for empty in ["", "\"\"\r"] {
        let by_variable = ["KV_ENDPOINTS", "KV_CONTEXT", "KV_CONTEXTS", "KV_TOKEN"]
            .map(|name| (name, run(&[home, (name, empty)], &["del", "a"], b"")));
        let by_option = ("--context", run(&[home], &["del", "a", "--context", empty], b""));
        for (name, delete) in by_variable.into_iter().chain([by_option]) {
            assert_eq!(delete.status.code(), Some(2), "{name}: {delete:?}");
            assert!(String::from_utf8_lossy(&delete.stderr).contains(&format!("{name} is empty")), "{delete:?}");
        }
        assert_eq!(run(&[home], &["del", "a", "--endpoints", empty], b"").status.code(), Some(2));
    }

    // Nothing falls back if the cluster is named in another way.
    let get = run(&[home, ("KV_CONTEXT", ""), ("KV_CONTEXTS", ""), ("KV_ENDPOINTS", &url)], &["get", "a"], b"");
    assert_eq!(get.stdout, b"1", "{get:?}");
}

#[test]
fn an_error_names_the_variable_or_the_flag_that_caused_it() {
    let cluster = Cluster::start(1);
    let url = cluster.url();
    for (variable, line, cause) in [
        (("KV_TIMEOUT", "soon"), "get a", "'soon' for 'KV_TIMEOUT'"),
        (("KV_TIMEOUT", "5s"), "get a --timeout soon", "'soon' for '--timeout"),
        (("KV_OUTPUT", "yaml"), "node list", "'yaml' for 'KV_OUTPUT'"),
        (("KV_PEER", "two"), "node can-stop", "'two' for 'KV_PEER'"),
        (("KV_ENDPOINTS", &format!("{url}?colour=red")), "get a", "KV_ENDPOINTS"),
        (("KV_CONTEXT", "one"), "get a", "KV_ENDPOINTS, KV_CONTEXT"),
        (("KV_TIME_OUT", "5s"), "get a", "rename it to KV_TIMEOUT"),
    ] {
        let ran = run(&[("KV_ENDPOINTS", &url), variable], &Vec::from_iter(line.split(' ')), b"");
        assert_eq!(ran.status.code(), Some(2), "{variable:?}: {ran:?}");
        assert!(String::from_utf8_lossy(&ran.stderr).contains(cause), "{variable:?}: {ran:?}");
    }
}

#[test]
fn the_variables_of_scripts_nodes_and_kubernetes_are_tolerated() {
    let cluster = Cluster::start(1);
    cluster.store.lock().write("a", "1");
    let url = cluster.url();
    let others = ["KV_ENDPOINT", "KV_TIMEOUT2", "KV_PORT", "KV_SERVICE_HOST", "KV_CLUSTERID", "KV_LOCK_TOKEN"];
    let get = run(&others.map(|name| (name, "1")), &["get", "a", "--endpoints", &url], b"");
    assert_eq!(get.stdout, b"1", "{get:?}");
}

#[test]
fn a_similar_or_empty_variable_stops_only_a_command_that_it_could_misdirect() {
    let cluster = Cluster::start(1);
    cluster.store.lock().write("a", "1");
    let url = cluster.url();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().to_str().unwrap();
    let (home, similar) = (("XDG_CONFIG_HOME", path), ("KV_ENDPOINT", "vault"));
    run(&[home], &["context", "add", "one", &url], b"");

    for variables in [&[home, similar][..], &[home, similar, ("KV_CONTEXT", "one")]] {
        let errors = String::from_utf8(run(variables, &["get", "a"], b"").stderr).unwrap();
        assert!(errors.contains("KV_ENDPOINT is not a setting; rename it to KV_ENDPOINTS"), "{errors}");
    }
    assert_eq!(run(&[home, similar, ("KV_ENDPOINTS", &url)], &["get", "a"], b"").stdout, b"1");

    let backups = tempfile::tempdir().unwrap();
    let list = ["backup", "list", backups.path().to_str().unwrap()];
    for arguments in [&["get", "a", "--context", "one"][..], &["completion", "bash"], &list] {
        let plain = run(&[home], arguments, b"");
        for variable in [similar, ("KV_ENDPOINTS", "")] {
            assert_eq!(run(&[home, variable], arguments, b""), plain, "{variable:?}");
        }
    }
}
