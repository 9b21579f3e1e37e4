//! Tests that a history exported in Jepsen's format gives the same result when it is read back and checked.

use std::assert_matches;

use crate::{
    checkers::{
        self, Verdict,
        register::{InitialValue, RegisterVerdict, judge, judge_all},
    },
    history::{History, Name, edn::write, jepsen::read, run::Run},
};

const HISTORY: &str = "\
0 c1 1@0 put k v0 sync => 4@900 written 6
1 c2 2@0 get k linearizable => 3@100 read absent age:0
2 c1 5@1000 put k v1 if=rev:6 sync => 9@1200 written 7
3 c1 6@1000 put k v2 if=rev:6 sync => 10@1300 failed Conflict NotApplied current:7
4 c2 7@1000 get k stale => 8@1100 read 6:v0 age:900
5 c1 11@1300 put j w sync => 12@1400 failed Timeout Unknown
6 c1 13@1500 delete k sync => never
7 c1 14@1500 get k linearizable => 15@1600 read FOUND age:0
";

fn written(key: Option<&str>, found: &str) -> String {
    let history: History = HISTORY.replace("FOUND", found).parse().unwrap();
    let mut out = Vec::new();
    write(&Run { history, ..Run::default() }, key.map(Name::from).as_ref(), &mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn one_key_is_a_register_with_compare_and_set() {
    let text = written(Some("k"), "7:v1");
    assert_eq!(text.lines().count(), 11, "{text}");
    assert!(text.contains(":type :ok, :f :cas, :value [\"v0\" \"v1\"]}"), "{text}");
    assert!(text.contains(":type :invoke, :f :write, :value nil}"), "{text}");
    assert_eq!(judge(&read(&text).unwrap().registers[&None]), RegisterVerdict::Ok);
    assert_eq!(judge(&read(&written(Some("k"), "absent")).unwrap().registers[&None]), RegisterVerdict::Ok);
    assert_matches!(judge(&read(&written(Some("k"), "6:v0")).unwrap().registers[&None]), RegisterVerdict::Violated(_));
}

#[test]
fn a_multi_key_export_pairs_values_with_keys_and_retires_crashed_processes() {
    let text = written(None, "7:v1");
    assert!(text.contains(":process 0, :type :info, :f :write, :value [\"j\" \"w\"]}"), "{text}");
    let after: String = text.lines().skip_while(|line| !line.contains(":info")).skip(1).collect();
    assert!(
        !after.contains(":process 0,"),
        "a process that does not know what came of its call asks nothing more: {text}"
    );
}

#[test]
fn a_history_of_many_keys_keeps_its_verdict() {
    let verdict = |found| judge_all(&read(&written(None, found)).unwrap().registers, &InitialValue::Assumed).0;
    assert_eq!(verdict("7:v1"), Verdict::Ok);
    assert_eq!(verdict("6:v0"), Verdict::Violated);
}

#[test]
fn transactions_keep_their_verdict_through_json_and_edn() {
    for (end, list, verdict) in [
        (":ok", "[1 :b]", Verdict::Ok),
        (":ok", "[]", Verdict::Violated),
        (":info", "[1 :b]", Verdict::Ok),
        (":info", "[]", Verdict::Ok),
        (":fail", "[1 :b]", Verdict::Violated),
    ] {
        let run_of = |text: &str| Run { transactions: read(text).unwrap().transactions, ..Run::default() };
        let appends = ":txn [[:append x 1] [:append x :b]]";
        let log =
            format!("0 :invoke {appends}\n0 {end} {appends}\n1 :invoke :txn [[:r x nil]]\n1 :ok :txn [[:r x {list}]]");

        let json = run_of(&log).write(Vec::new()).unwrap();
        let mut edn = Vec::new();
        write(&Run::read(json.as_slice()).unwrap(), None, &mut edn).unwrap();
        assert_eq!(checkers::judge(&run_of(str::from_utf8(&edn).unwrap())).verdict(), verdict, "{log}");
    }
}
