//! The progress of an operation, for people: a bar on a terminal, else a line whenever there is news.

use std::{
    io::{IsTerminal, stderr},
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_client::admin::{Order, Progress, Reason, Removal, Step, Wait};

use serde_json::json;

use super::{Format, Output, exit::Exit};

/// Time between two lines that differ only in how much was sent.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// A wait that follows no operation writes no line if it is shorter than this.
const FIRST_LINE_AFTER: Duration = Duration::from_secs(3);

/// An operation that can be submitted with or without a wait.
pub(crate) trait Submittable: IntoFuture<Output = kv_client::Result<()>> {
    /// The operation with a wait.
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

/// The sentences about an operation.
#[derive(Debug)]
pub(crate) struct OperationMessages {
    /// While it is carried out, and if it is not waited for: "node 2 is being drained".
    pub(crate) begun: String,
    /// When it is carried out: "node 2 is drained".
    pub(crate) done: String,
    /// The command that shows how far it is.
    pub(crate) status_command: &'static str,
}

/// Submits an operation, and waits until it is carried out if there is a time for that.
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

/// Tells what has become of an operation.
pub(crate) fn report(message: &str, is_done: bool, output: &Output) -> Result<(), Exit> {
    match output.format {
        Format::Json => output.line(json!({ "done": is_done, "message": message })),
        Format::Table | Format::Raw => output.line(message),
    }
}

/// A count of keys on standard error, with a bar if their number is known. It shows only on a terminal, and goes when
/// it is dropped.
pub(crate) fn bar(doing: &'static str, total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => {
            styled(ProgressBar::new(total), doing, "{prefix} [{bar:30}] {human_pos} of {human_len} keys, {eta} left")
        }
        None => styled(ProgressBar::no_length(), doing, "{prefix}: {human_pos} keys"),
    }
}

/// The same as [`bar`], for bytes.
pub(crate) fn bytes_bar(doing: &'static str, total: Option<u64>) -> ProgressBar {
    match total {
        Some(total) => {
            styled(ProgressBar::new(total), doing, "{prefix} [{bar:20}] {bytes} of {total_bytes}, {eta} left")
        }
        None => styled(ProgressBar::no_length(), doing, "{prefix}: {bytes}, {bytes_per_sec}"),
    }
}

fn styled(bar: ProgressBar, doing: &'static str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
    bar.with_style(style).with_prefix(doing).with_finish(ProgressFinish::AndClear)
}

/// Shows progress on standard error.
#[derive(Debug)]
pub(crate) struct Display {
    /// `None` if standard error is no terminal.
    bar: Option<ProgressBar>,
    /// The last line, and when it was written.
    last: Option<(ProgressKey, Instant)>,
    /// The earliest time for the next line of [`Display::show_wait`].
    quiet_until: Instant,
}

/// A change in these makes a new line at once.
type ProgressKey = (usize, Vec<Step>);

impl Display {
    pub(crate) fn new(what: &str) -> Self {
        let bar = stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{prefix} [{bar:30}] {wide_msg}").expect("the template is valid");
            let bar = ProgressBar::new(100).with_prefix(what.to_owned());
            bar.set_style(style.progress_chars("=> "));
            bar
        });
        Self { bar, last: None, quiet_until: Instant::now() + FIRST_LINE_AFTER }
    }

    /// Shows a wait that follows no operation.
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

    /// The next line, if there is news.
    fn line(&mut self, progress: &Progress, now: Instant) -> Option<String> {
        // How much was sent changes all the time.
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
