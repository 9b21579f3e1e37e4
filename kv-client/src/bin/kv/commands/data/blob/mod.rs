//! `blob`: stores, fetches, lists and deletes files of any size.

mod files;
mod replacement;

use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::StreamExt;
use kv_client::{
    Error, ErrorKind, Outcome, Revision,
    admin::format::size,
    blobs::{Blob, Bucket, Collected, Download, GRACE_DEFAULT},
};
use kv_core::codec::hex;
use serde_json::{Value, json};

use self::files::{Sink, Source};
use super::lock;
use crate::{
    options::{Common, typed},
    output::{Format, Output, exit::Exit, json_line, progress, shown},
};

/// Maximum number of lines that `blob ls` prints in a single write.
const LINES_PER_WRITE_MAX: usize = 1_000;

/// The subcommands of `kv blob`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BlobCommand {
    /// Upload a file; readers see the old blob until the upload is complete
    ///
    /// If the blob's name ends with a slash, the file's name is appended. With -o json, the output includes the blob's
    /// SHA-256, as it does for `ls`.
    Put {
        /// The blob to write; if it ends with a slash, the file name is appended
        #[arg(value_name = "BUCKET/NAME", value_parser = target)]
        blob: BlobPath,
        /// The file to upload, or - for standard input
        file: PathBuf,
        /// Write only if the blob does not exist
        #[arg(long, conflicts_with = "if_revision")]
        if_absent: bool,
        /// Write only if the blob is at this revision
        #[arg(long, value_name = "REVISION", value_parser = kv_common::text::number::<u64>)]
        if_revision: Option<u64>,
        #[command(flatten)]
        grace: Grace,
    },
    /// Download a blob
    ///
    /// Until the download is complete, the data is written to a hidden file .kv-blob-* next to the output file. Only
    /// SIGKILL or a crash leaves the hidden file behind. An existing output file keeps its access control list. When
    /// writing to a terminal, control characters are escaped.
    Get {
        /// The blob to download
        #[arg(value_name = "BUCKET/NAME", value_parser = blob)]
        blob: BlobPath,
        /// The output file, or - for standard output; an existing file is replaced once the download is complete, and
        /// keeps its owner and mode
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Download only this byte range, zero-based and inclusive: 0-99, or 512MiB- to read to the end
        #[arg(long, value_name = "FIRST-LAST", value_parser = range)]
        range: Option<RangeInclusive<u64>>,
    },
    /// List blobs, sorted by name in byte order
    Ls {
        /// The bucket to list, optionally followed by a name prefix
        #[arg(value_name = "BUCKET[/PREFIX]")]
        prefix: String,
    },
    /// Delete a blob; on a full disk, this only works with --grace 0
    Rm {
        /// The blob to delete
        #[arg(value_name = "BUCKET/NAME", value_parser = blob)]
        blob: BlobPath,
        /// Delete only if the blob is at this revision
        #[arg(long, value_name = "REVISION", value_parser = kv_common::text::number::<u64>)]
        if_revision: Option<u64>,
        #[command(flatten)]
        grace: Grace,
    },
    /// Free the space of replaced or deleted blobs and abandoned uploads, once their grace period has expired
    Gc {
        /// The bucket to garbage-collect
        bucket: String,
        /// Also look for data that belongs to no blob, which `kv restore --prefix` can leave behind; if a disk is full,
        /// add --grace 0
        #[arg(long)]
        deep: bool,
        #[command(flatten)]
        grace: Grace,
    },
}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Grace {
    /// How long to keep the data of a replaced or deleted blob, so that readers can finish; 15m by default
    #[arg(long, value_name = "TIME", value_parser = typed::duration)]
    grace: Option<Duration>,
}

/// The bucket and name of a blob, parsed from `BUCKET/NAME`.
#[derive(Clone, Debug)]
pub(crate) struct BlobPath {
    bucket: String,
    name: String,
}

fn blob(text: &str) -> Result<BlobPath, &'static str> {
    match text.split_once('/') {
        Some((bucket, name)) if !name.is_empty() => Ok(BlobPath { bucket: bucket.to_owned(), name: name.to_owned() }),
        _ => Err("write the bucket and the name, as in photos/cat.jpg"),
    }
}

/// Parses the target of `blob put`: either `BUCKET/NAME`, or just `BUCKET/`.
fn target(text: &str) -> Result<BlobPath, &'static str> {
    match text.split_once('/') {
        Some((bucket, "")) => Ok(BlobPath { bucket: bucket.to_owned(), name: String::new() }),
        _ => blob(text),
    }
}

fn range(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    let read = |(first, last): (&str, &str)| {
        Some(typed::size(first).ok()?..=if last.is_empty() { u64::MAX } else { typed::size(last).ok()? })
    };
    text.split_once('-')
        .and_then(read)
        .filter(|range| !range.is_empty())
        .ok_or("write the first byte and the last, as in 0-99, or 512MiB- for the rest")
}

/// Runs a `kv blob` subcommand.
pub(crate) async fn run(common: &Common, command: BlobCommand, output: &Output) -> Result<(), Exit> {
    let open = async |bucket: &str, Grace { grace }| {
        common.connect().await.map(|client| client.blobs(bucket).grace(grace.unwrap_or(GRACE_DEFAULT)))
    };

    match command {
        BlobCommand::Put { blob, file, if_absent, if_revision, grace } => {
            let source = Source::open(&file)?;
            let condition = if_revision.or(if_absent.then_some(0));
            put(open(&blob.bucket, grace).await?, &blob, source, condition, output).await
        }
        BlobCommand::Get { blob, file, range } => {
            let bucket = open(&blob.bucket, Grace::default()).await?;
            get(bucket, &blob.name, range.unwrap_or(0..=u64::MAX), &file).await
        }
        BlobCommand::Ls { prefix } => {
            let (bucket, prefix) = prefix.split_once('/').unwrap_or((&prefix, ""));
            list(open(bucket, Grace::default()).await?, prefix, output).await
        }
        BlobCommand::Rm { blob, if_revision, grace } => {
            let mut delete = open(&blob.bucket, grace).await?.delete(&blob.name);
            if let Some(revision) = if_revision {
                delete = delete.if_revision(Revision(revision));
            }
            let existed = delete.await.map_err(not_written)?;
            let sentence = if existed { "deleted" } else { "the blob was absent" };
            output.success(sentence, &json!({ "deleted": existed }), existed.into())
        }
        BlobCommand::Gc { bucket, deep, grace } => {
            collect(open(bucket.trim_end_matches('/'), grace).await?, deep, output).await
        }
    }
}

async fn put(
    bucket: Bucket,
    target: &BlobPath,
    source: Source,
    condition: Option<u64>,
    output: &Output,
) -> Result<(), Exit> {
    let name = name_to_put(target, &source)?;

    let bar = progress::bytes_bar("storing", source.size);
    let mut put = bucket.put_stream(&name, source.chunks()).on_progress(move |stored| bar.set_position(stored));
    if let Some(revision) = condition {
        put = put.if_revision(Revision(revision));
    }
    let blob = put.await.map_err(not_written)?;

    let mut sentence = format!("{} at revision {}", size(blob.size), blob.revision);
    if name != target.name {
        sentence += &format!(" as {}/{}", target.bucket, shown(name.as_bytes()));
    }
    output.success(&sentence, &as_json(&blob), blob.revision.0)
}

/// Determines the name of the blob to write. As with `cp`, a target that ends with a slash is treated as a directory,
/// and the source file's name is appended.
fn name_to_put(target: &BlobPath, source: &Source) -> Result<String, Exit> {
    let folder = &target.name;
    if !folder.is_empty() && !folder.ends_with('/') {
        return Ok(target.name.clone());
    }

    let place = shown(format!("{}/{folder}", target.bucket).as_bytes());
    let unnamed =
        |cause: &str| Exit::Usage(format!("{cause}, so nothing is stored; name the blob, as in {place}cat.jpg"));
    let file_name = source.name.as_ref().ok_or_else(|| unnamed("the input has no name"))?;
    let file_name = file_name.to_str().ok_or_else(|| unnamed("the file's name is not valid UTF-8"))?;
    Ok(format!("{folder}{file_name}"))
}

async fn get(bucket: Bucket, name: &str, range: RangeInclusive<u64>, file: &Path) -> Result<(), Exit> {
    let absent = || Exit::Status(3, Some("the blob is absent".to_owned()));
    let download = bucket.get(name).await?.ok_or_else(absent)?.range(range);

    // Handle signals here so that the sink is dropped, which removes its temporary file.
    let mut signals = lock::listen()?;
    let mut sink = tokio::select! {
        opened = Sink::open(file) => opened?,
        _ = signals.next() => return Err(Exit::Failure("interrupted\n    Nothing is written.".to_owned())),
    };
    tokio::select! {
        copied = copy(download, &mut sink) => copied?,
        _ = signals.next() => return Err(Exit::Failure(format!("interrupted\n    {}", sink.state()))),
    }

    sink.finish()
}

async fn copy(mut download: Download, sink: &mut Sink) -> Result<(), Exit> {
    let bar = (!sink.is_terminal()).then(|| progress::bytes_bar("fetching", Some(download.remaining())));
    while let Some(chunk) = download.next().await {
        let chunk = chunk.map_err(|error| match error.kind() {
            // The default advice for `Corrupt` is about replicas, and doesn't apply to a blob.
            ErrorKind::Corrupt => Exit::Failure(format!("{error}\n    {}", sink.state())),
            _ => Exit::stopped(error, sink.state()),
        })?;
        bar.iter().for_each(|bar| bar.inc(chunk.len() as u64));
        sink.write(chunk).await?;
    }
    Ok(())
}

async fn list(bucket: Bucket, prefix: &str, output: &Output) -> Result<(), Exit> {
    let row =
        |[modified, size, revision, name]: [&str; 4]| format!("{modified:20}  {size:>10}  {revision:>8}  {name}\n");
    let mut header = (output.format == Format::Table).then(|| row(["MODIFIED", "SIZE", "REVISION", "NAME"]));
    // No request is in flight between batches, so a slow consumer of the output can't cause a timeout.
    let mut parts = bucket.list(prefix).chunks(LINES_PER_WRITE_MAX);
    while let Some(part) = parts.next().await {
        let mut text = header.take().unwrap_or_default().into_bytes();
        for blob in part {
            let blob = blob?;
            match output.format {
                Format::Table => text.extend(
                    row([&modified(&blob), &size(blob.size), &blob.revision.to_string(), &shown(blob.name.as_bytes())])
                        .bytes(),
                ),
                Format::Json => json_line(&mut text, &as_json(&blob)),
                Format::Raw => {
                    output.raw_line(&mut text, &[blob.name.as_bytes(), blob.size.to_string().as_bytes()], None)
                }
            }
        }
        output.write_chunk(text).await?;
    }
    if header.is_some() { output.line("no blobs") } else { output.check_exact() }
}

async fn collect(bucket: Bucket, is_deep: bool, output: &Output) -> Result<(), Exit> {
    let bar = progress::bar("deleting pieces", None);
    let collect = bucket.collect_garbage().on_progress(move |pieces| bar.set_position(pieces));
    let collect = if is_deep { collect.deep() } else { collect };
    let Collected { pieces, uploads, waiting, .. } =
        collect.await.map_err(|error| Exit::stopped(error, "It is safe to run the command again."))?;
    let sentence = format!("pieces deleted: {pieces}; uploads removed: {uploads}; not due yet: {waiting}");
    output.success(&sentence, &json!({ "pieces": pieces, "uploads": uploads, "waiting": waiting }), pieces)
}

fn not_written(error: Error) -> Exit {
    match error.outcome() {
        Outcome::NotApplied => Exit::stopped(error, "The blob is unchanged."),
        Outcome::Unknown => Exit::stopped(error, "`kv blob ls -o json` shows the blob with its SHA-256."),
    }
}

fn modified(blob: &Blob) -> String {
    humantime::format_rfc3339_seconds(blob.modified).to_string()
}

fn as_json(blob: &Blob) -> Value {
    json!({
        "name": blob.name,
        "size": blob.size,
        "sha256": hex(&blob.sha256),
        "modified": modified(blob),
        "revision": blob.revision.0,
    })
}
