//! The playground as a child of another program, such as a test: commands come as lines, and answers go as lines of JSON.

use std::{io, thread};

use serde_json::json;
use tokio::sync::mpsc;

use super::{run::Session, sockets::Sockets};
use crate::output::{captured, flushed, print_line};

/// Prints the cluster's address, and then answers each line of the input, until that ends or says `\quit`.
pub(super) async fn serve(session: &mut Session, sockets: Option<&Sockets>) {
    let url = session.cluster.url();
    print_line(match sockets {
        Some(sockets) => json!({ "url": url, "sockets": sockets.url, "ticket": sockets.ticket }),
        None => json!({ "url": url }),
    });

    let mut lines = input();
    while let Some(line) = lines.recv().await {
        let (status, output) = captured(session.run_line(line.trim())).await;
        let Some(status) = status else { return };
        print_line(json!({ "status": status, "output": output.trim_end() }));
        flushed().await;
    }
}

/// Starts a thread that reads the input. Reading blocks, and signals must not wait for it.
fn input() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line)));
    lines
}
