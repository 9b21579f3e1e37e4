//! `doctor`: prints the problems found in the cluster, most severe first, and a capacity forecast.

use clap::{Args, builder::PossibleValuesParser};
use kv_client::admin::{
    doctor::{Capacity, Checkup, Finding, HORIZON_DAYS, Severity},
    format::{count, size, span},
};
use serde_json::{Value, json};

use super::notes::tolerance;
use crate::{
    options::Common,
    output::{Format, Output, exit::Exit, table},
};

pub(crate) const EXIT_CODES: &str = "Exit codes: 0 no finding, 10 warnings, 11 a critical finding, 5 no node answers";

/// The arguments of `doctor`.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Ignore the findings with these ids, such as backup,zones
    #[arg(long, value_name = "IDS", value_delimiter = ',', value_parser = PossibleValuesParser::new(Finding::IDS))]
    ignore: Vec<String>,
}

pub(crate) async fn run(common: &Common, wanted: Doctor, output: &Output) -> Result<(), Exit> {
    let mut checkup = common.connect().await?.admin().checkup().await?;
    checkup.findings.retain(|finding| !wanted.ignore.iter().any(|id| id == finding.id));
    output.line(if output.format == Format::Json { as_json(&checkup).to_string() } else { as_text(&checkup) })?;
    match checkup.findings.first().map(|worst| worst.severity) {
        None => Ok(()),
        Some(Severity::Warning) => Err(Exit::Status(10, None)),
        Some(_) => Err(Exit::Status(11, None)),
    }
}

fn as_text(Checkup { findings, capacity, catch_up_seconds, detail, .. }: &Checkup) -> String {
    let findings = findings.iter().map(|Finding { id, severity, what, advice, .. }| {
        format!("{:9} {what} [{id}]\n{:9} {advice}\n", severity.name().to_uppercase(), "")
    });
    let findings = findings.reduce(|all, next| all + &next).unwrap_or("OK  no findings\n".to_owned());
    let rows = capacity.disks.iter().map(|disk| {
        let left = disk.days_left.map_or("-".to_owned(), |days| span((days * 86_400.0) as u64));
        [disk.node.to_string(), size(disk.data_bytes), size(disk.room_bytes), left]
    });
    let disks = table(["NODE", "DATA", "ROOM", "FULL IN"], rows.collect());
    let room = "ROOM is at most half of the free space, because compaction needs the rest";
    let catch_up = catch_up_seconds
        .map_or_default(|seconds| format!("watches can catch up on at least the last {}\n", span(seconds)));
    format!("{findings}\n{disks}\n\n{room}\n{}\n{catch_up}{}", growth(capacity), tolerance(&detail.layout))
}

fn growth(capacity: &Capacity) -> String {
    let Some(bytes) = capacity.bytes_per_day else {
        return "growth: not known until a node has run for half an hour".to_owned();
    };
    let measured = span(capacity.measured_seconds);
    let nodes = count(capacity.nodes_to_add, "further node");
    format!("growth: {} a day over the last {measured}; the next {HORIZON_DAYS} days need {nodes}", size(bytes as u64))
}

fn as_json(Checkup { findings, capacity, catch_up_seconds, detail, .. }: &Checkup) -> Value {
    let findings = findings.iter().map(|Finding { id, severity, what, advice, .. }| {
        json!({ "id": id, "severity": severity.name(), "what": what, "advice": advice })
    });
    let disks = capacity.disks.iter().map(|disk| {
        json!({
            "node": disk.node.0,
            "data_bytes": disk.data_bytes,
            "room_bytes": disk.room_bytes,
            "days_left": disk.days_left,
        })
    });
    json!({
        "findings": findings.collect::<Value>(),
        "node_failures_tolerated": detail.layout.tolerance.node_failures,
        "zone_failures_tolerated": detail.layout.tolerance.zone_failures,
        "catch_up_seconds": catch_up_seconds,
        "capacity": {
            "bytes_per_day": capacity.bytes_per_day,
            "measured_seconds": capacity.measured_seconds,
            "nodes_to_add": capacity.nodes_to_add,
            "disks": disks.collect::<Value>(),
        },
    })
}
