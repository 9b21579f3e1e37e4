//! Leader election: three candidates take turns as leader while an observer reports each one. Fencing prevents a former
//! leader from writing.
//!
//! `cargo run -p kv-client --example leader_election [URL]`

mod common;

use std::time::Duration;

use common::Failed;
use kv_client::{Client, Leaders, LockGuard};

/// The key used for the leader election. The part in braces is a hash tag, which puts the key in the same shard as the
/// leader's data. A write that is conditional on still being the leader then costs no more than a plain put.
const ELECTION: &str = "example/{scheduler}/leader";

async fn run(client: &Client, name: &'static str) -> Result<(), Failed> {
    let leadership = client.election(ELECTION).campaign(name).ttl(Duration::from_secs(10)).await?;
    tokio::select! {
        led = lead(client, name, &leadership) => led?,
        () = leadership.lost() => return Err(format!("{name} has lost the leadership").into()),
    }
    Ok(leadership.release().await?)
}

async fn lead(client: &Client, name: &str, leadership: &LockGuard) -> Result<(), Failed> {
    client.put("example/{scheduler}/plan", format!("made by {name}")).fence(leadership).await?;
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(())
}

async fn observe(mut leaders: Leaders) -> Result<(), Failed> {
    let mut seen = 0;
    while seen < 3
        && let Some(leader) = leaders.next().await
    {
        match leader {
            Ok(Some(leader)) => {
                println!("{} leads with token {}", leader.text()?, leader.revision);
                seen += 1;
            }
            Ok(None) => {}
            Err(error) => eprintln!("the leader is not known: {error}"),
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    let leaders = client.election(ELECTION).observe().await?;
    tokio::try_join!(observe(leaders), run(&client, "host1"), run(&client, "host2"), run(&client, "host3"))?;
    Ok(())
}
