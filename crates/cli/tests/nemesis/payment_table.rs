//! The PostgreSQL table of the payment tests. It has no unique key, so duplicates are visible.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lockkeeper::views::OnceState;
use tokio::time::sleep;
use tokio_postgres::{Client, Error};

use crate::postgres::Postgres;

const FENCE: &str = "SELECT lockkeeper_fence('order/' || $1, $2)";

/// The fencing tokens of the attempts that workers have reported, by order.
#[derive(Default)]
pub(crate) struct Attempts {
    /// The attempts that started their work.
    pub(crate) begun: BTreeMap<u64, BTreeSet<u64>>,
    /// The attempts that were reported as interrupted.
    pub(crate) shown: BTreeMap<u64, BTreeSet<u64>>,
}

/// Returns the run-once key of an order.
pub(crate) fn key(order: u64) -> String {
    format!("charge/{order}")
}

/// Creates the table and the fence, and returns a connection.
pub(crate) async fn create(postgres: &Postgres) -> Client {
    postgres.install();
    let database = postgres.connect().await;
    let table = "CREATE TABLE payments (order_id bigint NOT NULL, token bigint NOT NULL)";
    database.batch_execute(table).await.expect("failed to create the table");
    database
}

/// Inserts a payment in a slow, fenced transaction. Dropping the future before the commit rolls the
/// transaction back.
pub(crate) async fn charge(database: &mut Client, order: u64, token: u64) -> Result<i64, Error> {
    let (order, token) = (order as i64, token as i64);
    let paying = database.transaction().await?;
    paying.execute(FENCE, &[&order.to_string(), &token]).await?;
    sleep(Duration::from_millis(20)).await;
    paying.execute("INSERT INTO payments VALUES ($1, $2)", &[&order, &token]).await?;
    paying.commit().await?;
    // Leave a window in which the payment is committed but its result is not yet stored.
    sleep(Duration::from_millis(20)).await;
    Ok(token)
}

/// Uses the fence to block writes from all earlier attempts. Then returns the order's payment if
/// there is one.
pub(crate) async fn find(database: &Client, order: u64, token: u64) -> Result<Option<i64>, Error> {
    let (order, token) = (order as i64, token as i64);
    database.execute(FENCE, &[&order.to_string(), &token]).await?;
    let find = "SELECT token FROM payments WHERE order_id = $1";
    Ok(database.query_opt(find, &[&order]).await?.map(|row| row.get(0)))
}

/// Checks that each order has one payment and a completed record, and that no attempt went
/// unreported.
pub(crate) async fn check(
    attempts: &Attempts,
    orders: u64,
    database: &Client,
    operator: &lockkeeper::Client,
) {
    let count = "SELECT count(*), count(DISTINCT order_id) FROM payments";
    let row = database.query_one(count, &[]).await.expect("failed to count payments");
    let (paid, distinct): (i64, i64) = (row.get(0), row.get(1));
    let mut interruptions = 0;
    for order in 1..=orders {
        let record = operator.admin().get_once(&key(order)).await;
        let record = record.expect("query failed").expect("no record");
        assert_eq!(record.state, OnceState::Done, "{record:?}");
        let shown = attempts.shown.get(&order).cloned().unwrap_or_default();
        interruptions += shown.len();
        for token in &attempts.begun[&order] {
            let is_known = shown.contains(token) || record.attempts == [*token];
            assert!(is_known, "order {order}: attempt {token} was never reported: {record:?}");
        }
    }
    println!("{paid} payments of {distinct} orders; {interruptions} interruptions were reported");
    let all = i64::try_from(orders).expect("too many orders");
    assert_eq!((paid, distinct), (all, all));
    assert!(interruptions > 0, "no attempt was interrupted, so recovery was not tested");
}
