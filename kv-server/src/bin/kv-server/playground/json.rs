//! The playground's JSON mode, for use as a child process of another program such as a test. It reads one command per
//! line, and prints one line of JSON for each.

use std::{io, thread};

use serde_json::json;
use tokio::sync::mpsc;

use super::{run::Session, sockets::Sockets};
use crate::output::{captured, flushed, print_line};

/// Prints the cluster's URL and a node's HTTP address, then runs each input line and prints its result, until end of
/// input or `\quit`.
pub(super) async fn serve(session: &mut Session, sockets: Option<&Sockets>) {
    let url = session.cluster.url();
    let http = session.cluster.nodes().find_map(|node| session.cluster.addresses(node)?.http);
    print_line(match sockets {
        Some(sockets) => json!({ "url": url, "http": http, "sockets": sockets.url, "ticket": sockets.ticket }),
        None => json!({ "url": url, "http": http }),
    });

    let mut lines = input();
    while let Some(line) = lines.recv().await {
        let (status, output) = captured(session.run_line(line.trim())).await;
        let Some(status) = status else { return };
        print_line(json!({ "status": status, "output": output.trim_end() }));
        flushed().await;
    }
}

/// Spawns a thread that reads lines from stdin. Reading blocks, and must not delay signal handling.
fn input() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
    lines
}
