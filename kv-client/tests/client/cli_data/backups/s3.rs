//! Enough of S3 for small backups, on loopback and in memory. It refuses or hangs when it is told to.
//!
//! It checks no signature and takes no upload in parts; [`seaweedfs`](super::seaweedfs) does.

use std::{
    collections::BTreeMap,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Condvar, Mutex},
    thread,
};

use super::Cluster;

pub(super) const URL: &str = "s3://bucket/kv";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Trouble {
    Refuses,
    Hangs,
}

pub(super) struct S3 {
    port: u16,
    state: Mutex<State>,
    healed: Condvar,
}

#[derive(Default)]
struct State {
    /// By their names below the URL, each with the minute in which it was written.
    objects: BTreeMap<String, (u32, Vec<u8>)>,
    minute: u32,
    trouble: Option<(&'static str, usize, Trouble)>,
    is_troubled: bool,
}

/// The variables for a store on loopback. With them `kv` asks no other address, and needs no roots of the system.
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

    /// Lets the cluster's `kv` find this store.
    pub(super) fn serve(&self, cluster: Cluster) -> Cluster {
        Cluster { variables: variables(self.port), ..cluster }
    }

    /// Troubles the requests that begin like `PUT files/`, after so many of them.
    pub(super) fn trouble(&self, request: &'static str, after: usize, trouble: Trouble) {
        let mut state = self.state.lock().unwrap();
        (state.trouble, state.is_troubled) = (Some((request, after, trouble)), false);
    }

    /// Whether a request has met the trouble.
    pub(super) fn is_troubled(&self) -> bool {
        self.state.lock().unwrap().is_troubled
    }

    pub(super) fn heal(&self) {
        self.state.lock().unwrap().trouble = None;
        self.healed.notify_all();
    }

    pub(super) fn pass_minutes(&self, minutes: u32) {
        self.state.lock().unwrap().minute += minutes;
    }

    pub(super) fn count(&self, folder: &str) -> usize {
        self.state.lock().unwrap().objects.keys().filter(|name| name.starts_with(folder)).count()
    }

    fn answer(&self, mut stream: &TcpStream) -> io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let head = head.replace("%2F", "/").replacen("/bucket/kv/", "", 1);
        let mut body = vec![0; between(&head, "content-length: ", '\r').map_or(0, |bytes| bytes.parse().unwrap())];
        reader.read_exact(&mut body)?;

        let mut state = self.state.lock().unwrap();
        let trouble = state.trouble.as_mut().filter(|(request, ..)| head.starts_with(request));
        let trouble = trouble.and_then(|(_, after, trouble)| {
            (std::mem::replace(after, after.saturating_sub(1)) == 0).then_some(*trouble)
        });
        state.is_troubled |= trouble.is_some();
        let (status, body) = match trouble {
            Some(Trouble::Refuses) => ("403 Forbidden".to_owned(), b"<Error><Code>AccessDenied</Code></Error>".into()),
            _ => {
                self.healed.wait_while(state, |state| trouble.and(state.trouble).is_some()).unwrap().apply(&head, body)
            }
        };
        let fields = "connection: close\r\netag: \"1\"\r\nlast-modified: Sat, 01 Jan 2000 00:00:00 GMT";
        write!(stream, "HTTP/1.1 {status}\r\n{fields}\r\ncontent-length: {}\r\n\r\n", body.len())?;
        stream.write_all(if head.starts_with("HEAD") { &[] } else { &body })
    }
}

impl State {
    /// Returns the status with any further fields, and the body.
    fn apply(&mut self, head: &str, body: Vec<u8>) -> (String, Vec<u8>) {
        let name = between(head, " ", ' ').unwrap_or_default();
        let text = if head.starts_with("PUT") {
            self.objects.insert(name.to_owned(), (self.minute, body));
            String::new()
        } else if let Some(name) = between(&String::from_utf8_lossy(&body), "<Key>kv/", '<') {
            self.objects.remove(name);
            format!("<DeleteResult><Deleted><Key>kv/{name}</Key></Deleted></DeleteResult>")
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
            let Some(range) = between(head, "range: bytes=", '\r') else { return ("200 OK".to_owned(), bytes.clone()) };
            let (first, last) = range.split_once('-').unwrap();
            let status = format!("206 Partial Content\r\ncontent-range: bytes {range}/{}", bytes.len());
            return (status, bytes[first.parse().unwrap()..=last.parse().unwrap()].into());
        };
        ("200 OK".to_owned(), text.into())
    }
}

fn between<'a>(text: &'a str, before: &str, after: char) -> Option<&'a str> {
    Some(text.split_once(before)?.1.split_once(after)?.0)
}
