//! An application with a common bug that `kv-test chaos` finds. See `docs/testing.md` for a walkthrough.
//!
//! Several shops save orders and count them. `orders careless` blindly retries an increment whose outcome is unknown,
//! `orders careful` retries safely, and `orders verify` compares the counts with the stored orders.

use std::{
    env,
    error::Error,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use kv_client::{Client, ErrorKind, Transaction};

const SHOPS: u32 = 8;
const OPEN: Duration = Duration::from_secs(25);
const DEADLINE: Duration = Duration::from_millis(400);
const PAUSE: Duration = Duration::from_millis(10);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let kv = Client::connect(env::var("KV_ENDPOINTS")?).await?;
    let is_careful = match env::args().nth(1).as_deref() {
        Some("careless") => false,
        Some("careful") => true,
        Some("verify") => return verify(&kv).await,
        _ => return Err("usage: orders careless|careful|verify".into()),
    };
    join_all((0..SHOPS).map(|shop| sell(&kv, shop, is_careful))).await;
    Ok(())
}

async fn sell(kv: &Client, shop: u32, is_careful: bool) {
    let opened = Instant::now();
    let count = format!("{{shop{shop}}}/count");
    for number in (0_u64..).take_while(|_| opened.elapsed() < OPEN) {
        let order = format!("{{shop{shop}}}/order/{number}");
        let mut save = Transaction::new().put(&order, "paid").increment(&count, 1);
        if is_careful {
            // An attempt that timed out may still have committed. If it did, this condition makes the retry fail with a
            // conflict.
            save = save.require_absent(&order);
        }

        // Increase the deadline with each attempt, so that a slow cluster still makes progress.
        for attempt in 1.. {
            tokio::time::sleep(PAUSE).await;
            match kv.transact(save.clone()).deadline(DEADLINE * attempt).await {
                Err(error) if error.kind() != ErrorKind::Conflict => {}
                _ => break,
            }
        }
    }
}

async fn verify(kv: &Client) -> Result<(), Box<dyn Error>> {
    for shop in 0..SHOPS {
        let orders = kv.scan_prefix(format!("{{shop{shop}}}/order/")).await?.len();
        let count = kv.get(format!("{{shop{shop}}}/count")).await?.ok_or("a shop has sold nothing")?.number()?;
        if count != i64::try_from(orders)? {
            return Err(format!("shop {shop} has {orders} orders, but counted {count}").into());
        }
    }
    Ok(())
}
