//! The runbooks of `docs/backups.md` and `docs/restores.md`.

use super::site::Site;

/// Takes a backup with the extra `options`, and returns its id.
fn back_up(site: &Site, options: &str) -> String {
    let output = site.run(&format!("kv backup store {options}"));
    let id = output.split_once("OK  backup ").and_then(|(_, rest)| rest.split(' ').next());
    id.unwrap_or_else(|| panic!("{output}")).to_owned()
}

async fn delete(site: &Site, prefix: &str) {
    site.client().await.delete_prefix(prefix).allow_all_keys().await.unwrap();
}

#[tokio::test]
#[ignore = "slow"]
async fn backups_repair_each_kind_of_mistake_and_replace_a_lost_cluster() {
    let mut site = Site::aged("").await;
    let good = back_up(&site, "--protect");
    site.run("kv backup verify store");
    site.verify().await;

    // Some keys are missing, and some are wrong.
    delete(&site, "orders/1").await;
    site.run("kv put users/1 wrong");
    site.age().await;
    site.run(&format!("kv restore store --at {good} --prefix orders/ --only-missing"));
    site.run(&format!("kv restore store --at {good} --prefix users/ --yes"));
    site.verify().await;

    // The files of the earlier backup have been compacted by the time of the later one.
    let before = site.keys.clone();
    site.write("orders/", "mistake").await;
    site.keys = before;
    site.age().await;
    let bad = back_up(&site, "--keep 1");
    site.run(&format!("kv undo store --prefix orders/ --from {good} --to {bad} --yes"));
    site.verify().await;

    // All keys were deleted.
    delete(&site, "").await;
    site.age().await;
    site.run(&format!("kv restore store --at {good}"));
    site.verify().await;

    // The cluster is lost.
    for machine in 1..=3 {
        site.lose(machine).await;
    }
    site.run("kv backup prune store --keep 1; kv backup verify store");
    site.bootstrap().await;
    site.run(&format!("kv restore store --at {good}"));
    site.finish().await;
}
