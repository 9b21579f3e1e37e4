//! The runbooks of `docs/members.md` that use `kv-server recover`.

use super::site::{Site, Stop};

/// Runs a dry run of `kv-server recover` with `arguments`, and then the command that it prints.
fn recover(site: &Site, arguments: &str) {
    let report = site.run(&format!("kv-server recover {arguments}"));
    let mut parts = report.split(['`', '\n']).map(str::trim);
    let command = parts.find(|part| part.starts_with("kv-server recover") && part.contains("--apply"));
    site.run(command.unwrap_or_else(|| panic!("{report}")));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_recovers_from_a_lost_majority() {
    let mut site = Site::aged("").await;
    site.lose(2).await;
    site.lose(3).await;
    site.stop(&[1], Stop::Terminate).await;
    recover(&site, "data/1");
    site.start(1);
    site.wait_until_ready().await;
    site.verify_keys().await;

    site.start(2);
    site.start(3);
    site.settle().await;
    site.verify().await;
    site.restart(1, Stop::Terminate).await;
    site.finish().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_is_restored_from_copies_and_recovers_without_its_wals() {
    let mut site = Site::aged("").await;
    site.stop(&[1, 2, 3], Stop::Kill).await;
    site.run("cp -a data copies");
    (1..=3).for_each(|machine| site.start(machine));
    let copied = site.keys.clone();
    site.write("orders/", "after the copy").await;

    site.stop(&[1, 2, 3], Stop::Terminate).await;
    site.run("rm -r data; mv copies data");
    site.keys = copied;
    recover(&site, "data/1 data/2 data/3");
    (1..=3).for_each(|machine| site.start(machine));
    site.settle().await;
    site.verify().await;

    // Aging leaves all keys in checkpoints, so none is lost with the WALs.
    site.age().await;
    site.stop(&[1, 2, 3], Stop::Kill).await;
    site.run("rm data/*/log/*.log");
    recover(&site, "data/1 data/2 data/3 --from-checkpoints");
    (1..=3).for_each(|machine| site.start(machine));
    site.settle().await;
    site.finish().await;
}
