//! Shows the progress of long-running operations: as a bar on a terminal, and otherwise as a new line whenever the
//! status changes.

use std::{
    io::{IsTerminal, stderr},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_client::admin::{Order, Progress, Reason, Removal, Step, Wait};

use serde_json::json;

use super::{Format, Output, exit::Exit};

/// Minimum interval between progress lines when nothing has changed except the amount of data sent.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// How long `kv status --wait` waits before printing its first progress line, so that short waits print nothing.
const FIRST_LINE_AFTER: Duration = Duration::from_secs(3);

/// A cluster administration operation that can either be just submitted, or be awaited until it completes.
pub(crate) trait Submittable: IntoFuture<Output = kv_client::Result<()>> {
    /// Makes the operation wait up to `time` for the cluster to complete it.
    fn with_wait(self, time: Duration) -> Wait<'static>;
}

impl Submittable for Order {
    fn with_wait(self, time: Duration) -> Wait<'static> {
        self.wait(time)
    }
}

impl Submittable for Removal {
    fn with_wait(self, time: Duration) -> Wait<'static> {
        self.wait(time)
    }
}

/// The messages shown to the user for a cluster administration operation.
#[derive(Debug)]
pub(crate) struct OperationMessages {
    /// The message shown while the operation is in progress, or after submitting it without waiting. For example, "node
    /// 2 is being drained".
    pub(crate) begun: String,
    /// The message shown when the operation has completed. For example, "node 2 is drained".
    pub(crate) done: String,
    /// The command that the user can run to check the operation's progress.
    pub(crate) status_command: &'static str,
}

/// Submits a cluster administration operation. If `wait` is set, shows progress and waits up to that long for the
/// operation to complete.
pub(crate) async fn submit(
    operation: impl Submittable,
    wait: Option<Duration>,
    told: OperationMessages,
    output: &Output,
) -> Result<(), Exit> {
    let OperationMessages { begun, done, status_command } = told;
    let Some(time) = wait else {
        operation.await.map_err(Exit::Admin)?;
        return report(&format!("{begun}; `{status_command}` shows how far it is"), false, output);
    };

    let mut display = Display::new(&begun);
    let waited = operation.with_wait(time).on_progress(|progress| display.show(progress)).into_future();
    let progress = tokio::select! {
        progress = waited => Some(progress),
        () = crate::signals::ctrl_c() => None,
    };
    display.clear();

    match progress {
        Some(Ok(progress)) if progress.is_done() => report(&done, true, output),
        Some(Ok(progress)) => {
            let time = humantime::format_duration(time);
            let message = format!(
                "not done after {time}: {}\n    The cluster goes on; `{status_command}` shows how far it is.",
                progress
            );
            Err(Exit::NotReady { message, waited: true })
        }
        Some(Err(error)) => Err(Exit::Admin(error)),
        None => Err(Exit::Failure(format!(
            "interrupted. An operation that was accepted goes on; `{status_command}` shows how far it is"
        ))),
    }
}

/// Prints the outcome of an operation. In JSON, the output also says whether the operation is complete.
pub(crate) fn report(message: &str, is_done: bool, output: &Output) -> Result<(), Exit> {
    match output.format {
        Format::Json => output.line(json!({ "done": is_done, "message": message })),
        Format::Table | Format::Raw => output.line(message),
    }
}

/// Creates a progress indicator that counts keys on standard error, with a bar if `total` is known. It is shown only on
/// a terminal, and is cleared when dropped.
pub(crate) fn bar(doing: &'static str, total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => {
            styled(ProgressBar::new(total), doing, "{prefix} [{bar:30}] {human_pos} of {human_len} keys, {eta} left")
        }
        None => styled(ProgressBar::no_length(), doing, "{prefix}: {human_pos} keys"),
    }
}

/// Creates a progress indicator like [`bar`], but counting bytes instead of keys.
pub(crate) fn bytes_bar(doing: &'static str, total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => {
            styled(ProgressBar::new(total), doing, "{prefix} [{bar:20}] {bytes} of {total_bytes}, {eta} left")
        }
        None => styled(ProgressBar::no_length(), doing, "{prefix}: {bytes}, {bytes_per_sec}"),
    }
}

fn styled(bar: ProgressBar, doing: &'static str, template: &str) -> ProgressBar {
    bar.with_style(style(template)).with_prefix(doing).with_finish(ProgressFinish::AndClear)
}

/// Returns the style of all of `kv`'s progress bars, with the layout of an `indicatif` template.
pub(crate) fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ")
}

/// Displays an operation's progress on standard error, as a bar on a terminal and as log lines otherwise.
#[derive(Debug)]
pub(crate) struct Display {
    /// The progress bar, or `None` if standard error is not a terminal.
    bar: Option<ProgressBar>,
    /// The state that the last progress line described, and when that line was printed.
    last: Option<(ProgressKey, Instant)>,
    /// The earliest time at which [`Display::show_wait`] may print another progress line.
    quiet_until: Instant,
}

/// The number of completed steps and the list of pending steps. When either changes, a new progress line is printed
/// immediately.
type ProgressKey = (usize, Vec<Step>);

impl Display {
    pub(crate) fn new(what: &str) -> Self {
        let style = style("{prefix} [{bar:30}] {wide_msg}");
        let bar = stderr().is_terminal().then(|| ProgressBar::new(100).with_style(style).with_prefix(what.to_owned()));
        Self { bar, last: None, quiet_until: Instant::now() + FIRST_LINE_AFTER }
    }

    /// Shows progress while waiting for cluster conditions, as in `kv status --wait`, rather than for a submitted admin
    /// operation. `awaited` describes the conditions that are still unmet.
    pub(crate) fn show_wait(&mut self, percent: usize, awaited: String) {
        if let Some(bar) = &self.bar {
            bar.set_position(percent as u64);
            bar.set_message(awaited);
        } else if Instant::now() >= self.quiet_until {
            self.quiet_until = Instant::now() + PROGRESS_LINE_INTERVAL;
            eprintln!("waiting: {awaited}");
        }
    }

    fn show(&mut self, progress: &Progress) {
        if let Some(bar) = &self.bar {
            bar.set_position(progress.percent().into());
            bar.set_message(progress.to_string());
            return;
        }
        if let Some(line) = self.line(progress, Instant::now()) {
            eprintln!("{line}");
        }
    }

    /// Returns the next progress line to print, or `None` if there is nothing new to report.
    fn line(&mut self, progress: &Progress, now: Instant) -> Option<String> {
        // Ignore the transfer percentage in the comparison, since it changes constantly.
        let steady = |step: &Step| {
            let mut step = step.clone();
            if let Reason::Sending { percent: Some(percent), .. } = &mut step.reason {
                *percent = 0;
            }
            step
        };
        let news = (progress.done, progress.steps.iter().map(steady).collect());
        let is_old =
            |(last, at): &(ProgressKey, Instant)| *last == news && now.duration_since(*at) < PROGRESS_LINE_INTERVAL;
        if progress.is_done() || progress.steps.is_empty() || self.last.as_ref().is_some_and(is_old) {
            return None;
        }
        self.last = Some((news, now));
        Some(progress.to_string())
    }

    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
