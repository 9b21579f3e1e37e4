//! Renders a test run as a self-contained HTML page with inline charts.
//!
//! The overall result is at the top, along with any operations that violated a guarantee. Below it are charts of
//! faults, operations by outcome, latency, and shard leaders. They share a time axis, so a reader can look straight
//! down from a fault to its effects.

pub mod svg;

mod axis;
mod cycle;
mod lanes;
mod rates;
mod slices;
mod violation;

use axis::Axis;
use slices::Slices;
use svg::escaped;

use crate::{
    checkers::{
        CheckResults, Status, Verdict, formatting,
        outcome::{Kind, Outcome},
        text,
    },
    history::run::{Run, RunEventData},
};

/// Renders the HTML report for a run. `outcome` must include the problems in `results`. `command` is displayed as the
/// way to recheck the history.
#[must_use]
pub fn html(run: &Run, results: &CheckResults, outcome: &Outcome, command: &str) -> String {
    let axis = Axis::of(run.until_micros());
    let slices = Slices::of(run, &axis);
    let title = if run.about.workload.is_empty() { "A history".to_owned() } else { run.about.workload.clone() };

    let mut body = banner(results, outcome);
    body +=
        &format!("<h1>{}</h1>\n<p class=\"lead\">{}</p>\n", escaped(&heading(run)), escaped(&text::about(run)[0].1));
    // Jepsen histories don't always have timestamps.
    let has_times = run.until_micros() > 0;
    if has_times {
        body += &tiles(run, &slices);
    }
    for (guarantee, violated) in results.violations() {
        body += &match &violated.anomaly {
            Some(anomaly) => cycle::section(guarantee, anomaly),
            None => violation::section(guarantee, violated),
        };
    }

    if has_times {
        body += "<h2>What happened</h2>\n<p>Faults are shaded. Hover over a chart to see its values.</p>\n";
        body += "<div class=\"stack\">\n";
        body += &lanes::faults(run, &axis);
        body += &rates::operations(run, &slices, &axis);
        body += &rates::latency(run, &slices, &axis);
        body += &lanes::leaders(run, &axis);
        body += "</div>\n";
    }

    body += "<h2>What was promised</h2>\n";
    body += &guarantees(results, outcome);
    body += "<h2>The run</h2>\n";
    body += &settings(run);
    body += "<p>This command rechecks the history alone, without the run's other findings:</p>\n";
    body += &format!("<pre>{}</pre>\n", escaped(command));

    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <title>{}: {}</title>\n<style>{STYLE}{}</style></head>\n<body><main>\n{body}</main></body></html>\n",
        escaped(&title),
        outcome.headline(),
        cycle::STYLE
    )
}

/// Returns the CSS class and the symbol that represent a check result.
fn marks(verdict: Verdict) -> (&'static str, &'static str) {
    match verdict {
        Verdict::Ok => ("ok", "&#10003;"),
        Verdict::Violated => ("violated", "&#10007;"),
        Verdict::Undecided => ("undecided", "?"),
    }
}

fn banner(results: &CheckResults, outcome: &Outcome) -> String {
    let (class, sign) = marks(match outcome.worst() {
        None => Verdict::Ok,
        Some(Kind::Violation | Kind::Application) => Verdict::Violated,
        Some(Kind::NotTested | Kind::Undecided | Kind::Slow | Kind::Incomplete) => Verdict::Undecided,
    });

    let mut problems: Vec<_> = outcome.problems.iter().collect();
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.kind));
    let mut lines: String = problems
        .iter()
        .map(|problem| format!("<span><em>{}</em> {}</span>", problem.kind.label(), escaped(&problem.what)))
        .collect();
    if problems.is_empty() {
        lines = format!("<span>{}</span>", text::headline(results).trim_start_matches("ok: "));
    }

    let headline = outcome.headline();
    format!("<div class=\"banner {class}\"><b>{sign}</b><div><strong>{headline}</strong>{lines}</div></div>\n")
}

fn heading(run: &Run) -> String {
    let faults: std::collections::BTreeSet<_> = run
        .events
        .iter()
        .filter_map(|event| if let RunEventData::Fault { name, .. } = &event.what { Some(name.as_str()) } else { None })
        .collect();
    let span = formatting::span(run.until_micros());
    match faults.len() {
        0 if run.until_micros() == 0 => "A history without timestamps".to_owned(),
        0 if !run.records_faults() => format!("{span}, faults not recorded"),
        0 => format!("{span} without faults"),
        1..=6 => format!("{span} with {}", faults.into_iter().collect::<Vec<_>>().join(", ")),
        count => format!("{span} with {count} kinds of faults"),
    }
}

fn tiles(run: &Run, slices: &Slices) -> String {
    let counts = text::Counts::of(run);
    let seconds = (run.until_micros() as f64 / 1e6).max(1e-6);
    let faults = run.events.iter().filter(|event| matches!(event.what, RunEventData::Fault { .. })).count();
    let tile = |figure: &str, what: &str| format!("<div><b>{figure}</b><span>{what}</span></div>");
    let latency = |share: f64| slices.quantile(share).map_or("-".to_owned(), formatting::span);
    let tiles = [
        tile(&formatting::number(counts.operations), "operations"),
        tile(&svg::short(counts.ok as f64 / seconds), "successful per second"),
        tile(&formatting::number(counts.fail), "refused"),
        tile(&formatting::number(counts.unknown), "outcome unknown"),
        tile(&latency(0.5), "median latency"),
        tile(&latency(0.99), "99th percentile"),
        if run.records_faults() {
            tile(&formatting::number(faults), "faults")
        } else {
            tile("-", "faults not recorded")
        },
        tile(&formatting::span(slices.longest_gap_micros()), "longest gap in responses"),
    ];
    format!("<div class=\"tiles\">{}</div>\n", tiles.concat())
}

fn guarantees(results: &CheckResults, outcome: &Outcome) -> String {
    let mut rows = String::new();
    let mut row = |(class, sign), words: &str, detail: &str| {
        let words = escaped(words);
        let detail = escaped(detail);
        rows += &format!("<tr class=\"{class}\"><td>{sign}</td><td>{words}</td><td>{detail}</td></tr>\n");
    };

    for finding in &results.findings {
        let words = finding.guarantee.description();
        match &finding.status {
            Status::Held(results) => row(marks(Verdict::Ok), words, results),
            Status::NotApplicable(why) => row(("none", "&#8211;"), words, &format!("not applicable: {why}")),
            Status::Undecided(why) => row(marks(Verdict::Undecided), words, why),
            Status::Violated(violated) => row(marks(Verdict::Violated), words, &violated.reason),
        }
    }
    for (name, verdict, summary) in &outcome.workloads {
        row(marks(*verdict), &format!("the workload {name}"), summary);
    }
    format!("<div class=\"wide\"><table>{rows}</table></div>\n")
}

fn settings(run: &Run) -> String {
    let about = &run.about;
    let settings = &about.settings;
    let mut rows: Vec<(String, String)> = Vec::new();
    let mut row = |name: &str, value: String| rows.push((name.to_owned(), value));
    for (label, text) in text::about(run) {
        row(label, text);
    }
    row("nodes", about.nodes.join(", "));
    // These settings only apply to single-key operations.
    if !run.history.operations().is_empty() {
        row("durability", format!("{:?}", settings.durability).to_lowercase());
        row("clock drift allowed", format!("{} ppm", settings.clock_drift_ppm));
    }
    for (name, value) in &settings.others {
        row(name, value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    }
    let shown = rows.iter().filter(|(_, value)| !value.is_empty());
    let rows: String = shown
        .map(|(name, value)| format!("<tr><th>{}</th><td>{}</td></tr>\n", escaped(name), escaped(value)))
        .collect();
    format!("<div class=\"wide\"><table>{rows}</table></div>\n")
}

/// The report's stylesheet, with light and dark themes. The palette is colour-blind friendly (based on Okabe and Ito).
const STYLE: &str = "
:root{--paper:#fff;--ink:#1c2733;--faint:#68778a;--grid:#e6eaef;--card:#fafbfc;--band:#f0803c;--good:#0a7d55;--goodpaper:#e3f5ec;
--bad:#b3261e;--badpaper:#fdeaea;--doubt:#8a6100;--doubtpaper:#fff4d9;--ok:#56b4e9;--fail:#8a97a6;--unknown:#e69f00;--p50:#0072b2;--p99:#d55e00;
--n1:#0072b2;--n2:#e69f00;--n3:#009e73;--n4:#cc79a7;--n5:#56b4e9;--n6:#d55e00;--n7:#8a97a6}
@media(prefers-color-scheme:dark){:root{--paper:#11161c;--ink:#e4eaf1;--faint:#93a1b2;--grid:#262f3a;--card:#171d25;--band:#f0803c;
--good:#5fd3a4;--goodpaper:#12291f;--bad:#ff8a80;--badpaper:#331819;--doubt:#f0c35a;--doubtpaper:#2e2612;--ok:#3f8fc0;--fail:#6c7a8a;--unknown:#f0b840;
--p50:#6fbdf0;--p99:#f0905c;--n1:#4aa8e0;--n2:#f0b840;--n3:#3fc79a;--n4:#e29cc4;--n5:#8fd0f5;--n6:#f0803c;--n7:#8a97a6}}
body{background:var(--paper);color:var(--ink);font:15px/1.5 system-ui,sans-serif;margin:0}
main{max-width:1080px;margin:0 auto;padding:28px 24px 64px}
h1{font-size:26px;margin:22px 0 2px}h2{font-size:19px;margin:38px 0 4px}p{margin:4px 0 12px;color:var(--faint)}.lead{font-size:15px}
.banner{display:flex;align-items:center;gap:18px;border-radius:12px;padding:16px 22px}
.banner b{font-size:34px;line-height:1}.banner strong{display:block;font-size:21px}
.banner span{display:block;margin-top:4px;white-space:pre-wrap;overflow-wrap:anywhere}.banner em{font:600 12px system-ui,sans-serif}
.banner.ok{background:var(--goodpaper);color:var(--good)}.banner.violated{background:var(--badpaper);color:var(--bad)}
.banner.undecided{background:var(--doubtpaper);color:var(--doubt)}
.tiles{display:grid;grid-template-columns:repeat(auto-fill,minmax(118px,1fr));gap:10px;margin:14px 0}
.tiles div{background:var(--card);border:1px solid var(--grid);border-radius:8px;padding:9px 12px}
.tiles b{display:block;font-size:19px;font-variant-numeric:tabular-nums;white-space:nowrap}.tiles span{color:var(--faint);font-size:12.5px}
.stack{display:flex;flex-direction:column;gap:10px}
svg{background:var(--card);border:1px solid var(--grid);border-radius:8px;max-width:100%;height:auto;display:block}
text{font:12px system-ui,sans-serif;fill:var(--faint)}.title{font-size:14px;font-weight:600;fill:var(--ink)}.name{fill:var(--ink)}
.grid,.row{stroke:var(--grid)}.band{fill:var(--band);opacity:.11}.fault{fill:var(--band);opacity:.85}.note{fill:var(--faint)}
.end{stroke:var(--faint);stroke-dasharray:4 4}.sok{fill:var(--ok)}.sfail{fill:var(--fail)}.sunknown{fill:var(--unknown)}
.lp50,.lp99{fill:none;stroke-width:1.8;stroke-linejoin:round;stroke-linecap:round}.lp50{stroke:var(--p50)}.lp99{stroke:var(--p99)}.fp50{fill:var(--p50)}.fp99{fill:var(--p99)}
.point{fill:transparent}.point:hover{fill:var(--ink);opacity:.08}
.n1{fill:var(--n1)}.n2{fill:var(--n2)}.n3{fill:var(--n3)}.n4{fill:var(--n4)}.n5{fill:var(--n5)}.n6{fill:var(--n6)}.n7{fill:var(--n7)}
.on{fill:#fff;font-weight:600;font-size:11px}
.bar{fill:var(--ok);opacity:.9}.bar.write{fill:var(--n3)}.bar.last{fill:var(--bad)}.bar.open{opacity:.45}.moment{stroke:var(--grid);stroke-dasharray:2 4}
.broken h2{margin-top:6px}.broken{border-left:4px solid var(--bad);padding:2px 0 2px 18px;margin-top:26px}.broken p{color:var(--ink)}
.wide{overflow-x:auto}table{border-collapse:collapse;font-size:13.5px}td,th{text-align:left;padding:5px 18px 5px 0;vertical-align:top;font-weight:400}
th{color:var(--faint);white-space:nowrap}tr+tr>*{border-top:1px solid var(--grid)}
tr.ok td:first-child{color:var(--good)}tr.violated td{color:var(--bad)}tr.undecided td{color:var(--doubt)}tr.none td{color:var(--faint)}td:nth-child(3){color:var(--faint)}
pre{background:var(--card);border:1px solid var(--grid);border-radius:8px;padding:12px;overflow-x:auto}
";

#[cfg(test)]
mod tests;
