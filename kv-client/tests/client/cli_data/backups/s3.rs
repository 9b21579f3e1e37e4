//! An in-memory S3 mock on loopback that is just complete enough for small backups. Tests can make it reject requests,
//! hang or drop connections, and imitate other vendors. It also understands Azure's listings and batches of deletes.
//!
//! It doesn't verify request signatures. The [`seaweedfs`](super::seaweedfs) test covers those.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex},
    thread,
};

use super::Cluster;

pub(super) const URL: &str = "s3://bucket/kv";
pub(super) const AZURE_URL: &str = "az://bucket/kv";
const MODIFIED: &str = "Sat, 01 Jan 2000 00:00:00 GMT";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    Reject,
    Hang,
    /// Responds with the given HTTP status and S3 error code.
    Respond(&'static str, &'static str),
    /// Responds with 403 AccessDenied and the given message.
    RejectWith(&'static str),
    /// Responds to the first N matching requests with the given HTTP status and S3 error code.
    RespondAtFirst(usize, &'static str, &'static str),
    /// Executes the first N matching requests, but closes the connection without responding.
    LoseResponse(usize),
    /// Responds to the first N matching requests with 503 Service Unavailable.
    Busy(usize),
    /// Ignores the first N matching requests, leaving the connection open without ever responding.
    Ignore(usize),
    /// Truncates the responses to the first N matching requests by closing the connection after the headers.
    TruncateResponse(usize),
}

/// Configuration of the mock S3 bucket.
#[derive(Default)]
pub(super) struct Bucket {
    /// Whether Object Lock is enabled, which implies versioning and rejects uploads without a checksum.
    pub(super) is_locked: bool,
    /// Storage quota in bytes. Uploads are rejected while the total size of the objects is at or above the quota.
    pub(super) quota_bytes: Option<usize>,
    /// Whether objects can be neither deleted nor replaced, as on Google Cloud Storage without delete permission.
    pub(super) is_write_once: bool,
    /// Whether the response to a write has a version even if the bucket keeps none, as on Cloudflare R2.
    pub(super) reports_versions_of_writes: bool,
    /// Names of archived objects, which appear in listings but can't be read.
    pub(super) archived: Vec<String>,
}

pub(super) struct S3 {
    port: u16,
    state: Mutex<State>,
    healed: Condvar,
}

#[derive(Default)]
struct State {
    /// Stored objects, keyed by name relative to `URL`. Each value holds the simulated minute of the write and the
    /// contents.
    objects: BTreeMap<String, (u32, Vec<u8>)>,
    /// Parts of incomplete multipart uploads, keyed by object name and then by part number.
    parts: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
    minute: u32,
    /// The HTTP request line of every request received so far.
    requests: Vec<String>,
    bucket: Bucket,
    fault: Option<(String, usize, Fault)>,
    has_faulted: bool,
}

/// Returns the environment variables that point `kv` at an S3 server on a loopback port. With these set, `kv` contacts
/// no other address and doesn't need the system's root certificates.
pub(super) fn variables(port: u16) -> Vec<(&'static str, String)> {
    let variables = [
        ("AWS_ENDPOINT", &*format!("http://127.0.0.1:{port}")),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ALLOW_INVALID_CERTIFICATES", "true"),
        ("AWS_ACCESS_KEY_ID", "tester"),
        ("AWS_SECRET_ACCESS_KEY", "only-for-tests"),
    ];
    variables.map(|(name, value)| (name, value.to_owned())).into()
}

impl S3 {
    pub(super) fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let s3 = Arc::new(Self { port, state: Mutex::default(), healed: Condvar::new() });
        let shared = Arc::clone(&s3);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let s3 = Arc::clone(&shared);
                thread::spawn(move || s3.answer(&stream));
            }
        });
        s3
    }

    /// Configures the cluster's `kv` commands to use this mock S3 server.
    pub(super) fn serve(&self, cluster: Cluster) -> Cluster {
        Cluster { variables: variables(self.port), ..cluster }
    }

    /// Configures the cluster's `kv` commands to use this mock as an Azure container, at `AZURE_URL`.
    pub(super) fn serve_as_azure(&self, cluster: Cluster) -> Cluster {
        let variables = [
            ("AZURE_STORAGE_ENDPOINT", &*format!("http://127.0.0.1:{}", self.port)),
            ("AZURE_ALLOW_HTTP", "true"),
            ("AZURE_ALLOW_INVALID_CERTIFICATES", "true"),
            ("AZURE_STORAGE_ACCOUNT_NAME", "tester"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "onlyfortests"),
        ];
        Cluster { variables: variables.map(|(name, value)| (name, value.to_owned())).into(), ..cluster }
    }

    /// Injects `fault` into the S3 requests whose request line starts with `request` (for example `PUT files/`). The
    /// first `after` matching requests still succeed.
    pub(super) fn inject_fault(&self, request: &str, after: usize, fault: Fault) {
        let mut state = self.state.lock().unwrap();
        state.fault = Some((request.to_owned(), after, fault));
        state.has_faulted = false;
    }

    /// Returns whether any request has triggered the injected fault.
    pub(super) fn has_faulted(&self) -> bool {
        self.state.lock().unwrap().has_faulted
    }

    /// Returns the number of received requests whose request line starts with `request`.
    pub(super) fn requests(&self, request: &str) -> usize {
        self.state.lock().unwrap().requests.iter().filter(|line| line.starts_with(request)).count()
    }

    pub(super) fn heal(&self) {
        self.state.lock().unwrap().fault = None;
        self.healed.notify_all();
    }

    pub(super) fn advance_minutes(&self, minutes: u32) {
        self.state.lock().unwrap().minute += minutes;
    }

    pub(super) fn count(&self, folder: &str) -> usize {
        self.names(folder).len()
    }

    pub(super) fn names(&self, folder: &str) -> Vec<String> {
        self.state.lock().unwrap().objects.keys().filter(|name| name.starts_with(folder)).cloned().collect()
    }

    pub(super) fn read(&self, name: &str) -> Vec<u8> {
        self.state.lock().unwrap().objects[name].1.clone()
    }

    /// Overwrites an existing object directly, bypassing `kv`, or deletes it if `bytes` is `None`.
    pub(super) fn write(&self, name: &str, bytes: Option<Vec<u8>>) {
        let objects = &mut self.state.lock().unwrap().objects;
        let (minute, _) = objects.remove(name).unwrap();
        objects.extend(bytes.map(|bytes| (name.to_owned(), (minute, bytes))));
    }

    pub(super) fn configure(&self, bucket: Bucket) {
        self.state.lock().unwrap().bucket = bucket;
    }

    fn answer(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let mut head = String::new();
        while reader.read_line(&mut head)? > 2 {}
        let head = head.replace("%2F", "/").replacen("/bucket/kv/", "", 1);
        let mut body = vec![0; between(&head, "content-length: ", '\r').map_or(0, |bytes| bytes.parse().unwrap())];
        reader.read_exact(&mut body)?;

        // Azure's client sends each delete as the only request of a batch.
        let is_batch = head.contains("comp=batch");
        let head = match between(&String::from_utf8_lossy(&body).replace("%2F", "/"), "DELETE /bucket/kv/", ' ') {
            Some(name) if is_batch => format!("DELETE {name} HTTP/1.1"),
            _ => head,
        };

        let mut state = self.state.lock().unwrap();
        state.requests.extend(head.lines().next().map(str::to_owned));
        let fault = state.next_fault(&head);
        let (status, body) = match fault {
            Some(Fault::Reject) => error("403 Forbidden", "AccessDenied"),
            Some(Fault::RejectWith(message)) => error_with("403 Forbidden", "AccessDenied", message),
            Some(Fault::Respond(status, code) | Fault::RespondAtFirst(_, status, code)) => error(status, code),
            Some(Fault::LoseResponse(_)) => {
                state.apply(&head, body);
                return Ok(());
            }
            Some(Fault::Busy(_)) => error("503 Service Unavailable", "SlowDown"),
            Some(Fault::Hang) => {
                self.healed.wait_while(state, |state| state.fault.is_some()).unwrap().apply(&head, body)
            }
            Some(Fault::Ignore(_)) => {
                drop(state);
                return reader.read(&mut [0]).map(drop);
            }
            Some(Fault::TruncateResponse(_)) | None => state.apply(&head, body),
        };

        let (status, body) = if is_batch { batch_response(&status) } else { (status, body) };

        let fields = format!("connection: close\r\netag: \"1\"\r\nlast-modified: {MODIFIED}");
        write!(stream, "HTTP/1.1 {status}\r\n{fields}\r\ncontent-length: {}\r\n\r\n", body.len())?;
        let is_left_out = head.starts_with("HEAD") || matches!(fault, Some(Fault::TruncateResponse(_)));
        stream.write_all(if is_left_out { &[] } else { &body })
    }
}

fn error(status: &str, code: &str) -> (String, Vec<u8>) {
    error_with(status, code, "No.")
}

fn error_with(status: &str, code: &str, message: &str) -> (String, Vec<u8>) {
    let fields = format!("<Code>{code}</Code><Message>{message}</Message><HostId>7</HostId>");
    (status.to_owned(), format!("<?xml version=\"1.0\"?>\n<Error>{fields}</Error>").into())
}

/// Returns Azure's response to a batch of one request. The batch succeeds, whatever the `status` of that request.
fn batch_response(status: &str) -> (String, Vec<u8>) {
    let head = "202 Accepted\r\ncontent-type: multipart/mixed; boundary=batch";
    let body = format!("--batch\r\ncontent-id: 0\r\n\r\nHTTP/1.1 {status}\r\n\r\n\r\n--batch--\r\n");
    (head.to_owned(), body.into())
}

impl State {
    fn next_fault(&mut self, head: &str) -> Option<Fault> {
        let (_, after, fault) = self.fault.as_mut().filter(|(request, ..)| head.starts_with(request))?;
        if std::mem::replace(after, after.saturating_sub(1)) > 0 {
            return None;
        }
        if let Fault::Busy(times)
        | Fault::Ignore(times)
        | Fault::TruncateResponse(times)
        | Fault::LoseResponse(times)
        | Fault::RespondAtFirst(times, ..) = fault
        {
            *times = times.checked_sub(1)?;
        }
        self.has_faulted = true;
        Some(*fault)
    }

    fn put(&mut self, name: &str, head: &str, body: Vec<u8>) -> (String, Vec<u8>) {
        if self.bucket.is_locked && !head.contains("x-amz-checksum-sha256: ") {
            return error("400 Bad Request", "InvalidRequest");
        }
        if self.bucket.is_write_once && self.objects.contains_key(name) {
            return error("403 Forbidden", "AccessDenied");
        }
        let used_bytes: usize = self.objects.values().map(|(_, bytes)| bytes.len()).sum();
        if self.bucket.quota_bytes.is_some_and(|quota| used_bytes >= quota) {
            return error("403 Forbidden", "QuotaExceeded");
        }

        self.objects.insert(name.to_owned(), (self.minute, body));
        (success(self.bucket.is_locked || self.bucket.reports_versions_of_writes), Vec::new())
    }

    /// Lists a folder in Azure's format. All objects have the same time.
    fn azure_listing(&self, folder: &str) -> String {
        let rows = self.objects.iter().filter(|(name, _)| name.starts_with(folder)).map(|(name, (_, bytes))| {
            let size = format!("<Content-Length>{}</Content-Length>", bytes.len());
            let properties = format!("{size}<Last-Modified>{MODIFIED}</Last-Modified><Content-Type>a/b</Content-Type>");
            format!("<Blob><Name>kv/{name}</Name><Properties>{properties}</Properties></Blob>")
        });
        format!("<EnumerationResults><Blobs>{}</Blobs></EnumerationResults>", rows.collect::<Vec<_>>().concat())
    }

    /// Handles a request to start, continue, complete or abort a multipart upload. Like MinIO, the mock discards an
    /// upload's state once it is complete.
    fn upload(&mut self, name: &str, head: &str, body: Vec<u8>) -> (String, Vec<u8>) {
        if head.contains("?uploads") {
            self.parts.insert(name.to_owned(), BTreeMap::new());
            return ("200 OK".to_owned(), "<Result><UploadId>1</UploadId></Result>".into());
        }
        let Some(mut parts) = self.parts.remove(name) else { return error("404 Not Found", "NoSuchUpload") };

        if let Some(number) = between(head, "partNumber=", '&') {
            parts.insert(number.parse().unwrap(), body);
            self.parts.insert(name.to_owned(), parts);
        } else if head.starts_with("POST") {
            self.objects.insert(name.to_owned(), (self.minute, Vec::from_iter(parts.into_values()).concat()));
        }
        ("200 OK".to_owned(), "<Result><ETag>1</ETag></Result>".into())
    }

    /// Executes an S3 request, and returns the response's head and body. The head is the HTTP status, followed by any
    /// extra headers.
    fn apply(&mut self, head: &str, body: Vec<u8>) -> (String, Vec<u8>) {
        let name = between(head, " ", ' ').unwrap_or_default();
        if let Some((name, query)) = name.split_once('?')
            && query.contains("upload")
        {
            return self.upload(name, head, body);
        }

        let text = if head.starts_with("PUT") {
            return self.put(name, head, body);
        } else if head.starts_with("DELETE") && self.bucket.is_write_once {
            return error("403 Forbidden", "AccessDenied");
        } else if head.starts_with("DELETE") {
            self.objects.remove(name);
            String::new()
        } else if head.starts_with("POST") {
            // Like some S3 vendors, the mock doesn't support bulk deletes.
            return error("501 Not Implemented", "NotImplemented");
        } else if head.starts_with("GET") && self.bucket.archived.iter().any(|archived| archived == name) {
            return error("403 Forbidden", "InvalidObjectState");
        } else if let Some(folder) = between(name, "prefix=kv/", '/').filter(|_| name.contains("comp=list")) {
            self.azure_listing(folder)
        } else if let Some(folder) = between(name, "prefix=kv/", '/') {
            let rows =
                self.objects.iter().filter(|(name, _)| name.starts_with(folder)).map(|(name, (minute, bytes))| {
                    let (day, hour, minute) = (1 + minute / (24 * 60), minute / 60 % 24, minute % 60);
                    let time = format!("<LastModified>2000-01-{day:02}T{hour:02}:{minute:02}:00Z</LastModified>");
                    format!("<Contents><Key>kv/{name}</Key><Size>{}</Size>{time}</Contents>", bytes.len())
                });
            format!("<ListBucketResult>{}</ListBucketResult>", rows.collect::<Vec<_>>().concat())
        } else {
            let Some((_, bytes)) = self.objects.get(name) else { return ("404 Not Found".to_owned(), Vec::new()) };
            let Some(range) = between(head, "range: bytes=", '\r') else {
                return (success(self.bucket.is_locked), bytes.clone());
            };
            let (first, last) = range.split_once('-').unwrap();
            let status = format!("206 Partial Content\r\ncontent-range: bytes {range}/{}", bytes.len());
            return (status, bytes[first.parse().unwrap()..=last.parse().unwrap()].into());
        };

        ("200 OK".to_owned(), text.into())
    }
}

/// Returns the head of a successful response about one object.
fn success(has_version: bool) -> String {
    format!("200 OK{}", if has_version { "\r\nx-amz-version-id: 7" } else { "" })
}

fn between<'a>(text: &'a str, before: &str, after: char) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}
