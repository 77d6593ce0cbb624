//! A worker task that holds detached locks over HTTP, and sends each call to a random server.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use lockkeeper_core::{Mode, Token};
use lockkeeper_sim::{Attempt, GiveUp, Nanos, Observation};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::clock;
use crate::lock_sets::NAMES;
use crate::rng::TestRng;
use crate::worker::{Worker, emit, hold_time};

const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How often a call is sent before the worker gives up.
const CALLS_MAX: usize = 4;

/// Just above the initial TTL, so that every grant raises it, and below the liveness timeout.
const TTL_MS: u64 = 10_100;

struct Holder {
    worker: Arc<Worker>,
    servers: Vec<String>,
    rng: TestRng,
}

/// `servers` is a comma-separated list of addresses.
pub(crate) async fn run(worker: Arc<Worker>, servers: String, rng: TestRng) {
    let mut holder =
        Holder { worker, servers: servers.split(',').map(str::to_owned).collect(), rng };
    while !holder.worker.is_stopped() {
        if let Some((200, handle)) = holder.call("open", &json!({})).await {
            holder.use_handle(&handle).await;
        }
        sleep(holder.rng.millis(50, 300)).await;
    }
}

impl Holder {
    async fn use_handle(&mut self, handle: &Value) {
        let (client, attempt) = (self.worker.client_id(), self.worker.attempt());
        let (lock, mode) = ((*self.rng.pick(&NAMES)).to_owned(), Mode::Exclusive);
        let request =
            json!({ "handle": handle["handle"], "name": lock, "ttl_ms": TTL_MS, "wait_ms": 300 });
        emit(clock::now(), &Observation::Opened { client, session: None });
        emit(
            clock::now(),
            &Observation::Requested { attempt, client, lock: lock.clone(), mode, wait: true },
        );
        match self.acquire(attempt, &request).await {
            Some((token, deadline)) => {
                emit(clock::now(), &Observation::Held { attempt, token: Token(token) });
                sleep(hold_time(&mut self.rng)).await;
                let (sent, renewed) = (clock::now(), self.call("renew", handle).await);
                let deadline =
                    renewed.and_then(|(_, it)| deadline_of(&it, sent)).unwrap_or(deadline);
                self.worker.write(&lock, mode, token).await;
                let now = clock::now();
                emit(now, &Observation::Lost { attempt, since: now.min(deadline) });
            }
            None => emit(clock::now(), &Observation::GaveUp { attempt, why: GiveUp::Unknown }),
        }
        for _ in 0..CALLS_MAX {
            if matches!(self.call("release", handle).await, Some((200, _))) {
                break;
            }
        }
        emit(clock::now(), &Observation::Ended { client });
    }

    /// Returns the fencing token and the deadline.
    async fn acquire(&mut self, attempt: Attempt, request: &Value) -> Option<(u64, Nanos)> {
        let mut is_queued = false;
        for _ in 0..CALLS_MAX {
            let sent = clock::now();
            match self.call("acquire", request).await {
                Some((200, granted)) => {
                    let deadline = deadline_of(&granted, sent).filter(|it| *it > clock::now());
                    return granted["token"].as_u64().zip(deadline);
                }
                Some((409, _)) if !std::mem::replace(&mut is_queued, true) => {
                    emit(clock::now(), &Observation::Queued { attempt });
                }
                Some((409 | 503, _)) | None => {}
                Some((410, _)) => return None,
                Some(other) => panic!("unexpected response: {other:?}"),
            }
        }
        None
    }

    /// Returns the status and the body of the response, if one arrives in time.
    async fn call(&mut self, route: &str, body: &Value) -> Option<(u16, Value)> {
        let address = self.rng.pick(&self.servers);
        let request = Request::post(format!("/api/v1/{route}")).header("host", address);
        let request = request.body(Full::new(Bytes::from(body.to_string()))).unwrap();
        let call = async {
            let socket = TokioIo::new(TcpStream::connect(address).await.ok()?);
            let (mut sender, connection) = http1::handshake(socket).await.ok()?;
            tokio::spawn(connection);
            let response = sender.send_request(request).await.ok()?;
            let (status, body) = (response.status(), response.collect().await.ok()?.to_bytes());
            Some((status.as_u16(), serde_json::from_slice(&body).ok()?))
        };
        timeout(CALL_TIMEOUT, call).await.ok()?
    }
}

fn deadline_of(response: &Value, sent: Nanos) -> Option<Nanos> {
    Some(sent + response["valid_ms"].as_u64()? * 1_000_000)
}
