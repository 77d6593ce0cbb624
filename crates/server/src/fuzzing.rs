//! Fuzz targets for this crate's parsers. `fuzz/` runs them, and unit tests run them briefly.

use std::io::Write;
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use lockkeeper_wire::etcd::{self as wire, request_op::Request};
use prost::Message;

use crate::Users;
use crate::http::http2::authority::AuthorityFilter;
use crate::http::messages::{Framing, GRPC_PREFIX_BYTES, GrpcFrames, JsonObjects, ReadError};
use crate::protocols::consul;
use crate::protocols::etcd::transport::codec::count_ops;
use crate::protocols::etcd::transport::grpc::gunzip;
use crate::protocols::zookeeper::auth::sasl::{DigestMd5, Step};

/// A fuzz target. Mirrors `Target` in `fuzz/src/harness.rs`.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the fields are documented in fuzz/src/harness.rs")]
pub struct Target {
    pub name: &'static str,
    pub run: fn(&[u8]),
    pub seeds: fn() -> Vec<Vec<u8>>,
    pub bytes_flat: usize,
    pub bytes_each: usize,
}

/// Fuzzes gRPC framing, decompression and the counting of transaction operations.
pub const GRPC: Target =
    Target { name: "grpc", run: grpc, seeds: grpc_seeds, bytes_flat: 256 << 10, bytes_each: 512 };

/// Fuzzes the splitter for streams of JSON objects.
pub const JSON: Target =
    Target { name: "json", run: json, seeds: json_seeds, bytes_flat: 4 << 10, bytes_each: 256 };

/// Fuzzes the filter for the `:authority` header of HTTP/2.
pub const AUTHORITY: Target = Target {
    name: "authority",
    run: authority,
    seeds: authority_seeds,
    bytes_flat: 0,
    bytes_each: 2,
};

/// Fuzzes the parsers for SASL DIGEST-MD5 responses and JAAS files.
pub const SASL: Target =
    Target { name: "sasl", run: sasl, seeds: sasl_seeds, bytes_flat: 8 << 10, bytes_each: 128 };

/// Fuzzes the Consul API's parsers for paths, durations, session IDs and request bodies.
pub const CONSUL: Target = Target {
    name: "consul",
    run: consul::fuzzing::parse,
    seeds: consul::fuzzing::seeds,
    bytes_flat: 16 << 10,
    bytes_each: 512,
};

const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Splits `input` into messages, and checks that the result does not depend on the read size.
fn split<F: Framing>(input: &[u8], new: fn() -> F) -> (Vec<Vec<u8>>, Option<ReadError>) {
    let in_chunks = |size: usize| {
        let (mut framing, mut messages, mut message) = (new(), Vec::new(), Vec::new());
        for mut chunk in input.chunks(size).map(Bytes::copy_from_slice) {
            while !chunk.is_empty() {
                match framing.read(&mut chunk, &mut message) {
                    Ok(true) => messages.push(std::mem::take(&mut message)),
                    Ok(false) => assert!(chunk.is_empty()),
                    Err(error) => return (messages, Some(error)),
                }
                assert!(message.len() <= GRPC_PREFIX_BYTES + MESSAGE_BYTES_MAX);
            }
        }
        (messages, None)
    };
    let whole = in_chunks(usize::MAX);
    assert_eq!(in_chunks(1 + input.len() % 7), whole);
    whole
}

fn grpc(input: &[u8]) {
    let (frames, _) = split(input, || GrpcFrames(MESSAGE_BYTES_MAX));
    assert!(input.starts_with(&frames.concat()));
    for frame in frames {
        let message = &frame[GRPC_PREFIX_BYTES..];
        if frame[0] == 1 {
            let message = gunzip(message, MESSAGE_BYTES_MAX).unwrap_or_default();
            assert!(message.len() <= MESSAGE_BYTES_MAX);
            continue;
        }
        let counted = count_ops(message, usize::MAX, usize::MAX, 0).expect("there is no limit");
        let _ = count_ops(message, 2, 3, 0);
        if let Ok(txn) = wire::TxnRequest::decode(message) {
            // Decoding drops an operation if a later field of its `oneof` replaces it.
            assert!(ops(&txn) <= counted);
            let canonical = count_ops(&txn.encode_to_vec(), usize::MAX, usize::MAX, 0);
            assert_eq!(canonical.ok(), Some(ops(&txn)));
        }
    }
}

fn ops(txn: &wire::TxnRequest) -> usize {
    let of = |op: &wire::RequestOp| match &op.request {
        Some(Request::RequestTxn(inner)) => 1 + ops(inner),
        _ => 1,
    };
    txn.compare.len() + txn.success.iter().chain(&txn.failure).map(of).sum::<usize>()
}

fn grpc_seeds() -> Vec<Vec<u8>> {
    let frame = |flag: u8, message: &[u8]| {
        let length = u32::try_from(message.len()).expect("seeds are short");
        [&[flag], &length.to_be_bytes()[..], message].concat()
    };
    let gzip = |message: &[u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(message).and_then(|()| encoder.finish()).expect("a Vec accepts writes")
    };
    let txn = |request| wire::TxnRequest {
        compare: vec![wire::Compare { key: "k".into(), ..Default::default() }],
        success: vec![wire::RequestOp { request: Some(request) }; 2],
        failure: vec![wire::RequestOp::default()],
    };
    let put = Request::RequestPut(wire::PutRequest { key: "k".into(), ..Default::default() });
    let nested = txn(Request::RequestTxn(txn(put))).encode_to_vec();
    vec![
        [frame(0, &nested), frame(0, b""), frame(0, &nested)].concat(),
        frame(1, &gzip(&nested)),
        frame(1, &gzip(&vec![0; 1 << 20])),
    ]
}

/// Checks that the splitter finds the same objects as `serde_json`.
fn json(input: &[u8]) {
    let (objects, error) = split(input, || JsonObjects::new(MESSAGE_BYTES_MAX));
    if matches!(error, Some(ReadError::TooLarge(_))) {
        return;
    }
    let mut values = serde_json::Deserializer::from_slice(input).into_iter::<serde_json::Value>();
    let (mut objects, mut start) = (objects.iter(), 0);
    while let Some(Ok(_)) = values.next() {
        let expected = input[start..values.byte_offset()].trim_ascii();
        if !expected.starts_with(b"{") {
            return;
        }
        assert_eq!(objects.next().map(Vec::as_slice), Some(expected));
        start = values.byte_offset();
    }
}

fn json_seeds() -> Vec<Vec<u8>> {
    vec![
        br#"{"create_request":{"key":"YQ==","filters":[0,1]}} {"ID":1}{}"#.to_vec(),
        b"\r\n\t {\"a}\\\"{\":\"\\\\\",\"b\":[{},{\"c\":null}]}\n[1]".to_vec(),
    ]
}

fn authority(input: &[u8]) {
    let rewritten = |size: usize| {
        let (mut bytes, mut filter) = (input.to_vec(), AuthorityFilter::default());
        bytes.chunks_mut(size).for_each(|chunk| filter.rewrite(chunk));
        bytes
    };
    let whole = rewritten(usize::MAX);
    assert_eq!(rewritten(1 + input.len() % 7), whole);
    assert!(input.iter().zip(whole).all(|(before, after)| *before == after || after == b'-'));
}

fn authority_seeds() -> Vec<Vec<u8>> {
    let frames: [&[u8]; 3] = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"\0\0\x11\x01\x28\0\0\0\x01\x01\0\0\0\0\0\x83\x41\x07a:1,b:2\0",
        b"\0\0\x13\x09\x04\0\0\0\x01\x3f\xe1\x1f\x40\x0a:authority\x03a,b",
    ];
    vec![frames.concat()]
}

/// No input may authenticate, because no seed contains a response for the user's password.
fn sasl(input: &[u8]) {
    let users = Users::from_jaas("Server { user_fred=\"sécret\"; };").expect("the file is valid");
    let mut login = DigestMd5::new(Arc::new(users), [0; 16]);
    assert!(matches!(login.step(b""), Step::Challenge(_)));
    assert_eq!(login.step(input), Step::Failed);
    let _ = Users::from_jaas(&String::from_utf8_lossy(input));
}

fn sasl_seeds() -> Vec<Vec<u8>> {
    let zeros = "0".repeat(32);
    let response = format!(
        "charset=utf-8,username=\"fred\",realm=\"zk-sasl-md5\",nonce=\"{zeros}\",nc=00000001,\
         cnonce=\"é\\\"x\",digest-uri=\"zookeeper/zk-sasl-md5\",response={zeros},authzid=\"\""
    );
    let file = "/* é */ Server { module required // all\n user_a=\"b;\" }; Client { user_c=d; };";
    vec![response.into_bytes(), file.into()]
}

#[cfg(test)]
#[path = "../../../fuzz/src/harness.rs"]
#[expect(unreachable_pub, reason = "`fuzz/` exports it")]
mod harness;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn check(target: Target, rounds: usize) {
        let Target { name, run, seeds, bytes_flat, bytes_each } = target;
        let target = harness::Target { name, run, seeds, bytes_flat, bytes_each };
        let corpora = concat!(env!("CARGO_MANIFEST_DIR"), "/../../fuzz/corpus");
        target.check_short(Path::new(corpora), rounds);
    }

    #[test]
    fn grpc_framing_handles_fuzzed_input() {
        check(GRPC, 5_000);
    }

    #[test]
    fn json_splitter_handles_fuzzed_input() {
        check(JSON, 20_000);
    }

    #[test]
    fn authority_filter_handles_fuzzed_input() {
        check(AUTHORITY, 20_000);
    }

    #[test]
    fn consul_parsers_handle_fuzzed_input() {
        check(CONSUL, 20_000);
    }

    #[test]
    fn sasl_parsers_handle_fuzzed_input() {
        check(SASL, 10_000);
    }
}
