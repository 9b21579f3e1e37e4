//! The flash-sale workload, which tests bounded increments. Several sellers concurrently sell a small stock until the
//! cluster reports that it is sold out, and then move on to the next product. No stock is ever refilled.
//!
//! A rejected sale reports the stock that it found, and so do most successful ones. The checker requires that:
//!
//! - the stock is never negative, and a sale is only rejected if it asks for more than is left;
//! - the stock never grows, so no sale starts after "sold out" and succeeds;
//! - a sale never finds less than the other sales could have left;
//! - stock plus orders is constant, and only the sales that may have been applied have an order.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use kv_client::{Client, ErrorKind, Outcome, Transaction};

use super::{Finding, Task, number, text, transfers};

/// The initial stock of each product.
const STOCK: i64 = 30;
/// Maximum number of items in one sale.
const AMOUNT_MAX: i64 = 3;
/// Number of tasks that sell each product concurrently.
const SELLERS: usize = 4;
/// Number of "sold out" responses after which a seller stops. The later sales check that the stock stays sold out.
const REJECTIONS_PER_SELLER: usize = 3;
/// Number of pauses between two products.
const PAUSES_PER_PRODUCT: usize = 10;

#[derive(Debug)]
struct Record {
    products: Vec<Product>,
    /// The final value of each key, with `None` for a value that isn't a number, or the error from the final scan.
    end: Result<BTreeMap<String, Option<i64>>, String>,
}

/// One stock key, and all attempts to sell from it.
#[derive(Debug)]
struct Product {
    stock: String,
    sales: Vec<Sale>,
}

/// One attempt to take `amount` items from a stock.
#[derive(Debug)]
struct Sale {
    amount: i64,
    /// The key in which the same transaction stores `amount`, or `None` for a single increment.
    order: Option<String>,
    began: Duration,
    ended: Duration,
    response: Response,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Response {
    /// The sale was applied. `found` is the stock before it, or `None` if the response had no reads.
    Sold { found: Option<i64> },
    /// The bound rejected the sale. `found` is the reported stock, or `None` if the error didn't name the stock and its
    /// value.
    SoldOut { found: Option<i64> },
    /// A node rejected the request as invalid or unsupported, which is a violation.
    Unsupported,
    /// The call failed without an effect.
    NotApplied,
    /// The call failed, and may still take effect.
    Unknown,
}

impl Sale {
    /// Returns the stock that the sale reported, as it was before the sale.
    fn found(&self) -> Option<i64> {
        match self.response {
            Response::Sold { found } | Response::SoldOut { found } => found,
            _ => None,
        }
    }

    fn is_sold(&self) -> bool {
        matches!(self.response, Response::Sold { .. })
    }

    fn may_be_sold(&self) -> bool {
        self.is_sold() || self.response == Response::Unknown
    }

    /// Returns the stock just after the sale, if the response reveals it.
    fn left(&self) -> Option<i64> {
        Some(self.found()? - if self.is_sold() { self.amount } else { 0 })
    }
}

pub(super) async fn run(mut task: Task) -> Finding {
    let mut products = Vec::new();
    for product in 0.. {
        // The last product is sold on a healthy cluster, so that even a short run sells out.
        let is_last = !task.continue_after_pauses(PAUSES_PER_PRODUCT).await;
        let stock = task.key(&format!("{product}/stock"));
        if transfers::create_once(&mut task, std::slice::from_ref(&stock), STOCK).await.is_ok() {
            let sellers = (0..SELLERS).map(|seller| sell_out(task.fork(), &stock, format!("{product}/order/{seller}")));
            let sales = join_all(sellers).await.into_iter().flatten().collect();
            products.push(Product { stock, sales });
        }
        if is_last {
            break;
        }
    }

    let end = task.scan().await;
    let end = end.map(|entries| entries.iter().map(|entry| (text(&entry.key), number(&entry.value))).collect());
    task.complete(judge(&Record { products, end }))
}

/// Sells from `stock` until it is sold out, or until a call fails while the workload is stopping. The names of the
/// order keys start with `orders`.
async fn sell_out(mut task: Task, stock: &str, orders: String) -> Vec<Sale> {
    let mut sales = Vec::new();
    let mut rejections = 0;
    // A cluster that ignores the bound never reports "sold out", so also stop after selling more than the whole stock.
    let mut sold = 0;
    while rejections < REJECTIONS_PER_SELLER && sold <= STOCK {
        let order = task.key(&format!("{orders}/{}", sales.len()));
        let sale = sell(&mut task, stock, order).await;
        let Sale { response, amount, .. } = sale;
        sales.push(sale);
        match response {
            Response::Sold { .. } => sold += amount,
            Response::SoldOut { .. } => rejections += 1,
            _ if task.pause_and_continue().await => {}
            _ => break,
        }
    }
    sales
}

/// Attempts one sale, in one of four ways that check the bound in different places.
async fn sell(task: &mut Task, stock: &str, order: String) -> Sale {
    let amount = task.random.i64(1..=AMOUNT_MAX);
    let client = task.client();
    let began = task.now();
    let (order, result) = match task.random.u8(..4) {
        0 => (None, client.increment(stock, -amount).at_least(0).await.map(|left| Some(left + amount))),
        // A transaction's first increment chooses its primary shard. The stock is in that shard here.
        1 => {
            let result = take(&client, Transaction::new().put(&order, amount.to_string()), stock, amount).await;
            (Some(order), result)
        }
        // Sales that don't read the stock can share its lock.
        2 => {
            let sale = Transaction::new().increment(&order, amount).increment_within(stock, -amount, 0..);
            (Some(order), client.transact(sale).await.map(|_| None))
        }
        // Here the stock is usually in another shard, which checks the bound when it locks the key.
        _ => {
            let result = take(&client, Transaction::new().increment(&order, amount), stock, amount).await;
            (Some(order), result)
        }
    };

    let response = match result {
        Ok(found) => Response::Sold { found },
        Err(error) => match (error.kind(), error.outcome()) {
            (ErrorKind::Conflict, Outcome::NotApplied) => {
                Response::SoldOut { found: error.counter().filter(|_| error.key() == Some(stock.as_bytes())) }
            }
            (ErrorKind::Invalid | ErrorKind::Unsupported, Outcome::NotApplied) => Response::Unsupported,
            (_, outcome) => {
                let _counted = task.record_failure::<()>(Err(error));
                if outcome == Outcome::NotApplied { Response::NotApplied } else { Response::Unknown }
            }
        },
    };
    Sale { amount, order, began, ended: task.now(), response }
}

/// Commits `order` together with a bounded decrement of `stock`, and returns the stock that the transaction read.
async fn take(client: &Client, order: Transaction, stock: &str, amount: i64) -> kv_client::Result<Option<i64>> {
    let committed = client.transact(order.increment_within(stock, -amount, 0..).get(stock)).await?;
    // Treat a missing or unparsable stock as 0, from which the checker allows no sale.
    let found = |read: Option<kv_client::Entry>| read.and_then(|entry| number(&entry.value)).unwrap_or(0);
    Ok(committed.reads.into_iter().flatten().next().map(found))
}

fn judge(record: &Record) -> Finding {
    let sales = || record.products.iter().flat_map(|product| &product.sales);
    let sold = sales().filter(|sale| sale.is_sold()).count();
    let sold_out = sales().filter(|sale| matches!(sale.response, Response::SoldOut { .. })).count();
    let unknown = sales().filter(|sale| sale.response == Response::Unknown).count();

    let summary = format!("{sold} sales, {sold_out} rejected as sold out, {unknown} unknown");
    let mut finding = Finding::new("sales", summary);
    finding.require_nonzero(sold, "no sale was acknowledged");
    finding.require_nonzero(sold_out, "no stock was sold out");
    finding.unread = record.end.as_ref().err().cloned();

    if let Some(Sale { began, .. }) = sales().find(|sale| sale.response == Response::Unsupported) {
        finding.record_violation(format!("a sale at {began:.3?} was rejected as invalid"));
    }

    for product in &record.products {
        for sale in &product.sales {
            if let Err(why) = judge_response(sale, &product.sales) {
                let Sale { amount, began, response, .. } = sale;
                let stock = &product.stock;
                finding.record_violation(format!("a sale of {amount} from {stock} at {began:.3?} {why}: {response:?}"));
            }
        }
        if let Ok(end) = &record.end
            && let Err(why) = judge_end(product, end)
        {
            finding.record_violation(why);
        }
    }
    finding
}

/// Checks the response to `sale` against the responses to all `sales` of the same product, which include it.
fn judge_response(sale: &Sale, sales: &[Sale]) -> Result<(), String> {
    // The sale needs at least `amount` items, even if its response doesn't say how many it found.
    let found = match sale.response {
        Response::Sold { found } => found.unwrap_or(sale.amount),
        Response::SoldOut { found } => found.ok_or("was rejected without the stock's key and value")?,
        _ => return Ok(()),
    };
    if found < 0 || (sale.is_sold() && found < sale.amount) {
        return Err("shows a negative stock".to_owned());
    }
    if !sale.is_sold() && found >= sale.amount {
        return Err("was rejected although enough was left".to_owned());
    }

    let earlier = sales.iter().filter(|other| other.ended < sale.began);
    let most = earlier.filter_map(Sale::left).fold(STOCK, i64::min);
    if found > most {
        return Err(format!("began when at most {most} were left"));
    }

    let others = || sales.iter().filter(|other| !std::ptr::eq(*other, sale));
    let may_precede = others().filter(|other| other.may_be_sold() && other.began <= sale.ended);
    let least = STOCK - may_precede.map(|other| other.amount).sum::<i64>();
    if sale.found().is_some_and(|found| found < least) {
        return Err(format!("ended when at least {least} were left"));
    }
    if sale.is_sold()
        && others().any(|other| other.is_sold() && other.found().is_some() && other.found() == sale.found())
    {
        return Err("took the same items as another sale".to_owned());
    }
    Ok(())
}

/// Checks a product's final stock and orders. `end` has the final value of every key.
fn judge_end(product: &Product, end: &BTreeMap<String, Option<i64>>) -> Result<(), String> {
    let stock = &product.stock;
    let left = end.get(stock).copied().flatten().ok_or_else(|| format!("{stock} holds no number in the end"))?;
    let most = product.sales.iter().filter_map(Sale::left).fold(STOCK, i64::min);
    if !(0..=most).contains(&left) {
        return Err(format!("{stock} ends at {left}, but must be between 0 and {most}"));
    }

    // A single increment leaves no order, so it may or may not have taken its items if its outcome is unknown.
    let mut taken = 0;
    let mut unknown = 0;
    for sale in &product.sales {
        let Sale { amount, response, .. } = sale;
        match sale.order.as_ref().map(|order| (order, end.get(order))) {
            None if sale.is_sold() => taken += amount,
            None if sale.may_be_sold() => unknown += amount,
            None => {}
            Some((_, None)) if !sale.is_sold() => {}
            Some((_, Some(stored))) if sale.may_be_sold() && *stored == Some(*amount) => taken += amount,
            Some((order, None)) => return Err(format!("the acknowledged order {order} is missing")),
            Some((order, Some(stored))) => {
                return Err(format!(
                    "{order} holds {stored:?} after a sale of {amount} with the response {response:?}"
                ));
            }
        }
    }
    if !(taken..=taken + unknown).contains(&(STOCK - left)) {
        return Err(format!("{stock} fell from {STOCK} to {left}, but {taken} were sold and {unknown} are unknown"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kv_judge::checkers::Verdict;

    use super::{Response::*, *};

    /// Builds the record of one product whose `sales` ran one after another. Each has an amount and a response. Sales
    /// at even positions have an order key named after the position, and `orders` lists those that exist in the end.
    fn record(sales: &[(i64, Response)], left: i64, orders: &[usize]) -> Record {
        let orders = orders.iter().map(|at| (at.to_string(), Some(sales[*at].0)));
        let end = Ok(orders.chain([("stock".to_owned(), Some(left))]).collect());
        let sale = |(at, &(amount, response)): (u64, _)| Sale {
            amount,
            order: at.is_multiple_of(2).then(|| at.to_string()),
            began: Duration::from_secs(2 * at),
            ended: Duration::from_secs(2 * at + 1),
            response,
        };
        let sales = (0..).zip(sales).map(sale).collect();
        Record { products: vec![Product { stock: "stock".to_owned(), sales }], end }
    }

    /// A sale that leaves one item.
    const MOST: (i64, Response) = (STOCK - 1, Sold { found: Some(STOCK) });
    const TOO_MANY: (i64, Response) = (2, SoldOut { found: Some(1) });

    #[test]
    fn a_sale_with_an_unknown_outcome_may_count_or_not() {
        let with_order = [MOST, TOO_MANY, (1, Unknown)];
        let single = [MOST, (1, Unknown), TOO_MANY];
        for record in [
            record(&with_order, 1, &[0]),
            record(&with_order, 0, &[0, 2]),
            record(&single, 1, &[0]),
            record(&single, 0, &[0]),
        ] {
            assert_eq!(judge(&record).verdict(), Verdict::Ok, "{record:?}");
        }
    }

    #[test]
    fn stock_and_orders_must_add_up() {
        let sales = [MOST, TOO_MANY, (1, Unknown)];
        judge(&record(&sales, 0, &[0])).assert_refuses("fell from 30 to 0, but 29 were sold");
        judge(&record(&sales, 1, &[0, 2])).assert_refuses("fell from 30 to 1, but 30 were sold");
        judge(&record(&sales, 1, &[])).assert_refuses("order 0 is missing");
        judge(&record(&sales, 2, &[0])).assert_refuses("ends at 2, but must be between 0 and 1");
    }

    #[test]
    fn a_rejected_sale_must_leave_no_order() {
        for response in [TOO_MANY.1, NotApplied] {
            judge(&record(&[MOST, TOO_MANY, (2, response)], 1, &[0, 2])).assert_refuses("2 holds Some(2) after a sale");
        }
    }

    #[test]
    fn the_stock_must_never_be_negative() {
        judge(&record(&[MOST, (2, Sold { found: Some(1) })], 1, &[0])).assert_refuses("shows a negative stock");
        judge(&record(&[MOST, (2, Unknown)], -1, &[0])).assert_refuses("ends at -1");
    }

    #[test]
    fn no_sale_may_succeed_after_sold_out() {
        for found in [Some(2), None] {
            let sales = [(STOCK, Unknown), (1, SoldOut { found: Some(0) }), (2, Sold { found })];
            judge(&record(&sales, 0, &[0, 2])).assert_refuses("began when at most 0 were left");
        }
    }

    #[test]
    fn the_reported_stock_must_be_plausible() {
        let rejected = |amount, found| judge(&record(&[MOST, (amount, SoldOut { found })], 1, &[0]));
        rejected(1, Some(1)).assert_refuses("although enough was left");
        rejected(1, Some(0)).assert_refuses("ended when at least 1 were left");
        rejected(3, Some(2)).assert_refuses("began when at most 1 were left");
        rejected(2, None).assert_refuses("without the stock's key and value");
    }

    #[test]
    fn concurrent_sales_must_take_different_items() {
        let mut record = record(&[(1, Sold { found: Some(STOCK) }); 2], STOCK - 2, &[0]);
        record.products[0].sales[1].began = Duration::ZERO;
        judge(&record).assert_refuses("took the same items");
    }

    #[test]
    fn no_sale_may_be_rejected_as_invalid() {
        judge(&record(&[(1, Unsupported), MOST, TOO_MANY], 1, &[1])).assert_refuses("rejected as invalid");
    }
}
