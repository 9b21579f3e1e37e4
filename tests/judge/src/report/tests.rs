//! Tests that the HTML report shows the result and every chart that has data, and loads nothing from the network.

use super::html;
use crate::{
    checkers::{generate, judge, outcome::Outcome},
    history::run::{Run, RunEvent, RunEventData},
};

fn page(run: &Run) -> String {
    let results = judge(run);
    let mut outcome = Outcome::default();
    outcome.add_history(&results);
    html(run, &results, &outcome, "check <run>")
}

fn assert_whole(page: &str) {
    for tag in ["svg", "div", "table", "text", "h2"] {
        let opened = page.matches(&format!("<{tag} ")).count() + page.matches(&format!("<{tag}>")).count();
        assert_eq!(opened, page.matches(&format!("</{tag}>")).count(), "{tag}");
    }
    assert!(!page.contains("http"), "nothing is fetched");
    assert!(!page.contains("NaN"), "every place is a number");
    assert!(!page.contains("inf\""), "every place is a number");
    assert!(!page.contains("=\"-inf"), "every place is a number");
}

#[test]
fn a_valid_run_has_all_charts() {
    let params = generate::RunParams { operations: 2_000, clients: 8, keys: 10, unknown_percent: 5, seed: 3 };
    let run = generate::run(params);
    let page = page(&run);
    assert_whole(&page);
    assert_eq!(page.matches("<svg").count(), 4);
    assert!(page.contains("Every promise was held"));
    assert!(page.contains("check &lt;run&gt;"));
    assert!(page.contains("power cut"));
    assert_eq!(
        page.matches("leads shard").count(),
        run.events.iter().filter(|event| matches!(event.what, RunEventData::Leader { .. })).count()
    );
}

#[test]
fn a_violation_is_drawn() {
    let history = "0 c1 1@0 put k a<b sync => 2@100 written 1\n1 c1 3@200 put k c sync => 4@300 written 2\n\
                   2 c2 5@400 get k linearizable => 6@500 read 1:a<b age:0\n3 c2 7@600 put k d sync => never\n";
    let run = Run { history: history.parse().unwrap(), ..Run::default() };
    let page = page(&run);
    assert_whole(&page);
    assert!(page.contains("A promise was broken"), "{page}");
    assert!(page.contains("put k = a&lt;b"), "{page}");
    assert!(page.contains("class=\"bar last\""));
}

#[test]
fn a_page_says_that_there_were_no_faults_only_where_it_knows() {
    let mut run = Run { history: "0 c1 1@0 put k a sync => 2@100 written 1\n".parse().unwrap(), ..Run::default() };
    let foreign = page(&run);
    assert!(foreign.contains("faults not recorded"), "{foreign}");
    assert!(!foreign.contains("without faults"), "{foreign}");
    run.about.program = "chaos".into();
    let own = page(&run);
    assert!(own.contains("without faults"), "{own}");
    assert!(!own.contains("not recorded"), "{own}");
}

#[test]
fn an_empty_run_and_odd_events_make_a_page() {
    let fault = RunEventData::Fault { name: "kill \"now\"".into(), nodes: vec![0, 9], detail: "<>".into() };
    let event = |from_micros, until_micros, what| RunEvent { from_micros, until_micros, what };
    let events = vec![
        event(5, Some(2), fault),
        event(7, None, RunEventData::Leader { shard: 0, node: 99, term: 1 }),
        event(9, None, RunEventData::Note("<note>".into())),
    ];
    assert_whole(&page(&Run::default()));
    assert_whole(&page(&Run { events, ..Run::default() }));
}

#[test]
fn a_cycle_is_drawn_and_its_text_stays_text() {
    let log = "0 :invoke :txn [[:append <i> <u>]]\n0 :ok :txn [[:append <i> <u>]]\n\
               0 :invoke :txn [[:r <i> nil]]\n0 :ok :txn [[:r <i> LIST]]";
    for (list, name, edges) in [("[]", "G-single-realtime", 2), ("[<u> <u>]", "duplicate-elements", 0)] {
        let transactions = crate::history::jepsen::read(&log.replace("LIST", list)).unwrap().transactions;
        let page = page(&Run { transactions, ..Run::default() });
        assert_whole(&page);
        assert!(page.contains(name), "{page}");
        assert_eq!(page.matches("class=\"edge\"").count(), edges);
        assert!(!page.contains("<i>"), "{page}");
        assert!(!page.contains("<u>"), "{page}");
    }
}

#[test]
fn a_fault_that_was_never_healed_is_drawn_to_the_end() {
    let bars = |until_micros| {
        let mut run = Run { history: "0 c1 1@0 put k a sync => 2@100 written 1".parse().unwrap(), ..Run::default() };
        run.about.program = "check".into();
        let what = RunEventData::Fault { name: "kill".into(), nodes: Vec::new(), detail: String::new() };
        run.events.push(RunEvent { from_micros: 50, until_micros, what });
        page(&run).split('<').filter(|tag| tag.starts_with("rect")).collect::<String>()
    };
    assert_eq!(bars(None), bars(Some(100)));
    assert_ne!(bars(None), bars(Some(60)));
}
