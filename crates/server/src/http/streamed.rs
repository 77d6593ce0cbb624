//! Encodes an oversized response while its client reads it, so that it is never in memory at once.
//!
//! The encoder occupies a thread, and keeps the data that it reads in memory. The response
//! therefore keeps its whole reservation, which limits a server to a few such responses.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, try_unfold};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use crate::net::call_memory::{CallMemory, Charge};
use crate::net::limits::WRITE_TIMEOUT;

const PART_BYTES: usize = 32 << 10;

/// The capacity of each of the two queues between the encoder and the connection.
const PARTS_MAX: usize = 8;

/// The parts of a response. An incomplete response ends with an error.
pub(crate) type Parts = BoxStream<'static, io::Result<Bytes>>;

/// Runs `encode` on another thread. Its writes fail once the parts are dropped, or are not read for
/// [`WRITE_TIMEOUT`].
pub(crate) fn encode(
    memory: &CallMemory,
    reservation: Charge,
    encode: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> Parts {
    let (parts, encoded) = mpsc::channel(PARTS_MAX);
    let writer = PartWriter { parts, memory: memory.clone() };
    spawn_blocking(move || {
        let mut writer = BufWriter::with_capacity(PART_BYTES, writer);
        encode(&mut writer)?;
        writer.flush()?;
        drop(reservation);
        writer.get_ref().send(None)
    });
    forward(encoded)
}

/// Applies the timeout in a task, because a body is not polled while its client does not read.
/// `None` marks the end of a complete response.
fn forward(mut encoded: mpsc::Receiver<Option<Bytes>>) -> Parts {
    let (sender, receiver) = mpsc::channel(PARTS_MAX);
    tokio::spawn(async move {
        while let Some(part) = encoded.recv().await
            && sender.send_timeout(part, WRITE_TIMEOUT).await.is_ok()
        {}
    });
    let next = |mut receiver: mpsc::Receiver<Option<Bytes>>| async move {
        let part = receiver.recv().await.ok_or_else(aborted)?;
        Ok(part.map(|part| (part, receiver)))
    };
    try_unfold(receiver, next).boxed()
}

fn aborted() -> io::Error {
    io::Error::other("the response was not read in time, or could not be encoded")
}

struct PartWriter {
    parts: mpsc::Sender<Option<Bytes>>,
    memory: CallMemory,
}

impl PartWriter {
    fn send(&self, part: Option<Bytes>) -> io::Result<()> {
        self.parts.blocking_send(part).map_err(|_| aborted())
    }
}

impl Write for PartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(PART_BYTES)];
        // Only a call with unread data can be evicted.
        self.send(Some(self.memory.charge().attach(part.to_vec())))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::TryStreamExt;

    use super::*;
    use crate::net::call_memory::{ConnectionMemory, Urgency};
    use crate::net::client_memory::ClientMemory;

    #[tokio::test]
    async fn endless_response_uses_bounded_memory_and_ends_with_its_client() {
        let memory = Arc::new(ClientMemory::new(1 << 20));
        let call = ConnectionMemory::new(&memory).open(0, Urgency::Normal).unwrap();
        let endless = |out: &mut dyn Write| io::copy(&mut io::repeat(7), out).map(drop);
        let mut parts = encode(&call, call.try_reserve(1 << 30).unwrap(), endless);
        for _ in 0..200 {
            assert_eq!(parts.next().await.unwrap().unwrap()[0], 7);
            assert!(memory.bytes() < 1 << 20 && call.try_reserve(1 << 30).is_none());
        }
        drop(parts);
        call.reserve(1 << 30).await;
    }

    #[tokio::test(start_paused = true)]
    async fn unread_response_stops_its_encoder_and_ends_with_an_error() {
        let (encoder, encoded) = mpsc::channel(1);
        let parts = forward(encoded);
        while encoder.send(Some("part".into())).await.is_ok() {}
        assert!(parts.try_collect::<Vec<_>>().await.is_err());
    }
}
