//! Distinguishes an overloaded machine from a hung cluster, using Linux's pressure stall information (PSI).

use std::fs;

use kv_judge::checkers::outcome::Kind;

/// The machine counts as overloaded if tasks were stalled on one resource for at least this percentage of the time.
const OVERLOADED_PERCENT: f64 = 50.0;

/// Decides whether a missed deadline is the cluster's fault. The kind is `Slow` if the machine is overloaded, and
/// `Violation` if it isn't. Returns that kind and the message to report.
pub(super) fn blame(what: String) -> (Kind, String) {
    blame_by(what, |resource| fs::read_to_string(format!("/proc/pressure/{resource}")).ok())
}

fn blame_by(what: String, pressure: impl Fn(&str) -> Option<String>) -> (Kind, String) {
    for (resource, name) in [("cpu", "a CPU"), ("io", "a disk"), ("memory", "memory")] {
        if let Some(percent) = pressure(resource).as_deref().and_then(stalled_percent)
            && percent >= OVERLOADED_PERCENT
        {
            let why = format!("tasks waited for {name} during {percent:.0} % of the last 10 s");
            return (Kind::Slow, format!("{what}; {why}, so lower --tasks, or use an idle machine"));
        }
    }
    (Kind::Violation, what)
}

fn stalled_percent(pressure: &str) -> Option<f64> {
    pressure.strip_prefix("some avg10=")?.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_is_known_to_be_overloaded_takes_the_blame() {
        for (pressure, kind) in [
            (Some("some avg10=81.20 avg60=4.42 avg300=1.23 total=27"), Kind::Slow),
            (Some("some avg10=7.16 avg60=94.42 avg300=99.23 total=27"), Kind::Violation),
            (None, Kind::Violation),
        ] {
            assert_eq!(blame_by("late".into(), |_| pressure.map(str::to_owned)).0, kind, "{pressure:?}");
        }
    }
}
