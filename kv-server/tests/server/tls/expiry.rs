//! Tests expiring certificates and CAs, and CAs that were created by other tools.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime},
};

use kv_client::{NodeId, ShardId};
use kv_server::{
    testing::{TestCluster, until},
    tls::{Authority, NODE_NAME, TlsConfig},
};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, KeyPair, SigningKey};

use crate::tls::support::{Caller, TIMEOUT, admin, certified, client, generate_certificate, text_of};

const DAY: Duration = Duration::from_hours(24);

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_certificate_has_expired_is_not_ready_and_leads_nothing_until_it_is_renewed() {
    let own = tempfile::tempdir().unwrap();
    let file = own.path().join("both.pem");
    let start = TestCluster::start_encrypted_with(3, None, |config| {
        config.shards = 1;
        if let (NodeId(3), Some(tls)) = (config.node, &mut config.tls) {
            fs::write(&file, [fs::read(&tls.certificate).unwrap(), fs::read(&tls.key).unwrap()].concat()).unwrap();
            tls.certificate = file.clone();
            tls.key = file.clone();
        }
    });
    let cluster = start.await.unwrap();
    let server = cluster.server(3).unwrap();
    let lasting = fs::read(&file).unwrap();
    let admin = admin(&cluster);

    until(async || {
        admin.transfer_leadership(ShardId(1), NodeId(3)).wait(TIMEOUT).await.is_ok_and(|progress| progress.is_done())
    })
    .await;

    until(async || {
        let end = SystemTime::now() + Duration::from_secs(2);
        let brief = generate_certificate(cluster.certificates(), &[NODE_NAME, "127.0.0.1"], |params| {
            params.not_after = end.into()
        });
        fs::write(&file, brief).unwrap();
        server.reload_certificates().is_ok()
    })
    .await;
    until(async || server.unready().is_some_and(|reason| reason.contains("certificate expired"))).await;

    // A new client can't connect to node 3.
    client(&cluster, "").put("key", "value").await.unwrap();

    fs::write(&file, lasting).unwrap();
    until(async || server.unready().is_none()).await;
}

/// Writes the certificate and key of a CA named `DC=example, DC=com` to `directory`. The certificate is valid for
/// `days` days. `key` must produce fixed-length signatures, because the encoded certificate is edited and its signature
/// is then overwritten in place.
fn write_authority(directory: &Path, days: u32, key: &KeyPair) {
    // rcgen can't repeat an attribute type in a name. Give the second attribute the next OID, and patch it in the DER
    // afterwards.
    let types = [25, 26].map(|last| DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, last]));
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    types.into_iter().zip(["example", "com"]).for_each(|(kind, text)| params.distinguished_name.push(kind, text));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = (SystemTime::now() + days * DAY).into();
    let mut der = params.self_signed(key).unwrap().der().to_vec();
    while let Some(at) = der.windows(4).position(|bytes| bytes == [0x2c, 100, 1, 26]) {
        der[at + 3] = 25;
    }
    let (_, parsed) = x509_parser::parse_x509_certificate(&der).unwrap();
    assert_eq!(parsed.subject().to_string(), "DC=example, DC=com");
    let signature = key.sign(parsed.tbs_certificate.as_ref()).unwrap();
    der.splice(der.len() - signature.len().., signature);
    let text = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, der);
    fs::write(directory.join("ca.pem"), format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"))
        .unwrap();
    fs::write(directory.join("ca.key"), key.serialize_pem()).unwrap();
}

#[tokio::test]
async fn a_ca_with_a_repeated_name_part_signs_and_the_expiry_of_all_cas_is_monitored() {
    let [own, other] = [30, 5].map(|days| {
        let directory = tempfile::tempdir().unwrap();
        write_authority(directory.path(), days, &KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap());
        directory
    });
    let authority = Authority::open(own.path()).unwrap();
    let node = authority.node(&["localhost"]).unwrap();
    let user = authority.user("admin").unwrap();
    let trusted = own.path().join("trusted.pem");
    fs::write(&trusted, [&own, &other].map(|one| fs::read(one.path().join("ca.pem")).unwrap()).concat()).unwrap();
    let tls = TlsConfig::new(node.certificate, node.key, &trusted);
    let start = TestCluster::start_with(1, None, |config| {
        config.shards = 1;
        config.tls = Some(tls.clone());
    });
    let cluster = start.await.unwrap();
    let caller = Caller::new(own.path(), Some(certified(&text_of(&user))));
    let days = async |name| caller.metric(&cluster, 1, name).await.round();
    assert_eq!((days("kv_certificate_days_left").await, days("kv_authority_days_left").await), (30.0, 5.0));

    // Reissue the node's own CA so that it expires before the node's certificate.
    let key = KeyPair::from_pem(&fs::read_to_string(own.path().join("ca.key")).unwrap()).unwrap();
    write_authority(other.path(), 3, &key);
    fs::copy(other.path().join("ca.pem"), &trusted).unwrap();
    until(async || days("kv_certificate_days_left").await == 3.0).await;
}
