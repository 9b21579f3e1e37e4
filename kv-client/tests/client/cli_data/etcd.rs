//! Tests `kv import` with etcd dumps, and with files that it must reject.

use std::fs;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::cli_data::{Cluster, CommandOutput, json, words};

/// A JSON dump produced by etcdctl 3.4. The last key in the dump has a lease.
const DUMP: &str = include_str!("etcd.json");
/// The keys in `DUMP` that have no lease, in the output format of `kv export`.
const UNLEASED: &str = r#"{"key":"/app/name","value":"shop"}
{"key":"a{b}c","value":"{\"kvs\":[1]}"}
{"key64":"Ymlu/w==","value64":"AP4K"}
{"key":"empty","value":""}
"#;

fn from_pipe(cluster: &Cluster, dump: &str, options: &str) -> CommandOutput {
    cluster.run(&words(format!("import - {options}").trim_end()), dump.as_bytes())
}

fn from_file(cluster: &Cluster, dump: &str, options: &str) -> CommandOutput {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, dump).unwrap();
    cluster.kv(format!("import {} {options}", file.path().display()).trim_end())
}

/// Returns a copy of `DUMP` with `change` applied to each key-value pair.
fn changed(change: impl Fn(&mut serde_json::Map<String, Value>)) -> String {
    let mut dump = json(DUMP);
    dump["kvs"].as_array_mut().unwrap().iter_mut().for_each(|pair| change(pair.as_object_mut().unwrap()));
    dump.to_string()
}

#[test]
fn a_dump_is_decoded_in_each_of_its_forms() {
    let cluster = Cluster::start();
    let pretty = format!("{:#}", json(DUMP));
    let only_pairs = json(DUMP)["kvs"].to_string();
    let quoted_leases = changed(|pair| {
        let lease = pair.entry("lease").or_insert(json!(0));
        *lease = json!(lease.to_string());
    });

    for dump in [DUMP, &pretty, &only_pairs, &quoted_leases] {
        from_file(&cluster, dump, "--leased skip").fails(0, "a hash tag in 1 key");
        assert_eq!(cluster.ok("export"), UNLEASED, "{dump}");
        cluster.ok("del --all-keys --yes");
    }
    assert_eq!(from_file(&cluster, r#"{"header":{"revision":1}}"#, "").ok(), "0\n");
    from_file(&cluster, &pretty, "--from-line 20").fails(2, "leave --from-line out");
}

#[test]
fn a_key_with_a_lease_is_written_only_as_the_user_chooses() {
    let cluster = Cluster::start();
    let refused = from_pipe(&cluster, DUMP, "");
    refused.fails(4, "left out 1 key with a lease");
    assert_eq!(cluster.ok("export"), UNLEASED);

    let advice: Vec<_> = refused.err.split('`').skip(1).step_by(2).collect();
    from_pipe(&cluster, DUMP, advice[2]).fails(0, "skipped 1 key with a lease");
    from_pipe(&cluster, DUMP, advice[0]).fails(0, "will expire after 1m");
    assert!(json(&cluster.ok("export lock/"))["ttl_ms"].as_u64().unwrap() <= 60_000);
    from_pipe(&cluster, DUMP, advice[1]).fails(0, "will never expire");
    assert_eq!(json(&cluster.ok("export lock/")), json!({ "key": "lock/1", "value": "me" }));

    let counts = from_pipe(&cluster, &DUMP.repeat(2), "--leased skip -o json").ok();
    assert_eq!(json(&counts), json!({ "imported": 8, "leased": 2 }));
}

#[test]
fn a_dump_of_only_keys_empties_no_value_unasked() {
    let cluster = Cluster::start();
    cluster.ok("put /app/name before");
    let keys = changed(|pair| drop(pair.remove("value")));
    from_file(&cluster, &keys, "").fails(2, "without --keys-only");
    from_pipe(&cluster, &keys, "").fails(2, "add --empty-values");
    assert_eq!(cluster.ok("get /app/name"), "before");
    from_pipe(&cluster, &format!("{DUMP}{keys}"), "").fails(2, "without --keys-only");
    assert_eq!(cluster.ok("get /app/name"), "shop");

    assert_eq!(from_pipe(&cluster, &keys, "--empty-values --leased skip").ok(), "4\n");
    assert_eq!(cluster.ok("get /app/name"), "");
}

#[test]
fn a_dump_that_has_lost_its_fields_makes_no_key_permanent_unasked() {
    let cluster = Cluster::start();
    let stripped = changed(|pair| pair.retain(|name, _| name == "key" || name == "value"));
    for options in ["", "--leased skip", "--leased 60s"] {
        from_pipe(&cluster, &stripped, options).fails(2, "may have had a lease");
    }
    assert_eq!(cluster.ok("export"), "[]\n");
    assert_eq!(from_pipe(&cluster, &stripped, "--leased permanent").ok(), "5\n");

    let pair = json(&stripped)["kvs"][0].to_string();
    from_pipe(&cluster, &pair, "").fails(0, "look like base64");
    assert_eq!(from_pipe(&cluster, &format!("{pair}{UNLEASED}"), "").err, "");
}

#[test]
fn an_incomplete_dump_fails() {
    let cluster = Cluster::start();
    let (cut, _) = DUMP.split_once(']').unwrap();
    from_file(&cluster, cut, "").fails(2, "cut short");
    from_file(&cluster, &DUMP.replace("AP4K", "no base64"), "").fails(2, "is no base64");
    from_file(&cluster, &DUMP.replace("lease", "Lease"), "").fails(2, "unknown field `Lease`");
    assert_eq!(cluster.ok("export"), "[]\n");

    from_pipe(&cluster, cut, "").fails(2, "Import the whole dump again");
    from_file(&cluster, &DUMP.replace("],", r#"],"more":true,"#), "--leased skip").fails(4, "without --limit");
}

#[test]
fn keys_that_kv_can_not_store_are_named_and_stop_no_others() {
    let cluster = Cluster::start();
    let pair = |key: &str, bytes| {
        let value = STANDARD.encode(vec![0; bytes]);
        json!({ "key": STANDARD.encode(key), "value": value, "mod_revision": 1 })
    };
    let mut pairs = vec![pair("large", kv_client::VALUE_BYTES_MAX + 1)];
    pairs.extend(vec![pair(&"k".repeat(4097), 1); 21]);
    pairs.push(pair("topics/news", 1));

    let ran = from_pipe(&cluster, &json!({ "kvs": pairs }).to_string(), "");
    for words in ["\"large\" is left out", "4097 bytes", "or value: 2 keys", "1 key under kv's own", "written: 1 key"] {
        ran.fails(4, words);
    }
}

#[test]
fn the_files_of_other_stores_and_commands_get_advice_that_fits() {
    let cluster = Cluster::start();
    let consul = r#"[{"key": "app/colour", "flags": 0, "value": "cmVkIQ=="}]"#;
    from_pipe(&cluster, consul, "").fails(2, "{key, value64: .value}");
    from_file(&cluster, r#"[{"LockIndex":0,"Key":"a","Flags":0,"Value":"MQ=="}]"#, "").fails(2, "Consul");
    for redis in ["REDIS0011\u{fa}\tredis-ver", "*2\r\n$6\r\nSELECT\r\n"] {
        from_file(&cluster, redis, "").fails(2, "copy_from_redis.py");
    }
    assert_eq!(cluster.ok("export"), "[]\n");

    let export = cluster.path("export.jsonl");
    fs::write(&export, UNLEASED).unwrap();
    for line in [format!("restore {export}"), format!("backup list file://{export}")] {
        cluster.kv(&line).fails(2, "use `kv import`");
    }

    from_pipe(&cluster, &consul.replace(r#""flags": 0,"#, ""), "").fails(0, "etcd or Consul");
    from_pipe(&cluster, r#"{"key":"app/colour","value64":"cmVkIQ=="}"#, "").ok();
    assert_eq!(cluster.ok("get app/colour"), "red!");
}
