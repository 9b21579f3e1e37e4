use std::{fs, path::Path};

use kv_proto::v1::{self, result::Result as Answered, transact_response::Outcome as Transacted};
use serde_json::Value;

use super::{
    sink::{FILE_BYTES_MAX, OLDER_FILES},
    *,
};
use crate::{net::replies::pending_charge::PendingCharge, telemetry::metrics::unregistered_counter};

fn audit(path: &Path) -> (Arc<Audit>, Sink) {
    let audit = Audit::new(unregistered_counter());
    audit.audited.set(Audited::Reads).unwrap();
    (audit, Sink::open(Some(path.to_owned())).unwrap())
}

fn lines(path: &Path, outcome: &str) -> Vec<Value> {
    let text = fs::read_to_string(path).unwrap();
    text.lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|line| line["outcome"] == outcome)
        .collect()
}

#[test]
fn floods_drop_no_admin_operation_and_each_dropped_line_is_counted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (audit, mut sink) = audit(file.path());
    for port in 0..3_000 {
        audit.begin(Line { key: Some(vec![b'k'; 4_096]), ..Line::default() }).end(None);
        audit.record_refusal(|| Line::new("", Some(([127, 0, 0, 1], port).into()), "/"), "denied", "no");
    }
    drop(audit.begin(Line::new("admin", None, &"\n\u{fc}".repeat(1_000))));
    audit.write(&mut sink, true);
    let [kept, lost, denied, acts] = ["ok", "lost", "denied", "unknown"].map(|outcome| lines(file.path(), outcome));
    assert_eq!(lost[0]["count"], 3_000 - kept.len());
    assert_eq!(denied.len(), 1);
    assert_eq!(denied[0]["count"], 3_000);
    assert_eq!(acts[0]["user"], "admin");
}

#[test]
fn only_a_transaction_that_commits_is_recorded_as_done() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let (audit, mut sink) = audit(file.path());
    for (user, outcome) in [
        ("committed", Transacted::Committed(v1::Committed::default())),
        ("aborted", Transacted::Aborted(v1::Aborted {})),
        ("unmet", Transacted::Unmet(v1::Unmet::default())),
    ] {
        let open = [b"a", b"b"].map(|key| audit.begin(Line { key: Some(key.into()), ..Line::new(user, None, "put") }));
        let answer = Answered::Transact(v1::TransactResponse { outcome: Some(outcome), refused_write: None });
        PendingCharge::new(None, open.into(), false).unwrap().settle(&Ok(answer));
    }
    audit.write(&mut sink, true);
    let users = |outcome| {
        let mut users: Vec<_> = lines(file.path(), outcome).iter().map(|line| line["user"].clone()).collect();
        // The lines are ordered by wall clock time, so sort them for a deterministic comparison.
        users.sort_by_key(Value::to_string);
        users
    };
    assert_eq!(users("ok"), ["committed", "committed"]);
    assert_eq!(users("failed"), ["aborted", "aborted", "unmet", "unmet"]);
}

#[test]
fn a_recovered_log_reports_how_many_lines_it_lost() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let (audit, mut sink) = audit(&path);
    fs::remove_dir_all(&directory).unwrap();
    for _ in 0..2 {
        audit.begin(Line::default()).end(None);
        audit.write(&mut sink, true);
    }
    fs::create_dir(&directory).unwrap();
    audit.write(&mut sink, true);
    assert_eq!(lines(&path, "lost")[0]["count"], 2);
}

#[test]
fn a_full_file_is_rotated_and_the_oldest_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit");
    let (_, mut sink) = audit(&path);
    for round in 0..12 {
        fs::File::create(&path).unwrap().set_len(FILE_BYTES_MAX + round).unwrap();
        assert!(sink.append("x\n"));
    }
    let size = |name| fs::metadata(directory.path().join(name)).unwrap().len();
    assert_eq!(["audit", "audit.1", "audit.9"].map(size), [2, FILE_BYTES_MAX + 11, FILE_BYTES_MAX + 3]);
    assert_eq!(fs::read_dir(&directory).unwrap().count(), OLDER_FILES as usize + 1);
}
