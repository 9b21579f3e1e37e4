//! A plot, either in the page or in a file of its own for pages that allow no HTML.

use kv_judge::report::svg::{dot, text};

use super::{STYLE, class};
use crate::kind::Kind;

/// Height of a line of the legend.
const LINE: f64 = 22.0;
/// Width of a system's name in the legend.
const NAME: f64 = 170.0;

/// The shapes of a plot, and its size.
#[derive(Debug)]
pub(super) struct Plot {
    pub(super) width: f64,
    pub(super) height: f64,
    pub(super) shapes: String,
}

impl Plot {
    /// The plot as part of the page, which has the style and the legend.
    pub(super) fn inline(&self) -> String {
        let Self { width, height, shapes } = self;
        format!("<svg viewBox=\"0 0 {width} {height}\" width=\"{width}\" role=\"img\">{shapes}</svg>\n")
    }

    /// The plot as a complete SVG file, with style and a legend of the systems that have a dot in it.
    pub(super) fn file(&self) -> String {
        let Self { width, height, shapes } = self;
        let has_dot = |kind: &Kind| shapes.contains(&format!("<circle class=\"{}\"", class(*kind)));
        let kinds: Vec<_> = Kind::ALL.into_iter().filter(has_dot).collect();
        let in_line = ((width - 16.0) / NAME).floor().max(1.0);
        let mut legend = String::new();
        for (index, kind) in kinds.iter().enumerate() {
            let (x, y) = (16.0 + NAME * (index as f64 % in_line), height + LINE * (index as f64 / in_line).floor());
            legend += &dot(class(*kind), x + 6.0, y + 6.0, kind.name());
            legend += &text(x + 18.0, y + 10.0, "start", "name", kind.name());
        }
        let height = height + LINE * (kinds.len() as f64 / in_line).ceil() + 6.0;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\" \
             role=\"img\"><style>{STYLE}</style>{shapes}{legend}</svg>\n"
        )
    }
}
