//! Code shared by the backup commands: store options, the progress bar, Ctrl-C handling and exit codes.

use std::{
    fmt::Display,
    io::Read,
    num::NonZeroUsize,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use futures_util::FutureExt;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use tokio::time::{Instant, timeout};

use crate::{
    input,
    options::typed,
    output::{exit::Exit, log},
    signals,
};
use kv_client::{
    admin::format::size,
    backup::{Error, JOBS_DEFAULT, Progress, Store, StoreOptions},
};
use kv_common::text;

pub(super) const URLS: &str = "\
URL is a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. An object store takes its settings from \
environment variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP.";

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between progress lines when standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum size of an age identity (secret key) file, in bytes. Larger files are rejected.
const IDENTITY_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Debug, clap::Args)]
pub(super) struct StoreTimeout {
    /// Timeout for each request to the backup store, including retries; shorter outages are tolerated
    #[arg(long, global = true, value_name = "DURATION", default_value = "2m", value_parser = typed::duration)]
    store_timeout: Duration,
}

/// Options shared by the commands that read a backup's data files.
#[derive(Debug, clap::Args)]
pub(super) struct ReadOptions {
    /// The file with the age secret key that decrypts the backup; without it, `verify` checks only the hashes of an
    /// encrypted backup
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Number of shards to process in parallel, up to 64; each uses about 50 MiB of memory
    #[arg(long, value_name = "N", default_value_t = JOBS_DEFAULT.get() as u8, value_parser = text::number_within::<u8>(1..=64))]
    jobs: u8,
}

impl ReadOptions {
    pub(super) fn has_identity(&self) -> bool {
        self.identity.is_some()
    }
}

/// A command's access to a backup store: holds the store options, and reports the progress of operations.
pub(super) struct Session {
    pub(super) options: StoreOptions,
}

impl Session {
    pub(super) fn new(timeout: &StoreTimeout) -> Self {
        let mut options = StoreOptions::default();
        options.timeout = timeout.store_timeout;
        Self { options }
    }

    pub(super) fn for_reading(mut self, reading: &ReadOptions) -> Result<Self, Exit> {
        self.options.jobs = NonZeroUsize::new(reading.jobs.into()).unwrap_or(JOBS_DEFAULT);
        if let Some(path) = &reading.identity {
            self.options.identities = read_identities(path)?;
        }
        Ok(self)
    }

    pub(super) async fn open(&self, url: &str) -> Result<Store, Exit> {
        self.with_progress(Store::open(url, self.options.clone())).await.map_err(exit_with_state(""))
    }

    /// Runs `work` while showing its progress, as a bar on a terminal and as periodic lines otherwise. Warnings are
    /// printed as they occur.
    pub(super) async fn with_progress<T>(&self, work: impl Future<Output = T>) -> T {
        let template = "{prefix} [{bar:30}] {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(0).with_style(style).with_finish(ProgressFinish::AndClear);
        let mut work = pin!(work);
        let mut last_printed = Instant::now();
        loop {
            let done = timeout(REDRAW_INTERVAL, &mut work).await;
            for warning in self.options.tracker.take_warnings() {
                bar.suspend(|| log(format!("kv: {warning}")));
            }
            if let Ok(done) = done {
                return done;
            }

            let Progress { doing, done_bytes, total_bytes, .. } = self.options.tracker.progress();
            let doing = if doing.is_empty() { "waiting for the store" } else { doing };
            bar.set_prefix(doing);
            bar.set_length(total_bytes);
            bar.set_position(done_bytes);
            if bar.is_hidden() && last_printed.elapsed() >= PROGRESS_LINE_INTERVAL {
                last_printed = Instant::now();
                match total_bytes {
                    0 => log(doing),
                    _ => log(format!("{doing}: {} of {}", size(done_bytes), size(total_bytes))),
                }
            }
        }
    }

    /// Like `with_progress`, but for operations that write. From this call on, SIGINT and SIGTERM interrupt the
    /// operation instead of killing the process, so that it can clean up and report how far it got.
    pub(super) async fn with_progress_and_cleanup<T>(&self, work: impl Future<Output = T>) -> T {
        let tracker = self.options.tracker.clone();
        tokio::spawn(signals::interrupted().map(move |()| tracker.interrupt()));
        self.with_progress(work).await
    }
}

fn read_identities(path: &Path) -> Result<String, Exit> {
    if path.to_string_lossy().to_ascii_uppercase().contains("AGE-SECRET-KEY-") {
        return Err(Exit::Usage(
            "--identity takes the name of a file, and not the key; - reads standard input".to_owned(),
        ));
    }
    let (file, name) = input::open(path)?;
    let refused = |cause: &dyn Display| Exit::Usage(format!("{name}: {cause}"));
    let mut bytes = Vec::new();
    file.take(IDENTITY_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| refused(&error))?;

    if bytes.len() as u64 > IDENTITY_BYTES_MAX {
        return Err(refused(&"it is larger than 1 MiB, so it is not an identity file"));
    }
    // The identity file is itself encrypted, so only its first line is text. Keep that line, which is enough for the
    // store to recognize the format.
    if bytes.starts_with(b"age-encryption.org/") {
        bytes.truncate(bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len()));
    }
    let text = text::decode(&bytes).map_err(|error| refused(&error))?;
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        return Err(refused(&"it has no key; name the file that `age-keygen -o` wrote"));
    }
    Ok(text)
}

/// Returns a function that converts a backup error to an `Exit`, appending `state` to the error message. `state` tells
/// the user what the failed command did or didn't change, for example "Nothing was written."
pub(super) fn exit_with_state(state: &str) -> impl Fn(Error) -> Exit {
    move |error| {
        let message = format!("{error}\n    {state}").trim_end().to_owned();
        match error {
            Error::Cluster(error) if error.kind() != kv_client::ErrorKind::Invalid => Exit::stopped(error, state),
            Error::Cluster(_) | Error::Invalid(_) => Exit::Usage(message),
            Error::Store(_) => Exit::NotReady { message, waited: false },
            _ => Exit::Failure(message),
        }
    }
}
