//! The runbooks of `docs/security.md`.

use super::site::{Site, Stop};

const TLS_FLAGS: &str = " --tls-ca certs/ca.pem --tls-cert certs/node-127.0.0.1.pem --tls-key certs/node-127.0.0.1.key";
const ACCEPT_FLAGS: &str = " --tls-mode accept --insecure";

/// Waits until every node presents a certificate of the authority in `new`.
async fn wait_for_new_certificates(site: &mut Site) {
    for machine in site.running() {
        let address = site.machine(machine).addresses.client;
        let url = format!("{address}?tls=new/ca.pem&cert=new/user-admin.pem&key=new/user-admin.key");
        site.run_until_success(&format!("kv --endpoints '{url}' --timeout 5s get orders/1")).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_switches_to_tls_replaces_its_certificates_and_gets_users_and_a_node() {
    let mut site = Site::aged("--shards-per-node 0").await;
    site.run("kv-server certificates certs --host 127.0.0.1");
    site.rolling_restart(|flags| format!("{flags}{TLS_FLAGS}{ACCEPT_FLAGS}")).await;
    site.certificates = Some("certs");
    site.age().await;
    site.rolling_restart(|flags| flags.replace(ACCEPT_FLAGS, "")).await;
    site.verify().await;

    // Renew the certificates, and then replace the authority.
    site.age().await;
    site.run("kv-server certificates certs --host 127.0.0.1 --user admin");
    site.verify().await;
    site.run("kv-server certificates new --host 127.0.0.1; cat new/ca.pem >> certs/ca.pem");
    site.run("cp new/node-* new/user-* certs");
    wait_for_new_certificates(&mut site).await;
    site.run("cp new/ca.pem certs; rm certs/ca.key");
    site.rolling_restart(str::to_owned).await;
    site.verify().await;

    // A restarted node must know the users, although they are no longer in the meta shard's log.
    site.run("kv auth enable; kv user add app --write orders/; kv user rotate app --overlap 0 -o raw > app.token");
    site.age().await;
    site.restart(2, Stop::Kill).await;
    let url = format!("{}?tls=certs/ca.pem", site.machine(2).addresses.client);
    site.run(&format!("KV_TOKEN=$(cat app.token) kv --endpoints '{url}' get orders/1"));
    site.run("kv-server new-administrator --data data/2; kv user revoke app");

    site.run("kv node invite 127.0.0.1");
    site.start(4);
    site.settle().await;
    site.finish().await;
}
