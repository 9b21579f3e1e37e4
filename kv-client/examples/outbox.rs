//! The outbox pattern: a single transaction stores an order and publishes a message about it, so a crash can never
//! leave one without the other.
//!
//! `cargo run -p kv-client --example outbox [URL]`

mod common;

use common::Failed;
use kv_client::{
    Transaction,
    topics::{Received, TopicOptions, WhenFull},
};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    let orders = client.topic("example.orders");
    orders.create_if_absent(TopicOptions::default().partitions(4).when_full(WhenFull::DropOldest)).await?;
    let mut news = orders.subscribe().await?;

    let order = Transaction::new().put("example/order/17", "2 lamps").increment("example/lamps-sold", 2);
    // Using the customer as the message key keeps each customer's messages in order.
    client.transact(order.publish_with_key(&orders, "ada", "example/order/17")).await?;

    if let Some(Received::Message(message)) = news.next().await.transpose()? {
        let order = client.get(&message.value).await?.ok_or("a message without its order")?;
        println!("shipping {}; a restart would go on at {}", order.text()?, news.position());
    }
    Ok(())
}
