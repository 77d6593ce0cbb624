//! The agent process for the Rust client.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use lockkeeper::{Begun, Client, Error, Guard, Lease, LossReason, Schedule, State};
use lockkeeper_core::Mode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::{Notify, oneshot};

use super::agent::TIMEOUT;
use crate::clock;
use crate::history::parse_mode;

/// The objects that commands have created, by command ID.
#[derive(Default)]
struct Agent {
    clients: Mutex<HashMap<u64, Client>>,
    guards: Mutex<HashMap<u64, Guard>>,
    cancellations: Mutex<HashMap<u64, Arc<Notify>>>,
    answers: Mutex<HashMap<u64, oneshot::Sender<Value>>>,
}

/// The `code` and `message` of an `error` event.
struct Failure(&'static str, String);

/// Executes commands until the standard input is closed.
pub(crate) fn run() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("failed to build the runtime").block_on(async {
        let agent = Arc::new(Agent::default());
        let mut lines = BufReader::new(tokio::io::stdin()).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let command: Value = serde_json::from_str(&line).expect("invalid command");
            let (agent, id) = (Arc::clone(&agent), number(&command, "id"));
            let cancellation = Arc::new(Notify::new());
            agent.cancellations.lock().insert(id, Arc::clone(&cancellation));
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    done = agent.execute(id, &command) => {
                        if let Err(Failure(code, message)) = done {
                            emit(id, "error", json!({ "code": code, "message": message }));
                        }
                    }
                    () = cancellation.notified() => emit(id, "cancelled", json!({})),
                }
                agent.cancellations.lock().remove(&id);
            });
        }
    });
}

fn emit(id: u64, event: &str, mut fields: Value) {
    (fields["id"], fields["event"], fields["at"]) = (id.into(), event.into(), clock::now().into());
    println!("{fields}");
}

fn number(command: &Value, name: &str) -> u64 {
    command[name].as_u64().unwrap_or_default()
}

fn text<'a>(command: &'a Value, name: &str) -> &'a str {
    command[name].as_str().unwrap_or_default()
}

impl Agent {
    async fn execute(&self, id: u64, command: &Value) -> Result<(), Failure> {
        let target = number(command, "target");
        let client = || self.clients.lock()[&target].clone();
        let take_guard = || self.guards.lock().remove(&target).expect("unknown hold");
        match text(command, "op") {
            "connect" => {
                let ttl = Duration::from_millis(number(command, "ttl_ms"));
                let builder = Client::builder().url(text(command, "url")).ttl(ttl);
                let client = builder.connect_timeout(TIMEOUT / 6).connect().await?;
                self.clients.lock().insert(id, client);
                emit(id, "ok", json!({}));
            }
            "close" => {
                client().close().await;
                emit(id, "ok", json!({}));
            }
            "acquire" => self.hold(id, acquire(id, &client(), command).await?),
            "reenter" => {
                let guard = take_guard();
                let inner = guard.reenter().await;
                self.guards.lock().insert(target, guard);
                self.hold(id, inner?);
            }
            "check" => {
                let now = clock::now();
                let remaining = self.guards.lock()[&target].remaining();
                let deadline =
                    (!remaining.is_zero()).then(|| u128::from(now) + remaining.as_nanos());
                emit(id, "checked", json!({ "deadline": deadline }));
            }
            "release" => {
                take_guard().release().await?;
                emit(id, "ok", json!({}));
            }
            "run" => take_guard().run(|lease| work_forever(id, lease)).await?,
            "elect" => {
                let request = client().lock(text(command, "lock"));
                request.keep_running(pending(), |lease| work_forever(id, lease)).await?;
            }
            "once" => {
                emit(id, "result", json!({ "value": self.once(id, &client(), command).await? }))
            }
            "answer" => {
                let waiting = self.answers.lock().remove(&target);
                drop(waiting.map(|waiting| waiting.send(command.clone())));
            }
            "cancel" => {
                self.cancellations.lock().get(&target).into_iter().for_each(|it| it.notify_one())
            }
            other => panic!("unknown command {other}"),
        }
        Ok(())
    }

    /// Reports a grant, and then the hold's notifications.
    fn hold(&self, id: u64, guard: Guard) {
        let lease = guard.lease();
        self.guards.lock().insert(id, guard);
        emit(id, "held", json!({ "token": lease.token(), "session": lease.session().id.0 }));
        let mut states = lease.watch_state();
        tokio::spawn(async move {
            loop {
                let is_closed = states.changed().await.is_err();
                let state = *states.borrow_and_update();
                match state {
                    State::Lost(LossReason::Released) => return,
                    State::Lost(_) => return emit(id, "lost", json!({})),
                    _ if is_closed => return,
                    State::Held => emit(id, "resumed", json!({})),
                    State::Suspended { .. } => emit(id, "suspended", json!({})),
                }
            }
        });
        tokio::spawn(async move {
            lease.revoked().await;
            if lease.check().is_ok() {
                emit(id, "revoked", json!({}));
            }
        });
    }

    async fn once(&self, id: u64, client: &Client, command: &Value) -> Result<Value, Failure> {
        let mut request = client.once(text(command, "key"));
        if let Some(input) = command.get("input") {
            request = request.input(input);
        }
        if let Some(keep_ms) = command["keep_ms"].as_u64() {
            request = request.keep(Duration::from_millis(keep_ms));
        }
        if let Some(every_ms) = command["every_ms"].as_u64() {
            request = request.every(Duration::from_millis(every_ms));
        }
        if let Some(expression) = command["schedule"].as_str() {
            request = request.schedule(Schedule::in_zone(expression, text(command, "zone"))?);
        }
        let attempt = match request.begin().await? {
            Begun::Done(result) => return Ok(result),
            Begun::Now(attempt) => attempt,
            Begun::Interrupted { .. } if command["resolve"] != true => {
                return Err(Failure("LK-ONCE-INTERRUPTED", String::new()));
            }
            Begun::Interrupted { attempt, .. } => {
                let fields = json!({ "token": attempt.token(), "attempts": attempt.attempts() });
                let Some(result) = self.ask(id, "resolve", fields).await? else {
                    return self.work(id, attempt.again().await?).await;
                };
                attempt.done(&result).await?;
                return Ok(result);
            }
        };
        self.work(id, attempt).await
    }

    async fn work(&self, id: u64, attempt: lockkeeper::Attempt) -> Result<Value, Failure> {
        let work = |lease: Lease| self.ask(id, "work", json!({ "token": lease.token() }));
        let result = attempt.run(work).await??.unwrap_or_default();
        attempt.done(&result).await?;
        Ok(result)
    }

    /// Emits an event and returns the value of its `answer` command.
    async fn ask(&self, id: u64, event: &str, fields: Value) -> Result<Option<Value>, Failure> {
        let (sender, answer) = oneshot::channel();
        self.answers.lock().insert(id, sender);
        emit(id, event, fields);
        let answer = answer.await.expect("the sender was dropped");
        match answer["fail"] == true {
            true => Err(Failure("FAILED", String::new())),
            false => Ok(answer.get("value").cloned()),
        }
    }
}

async fn acquire(id: u64, client: &Client, command: &Value) -> Result<Guard, Error> {
    let request =
        client.lock(text(command, "lock")).on_wait(move |_| emit(id, "queued", json!({})));
    let mut request = match parse_mode(text(command, "mode")).expect("invalid mode") {
        Mode::Exclusive => request,
        Mode::Shared => request.shared(),
        Mode::Permits { take, of } => request.permits(take, of),
    };
    if let Some(timeout) = command["timeout_ms"].as_u64() {
        request = request.wait_at_most(Duration::from_millis(timeout));
    }
    if command["wait"] == true { request.acquire().await } else { request.try_acquire().await }
}

async fn work_forever(id: u64, lease: Lease) {
    /// Reports that the library has cancelled the work.
    struct Stopped(u64);

    impl Drop for Stopped {
        fn drop(&mut self) {
            emit(self.0, "stopped", json!({}));
        }
    }

    let _stopped = Stopped(id);
    emit(id, "working", json!({ "token": lease.token() }));
    pending().await
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error.code(), error.to_string())
    }
}
