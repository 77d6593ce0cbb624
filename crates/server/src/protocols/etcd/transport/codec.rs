//! Decodes requests and encodes responses for gRPC and the JSON gateway, within the client memory
//! limit. Expensive conversions run on a blocking thread.
//!
//! Generic code here is compiled for each of about 100 message types, so types are erased early.

use std::any::{Any, TypeId};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use lockkeeper_wire::etcd::{self as wire, request_op::Request, response_op::Response};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{EncodeError, Message, Name};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::call::Call;
use crate::http::messages::ReadError;
use crate::http::streamed::{self, Parts};
use crate::net::call_memory::{Charge, Exhausted};
use crate::protocols::etcd::errors;
use crate::scans::Size;

/// A message of up to this size is converted on the calling thread.
pub(crate) const SHORT_MESSAGE_BYTES: usize = 64 << 10;

/// A transaction with up to this many operations is decoded on the calling thread.
const SHORT_TXN_OPS: usize = 10_000;

/// A response with up to this many keys is measured and freed on the calling thread.
const SHORT_RESPONSE_KEYS: usize = 4_000;

/// The nesting depth at which `prost` rejects a message.
const DEPTH_MAX: usize = 100;

/// How long a read waits for memory for its response.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(30);

/// A response message of any type.
pub(crate) trait Reply: Message + Any {
    fn type_name(&self) -> String;
    fn append_to(&self, buffer: &mut Vec<u8>) -> Result<(), EncodeError>;
}

impl<A: Name + 'static> Reply for A {
    fn type_name(&self) -> String {
        A::full_name()
    }

    fn append_to(&self, buffer: &mut Vec<u8>) -> Result<(), EncodeError> {
        self.encode(buffer)
    }
}

/// The encoding of responses.
#[derive(Clone, Copy)]
pub(crate) struct Format {
    pub(crate) encode: fn(&dyn Reply) -> Result<Vec<u8>, Status>,
    /// Encodes an oversized `Range` response key by key.
    pub(crate) write_range: fn(wire::RangeResponse, &mut dyn Write) -> io::Result<()>,
    /// The estimated size of an encoded response, as a multiple of its protobuf size.
    pub(crate) expansion: usize,
    /// The largest protobuf size that is encoded on the calling thread.
    pub(crate) short_bytes: usize,
}

impl Format {
    /// Returns the memory to reserve for a response.
    pub(crate) fn size(&self, response: &dyn Reply) -> usize {
        response.encoded_len() * self.expansion
    }

    /// Encodes a response for which `charge` was reserved.
    pub(crate) async fn encode(
        &self,
        call: &Call,
        response: Box<dyn Reply>,
        charge: Charge,
    ) -> Result<Bytes, Status> {
        let (encode, size) =
            (self.encode, Size::of(charge.bytes(), self.short_bytes * self.expansion));
        convert(call, size, move || Ok(charge.attach(encode(&*response)?))).await
    }
}

pub(crate) fn exhausted(error: &Exhausted) -> Status {
    errors::status(Code::Unavailable, &format!("too many requests: {error}"))
}

/// Converts a read error to a status. `malformed` is the code for invalid input.
pub(crate) fn read_error(error: &ReadError, malformed: Code) -> Status {
    let code = match error {
        ReadError::Exhausted(error) => return exhausted(error),
        ReadError::TooLarge(_) if malformed == Code::Internal => Code::OutOfRange,
        ReadError::TooLarge(_) | ReadError::Malformed(_) => malformed,
        ReadError::TimedOut | ReadError::Interrupted => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

/// Runs a conversion, on a blocking thread unless it is short.
pub(crate) async fn convert<T: Send + 'static>(
    call: &Call,
    size: Size,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if size == Size::Short {
        return work();
    }
    let converted = convert_long(call, size, Box::new(move || Ok(Box::new(work()?)))).await?;
    Ok(*converted.downcast().expect("the work returns a T"))
}

type Converted = Result<Box<dyn Any + Send>, Status>;

async fn convert_long(
    call: &Call,
    size: Size,
    work: Box<dyn FnOnce() -> Converted + Send>,
) -> Converted {
    // A request stream is not polled while its handler waits for the client. A separate task
    // ensures that such a stream cannot hold a permit.
    let (etcd, mut task) = (Arc::clone(&call.etcd), JoinSet::new());
    task.spawn(async move {
        let permit = etcd.converting.turn(size).await;
        // The permit is held until the work ends, even if the call is cancelled.
        etcd.node.run_blocking(move || (work(), drop(permit)).0).await
    });
    let done = task.join_next().await.and_then(Result::ok).ok_or_else(errors::stopped)?;
    done.map_err(|why| errors::unavailable(&why))?
}

/// Decodes a protobuf request. The charge covers the decoded operations of a transaction.
pub(crate) async fn decode<Q: Message + Default + 'static>(
    call: &Call,
    message: Bytes,
) -> Result<(Q, Charge), Status> {
    let is_txn = TypeId::of::<Q>() == TypeId::of::<wire::TxnRequest>();
    let (charge, size) = reserve_ops(call, &message, is_txn).await?;
    let decode = move || Q::decode(message).map_err(|error| Status::internal(error.to_string()));
    Ok((convert(call, size, decode).await?, charge))
}

/// Reserves memory for a decoded transaction, which can be 100× larger than its encoding. Also
/// returns how long decoding takes.
async fn reserve_ops(call: &Call, message: &Bytes, is_txn: bool) -> Result<(Charge, Size), Status> {
    let (mut charge, mut ops) = (call.memory.charge(), 0);
    // An operation takes at least 2 bytes.
    if is_txn && message.len() > 2 * SHORT_TXN_OPS {
        let (message, ops_max) = (message.clone(), call.etcd.settings.txn_ops_max);
        ops = match count_ops(&message, ops_max, SHORT_TXN_OPS, 0)? {
            ops @ ..=SHORT_TXN_OPS => ops,
            _ => {
                convert(call, Size::Medium, move || count_ops(&message, ops_max, usize::MAX, 0))
                    .await?
            }
        };
    }
    let size = Size::of(ops, SHORT_TXN_OPS);
    if size != Size::Short && message.len() > call.etcd.settings.request_bytes_max {
        return Err(errors::invalid("request is too large"));
    }
    charge.resize(ops * size_of::<wire::RequestOp>()).map_err(|error| exhausted(&error))?;
    Ok((charge, size))
}

/// Iterates over the length-delimited fields of a message, up to the first malformed field.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        while !message.is_empty() {
            let (number, kind) = decode_key(&mut message).ok()?;
            if kind == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
                return Some((number, message.split_off(..length)?));
            }
            skip_field(kind, number, &mut message, DecodeContext::default()).ok()?;
        }
        None
    })
}

/// Counts the comparisons and operations of an encoded transaction, including nested ones, and
/// applies etcd's limit `ops_max`. Counting stops once the result exceeds `enough`.
pub(crate) fn count_ops(
    txn: &[u8],
    ops_max: usize,
    enough: usize,
    depth: usize,
) -> Result<usize, Status> {
    const COMPARE: u32 = 1;
    const SUCCESS: u32 = 2;
    const FAILURE: u32 = 3;
    const REQUEST_TXN: u32 = 4;
    let mut counts = [0; 3];
    for (number, _) in fields(txn).filter(|(number, _)| (COMPARE..=FAILURE).contains(number)) {
        let count = &mut counts[(number - COMPARE) as usize];
        *count += 1;
        if *count > ops_max {
            return Err(errors::invalid("too many operations in txn request"));
        }
    }
    let left = ops_max - counts.into_iter().max().unwrap_or(0);
    let mut total = counts.into_iter().sum();
    let ops = fields(txn).filter(|(number, _)| matches!(*number, SUCCESS | FAILURE));
    for (_, inner) in ops.flat_map(|(_, op)| fields(op)).filter(|(it, _)| *it == REQUEST_TXN) {
        if total > enough || depth >= DEPTH_MAX {
            break;
        }
        total += count_ops(inner, left, enough - total, depth + 1)?;
    }
    Ok(total)
}

/// Decodes a unary request and computes its response.
pub(crate) type Handler =
    Box<dyn Fn(&Call, Bytes) -> BoxFuture<'_, Result<Handled, Status>> + Send + Sync>;

pub(crate) struct Handled {
    response: Box<dyn Reply>,
    is_read: bool,
    decoded: Charge,
}

pub(crate) fn handler<Q, A, F>(respond: fn(Call, Q) -> F) -> Handler
where
    Q: Message + Default + 'static,
    A: Reply,
    F: Future<Output = Result<A, Status>> + Send + 'static,
{
    Box::new(move |call, message| {
        Box::pin(async move {
            let (request, decoded) = decode::<Q>(call, message).await?;
            let is_read = is_read(&request);
            let response = Box::new(respond(call.clone(), request).await?);
            Ok(Handled { response, is_read, decoded })
        })
    })
}

/// The encoded response to a unary request.
pub(crate) enum Encoded {
    Whole(Bytes),
    Streamed(Parts),
}

/// Executes a unary request and encodes its response.
///
/// If no memory is available for the response of a read, the response is discarded, and the read is
/// repeated once memory has been reserved. A write cannot be repeated, so its outcome is then
/// reported as unknown.
pub(crate) async fn execute(
    call: &Call,
    message: Bytes,
    handler: &Handler,
    format: &Format,
) -> Result<Encoded, Status> {
    let (format, mut reserved) = (*format, None);
    loop {
        let Handled { response, is_read, decoded: _decoded } =
            handler(call, message.clone()).await?;
        let is_short = key_count(&*response) <= SHORT_RESPONSE_KEYS;
        let (memory, earlier) = (call.memory.clone(), reserved.take());
        let reserve = move || {
            let size = format.size(&*response);
            // The keys may have grown a little since the memory was reserved.
            let charge = earlier.filter(|it: &Charge| size / 2 <= it.bytes());
            (size, charge.or_else(|| memory.try_reserve(size)).map(|charge| (charge, response)))
        };
        // The response is not counted yet, so it must not wait in a queue. The limits on reads
        // already bound the rate of this work.
        let (size, admitted) = match is_short {
            true => reserve(),
            false => call.etcd.node.run_blocking(reserve).await.map_err(|_| errors::stopped())?,
        };
        if let Some((charge, mut response)) = admitted {
            let range = (&mut *response as &mut dyn Any).downcast_mut::<wire::RangeResponse>();
            let Some(range) = range.filter(|_| charge.is_oversized()).map(std::mem::take) else {
                return format.encode(call, response, charge).await.map(Encoded::Whole);
            };
            let write = move |out: &mut dyn Write| (format.write_range)(range, out);
            return Ok(Encoded::Streamed(streamed::encode(&call.memory, charge, write)));
        }
        if !is_read {
            return Err(errors::timed_out());
        }
        let charge = timeout(MEMORY_TIMEOUT, call.memory.reserve(size)).await;
        reserved = Some(charge.map_err(|_| exhausted(&Exhausted))?);
    }
}

/// Counts the keys in the response to a range or a transaction.
fn key_count(response: &dyn Any) -> usize {
    if let Some(range) = response.downcast_ref::<wire::RangeResponse>() {
        return range.kvs.len();
    }
    let of_op = |op: &wire::ResponseOp| match &op.response {
        Some(Response::ResponseRange(range)) => range.kvs.len(),
        Some(Response::ResponseTxn(inner)) => key_count(inner),
        _ => 0,
    };
    let txn = response.downcast_ref::<wire::TxnResponse>();
    txn.map_or(0, |txn| txn.responses.iter().map(of_op).sum())
}

/// Whether a request changes nothing and may have a large response.
fn is_read(request: &dyn Any) -> bool {
    request.is::<wire::RangeRequest>()
        || request.is::<wire::LeaseTimeToLiveRequest>()
        || request.is::<wire::LeaseLeasesRequest>()
        || request.downcast_ref().is_some_and(is_read_only)
}

fn is_read_only(txn: &wire::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(inner)) => is_read_only(inner),
        _ => false,
    })
}
