//! Sells a limited stock, with a quota per customer. The shards check both limits, so buyers don't read the counters
//! and don't have to retry when another buyer changes them.
//!
//! `cargo run -p kv-client --example stock_and_quota [URL]`

mod common;

use common::Failed;
use futures_util::future::try_join_all;
use kv_client::{Client, ErrorKind, Transaction};

const STOCK: &str = "example/shop/stock";
const ITEMS_PER_CUSTOMER_MAX: i64 = 2;

#[derive(Debug, PartialEq)]
enum Sale {
    Sold,
    SoldOut { left: i64 },
    OverQuota { bought: i64 },
    AlreadyOrdered,
}

/// Takes `items` from the stock, counts them against the customer's quota and stores the order, all or nothing.
async fn buy(client: &Client, customer: &str, order_id: u32, items: u16) -> kv_client::Result<Sale> {
    // The hash tag keeps a customer's quota and orders in one shard.
    let quota = format!("example/shop/{{{customer}}}/bought");
    let order = format!("example/shop/{{{customer}}}/order/{order_id}");

    // The first counter is never locked, so it should be the one that all buyers share.
    let sale = Transaction::new()
        .increment_within(STOCK, -i64::from(items), 0..)
        .increment_within(&quota, i64::from(items), ..=ITEMS_PER_CUSTOMER_MAX)
        .require_absent(&order)
        .put(&order, items.to_string());

    let Err(error) = client.transact(sale).await else { return Ok(Sale::Sold) };
    match error.counter() {
        Some(left) if error.key() == Some(STOCK.as_bytes()) => Ok(Sale::SoldOut { left }),
        Some(bought) => Ok(Sale::OverQuota { bought }),
        None if error.kind() == ErrorKind::Conflict => Ok(Sale::AlreadyOrdered),
        None => Err(error),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let client = common::client().await?;
    client.delete_prefix("example/shop/").await?;
    client.put(STOCK, "5").await?;

    println!("ada buys 2: {:?}", buy(&client, "ada", 1, 2).await?);
    println!("ada repeats that order: {:?}", buy(&client, "ada", 1, 2).await?);
    println!("ada buys 1 more: {:?}", buy(&client, "ada", 2, 1).await?);

    let rush = ["bob", "cy", "di", "ed"].map(|customer| buy(&client, customer, 1, 1));
    println!("four customers want the last 3: {:?}", try_join_all(rush).await?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_client::testing::MemoryKv;

    use super::*;

    #[tokio::test]
    async fn a_rejected_sale_reports_its_cause_and_changes_nothing() -> Result<(), Failed> {
        let client = MemoryKv::new().client();
        client.put(STOCK, "3").await?;
        assert_eq!(buy(&client, "ada", 1, 2).await?, Sale::Sold);
        let before = client.scan_prefix("example/").await?;

        assert_eq!(buy(&client, "ada", 1, 2).await?, Sale::AlreadyOrdered);
        assert_eq!(buy(&client, "ada", 2, 1).await?, Sale::OverQuota { bought: 2 });
        assert_eq!(buy(&client, "bob", 1, 2).await?, Sale::SoldOut { left: 1 });
        assert_eq!(client.scan_prefix("example/").await?, before);

        assert_eq!(buy(&client, "bob", 1, 1).await?, Sale::Sold);
        assert_eq!(buy(&client, "bob", 2, 1).await?, Sale::SoldOut { left: 0 });
        Ok(())
    }
}
