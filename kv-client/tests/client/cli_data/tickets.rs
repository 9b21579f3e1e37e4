//! Tests `kv ticket`.

use kv_client::{
    ErrorKind, Outcome, Transaction,
    ticket::{Rights, key_of},
};

use super::{Cluster, words};

#[test]
fn a_ticket_is_issued_renewed_and_revoked() {
    let cluster = Cluster::start();
    let printed =
        cluster.ok("ticket issue ada --subscribe a.* --subscribe b --publish c --read r/ --write w/ --ttl 1h");
    let ticket = printed.strip_suffix('\n').unwrap();
    let key = key_of(ticket).unwrap();

    let rights: Rights = serde_json::from_str(&cluster.ok(&format!("get {key}"))).unwrap();
    assert_eq!(rights.user, "ada");
    assert!(!rights.all);
    assert_eq!(rights.subscribe, ["a.*", "b"]);
    assert_eq!([rights.publish, rights.read, rights.write], [["c"], ["r/"], ["w/"]]);

    let seconds_left = || cluster.ok(&format!("ttl {key}")).trim().parse::<u64>().unwrap();
    assert!(seconds_left() < 7_200);
    cluster.ok(&format!("ticket renew {ticket} --ttl 1d"));
    assert!(seconds_left() > 7_200);

    cluster.run(&words("ticket revoke -"), printed.as_bytes()).ok();
    cluster.kv(&format!("ticket renew {ticket} --ttl 1h")).fails(3, "no such ticket");
    cluster.kv(&format!("ticket revoke {ticket}")).fails(3, "no such ticket");

    let key = key_of(cluster.ok("ticket issue backend --all -o table").trim()).unwrap();
    assert_eq!(cluster.ok(&format!("ttl {key}")), "none\n");
}

#[test]
fn a_ticket_that_no_socket_could_use_is_not_stored() {
    let cluster = Cluster::start();
    let too_many = format!("--ttl 1h{}", format!(" --read {}", "r".repeat(100)).repeat(100));
    for (options, cause) in [
        ("--read r/", "--ttl"),
        ("--ttl 1h", "would allow nothing"),
        ("--all --read r/", "--all"),
        ("--write tickets/ --ttl 1h", "tickets/"),
        ("--write-key tickets/0 --ttl 1h", "tickets/"),
        (&too_many, "at most"),
    ] {
        cluster.kv(&format!("ticket issue ada {options}")).fails(2, cause);
    }
    assert_eq!(cluster.ok("scan tickets/"), "");
}

#[test]
fn a_ticket_names_single_keys_and_a_prefix_that_looks_like_one_is_rejected() {
    let cluster = Cluster::start();
    let stored = |rights: &str| {
        let ticket = cluster.ok(&format!("ticket issue ada {rights} --ttl 1h"));
        cluster.ok(&format!("get {}", key_of(ticket.trim()).unwrap()))
    };

    let rights: Rights = serde_json::from_str(&stored("--read-key r/7 --write-key w/7")).unwrap();
    assert_eq!([rights.read_keys, rights.write_keys], [["r/7"], ["w/7"]]);
    assert!(!stored("--read r/").contains("_keys"), "release 0.1.4 would refuse the ticket");
    cluster.kv("ticket issue ada --write w/7 --ttl 1h").fails(2, r#"also covers "w/71""#);
    assert_eq!(cluster.ok("count tickets/"), "2\n");
}

#[test]
fn the_node_checks_the_prefixes_of_a_ticket_that_an_application_stores() {
    const TOO_WIDE: &str = r#"{"user":"ada","read":["r/"],"write":["w/7"]}"#;
    let cluster = Cluster::start();
    let key = key_of(&"a".repeat(43)).unwrap();
    cluster.runtime.block_on(async {
        let client = cluster.nodes.client().await.unwrap();
        let transaction = Transaction::new().put("other", "1").put(&key, TOO_WIDE);
        for error in [client.put(&key, TOO_WIDE).await.unwrap_err(), client.transact(transaction).await.unwrap_err()] {
            assert_eq!((error.kind(), error.outcome()), (ErrorKind::Invalid, Outcome::NotApplied));
            assert!(error.to_string().contains(r#"also covers "w/71""#), "{error}");
        }
        assert!(client.get(&key).await.unwrap().is_none());

        // An application may keep its own data under `tickets/`.
        client.put("tickets/7", TOO_WIDE).await.unwrap();
        client.put(&key, r#"{"seat":"7a","read":["yes"]}"#).await.unwrap();
    });

    cluster.ok("ticket issue ada --write w/7 --unterminated w/7 --ttl 1h");
    cluster.kv("ticket issue ada --write w/7 --read r/7 --unterminated w/7 --ttl 1h").fails(2, r#""r/71""#);
}
