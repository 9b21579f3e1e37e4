//! The commands on backups share the options of a store, the progress bar, Ctrl-C, and the exit codes.

use std::{io::Read, path::Path, pin::pin, time::Duration};

use futures_util::FutureExt;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use kv_client::admin::format::size;
use tokio::time::{Instant, sleep};

use crate::{
    backup::{Error, Progress, Store, StoreOptions},
    input,
    options::typed,
    output::exit::Exit,
};

pub(super) const URLS: &str = "\
URL is a directory, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH. An object store takes its settings from
variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, AWS_ENDPOINT and AWS_ALLOW_HTTP.";

const DRAW_EVERY: Duration = Duration::from_millis(100);
/// Time between two lines of progress, where standard error is no terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);
/// The rest of a longer identity file is not read.
const IDENTITY_BYTES_MAX: u64 = 1024 * 1024;

#[derive(Debug, clap::Args)]
pub(super) struct StoreTimeout {
    /// Time for each request to the store, retries included
    #[arg(long, global = true, value_name = "DURATION", default_value = "2m", value_parser = typed::duration)]
    store_timeout: Duration,
}

/// The work of one command on one store.
pub(super) struct Session {
    pub(super) options: StoreOptions,
}

impl Session {
    pub(super) fn new(timeout: &StoreTimeout, identity: Option<&Path>) -> Result<Self, Exit> {
        let mut options = StoreOptions { timeout: timeout.store_timeout, ..StoreOptions::default() };
        if let Some((file, name)) = identity.map(input::open).transpose()? {
            let read = file.take(IDENTITY_BYTES_MAX).read_to_string(&mut options.identities);
            read.map_err(|error| Exit::Usage(format!("{name}: {error}")))?;
        }
        Ok(Self { options })
    }

    pub(super) async fn open(&self, url: &str) -> Result<Store, Exit> {
        Store::open(url, self.options.clone()).await.map_err(stopped(""))
    }

    /// Shows the progress of the work: a bar on a terminal, else a line now and then.
    pub(super) async fn follow<T>(&self, work: impl Future<Output = T>) -> T {
        let template = "{prefix} [{bar:30}] {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
        let style = ProgressStyle::with_template(template).expect("the template is valid").progress_chars("=> ");
        let bar = ProgressBar::new(0).with_style(style).with_finish(ProgressFinish::AndClear);
        let (mut work, mut told) = (pin!(work), Instant::now());
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = sleep(DRAW_EVERY) => {}
            }
            let Progress { doing, done_bytes, total_bytes, .. } = self.options.tracker.progress();
            let doing = if doing.is_empty() { "waiting for the store" } else { doing };
            bar.set_prefix(doing);
            bar.set_length(total_bytes);
            bar.set_position(done_bytes);
            if bar.is_hidden() && told.elapsed() >= LINE_EVERY {
                told = Instant::now();
                eprintln!("{doing}: {} of {}", size(done_bytes), size(total_bytes));
            }
        }
    }

    /// The same for work that writes. From here on SIGINT and SIGTERM let it clean up and say how far it got.
    pub(super) async fn follow_to_its_end<T>(&self, work: impl Future<Output = T>) -> T {
        let tracker = self.options.tracker.clone();
        tokio::spawn(input::interrupted().map(move |()| tracker.interrupt()));
        self.follow(work).await
    }
}

/// The end after an error, with a sentence on the state that it leaves.
pub(super) fn stopped(state: &str) -> impl Fn(Error) -> Exit {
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
