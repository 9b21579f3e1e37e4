//! Renders the manual's benchmark plots as SVG files.

mod failover;
mod steady;
mod summary;

use kv_judge::report::svg::{dot, text};

use crate::{kind::Kind, results::Results};

/// Height of the plot's legend, in pixels. Each legend entry is `NAME` pixels wide.
const LEGEND: f64 = 28.0;
const NAME: f64 = 170.0;

/// The plots' CSS, with light and dark themes. It uses Okabe and Ito's colour-blind-safe palette.
const STYLE: &str = "
:root{--ink:#1c2733;--faint:#68778a;--grid:#e6eaef;--card:#fafbfc}
.kv{--c:#0072b2}.kv-unary{--c:#009e73}.kv-baseline{--c:#56b4e9}.kv-2gib{--c:#d55e00}.etcd{--c:#e69f00}.nats{--c:#8a97a6}.valkey{--c:#cc79a7}
@media(prefers-color-scheme:dark){:root{--ink:#e4eaf1;--faint:#93a1b2;--grid:#262f3a;--card:#171d25}.kv{--c:#4aa8e0}}
svg{background:var(--card);border:1px solid var(--grid);border-radius:8px;max-width:100%;height:auto}
text{font:12px system-ui,sans-serif;fill:var(--faint)}.title{font-size:14px;font-weight:600;fill:var(--ink)}
.name{fill:var(--ink)}.grid{stroke:var(--grid)}
rect{fill:var(--c)}circle{fill:var(--c);stroke:var(--card);stroke-width:1.5}.curve{fill:none;stroke:var(--c);stroke-width:2}
";

/// Renders all plots, and returns the file name and SVG source of each.
pub(crate) fn files(results: &Results) -> [(&'static str, String); 3] {
    [
        ("summary.svg", summary::plot(results).file()),
        ("overwrites.svg", steady::plot(results).file()),
        ("failover.svg", failover::plot(&results.series).file()),
    ]
}

/// The SVG elements of a plot, and its size in pixels.
struct Plot {
    width: f64,
    height: f64,
    shapes: String,
}

impl Plot {
    /// Renders the plot as a complete SVG document, with a legend of the systems that have a line in it.
    fn file(&self) -> String {
        let Self { width, height, shapes } = self;
        let has_line = |kind: &Kind| shapes.contains(&format!("\"{} curve\"", class(*kind)));
        let mut legend = String::new();
        for (index, kind) in Kind::ALL.into_iter().filter(has_line).enumerate() {
            let x = 16.0 + NAME * index as f64;
            legend += &dot(class(kind), x + 6.0, height + 6.0, kind.name());
            legend += &text(x + 18.0, height + 10.0, "start", "name", kind.name());
        }

        let height = if legend.is_empty() { *height } else { height + LEGEND };
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             role=\"img\"><style>{STYLE}</style>{shapes}{legend}</svg>\n"
        )
    }
}

/// Draws an SVG polyline through `points`, in the colour of the given system.
fn polyline(kind: Kind, points: impl Iterator<Item = (f64, f64)>) -> String {
    let points: Vec<_> = points.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    format!(r#"<polyline class="{} curve" points="{}"/>"#, class(kind), points.join(" "))
}

/// Returns the CSS class that sets a system's colour.
fn class(kind: Kind) -> &'static str {
    match kind {
        Kind::Kv => "kv",
        Kind::KvUnary => "kv-unary",
        Kind::KvBaseline => "kv-baseline",
        Kind::Kv2Gib => "kv-2gib",
        Kind::KvGathered => "kv-gathered",
        Kind::KvLease => "kv-lease",
        Kind::Etcd => "etcd",
        Kind::Nats => "nats",
        Kind::Valkey => "valkey",
    }
}
