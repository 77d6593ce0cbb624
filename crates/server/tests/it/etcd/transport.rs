//! HTTP/2 and memory limits of the etcd API, tested with a client that controls its own framing.

use std::io::{Read, Write};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use h2::client::{ResponseFuture, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use lockkeeper_server::EtcdSettings;
use lockkeeper_wire::etcd as wire;
use prost::Message;
use tokio::net::TcpStream;

use super::calls::{self, WATCH};
use super::client::{soon, start};
use super::gateway::Gateway;
use crate::harness::Running;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const MIB: usize = 1 << 20;

/// An HTTP/2 connection. As in grpc-go, only the window of a stream holds back responses.
pub(crate) struct Connection {
    requests: SendRequest<Bytes>,
    pub(crate) headers: Vec<(&'static str, String)>,
}

impl Connection {
    pub(crate) async fn new(server: &Running) -> Self {
        let stream = TcpStream::connect(server.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(1 << 30).max_local_error_reset_streams(None);
        let (requests, connection) = builder.handshake(stream).await.unwrap();
        tokio::spawn(connection);
        Self { requests, headers: Vec::new() }
    }

    async fn open(&self, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request = hyper::Request::post(format!("http://server{path}"));
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        self.requests.clone().ready().await.unwrap().send_request(request, false).unwrap()
    }

    pub(crate) async fn send(&self, path: &str, body: Bytes) -> ResponseFuture {
        let (response, mut request) = self.open(path).await;
        request.send_data(body, true).unwrap();
        response
    }

    async fn call(&self, path: &str, request: &impl Message) -> Result<Vec<u8>, String> {
        finish(self.send(path, frame(request)).await).await
    }
}

fn frame_of(flag: u8, message: &[u8]) -> Bytes {
    [&[flag], &u32::try_from(message.len()).unwrap().to_be_bytes()[..], message].concat().into()
}

pub(crate) fn frame(message: &impl Message) -> Bytes {
    frame_of(0, &message.encode_to_vec())
}

async fn read(body: &mut RecvStream) -> Result<Option<Bytes>, h2::Error> {
    let data = soon("response data", body.data()).await.transpose()?;
    body.flow_control().release_capacity(data.as_ref().map_or(0, Bytes::len))?;
    Ok(data)
}

/// Reads a whole response. Returns its body, or the message of its error.
pub(crate) async fn finish(response: ResponseFuture) -> Result<Vec<u8>, String> {
    let response = soon("a response", response).await.map_err(|error| error.to_string())?;
    let ((head, mut body), mut bytes) = (response.into_parts(), Vec::new());
    while let Some(data) = read(&mut body).await.map_err(|error| error.to_string())? {
        bytes.extend_from_slice(&data);
    }
    let trailers = body.trailers().await.ok().flatten().unwrap_or(head.headers);
    let status = tonic::Status::from_header_map(&trailers).unwrap();
    if status.code() == tonic::Code::Ok { Ok(bytes) } else { Err(status.message().to_owned()) }
}

fn put(key: usize, bytes: usize) -> wire::PutRequest {
    let (key, value) = (format!("k{key}").into(), vec![b'v'; bytes].into());
    wire::PutRequest { key, value, ..Default::default() }
}

fn all_keys() -> wire::RangeRequest {
    wire::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// Starts a server with a memory limit of 8 MiB, and stores `count` values of 100 kB.
async fn start_limited(count: usize) -> (Running, Connection) {
    let server = Running::start_with(|config| {
        config.etcd = Some(EtcdSettings::default());
        config.client_bytes_max = 8 * MIB;
    });
    let connection = Connection::new(&server).await;
    for key in 0..count {
        connection.call(PUT, &put(key, 100_000)).await.unwrap();
    }
    (server, connection)
}

#[tokio::test]
async fn interleaved_large_puts_do_not_block_their_connection() {
    let server = start();
    let (connection, mut open) = (Connection::new(&server).await, Vec::new());
    for key in 0..64 {
        let (response, mut request) = connection.open(PUT).await;
        let mut body = frame(&put(key, 100_000));
        request.send_data(body.split_to(90_000), false).unwrap();
        open.push((response, request, body));
    }
    connection.call(RANGE, &all_keys()).await.unwrap();
    for (response, mut request, rest) in open.into_iter().rev() {
        request.send_data(rest, true).unwrap();
        finish(response).await.unwrap();
    }
}

#[tokio::test]
async fn burst_of_keep_alives_is_served_in_full() {
    const COUNT: usize = 8_000;
    let server = start();
    let id = calls::grant(&mut calls::client(&server).await, 600).await;
    let connection = Connection::new(&server).await;
    let (response, mut request) = connection.open("/etcdserverpb.Lease/LeaseKeepAlive").await;
    for sent in 1..=COUNT {
        request.send_data(frame(&wire::LeaseKeepAliveRequest { id }), sent == COUNT).unwrap();
    }
    assert_renewed(finish(response).await.unwrap().into(), COUNT);
}

fn assert_renewed(mut body: Bytes, count: usize) {
    for _ in 0..count {
        let length = body.split_to(5)[4].into();
        assert_eq!(wire::LeaseKeepAliveResponse::decode(body.split_to(length)).unwrap().ttl, 600);
    }
}

fn raw_frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes the headers of a put as gRPC's C core does, and adds them to the HPACK table.
fn raw_headers(stream: u32, authority: &str) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let fields = [(":path", PUT), (":authority", authority), ("content-type", "application/grpc")];
    let fields = fields.map(|(name, value)| [vec![0x40], text(name), text(value)].concat());
    raw_frame(1, 4, stream, &[&[0x83, 0x86], &fields.concat()[..]].concat())
}

/// Sends `frames` and then the body of a put on `stream`, and waits for the response message.
fn assert_put_succeeds_after(frames: &[u8], stream: u32) {
    let server = start();
    let mut socket = server.connect_raw();
    let (settings, body) = (raw_frame(4, 0, 0, b""), raw_frame(0, 1, stream, &frame(&put(0, 1))));
    let input = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..], frames, &body].concat();
    socket.write_all(&input).unwrap();
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).unwrap();
        let mut payload = vec![0; usize::from(header[1]) << 8 | usize::from(header[2])];
        socket.read_exact(&mut payload).unwrap();
        match (header[3], header[5..] == stream.to_be_bytes()) {
            (0, true) => return,
            (3, true) | (7, _) => panic!("reset or GOAWAY: {}", payload.escape_ascii()),
            _ => {}
        }
    }
}

#[test]
fn cancelling_many_calls_keeps_the_connection_open() {
    let cancelled = (0..2_000).flat_map(|call| {
        [raw_headers(2 * call + 1, "a"), raw_frame(3, 0, 2 * call + 1, &[0, 0, 0, 8])].concat()
    });
    assert_put_succeeds_after(&[cancelled.collect(), raw_headers(4_001, "a")].concat(), 4_001);
}

#[test]
fn endpoint_list_is_accepted_as_authority() {
    for list in ["127.0.0.1:1,127.0.0.1:2", "[::1]:1%2C[::1]:2"] {
        // The second call refers to the table entries of the first.
        let indexed = raw_frame(1, 4, 3, &[0x83, 0x86, 0xc0, 0xbf, 0xbe]);
        assert_put_succeeds_after(&[raw_headers(1, list), indexed].concat(), 3);
    }
}

#[tokio::test]
async fn unread_range_is_reset_when_a_reading_client_needs_its_memory() {
    // Each response is larger than the whole limit.
    let (server, reading) = start_limited(90).await;
    let stalled = Connection::new(&server).await;
    let unread = soon("headers", stalled.send(RANGE, frame(&all_keys())).await).await.unwrap();
    let responses = join_all([(); 3].map(async |()| reading.call(RANGE, &all_keys()).await)).await;
    assert!(responses.into_iter().all(|response| response.unwrap().len() > 9_000_000));
    let mut unread = unread.into_body();
    let error = loop {
        if let Err(error) = read(&mut unread).await.map(|data| data.expect("a reset")) {
            break error;
        }
    };
    assert_eq!(error.reason(), Some(Reason::INTERNAL_ERROR));
    stalled.call(PUT, &put(0, 1)).await.unwrap();
}

#[tokio::test]
async fn unread_json_range_is_closed_when_a_reading_client_needs_its_memory() {
    // The response must be larger than the socket buffers.
    let (server, reading) = start_limited(160).await;
    let (mut unread, body) = (server.connect_raw(), r#"{"key":"aw==","range_end":"bA=="}"#);
    let length = body.len();
    write!(unread, "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    unread.read_exact(&mut [0]).unwrap();
    assert!(reading.call(RANGE, &all_keys()).await.unwrap().len() > 16_000_000);
    let mut rest = Vec::new();
    let _ = unread.read_to_end(&mut rest);
    assert!(rest.len() < 16_000_000);
}

#[tokio::test]
async fn watch_receives_every_event_once_beside_unread_watches() {
    let (server, _) = start_limited(20).await;
    let (key, range_end) = ("k".into(), "l".into());
    let create =
        wire::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let (create, mut unread) = (calls::watch(create), Vec::new());
    for _ in 0..4 {
        let stalled = Connection::new(&server).await;
        let response = soon("headers", stalled.send(WATCH, frame(&create)).await).await;
        unread.push((stalled, response.unwrap()));
    }
    let (_requests, mut responses) = calls::client(&server).await.stream(WATCH, create).await;
    let mut revisions = Vec::new();
    while revisions.len() < 20 {
        let response: wire::WatchResponse = responses.next().await;
        revisions.extend(response.events.into_iter().map(|it| it.kv.unwrap().mod_revision));
    }
    assert_eq!(revisions, Vec::from_iter(2..22));
}

#[tokio::test]
async fn incomplete_requests_are_limited_per_connection() {
    let (server, other) = start_limited(0).await;
    let (greedy, mut requests, mut responses) = (Connection::new(&server).await, vec![], vec![]);
    for key in 0..8 {
        let (response, mut request) = greedy.open(PUT).await;
        request.send_data(frame(&put(key, MIB)).split_to(MIB), false).unwrap();
        requests.push(request);
        responses.push(Box::pin(finish(response)));
    }
    let (first, ..) = futures_util::future::select_all(responses).await;
    assert!(first.unwrap_err().contains("client_bytes_max"));
    other.call(PUT, &put(0, 100_000)).await.unwrap();
}

#[tokio::test]
async fn connection_that_has_used_its_share_can_renew_and_revoke_a_lease() {
    let (server, busy) = start_limited(0).await;
    let id = calls::grant(&mut calls::client(&server).await, 600).await;
    let mut open = Vec::new();
    for _ in 0..500 {
        open.push(busy.open(PUT).await);
    }
    assert!(busy.call(RANGE, &all_keys()).await.unwrap_err().contains("refused stream"));

    let renewals = frame(&wire::LeaseKeepAliveRequest { id }).repeat(2_000).into();
    let response = busy.send("/etcdserverpb.Lease/LeaseKeepAlive", renewals).await;
    assert_renewed(finish(response).await.unwrap().into(), 2_000);
    busy.call("/etcdserverpb.Lease/LeaseRevoke", &wire::LeaseRevokeRequest { id }).await.unwrap();
}

#[tokio::test]
async fn gzip_request_is_served_up_to_the_size_limit() {
    let server = start();
    let mut connection = Connection::new(&server).await;
    connection.headers.push(("grpc-encoding", "gzip".to_owned()));
    let compressed = async |request: wire::PutRequest| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&request.encode_to_vec()).unwrap();
        finish(connection.send(PUT, frame_of(1, &encoder.finish().unwrap())).await).await
    };
    compressed(put(0, 10_000)).await.unwrap();
    assert!(compressed(put(1, 4 * MIB)).await.unwrap_err().contains("larger than the limit"));
    let range = connection.call(RANGE, &all_keys()).await.unwrap();
    let values: Vec<_> = wire::RangeResponse::decode(&range[5..]).unwrap().kvs;
    assert_eq!(values.iter().map(|it| it.value.len()).collect::<Vec<_>>(), [10_000]);
}

#[tokio::test]
async fn txn_with_too_many_operations_is_rejected_before_it_is_decoded() {
    let server = start();
    let connection = Connection::new(&server).await;
    // The decoder would report the last byte as malformed.
    let txn = [&b"\x12\x00".repeat(2_000_000)[..], b"\xff"].concat();
    let error = finish(connection.send(TXN, frame_of(0, &txn)).await).await.unwrap_err();
    assert_eq!(error, "etcdserver: too many operations in txn request");
}

#[test]
fn connection_that_may_be_half_closed_is_not_reused_for_gateway_calls() {
    let server = start();
    let (mut stream, mut response) = (server.connect_raw(), String::new());
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains(" 200 OK") && response.contains("connection: close"), "{response}");
}

#[test]
fn json_request_counts_the_memory_for_parsing_it() {
    let server = Running::start_with(|config| {
        config.etcd = Some(EtcdSettings::default());
        config.client_bytes_max = 8 * MIB;
    });
    let txn = |count| {
        let puts = (0..count).map(|key| format!(r#"{{"request_put":{{"key":<{key}>}}}}"#));
        format!(r#"kv/txn {{"success":[{}]}}"#, puts.collect::<Vec<_>>().join(","))
    };
    Gateway::new(&server).expect(&txn(5_000), "client_bytes_max");
    Gateway::new(&server).ok(&txn(128));
}

#[test]
fn white_space_in_a_json_stream_counts_toward_the_size_limit() {
    let server = start();
    let limit = (4 * MIB) / 3 * 4;
    let request = r#"{"create_request":{"key":"YQ=="}}"#;
    let padded = |bytes: usize| format!("watch {}{request}", " ".repeat(bytes - request.len()));
    assert!(Gateway::new(&server).send(&padded(limit)).contains("created"));
    assert!(Gateway::new(&server).send(&padded(limit + 1)).contains("larger than the limit"));
}

#[tokio::test]
async fn oversized_range_is_streamed_completely() {
    let (server, connection) = start_limited(13).await;
    let bytes =
        connection.call(RANGE, &wire::RangeRequest { limit: 12, ..all_keys() }).await.unwrap();
    let range = wire::RangeResponse::decode(&bytes[5..]).unwrap();
    assert_eq!((range.kvs.len(), range.more, range.count), (12, true, 13));
    assert!(range.header.is_some() && frame(&range) == bytes);

    let request = r#"{"key":"aw==","range_end":"bA==","limit":12}"#;
    let post = |path: &str, body: &str| {
        let head = format!("POST /v3/kv/{path} HTTP/1.0\r\nContent-Length: {}", body.len());
        let response = crate::harness::http(&server, &format!("{head}\r\n\r\n{body}"));
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.contains("content-length"), body.parse::<serde_json::Value>().unwrap())
    };
    let (has_length, streamed) = post("range", request);
    let (_, whole) = post("txn", &format!(r#"{{"success":[{{"request_range":{request}}}]}}"#));
    let whole = &whole["responses"][0]["response_range"];
    assert!(!has_length && streamed["count"] == "13");
    assert!(["kvs", "more"].iter().all(|field| streamed[field] == whole[field]));
}
