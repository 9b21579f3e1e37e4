//! Tests that every Jepsen history format parses to the same result, and that malformed input is rejected with its line
//! number.

use super::*;

const MAPS: &str = "{:process 0, :type :invoke, :f :read, :value nil}
{:index 1, :process 1, :type :invoke, :f :cas, :value [1 2], :time 12}
{:process :nemesis, :type :info, :f :start, :value {\"n1\" #{\"n2\"}}}
{:value 3, :process 0, :type :ok, :f :read}
{:process 1, :type :info, :f :cas, :value [1 2], :error \"a, \\\"b\\\"\"}";

const LOG: &str = "[main] INFO  jepsen.util - 0\t:invoke\t:read\tnil
INFO  jepsen.util - 1\t:invoke\t:cas\t[1 2]
INFO  jepsen.util - :nemesis\t:info\t:start\tnil
INFO  jepsen.util - 0\t:ok\t:read\t3
INFO  jepsen.util - 1\t:info\t:cas\t:timed-out";

const JSON: &str = r#"[{"process":0,"type":"invoke","f":"read","value":null},
{"process": 1, "type": "invoke", "f": "cas", "value": [1, 2]},
{"process":"nemesis","type":"info","f":"start"},
{"process":0,"type":"ok","f":"read","value":3},
{"process":1,"type":"info","f":"cas","error":"\u00e4 ]"}]"#;

#[test]
fn logs_and_histories_in_every_form_are_read_alike() {
    for text in [
        MAPS,
        LOG,
        JSON,
        JSON.trim_matches(['[', ']']),
        &format!("[{MAPS}] ; the end ["),
        &format!("(#_{{:process 9}} {MAPS})"),
        &MAPS.replace('\n', "\n\u{feff}"),
        &MAPS.replace("{:", "#jepsen.history.Op{:"),
        &MAPS.replace(":index 1", r#":cause [#object[a.B 0x1f "c"] \] \ä ##Inf #"\d" #:a{:b 1/2}]"#),
        &MAPS.replace(":value 3", ":value 3N"),
    ] {
        let history = read(text).unwrap();
        let shown: Vec<_> = history.registers[&None].iter().map(ToString::to_string).collect();
        assert_eq!(
            shown,
            ["line 1: process 0 read -> ok 3 at line 4", "line 2: process 1 cas [1 2] -> info at line 5"]
        );
        assert_eq!(history.ignored_entries, 1, "{text}");
    }
}

#[test]
fn line_breaks_do_not_change_the_order() {
    let order = |text: &str| {
        let history = read(text).unwrap();
        history.registers[&None].iter().map(|operation| (operation.event, operation.end)).collect::<Vec<_>>()
    };
    assert_eq!(order(&MAPS.replace('\n', " ")), order(MAPS));
    assert_eq!(order(&MAPS.replace(',', "\n")), order(MAPS));
}

#[test]
fn pairs_are_keys_with_their_values() {
    let history = read("0 :invoke :read [:a nil]\n1 :invoke :cas [:b [1 2]]\n0 :ok :read [:a 4]").unwrap();
    let call = |key: &str| history.registers[&Some(key.to_owned())][0].call.clone();
    assert_eq!(call(":a"), RegisterCall::Read(Some("4".into())));
    assert_eq!(call(":b"), RegisterCall::Cas(Some("1".into()), Some("2".into())));
}

#[test]
fn a_pair_is_a_value_if_the_key_has_a_field_of_its_own() {
    let history = read("{:process 0 :type :invoke :f :write :key :a :value [1 2]}").unwrap();
    assert_eq!(history.registers[&Some(":a".to_owned())][0].call, RegisterCall::Write(Some("[1 2]".into())));
}

#[test]
fn a_string_is_the_same_however_it_is_escaped() {
    let written = |string: &str| read(&format!("0 :invoke :write {string}")).unwrap().registers[&None][0].call.clone();
    assert_eq!(written(r#""\u00e4\/\ud83d\ude00""#), written("\"ä/😀\""));
    assert_eq!(written(r#""a\tb""#), written("\"a\tb\""));
    assert_ne!(written(r#""a\\tb""#), written(r#""a\tb""#));
}

/// Builds a history in which process 0 reads and then process 1 writes. `times` holds the timestamps of the four
/// entries.
fn read_then_write(times: [f64; 4]) -> String {
    let entries = [(0, "invoke", "read"), (0, "ok", "read"), (1, "invoke", "write"), (1, "ok", "write")];
    let line =
        |((process, kind, f), time)| format!("{{:process {process} :type :{kind} :f :{f} :value 7 :time {time}}}\n");
    entries.into_iter().zip(times).map(line).collect()
}

#[test]
fn times_that_contradict_the_lines_are_refused_in_any_unit() {
    for unit in [1e9, 1e3, 1e-2] {
        let joined = read_then_write([50.0, 51.0, 10.0, 11.0].map(|time| time * unit));
        let error = read(&joined).unwrap_err();
        assert_eq!(error.line, 4);
        assert!(error.what.contains("--by-time"), "{error}");

        let sorted = read_by_time(&joined).unwrap();
        assert_eq!(sorted.registers[&None][0].process, "1");
        assert_eq!(read_by_line(&joined).unwrap().registers[&None][0].process, "0");
    }
    assert!(read(&read_then_write([0.0, 9e9, 1e9, 9.1e9])).is_ok(), "the call was only appended late");
    assert!(read(&read_then_write([0.0, 9e9, 8.98e9, 8.99e9])).is_ok(), "the clocks differ a little");
}

#[test]
fn times_that_are_not_numbers_require_line_order() {
    for time in [r#""2027-01-09T12:00:00Z""#, r#"#inst "2027-01-09T12:00:00Z""#, "[12 0]", "NaN"] {
        let text = MAPS.replace(":time 12", &format!(":time {time}"));
        let error = read(&text).unwrap_err();
        assert_eq!(error.line, 2);
        assert!(error.what.contains("--by-line"), "{error}");
        assert!(read_by_line(&text).is_ok(), "{time}");
    }
    for time in ["nil", r#""12""#] {
        assert!(read(&MAPS.replace(":time 12", &format!(":time {time}"))).is_ok(), "{time}");
    }
}

#[test]
fn operations_whose_times_touch_are_concurrent() {
    let history = read_by_time(&read_then_write([1.0, 2.0, 2.0, 3.0])).unwrap();
    let [read, write] = &history.registers[&None][..] else { panic!("{history:?}") };
    assert!(write.event < read.end.unwrap().0);
}

#[test]
fn malformed_input_is_refused_with_its_line() {
    for (text, line, what) in [
        ("", 0, "expected lines such as"),
        ("0 :invoke :enqueue 4", 1, "expected :read, :write, :cas or :txn"),
        ("0 :invoke :read nil\n0 :ok :read", 2, "expected a value"),
        (&format!("title\n{MAPS}\n{{:process 5,\n :type :invoke,\n :f :read}}"), 7, "closing `}`"),
        ("0 :invoke :cas 4", 1, "expected [old new]"),
        ("0 :invoke :txn [[:w 1 2]]", 1, "expected a transaction"),
        ("0 :invoke :txn [[:append 1]]", 1, "expected a transaction"),
        ("0 :invoke :txn [[:r 1]]\n0 :ok :txn [[:r 1]]", 2, "expected a transaction"),
        ("0 :invoke :txn [[:r 1 nil]]\n0 :ok :txn []", 2, "the same reads and appends"),
        ("0 :invoke :read [:k nil]\n1 :invoke :write 2", 2, "in all operations or in none"),
        ("0 :invoke :read [:k nil]\n0 :ok :read [:j 2]", 2, "the key of its call"),
        ("0 :invoke :write 1\n0 :ok :write 2", 2, "the value of its call"),
        ("0 :invoke :write 1\n0 :ok :read 1", 2, "expected the completion of :write"),
        ("0 :invoke :read nil\n0 :okay :read 3", 2, "expected :invoke, :ok"),
        ("0 :invoke :read nil\n1 :ok :read 3", 2, "expected an :invoke before this completion"),
        ("0 :invoke :read nil\n1 :info :write 3", 2, "expected an :invoke before this completion"),
        ("0 :invoke :read nil\n0 :invoke :read nil", 2, "expected a completion"),
        (&format!("[{MAPS}"), 1, "closing `]`"),
        (&format!("title\n[{MAPS}]"), 2, "closing `]`"),
        (&format!("{MAPS}\nstray"), 6, "expected a map"),
        (&MAPS.replace("12}", "12"), 2, "closing `}`"),
        (&MAPS.replace(":value 3,", ":value"), 4, "a value for each key"),
        (&MAPS.replace(":value 3", ":value 3 :value 4"), 4, "only once"),
        (&MAPS.replace(":type :ok", ""), 4, "expected a :type"),
        (&MAPS.replace(":value 3", ":result 3"), 4, "but no :read in this history has one"),
        ("{:process 0 :type :invoke :f :write :val 1}", 1, "but no :write in this history has one"),
        (&"[".repeat(100_000), 1, "nested more than"),
        (&"#_".repeat(100_000), 1, "nested more than"),
    ] {
        let error = read(text).unwrap_err();
        assert_eq!(error.line, line, "{error}");
        assert!(error.what.contains(what), "{error}");
    }
}

#[test]
fn any_text_is_read_without_a_panic() {
    for text in ["{", "{}", "[[[", "\"", ":ok", "0 :ok", "\\ {:process}", "{:process 0 :type}", "0 :invoke :cas []"] {
        assert!(read(text).is_err(), "{text}");
    }
    for text in [MAPS, LOG, JSON] {
        for (head, tail) in (0..text.len()).map(|at| text.split_at(at)) {
            for stray in ["\\", "\\ä", "#", "#_", "\"", "}"] {
                let _any = read(&format!("{head}{stray}"));
                let _any = read(&format!("{head}{stray}{tail}"));
            }
        }
    }
}
