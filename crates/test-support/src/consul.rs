//! A blocking client for Consul's HTTP API, which sends requests exactly as they are written.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use serde_json::Value;

use crate::wait::TIMEOUT;

/// One connection.
#[derive(Debug)]
pub struct Client {
    stream: BufReader<TcpStream>,
    /// The value of `X-Consul-Token`, unless it is empty.
    pub token: String,
}

/// A response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, by their lower-case names.
    pub headers: BTreeMap<String, String>,
    /// The body.
    pub text: String,
}

impl Response {
    /// Parses the body as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }

    /// Returns `X-Consul-Index`.
    #[must_use]
    pub fn index(&self) -> u64 {
        let index = self.headers.get("x-consul-index").and_then(|index| index.parse().ok());
        index.unwrap_or_else(|| panic!("no index: {self:?}"))
    }
}

impl Client {
    /// Connects to a server.
    #[must_use]
    pub fn connect(address: impl ToSocketAddrs) -> Self {
        let stream = TcpStream::connect(address).expect("the server accepts connections");
        stream.set_read_timeout(Some(TIMEOUT)).expect("the timeout is valid");
        Self { stream: BufReader::with_capacity(1_024, stream), token: String::new() }
    }

    /// Sends a request without waiting for its response. `path` is relative to `/v1/`.
    pub fn send(&mut self, method: &str, path: &str, body: &str) {
        let request = format!(
            "{method} /v1/{path} HTTP/1.1\r\nHost: consul\r\nX-Consul-Token: {}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            self.token,
            body.len()
        );
        self.stream.get_mut().write_all(request.as_bytes()).expect("the server reads the request");
    }

    /// Returns whether a response has begun to arrive.
    #[must_use]
    pub fn has_response(&self) -> bool {
        let stream = self.stream.get_ref();
        let set_nonblocking = |is_on| stream.set_nonblocking(is_on).expect("the socket is open");
        set_nonblocking(true);
        let is_readable = stream.peek(&mut [0]).is_ok();
        set_nonblocking(false);
        is_readable || !self.stream.buffer().is_empty()
    }

    /// Waits for the next response.
    pub fn receive(&mut self) -> Response {
        let status = self.line().split(' ').nth(1).and_then(|code| code.parse().ok());
        let (status, mut headers) = (status.expect("a status line"), BTreeMap::new());
        while let Some((name, value)) = self.line().split_once(": ") {
            headers.insert(name.to_lowercase(), value.to_owned());
        }
        let mut body = Vec::new();
        match headers.get("content-length") {
            Some(length) => self.read(&mut body, length.parse().expect("a length")),
            None => loop {
                let length = usize::from_str_radix(&self.line(), 16).expect("a chunk");
                self.read(&mut body, length);
                self.line();
                if length == 0 {
                    break;
                }
            },
        }
        Response { status, headers, text: String::from_utf8_lossy(&body).into_owned() }
    }

    /// Sends a request and returns its response.
    pub fn call(&mut self, method: &str, path: &str, body: &str) -> Response {
        self.send(method, path, body);
        self.receive()
    }

    /// Sends a `GET` request.
    pub fn get(&mut self, path: &str) -> Response {
        self.call("GET", path, "")
    }

    /// Sends a `PUT` request, whose response must be `true` or `false`.
    pub fn put(&mut self, path: &str, body: &str) -> bool {
        self.call("PUT", path, body).json().as_bool().expect("the response is a boolean")
    }

    /// Creates a session with the given JSON fields, and returns its ID.
    pub fn create_session(&mut self, fields: &str) -> String {
        let created = self.call("PUT", "session/create", fields).json();
        created["ID"].as_str().expect("the response has an ID").to_owned()
    }

    /// Tries to acquire a key.
    pub fn acquire(&mut self, key: &str, session: &str) -> bool {
        self.put(&format!("kv/{key}?acquire={session}"), "")
    }

    fn line(&mut self) -> String {
        let mut line = String::new();
        self.stream.read_line(&mut line).expect("the server responds");
        line.trim_end_matches(['\r', '\n']).to_owned()
    }

    fn read(&mut self, body: &mut Vec<u8>, length: usize) {
        let start = body.len();
        body.resize(start + length, 0);
        self.stream.read_exact(&mut body[start..]).expect("the response is complete");
    }
}
