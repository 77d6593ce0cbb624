//! Backups that are serialized while the client reads them, so that the state is not copied.

use std::io::{self, BufWriter, Write};

use tokio::sync::mpsc;

use crate::node::NodeHandle;
use crate::storage::snapshot::{image_len, write_image};
use crate::{Threads, Unavailable};

/// The maximum size of a chunk, in bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// The number of chunks that may be serialized ahead of the reader.
const CHUNKS_AHEAD: usize = 2;

/// A backup in the snapshot format, which is read in chunks. Dropping it stops the serialization.
#[derive(Debug)]
pub struct BackupStream {
    remaining_bytes: u64,
    chunks: mpsc::Receiver<Vec<u8>>,
}

impl BackupStream {
    /// Returns the number of bytes that have not been read yet.
    #[must_use]
    pub const fn remaining_bytes(&self) -> u64 {
        self.remaining_bytes
    }

    /// Returns the next chunk of at most 256 KiB, or `None` after the last chunk.
    ///
    /// # Errors
    ///
    /// [`Unavailable::Stopping`] if the serialization ended before the backup was complete.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Unavailable> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        let chunk = self.chunks.recv().await.ok_or(Unavailable::Stopping)?;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(chunk.len() as u64);
        Ok(Some(chunk))
    }
}

impl NodeHandle {
    /// Like [`NodeHandle::backup`], but keeps only a few chunks in memory. The state is serialized
    /// twice, because the first pass determines the length.
    ///
    /// # Errors
    ///
    /// [`Unavailable`].
    pub async fn backup_stream(&self) -> Result<BackupStream, Unavailable> {
        let environment = self.node.context.environment.clone();
        if environment.threads == Threads::None {
            // Without a thread, the writer cannot wait for the reader.
            return Ok(in_memory(&self.backup().await?));
        }
        self.read_index().await?;
        let (meta, state) = {
            let replica = self.node.consensus.replica.lock();
            (replica.meta(), replica.state.clone())
        };
        let measured = environment
            .run_low_priority("backup", move || Ok((image_len(&meta, &state)?, meta, state)));
        let (remaining_bytes, meta, state) = measured.await.map_err(|_| Unavailable::Stopping)?;
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        tokio::spawn(async move {
            let written = environment.run_low_priority("backup", move || {
                let mut out = BufWriter::with_capacity(CHUNK_BYTES, Chunks(sender));
                write_image(&mut out, &meta, &state)?;
                out.flush()
            });
            // A reader that still exists detects a failure by the missing bytes.
            let _ = written.await;
        });
        Ok(BackupStream { remaining_bytes, chunks })
    }
}

fn in_memory(image: &[u8]) -> BackupStream {
    let (sender, chunks) = mpsc::channel(image.len() / CHUNK_BYTES + 1);
    for chunk in image.chunks(CHUNK_BYTES) {
        // The channel has capacity for all chunks.
        let _ = sender.try_send(chunk.to_vec());
    }
    BackupStream { remaining_bytes: image.len() as u64, chunks }
}

/// Sends the bytes written to it to a [`BackupStream`], and blocks while its reader is behind.
struct Chunks(mpsc::Sender<Vec<u8>>);

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        self.0.blocking_send(chunk.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
