//! Renders a transaction anomaly as a dependency cycle: a box for each transaction, an arrow to the transaction that
//! must follow it, and an arrow back to the first.
//!
//! This uses HTML and CSS borders instead of SVG, so that the browser can wrap keys and lists of any length.

use super::svg::escaped;
use crate::checkers::{Guarantee, appends::Anomaly, cycles::Dependency};

pub(super) const STYLE: &str = "
.proof{position:relative;max-width:760px;overflow-wrap:anywhere}.cycle{padding-left:44px}
.transaction{background:var(--card);border:1px solid var(--faint);border-radius:8px;padding:8px 14px}
.transaction+*:not(.edge){margin-top:10px}.transaction code{display:block;font-size:13px}
.edge{position:relative;margin-left:40px;padding:14px 0 16px 16px;border-left:2px solid var(--bad)}.edge b{color:var(--bad)}
.edge:not(:last-child):after,.cycle:before,.cycle:after{content:'';position:absolute}
.edge:after{left:-8px;bottom:-8px;border:7px solid transparent;border-top:11px solid var(--bad)}
.cycle:before{left:0;top:20px;bottom:0;width:84px;border:2px solid var(--bad);border-right:0;border-radius:10px 0 0 10px;z-index:-1}
.cycle:after{left:34px;top:14px;border:7px solid transparent;border-left:11px solid var(--bad)}
";

/// Renders the HTML section for one transaction anomaly.
pub(super) fn section(guarantee: Guarantee, anomaly: &Anomaly) -> String {
    let mut edges = anomaly.cycle.iter().zip(&anomaly.explanation);
    let mut explanation = String::new();
    for transaction in &anomaly.transactions {
        let steps: Vec<_> =
            transaction.describe_steps().iter().map(|step| format!("<code>{}</code>", escaped(step))).collect();
        explanation +=
            &format!("<div class=\"transaction\"><b>{}</b>{}</div>\n", escaped(&transaction.heading()), steps.concat());
        if let Some((dependency, sentence)) = edges.next() {
            explanation += &format!("<div class=\"edge\"><b>{}</b>: {}.</div>\n", name(*dependency), escaped(sentence));
        }
    }

    let (class, reading) = if anomaly.cycle.is_empty() {
        ("proof", anomaly.explanation.join(". "))
    } else {
        ("proof cycle", "Each arrow means \"must come before\", so no order fits".to_owned())
    };
    format!(
        "<div class=\"broken\"><h2>Broken: {}</h2>\n<p>{}. {}.</p>\n<div class=\"{class}\">{explanation}</div></div>\n",
        guarantee.term(),
        escaped(&anomaly.summary()),
        escaped(&reading)
    )
}

fn name(dependency: Dependency) -> &'static str {
    match dependency {
        Dependency::RealTime => "real time",
        Dependency::WriteRead => "write-read",
        Dependency::WriteWrite => "write-write",
        Dependency::ReadWrite => "read-write",
    }
}
