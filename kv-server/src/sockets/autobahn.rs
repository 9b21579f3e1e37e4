//! An echo server for the Autobahn WebSocket test suite, built on the socket server's listener, upgrade and framing
//! code.

use std::{env, process::Command};

use tokio::{
    net::TcpStream,
    task::{LocalSet, spawn_blocking, spawn_local},
};

use super::{
    listener::Listener,
    session::connection::Connection,
    upgrade::{Origins, upgrade},
};

/// Size of the largest message that the Autobahn suite sends, in bytes.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

async fn echo(stream: TcpStream) {
    let origins = Origins::new(&[]).unwrap();
    let upgraded = upgrade(Box::new(stream), &origins, &|_| {}).await.unwrap();
    let mut connection = Connection::new(upgraded.io, MESSAGE_BYTES_MAX);
    loop {
        match connection.receive().await {
            Ok(message) if message.is_text() || message.is_binary() => connection.send(message),
            Ok(_) => {}
            Err(ending) => return connection.close(ending).await,
        }
    }
}

#[tokio::test]
#[ignore = "needs the suite; run tests/sockets/autobahn"]
async fn the_frames_pass_autobahn() {
    let listener = Listener::bind("sockets", "127.0.0.1:0", false).unwrap();
    let mut suite = Command::new(env::var("KV_AUTOBAHN").unwrap());
    suite.arg(format!("ws://{}", listener.address));

    let tasks = LocalSet::new();
    tasks.spawn_local(async move {
        loop {
            spawn_local(echo(listener.accept().await.0));
        }
    });
    let status = tasks.run_until(spawn_blocking(move || suite.status())).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
}
