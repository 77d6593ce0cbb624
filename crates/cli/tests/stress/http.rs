//! The workload for the HTTP lock API.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::runner::{Load, Workload, phase};
use crate::sockets;

/// Enough for 5,000 waiting calls, but not for 6,000.
pub(crate) const CLIENT_BYTES_MAX: &str = "176MiB";

/// The number of clients that connect at the same time, which the listen backlog limits.
const CONNECTING_MAX: usize = 256;

pub(crate) fn workload() -> Workload {
    let phases = vec![phase!(many_waiting_calls), phase!(too_many_waiting_calls)];
    Workload { name: "http", fill: phase!(fill), phases, verify: phase!(verify) }
}

async fn fill(load: &Load) -> Result<()> {
    Client::connect(&load.target.client).await?.hold("stored").await.map(drop)
}

async fn verify(load: &Load) -> Result<()> {
    for server in &load.servers {
        let mut client = Client::connect(&server.client).await?;
        let request = client.request("stored", 0).await?;
        let (status, body) = client.call("POST", "acquire", &request).await?;
        ensure!(status == 409, "{} has lost a lock: {body}", server.client);
    }
    Ok(())
}

async fn many_waiting_calls(load: &Load) -> Result<()> {
    let rejected = wait_together(load, 5_000).await?;
    ensure!(rejected == 0, "{rejected} calls were rejected");
    Ok(())
}

async fn too_many_waiting_calls(load: &Load) -> Result<()> {
    ensure!(wait_together(load, 6_000).await? > 0, "the memory limit rejected no call");
    Ok(())
}

/// Queues `count` calls for 50 shared locks, renews their holders, and then releases them. Returns
/// the number of calls that were rejected for lack of memory.
async fn wait_together(load: &Load, count: usize) -> Result<usize> {
    let (address, rejected) = (&load.target.client, &Cell::new(0));
    let names: &Vec<_> = &(0..50).map(|n| format!("wait/{count}/{n}")).collect();
    let (mut holder, mut handles) = (Client::connect(address).await?, Vec::new());
    for name in names {
        handles.push(holder.hold(name).await?);
    }
    let connecting = &Semaphore::new(CONNECTING_MAX);
    let wait = async |n: usize| {
        let permit = connecting.acquire().await?;
        let mut client = Client::connect(address).await?;
        let mut request = client.request(&names[n % names.len()], 25_000).await?;
        request["mode"] = "shared".into();
        drop(permit);
        let (status, body) = client.call("POST", "acquire", &request).await?;
        let is_rejected = status == 503 && body.to_string().contains("client_bytes_max");
        ensure!(status == 200 || is_rejected, "{status} {body}");
        rejected.set(rejected.get() + usize::from(is_rejected));
        client.ok("release", &json!({ "handle": request["handle"] })).await.map(drop)
    };
    let hold = async {
        loop {
            holder.ok("renew", &handles[0]).await?;
            let list = format!("locks?prefix=wait/{count}/");
            let (_, page) = holder.call("GET", &list, &Value::Null).await?;
            let locks = page["locks"].as_array().into_iter().flatten();
            let queued: u64 = locks.filter_map(|lock| lock["waiter_count"].as_u64()).sum();
            if queued as usize + rejected.get() >= count {
                break;
            }
            sleep(Duration::from_millis(200)).await;
        }
        for handle in &handles {
            Client::connect(address).await?.ok("renew", handle).await?;
        }
        for handle in &handles {
            holder.ok("release", handle).await?;
        }
        Ok(())
    };
    tokio::try_join!(try_join_all((0..count).map(wait)), hold)?;
    Ok(rejected.get())
}

struct Client {
    address: String,
    sender: SendRequest<Full<Bytes>>,
}

impl Client {
    async fn connect(address: &str) -> Result<Self> {
        let socket = TokioIo::new(sockets::connect(address).await?);
        let (sender, connection) = http1::handshake(socket).await?;
        tokio::spawn(connection);
        Ok(Self { address: address.to_owned(), sender })
    }

    async fn call(&mut self, method: &str, route: &str, body: &Value) -> Result<(u16, Value)> {
        let request = Request::builder().method(method).uri(format!("/api/v1/{route}"));
        let request = request.header("host", "localhost").body(Full::from(body.to_string()))?;
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        let is_closed = response.headers().get("connection").is_some_and(|it| it == "close");
        let (status, body) = (response.status(), response.collect().await?.to_bytes());
        if is_closed {
            *self = Self::connect(&self.address).await?;
        }
        Ok((status.as_u16(), serde_json::from_slice(&body)?))
    }

    /// Repeats a call while the cluster starts.
    async fn ok(&mut self, route: &str, body: &Value) -> Result<Value> {
        loop {
            let (status, response) = self.call("POST", route, body).await?;
            ensure!(status == 200 || status == 503 && route == "open", "{route}: {response}");
            if status == 200 {
                return Ok(response);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns a request with a new handle.
    async fn request(&mut self, name: &str, wait_ms: u64) -> Result<Value> {
        let handle = &self.ok("open", &json!({})).await?["handle"];
        Ok(json!({ "handle": handle, "name": name, "ttl_ms": 600_000, "wait_ms": wait_ms }))
    }

    /// Acquires a lock, and returns the body for `renew` and `release`.
    async fn hold(&mut self, name: &str) -> Result<Value> {
        let request = self.request(name, 0).await?;
        self.ok("acquire", &request).await?;
        Ok(json!({ "handle": request["handle"] }))
    }
}
