//! Runs the SQL in `docs/concepts/fencing.md` on PostgreSQL. Two holders each read a row and
//! append to it, and the first holder is paused before each of its statements in turn.

use std::cell::Cell;
use std::time::Duration;

use lockkeeper_test_support::postgres::Postgres;
use lockkeeper_test_support::wait::Poller;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::home::{Home, TIMEOUT};

const PAGE: &str = include_str!("../../../../../docs/concepts/fencing.md");
const READ: &str = "SELECT state FROM plan";

#[tokio::test]
async fn documented_recipes_do_not_lose_updates() {
    let blocks = PAGE.split("```sql\n").skip(1).filter_map(|rest| rest.split("```").next());
    let (recipes, schema): (Vec<_>, Vec<_>) = blocks.partition(|sql| sql.contains(READ));
    let [one_row, several_rows, function] = recipes[..] else { panic!("recipes: {recipes:?}") };
    let mut race = Race::new(&schema.concat()).await;

    // The test must detect the lost update if only the write is fenced.
    let unsafe_write = "UPDATE plan SET state = :state, fence = :token WHERE fence <= :token";
    assert_eq!(race.run(&[READ, unsafe_write], 1).await, "B");
    assert_eq!(race.acknowledged(), "AB");

    for level in ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] {
        for holder in &race.holders {
            let setting = format!("SET default_transaction_isolation = '{level}'");
            holder.database.batch_execute(&setting).await.unwrap();
        }
        for recipe in [one_row, &format!("BEGIN; {one_row} COMMIT;"), several_rows, function] {
            let statements: Vec<_> = recipe.trim().split_terminator(';').map(str::trim).collect();
            for pause in 0..=statements.len() {
                let state = race.run(&statements, pause).await;
                let case = format!("{level}, paused after {pause} statements of\n{recipe}");
                assert_eq!(state, race.acknowledged(), "an update was lost: {case}");
                assert!(state.ends_with('B'), "the new holder was rejected: {case}");
                assert!(pause > 0 || state == "B", "the former holder was accepted: {case}");
            }
        }
    }
}

/// Returns the fencing tokens of a process that loses its lock, and of the process that is next.
fn competing_tokens() -> [u64; 2] {
    let home = Home::new();
    let _first = home.start(&[], "sleep 600");
    let old = home.wait_for_holder();
    let _second = home.start(&[], "sleep 600");
    home.wait_for_waiters(1);
    home.run(&["unlock", "x", "--now", "--yes", "--if-token", &old.to_string()]).assert(0, &[]);
    [old, home.wait_for_holder()]
}

struct Race {
    holders: [Holder; 2],
    observer: Client,
    _postgres: Postgres,
}

impl Race {
    async fn new(schema: &str) -> Self {
        let postgres = Postgres::start();
        postgres.install();
        let observer = postgres.connect().await;
        let tables = format!("CREATE TABLE plan AS SELECT 1 AS truck, '' AS state; {schema}");
        observer.batch_execute(&tables).await.unwrap();
        let [old, new] = competing_tokens();
        let holders = [
            Holder::connect(&postgres, 'A', old).await,
            Holder::connect(&postgres, 'B', new).await,
        ];
        Self { holders, observer, _postgres: postgres }
    }

    /// Pauses the former holder after `pause` statements, until the new holder has read the row or
    /// is blocked. Returns the row's final value.
    async fn run(&mut self, statements: &[&str], pause: usize) -> String {
        let reset = "UPDATE plan SET state = '', fence = 0; UPDATE fences SET token = 0; \
                     DELETE FROM lockkeeper_fence";
        self.observer.batch_execute(reset).await.unwrap();
        let ([old, new], observer) = (&mut self.holders, &self.observer);
        let read = statements.iter().position(|sql| sql.contains(READ)).expect("a read");
        let is_done_or_blocked = async |is_done: &Cell<bool>| {
            let blocked = "SELECT FROM pg_locks WHERE NOT granted";
            is_done.get() || !observer.query(blocked, &[]).await.unwrap().is_empty()
        };
        let poller = Poller { timeout: TIMEOUT, interval: Duration::from_millis(2) };
        let (has_read, has_finished) = (Cell::new(false), Cell::new(false));

        old.start(&statements[..pause]).await;
        let former_holder = async {
            poller.until_async("B reads", async || is_done_or_blocked(&has_read).await).await;
            old.resume(&statements[pause..]).await;
            has_finished.set(true);
        };
        let new_holder = async {
            new.start(&statements[..=read]).await;
            has_read.set(true);
            poller.until_async("A writes", async || is_done_or_blocked(&has_finished).await).await;
            new.resume(&statements[read + 1..]).await;
        };
        tokio::join!(former_holder, new_holder);
        if new.failure == Some(Failure::Serialization) {
            new.start(statements).await;
        }
        observer.query_one(READ, &[]).await.unwrap().get(0)
    }

    /// Returns the names of the holders whose updates succeeded.
    fn acknowledged(&self) -> String {
        let succeeded = self.holders.iter().filter(|holder| holder.failure.is_none());
        succeeded.map(|holder| holder.name).collect()
    }
}

#[derive(PartialEq)]
enum Failure {
    Fenced,
    Serialization,
}

struct Holder {
    name: char,
    token: u64,
    database: Client,
    value_read: String,
    failure: Option<Failure>,
}

impl Holder {
    async fn connect(postgres: &Postgres, name: char, token: u64) -> Self {
        let database = postgres.connect().await;
        let limit = format!("SET statement_timeout = {}", TIMEOUT.as_millis());
        database.batch_execute(&limit).await.unwrap();
        Self { name, token, database, value_read: String::new(), failure: None }
    }

    async fn start(&mut self, statements: &[&str]) {
        self.failure = None;
        self.resume(statements).await;
    }

    async fn resume(&mut self, statements: &[&str]) {
        for statement in statements {
            if self.failure.is_none()
                && let Err(failure) = self.execute(statement).await
            {
                self.failure = Some(failure);
                self.database.batch_execute("ROLLBACK").await.unwrap();
            }
        }
    }

    async fn execute(&mut self, statement: &str) -> Result<(), Failure> {
        let sql = statement
            .replace(":token", &self.token.to_string())
            .replace(":truck", "1")
            .replace(":state", &format!("'{}{}'", self.value_read, self.name));
        let result = self.database.simple_query(&sql).await;
        let messages = result.map_err(|error| match error.code().map(SqlState::code) {
            Some("LK001") => Failure::Fenced,
            Some("40001") => Failure::Serialization,
            _ => panic!("{sql}: {error:?}"),
        })?;
        for message in messages {
            match message {
                SimpleQueryMessage::Row(row) if sql.contains(READ) => {
                    row.get(0).expect("a value").clone_into(&mut self.value_read);
                }
                SimpleQueryMessage::CommandComplete(0) if sql.starts_with("UPDATE") => {
                    return Err(Failure::Fenced);
                }
                _ => {}
            }
        }
        Ok(())
    }
}
