//! Tests `kv backup` and `kv restore`.

mod bad_input;
mod damage;
mod directories;
mod formats;
mod frequent;
mod hints;
mod interrupted;
mod pruning;
mod s3;
mod seaweedfs;
mod selections;
mod stores;
mod topics_and_blobs;
mod undo;
mod undo_model;
mod vendors;

use std::{
    fs,
    path::{Path, PathBuf},
};

use age::secrecy::ExposeSecret;
use kv_server::testing::TestCluster;

use super::{Cluster, block_until, json};

/// Alphabet for random test values that should not compress. None of the characters needs escaping. Letters and digits
/// alone would not do: they compress by about 25%, which is right at a node's threshold for storing a block compressed.
const CHARACTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789!#$%&()*+,.:;<=>?[]^_{|}";

impl Cluster {
    /// Writes `keys` keys starting at `key-0`, each with a value of `bytes` random characters. The values are too
    /// random for compression to shrink them in a checkpoint file, even when they are large.
    fn fill(&self, keys: usize, bytes: usize) {
        let character = || char::from(CHARACTERS[fastrand::usize(..CHARACTERS.len())]);
        self.fill_with(keys, || (0..bytes).map(|_| character()).collect());
    }

    /// Writes `keys` keys starting at `key-0`, calling `value` to generate each value.
    fn fill_with(&self, keys: usize, value: impl Fn() -> String) {
        let lines = (0..keys).map(|key| serde_json::json!({ "key": format!("key-{key}"), "value": value() }));
        let lines: Vec<_> = lines.map(|line| line.to_string()).collect();
        self.run(&[b"import", b"-"], lines.join("\n").as_bytes()).ok();
    }

    /// Exports the cluster's data as one string per key, containing the key, its value and whether it has a TTL.
    fn content(&self) -> Vec<String> {
        let entry = |line: &str| format!("{} {} {}", json(line)["key"], json(line)["value"], line.contains("\"ttl"));
        self.ok("export").lines().filter(|line| *line != "[]").map(entry).collect()
    }

    /// Returns the path of `name` in the cluster's temporary directory, which is removed along with the cluster.
    pub(super) fn path(&self, name: &str) -> String {
        self.nodes.directory().join(name).to_str().unwrap().to_owned()
    }

    fn backups(&self, url: &str) -> usize {
        self.ids(url).len()
    }

    /// Runs `kv backup` with the given arguments and returns the new backup's id.
    fn back_up(&self, arguments: &str) -> String {
        json(&self.ok(&format!("backup {arguments} -o json")))["id"].as_str().unwrap().to_owned()
    }

    /// Returns the ids of the backups in the store at `url`, oldest first.
    fn ids(&self, url: &str) -> Vec<String> {
        let listed = json(&self.ok(&format!("backup list {url} -o json")));
        listed["backups"].as_array().unwrap().iter().map(|backup| backup["id"].as_str().unwrap().to_owned()).collect()
    }

    /// Generates an age identity and writes it to a file. Returns the file's path and the public key.
    fn identity(&self, name: &str) -> (String, String) {
        let identity = age::pq::Identity::generate();
        fs::write(self.path(name), identity.to_string().expose_secret()).unwrap();
        (self.path(name), identity.to_public().to_string())
    }
}

/// Starts a cluster with 100 keys and backs it up. Returns the cluster and the backup directory.
fn backed_up() -> (Cluster, String) {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.fill(100, 1000);
    cluster.ok(&format!("backup {url}"));
    (cluster, url)
}

/// Lists the files in a subdirectory of a backup store, sorted by ascending size.
fn files(url: &str, folder: &str) -> Vec<PathBuf> {
    let mut files: Vec<_> = Path::new(url).join(folder).read_dir().unwrap().map(|file| file.unwrap().path()).collect();
    files.sort_by_key(|file| file.metadata().unwrap().len());
    files
}

fn flip_a_bit(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[test]
#[ignore = "slow"]
fn keys_that_were_deleted_by_mistake_come_back_with_tls_and_users() {
    let secure = || Cluster::of(TestCluster::start_secure_with(1, None, |config| config.shards = 3));
    let mut cluster = secure();
    let url = cluster.path("store");
    cluster.fill(100, 10);
    cluster.ok("put lease held --ttl 1h");
    let content = cluster.content();
    assert!(content.last().unwrap().ends_with("true"));
    let [nightly, app] = ["nightly --backup", "app --all-keys"]
        .map(|user| vec![("KV_TOKEN", cluster.ok(&format!("user add {user}")).trim().to_owned())]);

    cluster.variables.clone_from(&nightly);
    let taken = json(&cluster.ok(&format!("backup {url} -o json")));
    cluster.variables.clone_from(&app);
    cluster.kv(&format!("backup {url}")).fails(7, "No backup was made");
    cluster.ok("del --all-keys --yes");
    cluster.variables = nightly;
    cluster.ok(&format!("backup {url}"));
    cluster.kv(&format!("restore {url}")).fails(7, "Nothing was written");

    cluster.variables.clear();
    assert!(cluster.ok("status").contains("the last backup is of"));
    cluster.kv(&format!("restore {url}")).fails(2, "choose an earlier one");
    cluster.kv(&format!("restore {url} --with-users --yes")).fails(2, "choose an earlier one");
    let restore = format!("restore {url} --at {}", taken["id"].as_str().unwrap());
    let reader = cluster.ok("user add reader --admin --all-keys=read").trim().to_owned();
    cluster.variables = vec![("KV_TOKEN", reader)];
    cluster.kv(&restore).fails(7, "needs --admin and --all-keys");
    cluster.variables.clear();
    assert!(cluster.ok("restore --cancel").contains("no restore"));
    cluster.ok(&restore);
    assert_eq!(cluster.content(), content);

    let mut new = secure();
    new.kv(&format!("{restore} --with-users")).fails(2, "even if they were revoked since: 2");
    assert!(new.ok(&format!("{restore} --with-users --yes")).contains("users added"));
    new.variables = app;
    assert_eq!(new.content(), content);
}

#[test]
fn a_second_backup_sends_the_changes_and_keep_removes_only_what_no_backup_needs() {
    let (cluster, url) = backed_up();
    cluster.ok("put key-1 changed");
    let second = json(&cluster.ok(&format!("backup {url} -o json")));
    assert!(20 * second["sent_bytes"].as_u64().unwrap() < second["stored_bytes"].as_u64().unwrap(), "{second}");

    // An encrypted backup can't reuse unencrypted files, so it won't reference any of these.
    let old = files(&url, "files");
    let foreign = Path::new(&url).join("files/notes.txt");
    fs::write(&foreign, "").unwrap();
    Cluster::start().ok(&format!("backup {url} --keep 1"));
    assert_eq!(cluster.backups(&url), 3, "another cluster removes none");
    let encrypted = format!("backup {url} --keep 2 --encrypt-to {}", cluster.identity("identity").1);
    for are_old_files_needed in [true, false] {
        assert!(cluster.ok(&encrypted).contains("1 older removed"));
        assert_eq!(cluster.ok(&format!("backup verify {url}")).lines().count(), 3);
        assert_eq!(old.iter().any(|file| file.exists()), are_old_files_needed);
    }
    assert!(foreign.exists());
}

#[test]
#[ignore = "slow"]
fn a_prefix_is_restored_after_a_warning_about_overwritten_keys() {
    let (cluster, url) = backed_up();
    let value = cluster.ok("get key-10");
    for line in ["put key-10 new", "put key-1x new", "put key-20 new", "del key-11"] {
        cluster.ok(line);
    }
    let restore = format!("restore {url} --prefix key-1 --keep-extra");
    cluster.kv(&restore).fails(2, "other values of 1 key\n  key-10\n");
    assert_eq!(cluster.content().len(), 100);
    assert_eq!(cluster.ok(&format!("{restore} --yes")), "OK  11 keys written\n");
    assert_eq!((cluster.ok("get key-10"), cluster.content().len()), (value, 101));
    assert_eq!(cluster.ok("get key-20").trim(), "new");

    cluster.ok(&format!("put key-12 {} --ttl 1h", cluster.ok("get key-12").trim()));
    cluster.kv(&restore).fails(2, "only the time to live of 1 key");
}

#[test]
#[ignore = "slow"]
fn an_encrypted_backup_with_a_large_file_needs_its_key() {
    let cluster = Cluster::of(TestCluster::start_with(1, None, |config| config.shards = 1));
    let new = Cluster::start();
    let url = cluster.path("store");
    let (identity, recipient) = cluster.identity("identity");
    cluster.fill(2, 1 << 20);
    cluster.ok(&format!("backup {url} --encrypt-to {recipient}"));
    for file in files(&url, "files") {
        let bytes = fs::read(file).unwrap();
        assert!(bytes.starts_with(b"age-encryption.org/v1"));
        assert!(!String::from_utf8_lossy(&bytes).contains("key-0"));
    }
    assert!(new.ok(&format!("backup verify {url}")).contains("hashes only"));
    new.kv(&format!("restore {url}")).fails(2, "--identity");
    new.kv(&format!("restore {url} --identity {}", new.identity("wrong").0)).fails(2, "no identity fits");
    new.ok(&format!("restore {url} --identity {identity}"));
    assert!(new.content() == cluster.content());

    let secret = fs::read_to_string(identity).unwrap();
    let mistaken = cluster.kv(&format!("backup {url} --encrypt-to {secret}"));
    mistaken.fails(2, "a public key");
    assert!(!mistaken.err.contains(&secret));
}

#[test]
#[ignore = "slow"]
fn a_backup_right_after_a_split_has_each_key_once() {
    let (cluster, url) = backed_up();
    block_until(|| cluster.kv("shard split 1").code == 0);
    cluster.ok("del --prefix key-1 --yes");
    cluster.ok(&format!("backup {url}"));
    let new = Cluster::start();
    assert_eq!(new.ok(&format!("restore {url}")), "OK  89 keys written\n");
    assert_eq!(new.content(), cluster.content());
}
