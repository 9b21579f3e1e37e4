//! Fuzzes the history formats that `kv-test check` reads. Every history that parses must produce a verdict, a text
//! report and an HTML page.

use kv_judge::{
    checkers::{self, generate, outcome::Outcome, register, text},
    fuzz::Target,
    history::{History, ReadError, edn, jepsen, run::Run},
    report,
};

use super::{mode, sized, with_mode};

const PRINTED: &str = "\
0 c1 1@0 put k v0 sync 1/2/9 => 4@900 written 6 entry:4:v3 1/2/33
1 c2 2@0 put counter/\\x20 1/a if=absent previous async => 5@950 accepted 1/2/34
2 c1 6@1000 delete k if=rev:6 sync 1/2/10 => 9@1200 failed Conflict NotApplied current:7
3 c1 7@1000 get append/k linearizable => 8@1100 read 6:a,b at:9 age:0
4 c1 10@1300 get k bounded:500 => 11@1400 read absent age:120
5 c1 12@1400 get k stale => never
6 c3 13@1400 wait_durable 1/2/34 => 14@1500 lost
";

const EVENTS: &str = r#"{"type":"about","format":1,"nodes":["n1"],"shards":2,"settings":{"clock_drift_ppm":5,"age_slack_micros":9}}
{"type":"invoke","id":0,"client":1,"event":1,"micros":0,"f":"txn","steps":[["append","k",7],["r","l",[]]]}
{"type":"ok","id":0,"event":2,"micros":9,"steps":[["append","k",7],["r","l",[1]]]}
{"type":"fault","from_micros":1,"until_micros":2,"name":"kill","nodes":[1],"detail":"<script>"}
{"type":"leader","from_micros":3,"shard":1,"node":1,"term":2}
{"type":"final_reads","from_micros":4,"event":2}
"#;

const JEPSEN: [&str; 4] = [
    "{:process 0, :type :invoke, :f :cas, :value [1 2], :time 12}\n{:process :nemesis, :value {\"n1\" #{\\a}}}\n\
     #a.Op{:process 0, :type :ok, :f :cas, :value [1 2], :time 1.5e3} ; the end",
    "INFO - 0 :invoke :write [:k 1]\n1 :invoke :read [:k nil]\n0 :info :write :timed-out\n1 :ok :read [:k 2]",
    r#"[{"process":0,"type":"invoke","f":"read","value":null},{"process":0,"type":"ok","f":"read","value":"\u00e4"}]"#,
    "{:process 0, :type :invoke, :f :txn, :value [[:append 1 2] [:r 1 nil]]}\n\
     {:process 0, :type :ok, :f :txn, :value [[:append 1 2] [:r 1 [2]]]}",
];

/// Fuzzes kv's own history formats. The input is parsed as JSON lines if its first byte is even, and as the simulator's
/// text format if it is odd.
#[test]
fn a_run() {
    let generated =
        generate::run(generate::RunParams { operations: 6, clients: 2, keys: 1, unknown_percent: 20, seed: 1 });
    let printed = Run { history: PRINTED.parse().unwrap(), ..Run::default() };
    let seeds = vec![
        with_mode(0, &generated.write(Vec::new()).unwrap()),
        with_mode(0, &printed.write(Vec::new()).unwrap()),
        with_mode(0, EVENTS.as_bytes()),
        with_mode(1, generated.history.to_string().as_bytes()),
        with_mode(1, PRINTED.as_bytes()),
    ];

    Target { name: "history", runs: sized(30_000), bytes_max: 4_096, seeds }.run_on_text(|input| {
        let (mode, bytes) = mode(input);
        if mode % 2 == 0 {
            return Run::read(bytes).map_or_else(|error| refusal(&error, bytes), |run| judge(&run));
        }

        let history: History = match String::from_utf8_lossy(bytes).parse() {
            Ok(history) => history,
            Err(error) => return refusal(&error, bytes),
        };
        assert_eq!(history.to_string().parse(), Ok(history.clone()), "it reads back as another history");
        history
            .in_order()
            .map_or_else(|_| "out of order".to_owned(), |history| judge(&Run { history, ..Run::default() }))
    });
}

/// Fuzzes the readers for Jepsen histories. The first input byte selects how the entries are ordered.
#[test]
fn a_history_of_jepsen() {
    let seeds = JEPSEN.iter().map(|text| with_mode(0, text.as_bytes())).collect();

    Target { name: "jepsen", runs: sized(50_000), bytes_max: 1_024, seeds }.run_on_text(|input| {
        let (mode, bytes) = mode(input);
        let read = [jepsen::read, jepsen::read_by_line, jepsen::read_by_time][usize::from(mode % 3)];
        let history = match read(&String::from_utf8_lossy(bytes)) {
            Ok(history) => history,
            Err(error) => return refusal(&error, bytes),
        };

        let (verdict, _) = register::judge_all(&history.registers, &register::InitialValue::Assumed);
        format!("{verdict:?} {}", judge(&Run { transactions: history.transactions, ..Run::default() }))
    });
}

fn refusal(error: &ReadError, bytes: &[u8]) -> String {
    assert!(error.line <= bytes.split(|byte| *byte == b'\n').count(), "{error}");
    error.what.chars().take(16).collect()
}

/// Checks a recorded history and renders it in every report format, as `kv-test check` does. Returns the headline of
/// the text report.
fn judge(run: &Run) -> String {
    let judged = checkers::judge(run);
    let mut outcome = Outcome::default();
    outcome.add_history(&judged);

    assert!(text::report(run, &judged).contains("verdict"));
    let page = report::html(run, &judged, &outcome, "kv-test check");
    assert!(!page.contains("<script"), "text of the history has become a part of the page");
    edn::write(run, None, std::io::sink()).unwrap();
    text::headline(&judged)
}
