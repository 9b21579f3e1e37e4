//! Tests the long-running commands `kv watch` and `kv lock`.

use kv_server::testing::{TestCluster, until};
use nix::sys::signal::Signal;

use crate::cli_data::{Cluster, json};

#[test]
fn a_watch_resumes_after_its_token() {
    let cluster = Cluster::start();
    cluster.ok("put w/a 1");
    let watch = cluster.spawn("watch w/ --initial", None);
    assert_eq!([watch.line(), watch.line()], ["exists\tw/a\t1", "synced"]);
    for line in ["put other 1", "put w/a 2", "del w/a", "put w/a 3 --ttl 1ms"] {
        cluster.ok(line);
    }
    assert_eq!([(); 4].map(|()| watch.line()), ["put\tw/a\t2", "delete\tw/a", "put\tw/a\t3", "expired\tw/a"]);
    watch.signal(Signal::SIGTERM);
    let (code, err) = watch.wait_for_exit();
    let token = err.trim().rsplit_once("--after ").unwrap().1;
    assert_eq!(code, 0);

    cluster.ok("put w/a 4");
    cluster.ok("put w/a 5");
    let first_put = |token: &str| {
        let watch = cluster.spawn(&format!("watch w/ --after {token} -o json"), None);
        assert_eq!(json(&watch.line())["event"], "started");
        std::iter::repeat_with(|| json(&watch.line())).find(|event| event["event"] != "progress").unwrap()
    };
    let fourth = first_put(token);
    assert_eq!((&fourth["event"], &fourth["value"]), (&"put".into(), &"4".into()));
    assert_eq!(first_put(fourth["token"].as_str().unwrap())["value"], "5");
    cluster.kv(&format!("watch other --after {token}")).fails(2, "other keys");
    cluster.kv(&format!("watch w/ --after {}", &token[..20])).fails(2, "token");

    cluster.ok("put w/ab 6");
    let one = cluster.spawn("watch --key w/a --keys-only --initial", None);
    assert_eq!([one.line(), one.line()], ["exists\tw/a", "synced"]);
}

#[test]
#[cfg(target_os = "linux")]
fn an_idle_watch_or_subscription_exits_with_its_reader() {
    use std::io::{BufRead, BufReader};

    use crate::cli_data::{block_until, words};

    let cluster = Cluster::start();
    cluster.ok("topic create t");
    cluster.ok("publish t only");
    for line in ["watch --key absent --initial", "subscribe t --from start"] {
        let mut child = cluster.command(&words(line)).spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        block_until(|| child.try_wait().unwrap().is_some());
        assert_eq!(child.wait().unwrap().code(), Some(1), "{line}");
    }
}

#[test]
fn only_a_lock_that_can_expire_advises_waiting() {
    let cluster = Cluster::start();
    cluster.ok("put permanent free");
    cluster.ok("put held other --ttl 1h");
    for wait in ["0", "50ms"] {
        cluster.kv(&format!("lock held --wait {wait} -- true")).fails(4, "wait longer");
        let refused = cluster.kv(&format!("lock permanent --wait {wait} -- true"));
        refused.fails(4, "never expires");
        assert!(!refused.err.contains("wait"), "{refused:?}");
    }
}

#[test]
fn a_lock_keeps_others_out_and_passes_on_signals_and_the_status() {
    let cluster = Cluster::start();
    let script = "trap 'exit 42' TERM; echo $KV_LOCK_TOKEN; for turn in $(seq 900); do sleep 0.1; done";
    let holder = cluster.spawn("lock job -- sh -c", Some(script));
    let first: u64 = holder.line().parse().unwrap();
    assert!(cluster.ok("get job").starts_with(&format!("process {}", holder.child.id())));
    let refused = cluster.kv("lock job --wait 0 -- echo ran");
    refused.fails(4, "did not run");
    assert_eq!(refused.out, "");

    let next = cluster.spawn("lock job -- printenv KV_LOCK_TOKEN", None);
    holder.signal(Signal::SIGTERM);
    assert_eq!(holder.wait_for_exit(), (42, String::new()));
    assert!(next.line().parse::<u64>().unwrap() > first);
    assert_eq!(next.wait_for_exit().0, 0);

    assert_eq!(cluster.spawn("lock job -- sh -c", Some("kill -KILL $$")).wait_for_exit().0, 128 + 9);
    if cfg!(target_os = "linux") {
        assert_eq!(
            cluster.spawn("lock job -- sh -c", Some("kill -40 $$")).wait_for_exit().0,
            128 + 40,
            "a real-time signal"
        );
    }
    cluster.kv("lock job --wait 0 -- /no/such/program").fails(127, "/no/such/program");
    assert_eq!(cluster.kv("get job").code, 3, "it is released");
    cluster.kv(&format!("lock job -- {} del job", env!("CARGO_BIN_EXE_kv"))).fails(8, "was lost");
}

#[test]
#[cfg(target_os = "linux")]
fn a_lost_lock_ends_the_command_and_its_children() {
    let cluster = Cluster::start();
    // The child process keeps stdout open and ignores SIGTERM.
    let holder = cluster.spawn("lock job --ttl 3s -- sh -c", Some("(trap '' TERM; echo held; sleep 100); echo late"));
    assert_eq!(holder.line(), "held");
    cluster.ok("put job another");
    let (code, err) = holder.wait_for_exit();
    assert_eq!(code, 8, "{code} {err}");
    assert!(err.contains("was lost"), "{code} {err}");
    assert_eq!(cluster.ok("get job"), "another");
}

#[test]
#[cfg(target_os = "linux")]
fn a_command_that_is_stopped_keeps_the_lock_until_its_children_have_ended() {
    let cluster = Cluster::start();
    // The child's parent exits immediately, orphaning it. On SIGTERM, the child reads the lock key.
    let child = format!("trap 'sleep 0.5; {} get job; echo; exit' TERM; echo begun", env!("CARGO_BIN_EXE_kv"));
    let script = format!("( ({child}; for turn in $(seq 900); do sleep 0.1; done) & ); sleep 90; echo late");
    let holder = cluster.spawn("lock job -- sh -c", Some(&script));
    assert_eq!(holder.line(), "begun");
    holder.signal(Signal::SIGTERM);
    assert!(holder.line().starts_with(&format!("process {}", holder.child.id())));
    assert_eq!(holder.wait_for_exit().0, 128 + 15);
    assert_eq!(cluster.kv("get job").code, 3, "it is released");
}

#[test]
fn a_watch_catches_up_and_lost_history_suggests_that() {
    let cluster = Cluster::of(TestCluster::start_with(1, None, |config| {
        config.shards = 1;
        config.settings.raise_ticks = 20;
        config.settings.watch_history_bytes = 10_000;
    }));
    let token = cluster.runtime.block_on(async {
        let client = cluster.nodes.client().await.unwrap();
        until(async || client.admin().checkup().await.ok().and_then(|checkup| checkup.catch_up_seconds)).await;
        let token = client.watch_prefix("w/").await.unwrap().token();
        client.put("w/a", "1").await.unwrap();
        until(async || {
            client.put("other", vec![0; 50_000]).await.unwrap();
            let mut watching = client.watch_prefix("w/").after(token.clone()).await.unwrap();
            matches!(watching.next().await, Some(Ok(kv_client::Event::HistoryLost)))
        })
        .await;
        token
    });

    let watch = cluster.spawn(&format!("watch w/ --after {token} --catch-up"), None);
    assert_eq!([(); 3].map(|()| watch.line()), ["catching-up", "put\tw/a\t1", "caught-up"]);

    let watch = cluster.spawn(&format!("watch w/ --after {token}"), None);
    assert_eq!(watch.line(), "history-lost");
    watch.signal(Signal::SIGTERM);
    let (_, err) = watch.wait_for_exit();
    assert!(err.contains("--catch-up"), "{err}");
}
