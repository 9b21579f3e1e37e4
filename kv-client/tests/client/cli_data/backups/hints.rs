//! Follows the hints printed by `kv undo`, `kv restore` and `kv backup`, and checks the resulting data.
//!
//! Commands and options are parsed from the output rather than hard-coded. Where it matters, another backup is taken
//! before following the hint, as `kv backup --every` would. Hints about clocks, credentials and networking are not
//! covered.

use std::{fs, time::SystemTime};

use nix::sys::signal::Signal;

use super::{
    Cluster, files, flip_a_bit,
    interrupted::spawn_until_stalled,
    json,
    pruning::{redate, rewrite},
    s3::{Fault, S3, URL},
};
use crate::cli_data::CommandOutput;

impl CommandOutput {
    /// Finds the backtick-quoted command in stderr that contains `part`, and returns it without the leading `kv`.
    #[track_caller]
    fn command(&self, part: &str) -> &str {
        let found = self.err.split('`').skip(1).step_by(2).find(|command| command.contains(part));
        found.and_then(|command| command.strip_prefix("kv ")).unwrap_or_else(|| panic!("no `{part}`: {self:?}"))
    }

    /// Extracts the command-line options that a hint on stderr suggests, from the text between `phrase` and the end of
    /// its line. Only flags and backup ids are kept.
    #[track_caller]
    fn options(&self, phrase: &str) -> String {
        let (_, rest) = self.err.split_once(phrase).unwrap_or_else(|| panic!("no {phrase:?}: {self:?}"));
        options_in(rest)
    }
}

fn options_in(text: &str) -> String {
    let is_id = |word: &str| word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let words = text.lines().next().unwrap().split([' ', ',', '.', ';']).take_while(|word| !word.starts_with('`'));
    words.filter(|word| word.starts_with("--") || is_id(word)).collect::<Vec<_>>().join(" ")
}

impl Cluster {
    /// Runs the given `kv` commands, then takes a backup into the `store` directory and returns the backup's id.
    fn back_up_after(&self, lines: &[&str]) -> String {
        lines.iter().for_each(|line| drop(self.ok(line)));
        self.back_up(&self.path("store"))
    }

    fn values<const N: usize>(&self, keys: [&str; N]) -> [String; N] {
        keys.map(|key| self.kv(&format!("get {key}")).out)
    }
}

fn start() -> (Cluster, String) {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    (cluster, url)
}

#[test]
fn undo_advises_a_backup_if_the_newest_one_lies_within_the_mistake() {
    let (cluster, url) = start();
    let from = cluster.back_up_after(&["put a good", "put b good"]);
    cluster.back_up_after(&["put a wrong"]);
    cluster.ok("put b wrong");
    let ended = humantime::format_rfc3339_micros(SystemTime::now());

    let undo = format!("undo {url} --prefix= --from {from} --to {ended} --yes");
    let refused = cluster.kv(&undo);
    refused.fails(2, "has no backup after");
    assert!(!refused.err.contains("newest"), "{refused:?}");

    cluster.ok(refused.command("backup"));
    cluster.ok(&undo);
    assert_eq!(cluster.values(["a", "b"]), ["good", "good"]);
}

#[test]
fn undo_up_to_the_newest_backup_says_what_it_reverts_and_what_it_misses() {
    let (cluster, url) = start();
    let from = redate(&url, &cluster.back_up_after(&["put a good", "put b good"]), "2020-01-30T10:00");
    redate(&url, &cluster.back_up_after(&["put a wrong"]), "2020-01-30T11:00");
    cluster.ok("put b wrong");

    let undo = format!("undo {url} --prefix= --from {from} --to newest --yes");
    cluster.kv(&format!("{undo} --dry-run")).fails(0, "neither counted nor undone");
    let partial = cluster.kv(&undo);
    partial.fails(0, "everything up to the newest backup will be reverted");
    partial.fails(0, " years old");
    assert_eq!(cluster.values(["a", "b"]), ["good", "wrong"]);

    cluster.ok(partial.command("backup"));
    cluster.ok(&undo);
    assert_eq!(cluster.values(["a", "b"]), ["good", "good"]);
}

#[test]
fn the_hints_for_repeating_an_undo_spare_later_writes() {
    let (cluster, url) = start();
    let from = cluster.back_up_after(&["put a good", "put b good"]);
    cluster.back_up_after(&["put a wrong", "put b wrong"]);
    let undo = format!("undo {url} --prefix=");
    let unconfirmed = cluster.kv(&format!("{undo} --from {from} --to newest"));
    cluster.ok("put b corrected");
    let conflict = cluster.kv(&format!("{undo} --from {from} --to newest --yes"));
    cluster.back_up_after(&["put c later"]);

    cluster.kv(&format!("{undo} {}", unconfirmed.options("confirm the above"))).fails(4, "changed again");
    cluster.ok(&format!("{undo} --yes {}", conflict.options("nothing was written")));
    assert_eq!(cluster.values(["a", "b", "c"]), ["good", "corrected", "later"]);

    cluster.ok(&format!("{undo} --yes --skip-changed {}", conflict.options("to repeat or finish")));
    assert_eq!(cluster.values(["a", "b", "c"]), ["good", "corrected", "later"]);
}

#[test]
#[ignore = "slow"]
fn the_hints_for_keys_that_undo_leaves_out_restore_the_state_before_the_mistake() {
    let (cluster, url) = start();
    let put_blob = |content: &str| {
        fs::write(cluster.path("upload"), content).unwrap();
        cluster.ok(&format!("blob put films/intro {}", cluster.path("upload")));
    };
    put_blob("good");
    let revoke = format!("ticket revoke {}", cluster.ok("ticket issue backend --all").trim());
    let from = cluster.back_up_after(&["put session good --ttl 1h", "topic create jobs", "publish jobs good"]);
    put_blob("wrong");
    cluster.back_up_after(&["put session wrong --ttl 1h", "publish jobs wrong", &revoke]);
    let undone = cluster.kv(&format!("undo {url} --prefix= --from {from} --to newest --yes"));

    cluster.ok(&format!("{} --yes", undone.command("--key KEY").replace("KEY", "session")));
    assert_eq!(cluster.ok("get session"), "good");

    cluster.ok(&format!("{} --yes", undone.command("blobs/").replace("BUCKET", "films").replace("NAME", "intro")));
    assert_eq!(cluster.ok("blob get films/intro -"), "good");

    cluster.ok(undone.command("tickets/"));
    cluster.ok(&revoke);

    let restore_topic = undone.command("topics/").replace("NAME", "jobs");
    cluster.ok(&format!("{} --yes", cluster.kv(&restore_topic).command("topic delete")));
    cluster.back_up(&url);
    cluster.ok(&restore_topic);
    assert_eq!(cluster.ok("consume jobs --group workers --wait 1s"), "good\n");
}

#[test]
fn undo_counts_a_changed_time_to_live_and_its_hint_restores_it() {
    let (cluster, url) = start();
    let from = cluster.back_up_after(&["put shorter v --ttl 9h", "put longer v --ttl 9h", "put same v --ttl 9h"]);
    let to = cluster.back_up_after(&["put shorter v --ttl 1h", "put longer v --ttl 99h"]);

    let undo = format!("undo {url} --prefix= --from {from} --to {to}");
    let mut listed: Vec<_> = cluster.ok(&format!("{undo} --dry-run")).lines().map(str::to_owned).collect();
    listed.sort_unstable();
    assert_eq!(listed, ["expiring\toverwritten\tlonger", "expiring\toverwritten\tshorter"]);

    let undone = cluster.kv(&undo);
    undone.fails(0, "left out: 2 keys with a time to live");
    cluster.ok(&format!("{} --yes", undone.command("--key KEY").replace("KEY", "shorter")));
    assert!(cluster.ok("ttl shorter").trim().parse::<u64>().unwrap() > 3_600);
}

#[test]
fn undo_distinguishes_a_wrong_prefix_from_a_wrong_window() {
    let (cluster, url) = start();
    let from = cluster.back_up_after(&["put orders/1 good", "put users/1 good"]);
    let to = cluster.back_up_after(&["put orders/1 wrong"]);
    let undo = |prefix| cluster.kv(&format!("undo {url} --prefix {prefix} --from {from} --to {to} --yes"));

    undo("order/").fails(0, "the prefix \"order/\" matches no key");
    undo("users/").fails(0, "no key with the prefix \"users/\" changed");
    let right = undo("orders/");
    assert!(!right.err.contains("no key"), "{right:?}");
    assert_eq!(cluster.ok("get orders/1"), "good");
}

#[test]
fn undo_across_a_recovery_advises_a_restore_of_the_earlier_backup() {
    let (cluster, url) = start();
    let from = redate(&url, &cluster.back_up_after(&["put a good"]), "2020-01-30T10:00");
    let leap = |manifest: &mut serde_json::Value| manifest["shards"][1]["revision"] = (1_u64 << 60).into();
    rewrite(&url, &cluster.back_up_after(&["put a wrong"]), "2020-01-30T11:00", leap);

    let refused = cluster.kv(&format!("undo {url} --prefix a --from {from} --to newest --yes"));
    let options = refused.options("`kv restore`").replace("--prefix", "--prefix a");
    cluster.ok(&format!("restore {url} {options} --yes"));
    assert_eq!(cluster.ok("get a"), "good");
}

#[test]
#[ignore = "slow"]
fn the_hints_for_repeating_a_restore_keep_its_backup() {
    let (cluster, url) = start();
    let revoke = format!("ticket revoke {}", cluster.ok("ticket issue backend --all").trim());
    cluster.back_up_after(&["put a good", "put b good"]);
    for line in ["put a wrong", "del b", &revoke] {
        cluster.ok(line);
    }
    let not_empty = cluster.kv(&format!("restore {url}"));
    not_empty.fails(2, "--only-missing adds the keys that are missing from the cluster");
    let added = cluster.kv(&format!("restore {url} --only-missing"));
    assert_eq!(cluster.values(["a", "b"]), ["wrong", "good"]);
    let unconfirmed = cluster.kv(&format!("restore {url} --prefix a"));
    cluster.back_up(&url);

    cluster.ok(&format!("restore {url} --prefix a {}", unconfirmed.options("confirm the above")));
    assert_eq!(cluster.ok("get a"), "good");

    added.fails(4, "restore the prefix tickets/");
    cluster.ok(&format!("restore {url} --prefix tickets/ {}", added.options("to repeat this restore")));
    cluster.ok(&revoke);
}

#[test]
fn a_restore_of_the_mistake_itself_advises_an_earlier_backup() {
    let (cluster, url) = start();
    let earlier = cluster.back_up_after(&["put a good", "put b good"]);
    cluster.back_up_after(&["put a wrong", "del b"]);

    for (key, code) in [("a", 0), ("b", 2)] {
        let restore = format!("restore {url} --key {key} --yes");
        let useless = cluster.kv(&restore);
        useless.fails(code, "choose an earlier one");
        let repaired = cluster.kv(&format!("{restore} --at {earlier}"));
        assert!(!repaired.err.contains("earlier one"), "{repaired:?}");
    }
    assert_eq!(cluster.values(["a", "b"]), ["good", "good"]);
}

#[test]
#[ignore = "slow"]
fn an_interrupted_restore_is_finished_from_the_same_backup() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(20, 10);
    let content = cluster.content();
    cluster.back_up(URL);
    cluster.ok("del --all-keys --yes");

    // Use a dry run to count the reads that happen before the first write.
    let restore = "restore --prefix key- --yes";
    let reads_before = s3.requests("GET files/");
    cluster.ok(&format!("{restore} --dry-run {URL}"));
    let reads = s3.requests("GET files/") - reads_before;
    let running = spawn_until_stalled(&s3, &cluster, restore, "GET files/", reads);
    running.signal(Signal::SIGINT);
    let (_, err) = running.wait_for_exit();
    s3.heal();
    cluster.back_up(URL);

    let (_, hint) = err.split_once("The same command writes them all again").expect(&err);
    cluster.ok(format!("{restore} {URL} {}", options_in(hint)).trim());
    assert_eq!(cluster.content(), content);
}

#[test]
#[ignore = "slow"]
fn the_hints_on_corruption_lead_to_intact_data() {
    let (cluster, url) = start();
    cluster.fill(100, 1_000);
    let content = cluster.content();
    let intact = cluster.back_up(&url);
    let intact_files = files(&url, "files");
    let damaged = cluster.back_up(&format!("{url} --full"));
    flip_a_bit(&files(&url, "files").into_iter().rfind(|file| !intact_files.contains(file)).unwrap());

    let new = Cluster::start();
    let refused = new.kv(&format!("restore {url}"));
    refused.fails(1, "--skip-damaged restores its intact shards");
    new.ok(&format!("restore {url} --skip-damaged"));
    assert!(new.content().iter().all(|entry| content.contains(entry)));

    let verified = new.kv(&format!("{} {url} -o json", refused.command("verify")));
    assert_eq!(json(&verified.out)["whole"][0]["id"], intact);
    new.ok(&format!("restore {url} --at {intact} --only-missing --yes"));
    assert_eq!(new.content(), content);

    verified.fails(1, "Take a new backup now");
    let repaired = cluster.back_up(&url);
    let manifest = files(&url, "backups").into_iter().find(|file| file.to_str().unwrap().contains(&damaged));
    flip_a_bit(&manifest.unwrap());
    let remove = cluster.kv(&format!("backup list {url}")).command("remove").replace("URL", &url);
    cluster.ok(&format!("{remove} {}", cluster.kv(&remove).options("if that restore has finished")));
    assert_eq!(cluster.ids(&url), [intact, repaired]);
    assert_eq!(cluster.ok(&format!("backup verify {url}")).matches(": 100 keys\n").count(), 2);
}

#[test]
#[ignore = "slow"]
fn the_hints_on_protection_and_pruning_remove_only_what_they_name() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.ok("put a protected");
    s3.inject_fault("PUT protected/", 0, Fault::Reject);
    let unprotected = cluster.kv(&format!("backup {URL} --protect"));
    s3.heal();
    cluster.ok(&unprotected.command("protect").replace("URL", URL));
    let protected = cluster.ids(URL).remove(0);

    cluster.ok("put a last");
    cluster.back_up(&format!("{URL} --keep 1"));
    cluster.ok("del a");
    let emptied = cluster.kv(&format!("backup {URL} --keep 1"));
    emptied.fails(0, "once you no longer need its keys");
    cluster.ok(emptied.command("remove"));
    assert_eq!(cluster.backups(URL), 2);
    assert_eq!(cluster.ok(&format!("backup get {URL} a --at {protected}")), "protected");

    cluster.ok("put a newest");
    s3.write(s3.names("backups/").iter().find(|name| name.contains(&protected)).unwrap(), None);
    cluster.ok(cluster.kv(&format!("backup {URL} --keep 1")).command("--orphans"));
    assert_eq!(cluster.ok(&format!("backup get {URL} a")), "newest");
}

#[test]
#[ignore = "slow"]
fn the_hints_on_encryption_lead_to_a_readable_backup() {
    let (cluster, url) = start();
    let (identity, recipient) = cluster.identity("identity");
    cluster.back_up(&format!("{url} --encrypt-to {recipient}"));
    cluster.ok("put a good");

    let refused = cluster.kv(&format!("backup {url}"));
    refused.fails(2, &recipient);
    let options = refused.options("name the key");
    let (encrypt, plain) = options.split_once(' ').unwrap();
    cluster.back_up(&format!("{url} {encrypt} {recipient}"));
    let get = format!("backup get {url} a");
    let option = cluster.kv(&get).options("pass the file");
    assert_eq!(cluster.ok(&format!("{get} {option} {identity}")), "good");

    cluster.back_up(&format!("{url} {plain}"));
    assert_eq!(cluster.ok(&get), "good");
}
