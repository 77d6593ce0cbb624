//! Tests that the PostgreSQL fence rejects writes from a stale holder. The tests use a real
//! PostgreSQL server and overlapping transactions.

mod recipes;

use std::time::Duration;

use lockkeeper_test_support::postgres::Postgres;
use lockkeeper_test_support::wait::Poller;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Error};

use crate::home::{Finished, Home};

const ISOLATION_LEVELS: [&str; 4] =
    ["READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
const RELEASED_FENCE: &str = include_str!("fence-51a58a4.sql");
const SERIALIZATION_FAILURE: &str = "40001";
const POOL_SIZE: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(30);

async fn pass(client: &Client, token: i64) -> Result<(), Error> {
    client.execute("SELECT lockkeeper_fence('plan', $1)", &[&token]).await.map(|_| ())
}

async fn write(client: &Client, token: i64, state: &str) -> Result<(), Error> {
    client.batch_execute("BEGIN").await?;
    let written = async {
        pass(client, token).await?;
        client.execute("UPDATE plan SET state = $1", &[&state]).await
    };
    let written = written.await;
    client.batch_execute(if written.is_ok() { "COMMIT" } else { "ROLLBACK" }).await?;
    written.map(|_| ())
}

fn code(error: &Error) -> &str {
    error.code().map_or("", tokio_postgres::error::SqlState::code)
}

async fn state(client: &Client) -> String {
    client.query_one("SELECT state FROM plan", &[]).await.expect("a row in the plan table").get(0)
}

/// Waits until another connection is blocked on a database lock.
async fn wait_until_blocked(client: &Client) {
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    while client.query_one(waits, &[]).await.expect("a number").get::<_, i64>(0) == 0 {
        sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn database_rejects_a_write_from_a_stale_holder() {
    let postgres = Postgres::start();
    postgres.install();
    // Installation is idempotent.
    postgres.install();
    let (old, new) = (postgres.connect().await, postgres.connect().await);
    let observer = postgres.connect().await;
    observer.batch_execute("CREATE TABLE plan (state text)").await.expect("a table");
    observer.batch_execute("INSERT INTO plan VALUES ('')").await.expect("a row in the plan table");

    write(&old, 41, "texas").await.expect("the first holder");
    write(&new, 42, "ohio").await.expect("the next holder");
    let refused = write(&old, 41, "texas").await.expect_err("the stale holder is rejected");
    assert_eq!(code(&refused), "LK001", "{refused:?}");
    assert_eq!(state(&observer).await, "ohio");

    // The next holder's write waits for an open transaction that has already passed the fence.
    old.batch_execute("BEGIN").await.expect("a transaction");
    pass(&old, 42).await.expect("the holder passes the fence");
    old.execute("UPDATE plan SET state = 'late'", &[]).await.expect("a write");
    let next = tokio::spawn(async move { write(&new, 43, "new").await });
    wait_until_blocked(&observer).await;
    old.batch_execute("COMMIT").await.expect("the commit succeeds");
    next.await.expect("the task or process finishes").expect("the next holder");
    assert_eq!(state(&observer).await, "new");

    // Transactions with the same fencing token run concurrently.
    let other = postgres.connect().await;
    for client in [&old, &other] {
        client.batch_execute("BEGIN").await.expect("a transaction");
        pass(client, 43).await.expect("the holder passes the fence");
    }
    for client in [&old, &other] {
        client.batch_execute("COMMIT").await.expect("both sides complete");
    }

    // The fence rejects a null resource or fencing token.
    for call in ["lockkeeper_fence(NULL, 99)", "lockkeeper_fence('plan', NULL)"] {
        assert!(old.batch_execute(&format!("SELECT {call}")).await.is_err(), "{call}");
    }
    old.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ").await.expect("a transaction");
    assert_eq!(
        code(&pass(&old, 5).await.expect_err("the stale fencing token is rejected")),
        "LK001"
    );
}

async fn execute(client: &Client, sql: &str) {
    client.batch_execute(sql).await.unwrap_or_else(|error| panic!("{sql}: {error:?}"));
}

/// Installs the fence through an existing connection, so that the settings of that connection
/// apply.
async fn install_on(client: &Client) {
    execute(client, &Finished::run(&mut Home::new().command(&["fence", "postgres"])).stdout).await;
}

async fn connect_at(postgres: &Postgres, level: &str) -> Client {
    let client = postgres.connect().await;
    let settings = format!(
        "SET default_transaction_isolation = '{level}'; SET statement_timeout = {}",
        TIMEOUT.as_millis()
    );
    execute(&client, &settings).await;
    client
}

async fn wait_until(what: &str, condition: impl AsyncFn() -> bool) {
    let poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(5) };
    poller.until_async(what, condition).await;
}

/// Begins a fenced transaction and leaves it open. Retries once after a serialization failure.
async fn begin(client: Client, token: i64) -> Result<Client, Error> {
    execute(&client, "BEGIN").await;
    match pass(&client, token).await {
        Err(error) if code(&error) == SERIALIZATION_FAILURE => {
            execute(&client, "ROLLBACK; BEGIN").await;
            pass(&client, token).await?;
        }
        result => result?,
    }
    Ok(client)
}

/// Begins a fenced transaction on a new connection, and asserts that it blocks.
async fn begin_blocked(
    postgres: &Postgres,
    level: &str,
    token: i64,
) -> JoinHandle<Result<Client, Error>> {
    let (client, observer) = (connect_at(postgres, level).await, postgres.connect().await);
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await.unwrap().get(0);
    let task = tokio::spawn(begin(client, token));
    wait_until("the transaction blocks", async || {
        assert!(!task.is_finished(), "{level}: token {token} did not wait");
        let is_blocked = "SELECT cardinality(pg_blocking_pids($1)) > 0";
        observer.query_one(is_blocked, &[&pid]).await.unwrap().get(0)
    })
    .await;
    task
}

/// Tests a handover between two connection pools. The first pool uses the fencing token `old`, and
/// the second uses the next token.
async fn assert_pool_handover(postgres: &Postgres, level: &str, old: i64) {
    let observer = connect_at(postgres, "READ COMMITTED").await;
    pass(&observer, old).await.unwrap();
    let (mut running, mut stale, mut current) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..POOL_SIZE {
        running.push(begin(connect_at(postgres, level).await, old).await.unwrap());
    }
    let first = begin_blocked(postgres, level, old + 1).await;
    for _ in 0..POOL_SIZE {
        stale.push(begin_blocked(postgres, level, old).await);
        current.push(begin_blocked(postgres, level, old + 1).await);
    }
    execute(&observer, &format!("SELECT lockkeeper_fence('other', {old})")).await;
    for client in running {
        pass(&client, old).await.expect("a running transaction may repeat the call");
        execute(&client, "COMMIT").await;
    }
    execute(&first.await.unwrap().expect(level), "COMMIT").await;
    for task in stale {
        assert_eq!(code(&task.await.unwrap().expect_err(level)), "LK001", "{level}");
    }
    // The new holder's transactions are all open at the same time.
    let mut open = Vec::new();
    for task in current {
        open.push(task.await.unwrap().expect(level));
    }
    for client in open {
        execute(&client, "COMMIT").await;
    }
}

#[tokio::test]
async fn transaction_waiting_with_a_newer_fencing_token_blocks_new_stale_transactions() {
    let postgres = Postgres::start();
    postgres.install();
    for (level, token) in ISOLATION_LEVELS.into_iter().zip(1..) {
        assert_pool_handover(&postgres, level, token).await;
    }
}

#[tokio::test]
async fn continuous_writes_with_a_stale_fencing_token_do_not_starve_the_new_holder() {
    let postgres = Postgres::start();
    postgres.install();
    let observer = postgres.connect().await;
    execute(&observer, "CREATE TABLE plan AS SELECT '' AS state").await;
    for (level, old) in ISOLATION_LEVELS.into_iter().zip(1..) {
        let mut pool = Vec::new();
        for _ in 0..POOL_SIZE {
            let client = connect_at(&postgres, level).await;
            let transaction = format!(
                "SELECT lockkeeper_fence('plan', {old}); SELECT pg_sleep(0.05 + random() / 20); \
                 UPDATE plan SET state = 'old'"
            );
            pool.push(tokio::spawn(async move {
                loop {
                    match client.batch_execute(&transaction).await {
                        Err(error) if code(&error) != SERIALIZATION_FAILURE => return error,
                        _ => {}
                    }
                }
            }));
        }
        wait_until("the pool writes", async || state(&observer).await == "old").await;
        // As documented, the new holder commits its token before it writes.
        let new = connect_at(&postgres, level).await;
        pass(&new, old + 1).await.expect(level);
        write(&new, old + 1, "new").await.expect(level);
        for task in pool {
            assert_eq!(code(&timeout(TIMEOUT, task).await.unwrap().unwrap()), "LK001", "{level}");
        }
        assert_eq!(state(&observer).await, "new", "{level}");
    }
}

#[tokio::test]
async fn stale_fencing_token_is_rejected_in_a_transaction_with_an_old_snapshot() {
    let postgres = Postgres::start();
    postgres.install();
    let new = postgres.connect().await;
    let expected = ["LK001", "LK001", SERIALIZATION_FAILURE, SERIALIZATION_FAILURE];
    for (level, expected) in ISOLATION_LEVELS.into_iter().zip(expected) {
        let old = connect_at(&postgres, level).await;
        execute(&new, "DELETE FROM lockkeeper_fence").await;
        // The snapshot has no row, then the same token, then a lower token.
        for (stale, newer) in [(1, 2), (2, 3), (4, 5)] {
            execute(&old, "BEGIN; SELECT 1").await;
            pass(&new, newer).await.unwrap();
            assert_eq!(code(&pass(&old, stale).await.expect_err(level)), expected, "{level}");
            execute(&old, "ROLLBACK").await;
        }
    }
}

#[tokio::test]
async fn fence_ignores_the_callers_search_path() {
    let postgres = Postgres::start();
    postgres.install();
    let client = postgres.connect().await;
    let assert_fenced = async || {
        let stale = client.batch_execute("SELECT public.lockkeeper_fence('plan', 41)").await;
        assert_eq!(code(&stale.unwrap_err()), "LK001");
        execute(&client, "SELECT public.lockkeeper_fence('plan', 42)").await;
    };
    pass(&client, 42).await.unwrap();
    execute(&client, r#"CREATE SCHEMA "Tenant, 1"; SET search_path = "Tenant, 1""#).await;
    assert_fenced().await;
    install_on(&client).await;
    assert_fenced().await;
    pass(&client, 1).await.expect("the tenant has a separate fence");
    let temporary =
        "CREATE TEMP TABLE lockkeeper_fence (LIKE public.lockkeeper_fence INCLUDING ALL)";
    execute(&client, temporary).await;
    assert_fenced().await;
}

#[tokio::test]
async fn reinstalling_the_sql_fence_upgrades_an_old_version_and_keeps_rows_and_grants() {
    let postgres = Postgres::start();
    let (admin, app) = (postgres.connect().await, postgres.connect().await);
    execute(&admin, RELEASED_FENCE).await;
    let grant = "CREATE ROLE app; GRANT SELECT, INSERT, UPDATE ON lockkeeper_fence TO app";
    execute(&admin, grant).await;
    execute(&app, "SET ROLE app").await;
    pass(&app, 42).await.unwrap();
    let app = begin(app, 42).await.unwrap();

    // This schema precedes `public` on the default path. An empty fence there would hide the rows.
    execute(&admin, "CREATE SCHEMA postgres; BEGIN").await;
    install_on(&admin).await;
    let path: String = admin.query_one("SHOW search_path", &[]).await.unwrap().get(0);
    assert_eq!(path, r#""$user", public"#);
    execute(&admin, "COMMIT").await;
    assert_eq!(code(&pass(&admin, 41).await.unwrap_err()), "LK001");

    // The next holder waits for a transaction that passed the released function.
    let next = begin_blocked(&postgres, "READ COMMITTED", 43).await;
    execute(&app, "COMMIT").await;
    execute(&next.await.unwrap().unwrap(), "COMMIT").await;
    assert_eq!(code(&pass(&app, 42).await.unwrap_err()), "LK001");
    pass(&app, 44).await.unwrap();
    assert_pool_handover(&postgres, "READ COMMITTED", 44).await;
}

#[tokio::test]
async fn upgrade_is_rejected_if_the_table_is_in_another_schema() {
    let postgres = Postgres::start();
    let client = postgres.connect().await;
    client.batch_execute(RELEASED_FENCE).await.expect("install the released fence");
    pass(&client, 9).await.expect("the first token");
    let moved = "CREATE SCHEMA app; ALTER TABLE lockkeeper_fence SET SCHEMA app; \
                 SET search_path = app, public";
    client.batch_execute(moved).await.expect("move the table");

    let install = include_str!("../../../src/commands/fence/postgres.sql");
    let rejected = client.batch_execute(install).await.expect_err("the tokens would be lost");
    assert_eq!(code(&rejected), "55000", "{rejected:?}");
    assert_eq!(code(&pass(&client, 3).await.expect_err("a stale token")), "LK001");

    let moved = "ALTER FUNCTION lockkeeper_fence(text, bigint) SET SCHEMA app";
    client.batch_execute(moved).await.expect("follow the hint");
    client.batch_execute(install).await.expect("upgrade the fence");
    assert_eq!(code(&pass(&client, 3).await.expect_err("a stale token")), "LK001");
}
