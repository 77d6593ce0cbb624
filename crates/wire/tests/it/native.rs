//! Framing and encoding tests for the native protocol.

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use bytes::{BufMut, BytesMut};
use lockkeeper_wire::native::{
    Acquire, FrameError, Frames, Granted, GrantedEvent, Heartbeat, HeartbeatConfirmed, Hold, Label,
    LostEvent, MAGIC, Mode, NotNative, OpenSession, Owner, Permits, Queued, REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX, Refused, Release, Released, Request, Response, SessionState, VERSION,
    encode, greet, mode, refused, request, response, take_greeting,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

proptest! {
    #[test]
    fn requests_round_trip_in_chunks_of_any_size(
        requests in vec(any_request(), 0..20),
        chunk_bytes in 1_usize..300,
    ) {
        let mut stream = BytesMut::new();
        for request in &requests {
            encode(request, REQUEST_BYTES_MAX, &mut stream).unwrap();
        }
        let mut frames = Frames::of_requests(BytesMut::new());
        let mut received = Vec::new();
        for chunk in stream.chunks(chunk_bytes) {
            frames.input().put_slice(chunk);
            while let Some(request) = frames.next_message().unwrap() {
                received.push(request);
            }
        }
        prop_assert_eq!(received, requests);
        prop_assert!(frames.input().is_empty());
    }

    #[test]
    fn responses_round_trip(responses in vec(any_response(), 0..20)) {
        let mut stream = BytesMut::new();
        for response in &responses {
            encode(response, RESPONSE_BYTES_MAX, &mut stream).unwrap();
        }
        let mut frames = Frames::of_responses(stream);
        for response in responses {
            prop_assert_eq!(frames.next_message().unwrap(), Some(response));
        }
        prop_assert_eq!(frames.next_message().unwrap(), None);
    }

    #[test]
    fn arbitrary_bytes_never_panic_the_decoder(bytes in vec(any::<u8>(), 0..400)) {
        drain(Frames::of_requests(BytesMut::from(&bytes[..])));
        // Prepend a valid length so that the bytes reach the protobuf decoder.
        let mut framed = BytesMut::new();
        framed.put_u32(u32::try_from(bytes.len()).unwrap());
        framed.put_slice(&bytes);
        drain(Frames::of_requests(framed));
    }
}

#[test]
fn truncated_frame_is_incomplete() {
    let whole = frame(&open_session(false));
    for cut in 0..whole.len() {
        let mut frames = Frames::of_requests(BytesMut::from(&whole[..cut]));
        assert_eq!(frames.next_message(), Ok(None), "cut at {cut}");
    }
}

#[test]
fn truncated_message_never_panics_the_decoder() {
    let whole = frame(&open_session(false));
    for cut in 4..whole.len() {
        let mut short = BytesMut::new();
        short.put_u32(u32::try_from(cut - 4).unwrap());
        short.put_slice(&whole[4..cut]);
        drain(Frames::of_requests(short));
    }
}

#[test]
fn oversized_frame_is_rejected_before_the_body_arrives() {
    for length in [REQUEST_BYTES_MAX + 1, 0x7fff_ffff, 0xffff_ffff] {
        let mut input = BytesMut::new();
        input.put_u32(u32::try_from(length).unwrap());
        let mut frames = Frames::of_requests(input);
        assert_eq!(
            frames.next_message(),
            Err(FrameError::TooLong { bytes: length, bytes_max: REQUEST_BYTES_MAX })
        );
        assert!(frames.input().capacity() < 1_024, "memory was allocated for an invalid length");
    }
}

#[test]
fn oversized_field_length_is_rejected_as_malformed() {
    // Field 10 (`open_session`) declares a length of 4 GiB - 1 but has no content.
    let mut input = BytesMut::new();
    input.put_u32(6);
    input.put_slice(&[0x52, 0xff, 0xff, 0xff, 0xff, 0x0f]);
    let error = Frames::of_requests(input).next_message().unwrap_err();
    assert!(matches!(error, FrameError::Malformed(_)), "{error}");
}

#[test]
fn invalid_utf8_string_is_rejected_as_malformed() {
    // Field 20 (`acquire`) contains field 1 (`lock`) with the bytes ff fe.
    let mut input = BytesMut::new();
    input.put_u32(7);
    input.put_slice(&[0xa2, 0x01, 0x04, 0x0a, 0x02, 0xff, 0xfe]);
    let error = Frames::of_requests(input).next_message().unwrap_err();
    assert!(matches!(error, FrameError::Malformed(_)), "{error}");
}

#[test]
fn oversized_message_is_not_encoded() {
    let mut out = BytesMut::from(&b"before"[..]);
    let long = acquire(1, &"x".repeat(REQUEST_BYTES_MAX));
    let error = encode(&long, REQUEST_BYTES_MAX, &mut out).unwrap_err();
    assert!(matches!(error, FrameError::TooLong { .. }), "{error}");
    assert_eq!(&out[..], b"before");
}

#[test]
fn handshake_is_parsed_when_received_byte_by_byte() {
    let mut handshake = BytesMut::new();
    greet(&mut handshake);
    assert_eq!(handshake[..8], MAGIC);
    let mut arrived = BytesMut::new();
    for (n, byte) in handshake.iter().enumerate() {
        assert_eq!(take_greeting(&mut arrived), Ok(None), "after {n} bytes");
        arrived.put_u8(*byte);
    }
    arrived.put_slice(b"more");
    assert_eq!(take_greeting(&mut arrived), Ok(Some(VERSION)));
    assert_eq!(&arrived[..], b"more");
}

#[test]
fn other_protocols_are_rejected_at_the_first_mismatching_byte() {
    for other in [&b"G"[..], b"\x16\x03\x01", b"PRI * HTTP/2.0", b"\x89PNG"] {
        assert_eq!(take_greeting(&mut BytesMut::from(other)), Err(NotNative));
    }
}

/// `testdata/native.txt` contains the version 1 encoding of each main message type. Existing frames
/// must never change. To add frames, run with `UPDATE=1` and review the diff.
#[test]
fn encoding_matches_recorded_frames() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/native.txt");
    let written = captured_frames();
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, &written).unwrap();
    }
    assert_eq!(fs::read_to_string(&path).unwrap(), written, "{}", path.display());
}

fn captured_frames() -> String {
    let mut text = "# Frames of the native protocol, version 1, in hexadecimal.\n".to_owned();
    let mut handshake = BytesMut::new();
    greet(&mut handshake);
    capture(&mut text, "greeting", &handshake);
    for (title, request) in example_requests() {
        let bytes = frame(&request);
        capture(&mut text, title, &bytes);
        assert_eq!(Frames::of_requests(bytes).next_message(), Ok(Some(request)));
    }
    for (title, response) in example_responses() {
        let mut bytes = BytesMut::new();
        encode(&response, RESPONSE_BYTES_MAX, &mut bytes).unwrap();
        capture(&mut text, title, &bytes);
        assert_eq!(Frames::of_responses(bytes).next_message(), Ok(Some(response)));
    }
    text
}

fn capture(text: &mut String, title: &str, bytes: &[u8]) {
    write!(text, "\n{title}\n").unwrap();
    for line in bytes.chunks(16) {
        let line: Vec<String> = line.iter().map(|byte| hex::encode([*byte])).collect();
        writeln!(text, "  {}", line.join(" ")).unwrap();
    }
}

/// Checks the annotated examples in `docs/reference/native-protocol.md`.
#[test]
fn documented_frames_match_recorded_frames() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let page = fs::read_to_string(root.join("docs/reference/native-protocol.md")).unwrap();
    let captured = captured_frames();
    let mut examples = 0;
    for block in page.split("```hex ").skip(1) {
        let (title, rest) = block.split_once('\n').unwrap();
        let (lines, _) = rest.split_once("```").unwrap();
        let documented: String = lines.lines().map(before_comment).collect();
        let (_, frame) = captured.split_once(&format!("\n{title}\n")).expect(title);
        let frame: String = frame.lines().take_while(|line| line.starts_with("  ")).collect();
        assert_eq!(hex_digits(&documented), hex_digits(&frame), "{title}");
        examples += 1;
    }
    assert!(examples >= 3, "only {examples} examples");
}

fn before_comment(line: &str) -> &str {
    line.split_once('#').map_or(line, |(bytes, _)| bytes)
}

fn hex_digits(text: &str) -> String {
    text.chars().filter(char::is_ascii_hexdigit).collect()
}

fn example_requests() -> Vec<(&'static str, Request)> {
    vec![
        ("request open_session", open_session(false)),
        ("request open_session_for_gateway", open_session(true)),
        ("request heartbeat", request(2, 0, request::Body::Heartbeat(Heartbeat {}))),
        ("request acquire", acquire(3, "deploy/prod")),
        ("request release", request(4, 4, request::Body::Release(Release { acquire: 3 }))),
    ]
}

fn example_responses() -> Vec<(&'static str, Response)> {
    let session = SessionState {
        session: 0x0123_4567_89ab_cdef,
        ttl_ms: 10_000,
        token_now: 41,
        ..SessionState::default()
    };
    vec![
        ("response session_state", response(1, response::Body::SessionState(session))),
        (
            "response heartbeat_confirmed",
            response(2, response::Body::HeartbeatConfirmed(HeartbeatConfirmed::default())),
        ),
        (
            "response granted",
            response(3, response::Body::Granted(Granted { token: 42, begun: None })),
        ),
        ("response queued", response(3, response::Body::Queued(queued()))),
        (
            "response granted_event",
            response(0, response::Body::GrantedEvent(GrantedEvent { acquire: 3, token: 43 })),
        ),
        (
            "response released",
            response(4, response::Body::Released(Released { token: 42, remaining: 0 })),
        ),
        (
            "response lost_event",
            response(
                0,
                response::Body::LostEvent(LostEvent { acquire: 3, reason: "expired".to_owned() }),
            ),
        ),
    ]
}

fn open_session(supports_gateway: bool) -> Request {
    let owner = Owner {
        host: "build-7".to_owned(),
        pid: 4_121,
        user: "alice".to_owned(),
        program: "lockkeeper".to_owned(),
        purpose: "release 8.2".to_owned(),
        labels: vec![Label { key: "dc".to_owned(), value: "eu".to_owned() }],
    };
    let open = OpenSession {
        session: 0x0123_4567_89ab_cdef,
        secret: (0..16).collect(),
        ttl_ms: 10_000,
        owner: Some(owner),
        supports_gateway,
    };
    request(1, 0, request::Body::OpenSession(open))
}

fn acquire(id: u64, lock: &str) -> Request {
    let acquire = Acquire { lock: lock.to_owned(), wait: true, ..Acquire::default() };
    request(id, id, request::Body::Acquire(acquire))
}

fn queued() -> Queued {
    let holder = Hold {
        lock: "deploy/prod".to_owned(),
        session: 7,
        acquire: 1,
        token: 40,
        mode: Some(Mode { kind: Some(mode::Kind::Permits(Permits { take: 2, of: 3 })) }),
        ..Hold::default()
    };
    Queued { place: 2, holder: Some(holder), hold_count: 1 }
}

fn request(id: u64, floor: u64, body: request::Body) -> Request {
    Request { id, floor, body: Some(body) }
}

fn response(id: u64, body: response::Body) -> Response {
    Response { id, body: Some(body) }
}

fn frame(request: &Request) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode(request, REQUEST_BYTES_MAX, &mut bytes).unwrap();
    bytes
}

/// Decodes messages until the input is exhausted or invalid.
fn drain(mut frames: Frames<Request>) {
    while let Ok(Some(_)) = frames.next_message() {}
}

fn any_request() -> impl Strategy<Value = Request> {
    let body = prop_oneof![
        (any::<String>(), option::of(any_mode()), any::<bool>(), any::<String>()).prop_map(
            |(lock, mode, wait, purpose)| {
                request::Body::Acquire(Acquire { lock, mode, wait, purpose, begin: None })
            }
        ),
        any::<u64>().prop_map(|acquire| request::Body::Release(Release { acquire })),
        Just(request::Body::Heartbeat(Heartbeat {})),
        (any::<u64>(), vec(any::<u8>(), 0..20), any::<u32>(), option::of(any_owner())).prop_map(
            |(session, secret, ttl_ms, owner)| {
                let open = OpenSession { session, secret, ttl_ms, owner, supports_gateway: true };
                request::Body::OpenSession(open)
            }
        ),
    ];
    (any::<u64>(), any::<u64>(), option::of(body)).prop_map(|(id, floor, body)| Request {
        id,
        floor,
        body,
    })
}

fn any_response() -> impl Strategy<Value = Response> {
    let body = prop_oneof![
        any::<u64>().prop_map(|token| response::Body::Granted(Granted { token, begun: None })),
        (any::<u32>(), option::of(any_hold()), any::<u32>()).prop_map(
            |(place, holder, hold_count)| {
                response::Body::Queued(Queued { place, holder, hold_count })
            }
        ),
        (any::<String>(), option::of(any_hold())).prop_map(|(message, holder)| {
            let code = refused::Code::Busy.into();
            response::Body::Refused(Refused { code, message, holder, ..Refused::default() })
        }),
    ];
    (any::<u64>(), option::of(body)).prop_map(|(id, body)| Response { id, body })
}

fn any_mode() -> impl Strategy<Value = Mode> {
    let kind = prop_oneof![
        Just(mode::Kind::Exclusive(true)),
        Just(mode::Kind::Shared(true)),
        (any::<u32>(), any::<u32>())
            .prop_map(|(take, of)| mode::Kind::Permits(Permits { take, of })),
    ];
    option::of(kind).prop_map(|kind| Mode { kind })
}

fn any_owner() -> impl Strategy<Value = Owner> {
    let label = (any::<String>(), any::<String>()).prop_map(|(key, value)| Label { key, value });
    (any::<String>(), any::<u32>(), any::<String>(), any::<String>(), vec(label, 0..3)).prop_map(
        |(host, pid, user, program, labels)| Owner {
            host,
            pid,
            user,
            program,
            purpose: String::new(),
            labels,
        },
    )
}

fn any_hold() -> impl Strategy<Value = Hold> {
    (
        any::<String>(),
        any::<u64>(),
        option::of(any_mode()),
        option::of(any_owner()),
        option::of(any::<u32>()),
    )
        .prop_map(|(lock, session, mode, owner, lease_left_ms)| Hold {
            lock,
            session,
            mode,
            owner,
            lease_left_ms,
            ..Hold::default()
        })
}
