//! Renders a violated guarantee. Each operation in the counterexample is drawn as a bar from its invocation to its
//! completion.
//!
//! These operations can be a minute apart while each takes only a millisecond. Invocations and completions are
//! therefore drawn in order at equal distances, labelled with their times, rather than to scale. Two bars overlap if
//! the operations were concurrent.

use super::{
    axis::WIDTH,
    svg::{escaped, line, rect, text},
};
use crate::{
    checkers::{Counterexample, Guarantee, formatting},
    history::{Call, Operation},
};

const LEFT: f64 = 24.0;
const END: f64 = WIDTH - 24.0;
const TOP: f64 = 30.0;
const ROW: f64 = 46.0;
const BAR: f64 = 16.0;
/// Maximum number of operations drawn for a counterexample. The terminal report can show more.
const SHOWN_MAX: usize = 24;

/// Renders the HTML section for one violated guarantee.
pub(super) fn section(guarantee: Guarantee, violated: &Counterexample) -> String {
    let key = violated.key.as_ref().map_or_default(|key| format!("Key <b>{}</b>: ", escaped(key.as_str())));
    format!(
        "<div class=\"broken\"><h2>Broken: {}</h2>\n<p>{key}{}. {}; each bar goes from the \
         call to its answer, and events are shown in order, not to scale.</p>\n{}</div>\n",
        escaped(guarantee.term()),
        escaped(&violated.reason),
        formatting::counterexample_intro(violated.operations.len(), violated.searched_count, ""),
        picture(&violated.operations[..violated.operations.len().min(SHOWN_MAX)])
    )
}

fn picture(operations: &[Operation]) -> String {
    let answered = operations.iter().filter_map(|operation| operation.completed.as_ref().map(|(at, _)| *at));
    let mut moments: Vec<_> = operations.iter().map(|operation| operation.invoked).chain(answered).collect();
    moments.sort_unstable();
    moments.dedup();

    let height = TOP + ROW * operations.len() as f64 + 34.0;
    let step = (END - LEFT) / moments.len().max(1) as f64;
    let x = |place: usize| LEFT + step * (place as f64 + 0.5);
    let place = |at| moments.binary_search(&at).unwrap_or_default();

    let mut svg = format!(r#"<svg viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">"#);
    for (number, moment) in moments.iter().enumerate() {
        svg += &line("moment", x(number), TOP - 8.0, x(number), height - 28.0);
        // With many moments, adjacent labels would overlap, so only some moments get one.
        if moments.len() <= 12 || number.is_multiple_of(moments.len() / 8) {
            let at = format!("{:.6} s", moment.micros as f64 / 1e6);
            svg += &text(x(number), height - 12.0, "middle", "tick", &at);
        }
    }

    let last =
        operations.iter().max_by_key(|operation| operation.completed.as_ref().map(|(at, _)| *at)).map(|last| last.id);
    for (row, operation) in operations.iter().enumerate() {
        let y = TOP + ROW * row as f64;
        let from = x(place(operation.invoked));
        let to = operation.completed.as_ref().map_or(END, |(at, _)| x(place(*at)));
        let kind = if matches!(operation.call, Call::Write { .. }) { " write" } else { "" };
        let last = if Some(operation.id) == last { " last" } else { "" };
        let open = if operation.completed.is_none() || operation.is_open_write() { " open" } else { "" };
        svg += &rect(&format!("bar{kind}{last}{open}"), from, y + 20.0, (to - from).max(3.0), BAR, "");

        let tooltip = format!(
            "client {}: {}  \u{2192} {}",
            operation.client,
            formatting::call(&operation.call),
            formatting::answer(operation)
        );
        // Shift the label of a late operation to the left, so that it still fits.
        let label_width = 6.6 * tooltip.chars().count() as f64;
        svg += &text(from.min(END - label_width).max(LEFT), y + 14.0, "start", "name", &tooltip);
    }

    svg + "</svg>\n"
}
