//! Tests object stores that are overloaded, use Object Lock or archive objects, and mistakes in their environment
//! variables.

use std::fs;

use kv_server::testing::TestCluster;

use super::{
    Cluster, json,
    s3::{Bucket, Fault, S3, URL},
};

fn filled(s3: &S3) -> Cluster {
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 1000);
    cluster
}

#[test]
#[ignore = "slow"]
fn a_request_is_retried_until_the_store_timeout() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    // The object store library on its own gives up after 10 retries. With this timeout, the backoff never exceeds one
    // second.
    s3.inject_fault("PUT backups/", 0, Fault::Busy(11));
    cluster.ok(&format!("backup {URL} --store-timeout 30s"));

    s3.inject_fault("GET /bucket?", 0, Fault::TruncateResponse(2));
    assert!(cluster.ok(&format!("backup verify {URL} --store-timeout 10s")).ends_with(": 100 keys\n"));
    assert!(s3.has_faulted());

    s3.inject_fault("", 0, Fault::Busy(usize::MAX));
    let advice = "503 Service Unavailable (SlowDown: No); try again later, or raise --store-timeout";
    cluster.kv(&format!("backup list {URL} --store-timeout 1s")).fails(5, advice);
}

#[test]
#[ignore = "slow"]
fn a_request_without_a_response_is_retried() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    for (request, command) in
        [("PUT files/", "backup"), ("GET /bucket?", "backup list"), ("GET files/", "backup verify")]
    {
        s3.inject_fault(request, 0, Fault::Ignore(1));
        cluster.ok(&format!("{command} {URL} --store-timeout 6s"));
        assert!(s3.has_faulted());
    }
}

#[test]
#[ignore = "slow"]
fn a_transient_error_is_retried_despite_its_client_error_status() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    for request in ["PUT files/", "PUT backups/", "GET /bucket?", "DELETE files/"] {
        s3.inject_fault(request, 0, Fault::RespondAtFirst(2, "400 Bad Request", "RequestTimeout"));
        cluster.ok(&format!("backup {URL} --full --keep 1"));
        assert!(s3.has_faulted());
    }

    s3.inject_fault("", 0, Fault::Respond("409 Conflict", "OperationAborted"));
    cluster.kv(&format!("backup list {URL} --store-timeout 1s")).fails(5, "409 Conflict (OperationAborted)");
}

#[test]
#[ignore = "slow"]
fn a_multipart_upload_restarts_only_if_the_store_lost_it() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::of(TestCluster::start_with(1, None, |config| config.shards = 1)));
    let mut noise = vec![0; 9 << 20];
    fastrand::fill(&mut noise);
    cluster.run(&[b"blob", b"put", b"files/noise", b"-"], &noise).ok();

    // The first POST starts the multipart upload and the second completes it.
    for (fault, copies) in [
        (Fault::LoseResponse(1), 1),
        (Fault::TruncateResponse(1), 1),
        (Fault::RespondAtFirst(1, "404 Not Found", "NoSuchUpload"), 2),
    ] {
        s3.inject_fault("POST files/", 1, fault);
        let taken = json(&cluster.ok(&format!("backup {URL} --full -o json")));
        assert!(s3.has_faulted());
        assert_eq!(taken["sent_bytes"].as_u64().unwrap() / (8 << 20), copies);
    }
    cluster.ok(&format!("backup verify {URL}"));
}

#[test]
fn the_errors_of_a_store_say_what_to_do_without_its_xml() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    for (status, code, advice) in [
        ("403 Forbidden", "AccessDenied", "let them list, read, write and delete"),
        ("403 Forbidden", "InvalidAccessKeyId", "check the variables with the credentials"),
        ("403 Forbidden", "RequestTimeTooSkewed", "set the clock"),
        ("404 Not Found", "NoSuchBucket", "create the bucket"),
        ("400 Bad Request", "AuthorizationHeaderMalformed", "set AWS_REGION"),
    ] {
        s3.inject_fault("", 0, Fault::Respond(status, code));
        for command in ["backup", "backup list"] {
            let ran = cluster.kv(&format!("{command} {URL}"));
            ran.fails(5, advice);
            ran.fails(5, code);
            assert!(!ran.err.contains('<'), "{ran:?}");
        }
    }
}

#[test]
fn a_backup_does_not_build_on_archived_files() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    let first = cluster.back_up(URL);
    let archived = s3.names("files/");
    s3.configure(Bucket { archived: archived.clone(), ..Bucket::default() });

    let second = cluster.kv(&format!("backup {URL}"));
    assert!(second.err.contains("has archived files"), "{second:?}");
    let verified = cluster.kv(&format!("backup verify {URL}"));
    archived.iter().for_each(|name| verified.fails(1, &format!("{name} is archived")));
    assert!(!verified.out.contains(&first));
    assert!(verified.out.ends_with(": 100 keys\n"));

    let third = json(&cluster.ok(&format!("backup {URL} -o json")));
    assert!(20 * third["sent_bytes"].as_u64().unwrap() < third["stored_bytes"].as_u64().unwrap(), "{third}");
}

#[test]
fn without_delete_permission_each_backup_succeeds_with_a_warning() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    s3.inject_fault("DELETE", 0, Fault::Reject);
    for _ in 0..2 {
        cluster.kv(&format!("backup {URL}")).fails(0, "Nothing can be deleted");
    }
    cluster.kv(&format!("backup {URL} --keep 1")).fails(9, "AccessDenied");
}

#[test]
#[ignore = "slow"]
fn a_bucket_with_object_lock_gets_checksums_and_a_note_about_versions() {
    let s3 = S3::start();
    let cluster = filled(&s3);
    s3.configure(Bucket { is_locked: true, ..Bucket::default() });
    cluster.ok(&format!("backup {URL}"));
    cluster.kv(&format!("backup {URL} --full --keep 1")).fails(0, "the bucket keeps versions");
    cluster.back_up(&format!("{URL} --full"));
    cluster.kv(&format!("backup prune {URL} --keep 1")).fails(0, "the bucket keeps versions");
    assert!(cluster.ok(&format!("backup verify {URL}")).ends_with(": 100 keys\n"));
}

#[test]
fn mistakes_in_variables_are_tolerated_or_reported_and_no_secret_is_shown() {
    let s3 = S3::start();
    let mut cluster = s3.serve(Cluster::start());
    let good = cluster.variables.clone();
    cluster.variables = good.iter().map(|(name, value)| (*name, format!("\u{feff}{value}\r\n"))).collect();
    cluster.variables.push(("AWS_SESSION_TOKEN", String::new()));
    cluster.ok(&format!("backup {URL}"));

    let endpoint = &good[0].1;
    let key = r#"{"private_key": "SECRET", "private_key_id": "1", "client_email": "a", "disable_oauth": true}"#;
    let quoted_key = cluster.path("quoted");
    fs::write(&quoted_key, serde_json::json!(key).to_string()).unwrap();
    for (name, value, cause) in [
        ("AWS_ENDPOINT", endpoint.trim_start_matches("http://"), "must begin with https://"),
        ("AWS_ENDPOINT", &format!("{endpoint}/a b"), "is no URL"),
        ("AWS_ALLOW_HTTP", "", "AWS_ALLOW_HTTP=true"),
        ("AWS_ACCESS_KEY_ID", "one\nSECRET", "at byte 4"),
        ("AWS_SESSION_TOKEN", "SECRET\u{e9}", "at byte 7"),
        ("AWS_REGION", "eu west", "at byte 3"),
        ("GOOGLE_SERVICE_ACCOUNT", key, "GOOGLE_SERVICE_ACCOUNT_KEY"),
        ("GOOGLE_SERVICE_ACCOUNT", "SECRET+in+base64", "can't be read"),
        ("GOOGLE_SERVICE_ACCOUNT", &quoted_key, "no key of a service account"),
        ("GOOGLE_APPLICATION_CREDENTIALS", key, "not its content"),
    ] {
        cluster.variables = [&good[..], &[("GOOGLE_BASE_URL", endpoint.clone()), (name, value.to_owned())]].concat();
        let ran = cluster.kv(if name.starts_with("AWS") {
            "backup list s3://bucket/kv"
        } else {
            "backup list gs://bucket/kv"
        });
        ran.fails(2, cause);
        ran.fails(2, name);
        assert!(!ran.err.contains("SECRET"), "{ran:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_key_file_is_read_as_editors_save_it_or_refused_with_the_cause() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let (path, recipient) = cluster.identity("identity");
    cluster.ok("put a 1");
    cluster.ok(&format!("backup {url} --encrypt-to {recipient}\r"));
    let secret = fs::read_to_string(&path).unwrap();
    let verify = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        cluster.kv(&format!("backup verify {url} --identity {path}"))
    };

    let windows = format!("\u{feff}# created: today\r\n  {secret} \r\n \r\n");
    let utf16: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for saved in [windows.as_bytes(), &utf16] {
        assert!(verify(saved).ok().ends_with(": 1 key\n"));
    }

    verify(format!("# mine\n{recipient}\n").as_bytes()).fails(2, "line 2 of the identity file has a public key");
    verify(&secret.as_bytes()[..40]).fails(2, "cut short or altered");
    verify(b"age-encryption.org/v1\n-> scrypt\n\xff").fails(2, "is encrypted itself");
    verify(b"# created: today\n").fails(2, "it has no key");
    let as_path = cluster.kv(&format!("backup verify {url} --identity {secret}"));
    as_path.fails(2, "the name of a file");
    assert!(!as_path.err.contains(&secret));
}

#[test]
fn a_store_whose_last_backup_is_encrypted_gets_no_plain_one_by_mistake() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok(&format!("backup {url} --encrypt-to {}", cluster.identity("identity").1));
    cluster.kv(&format!("backup {url}")).fails(2, "--no-encryption");
    Cluster::start().kv(&format!("backup {url}")).fails(2, "--no-encryption");
    assert_eq!(cluster.backups(&url), 1);

    // Each cluster only considers its own latest backup.
    cluster.ok(&format!("backup {url} --no-encryption"));
    Cluster::start().ok(&format!("backup {url} --encrypt-to {}", cluster.identity("other").1));
    cluster.ok(&format!("backup {url} --bytes-per-second 512MiB"));
}
