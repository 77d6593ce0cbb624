//! The snapshot format, which is shared by snapshot files, transfers to peers and backups.
//!
//! ```text
//! image = magic (8 bytes) · version (1 byte) · block* · end
//! block = length u32 · check u32 · bytes          the first one is the Meta, the others the state
//! end   = 0 u32      · check u32
//! ```
//!
//! Integers are little-endian. Each `check` field is a CRC-32C checksum of all block contents up to
//! that point. It detects corrupted, missing, repeated and reordered blocks.
//!
//! A snapshot is written to a temporary file, synced and renamed, so a file with its final name is
//! always complete. [`StateMachine::read_snapshot`] additionally validates the state.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockkeeper_core::StateMachine;

use crate::storage::meta::Meta;
use crate::storage::shared_file::SharedFile;
use crate::{Disk, DiskFile, Environment, Fault, Threads, encoding};

const MAGIC: &[u8; 8] = b"LKIMAGE\n";
const VERSION: u8 = 1;

/// The size of a full block, in bytes.
const BLOCK_BYTES: usize = 256 << 10;

/// The longest block that is accepted when reading.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// A snapshot on disk. Clones share the open file, which stays readable after it was removed.
#[derive(Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) meta: Meta,
    pub(crate) path: PathBuf,
    pub(crate) file: SharedFile,
    pub(crate) len: u64,
    /// The decoded state of a received snapshot, kept from validation until it is installed.
    pub(crate) state: Option<StateMachine>,
}

/// The directory of the snapshots.
#[derive(Clone)]
pub(crate) struct SnapshotStore {
    directory: PathBuf,
    disk: Arc<dyn Disk>,
    threads: Threads,
}

impl SnapshotStore {
    pub(crate) fn new(directory: PathBuf, environment: &Environment) -> Self {
        Self { directory, disk: Arc::clone(&environment.disk), threads: environment.threads }
    }

    /// Loads the latest snapshot and deletes incomplete snapshots from previous runs. Unrelated
    /// files are left alone.
    ///
    /// # Errors
    ///
    /// Returns [`Fault::Corrupted`] if the snapshot is corrupted, or [`Fault::Disk`].
    pub(crate) fn load(&self) -> Result<Option<(SnapshotFile, StateMachine)>, Fault> {
        let failed = |error: io::Error| {
            Fault::Disk(format!("reading the snapshots in {}: {error}", self.directory.display()))
        };
        self.disk.create_dir(&self.directory).map_err(failed)?;
        let mut files = self.disk.list(&self.directory).map_err(failed)?;
        for unfinished in files.iter().filter(|path| is_unfinished(path)) {
            // If it can't be removed, the next snapshot overwrites it.
            let _ = self.disk.remove(unfinished);
        }
        files.retain(|path| index_of(path).is_some());
        let Some(path) = files.into_iter().max_by_key(|path| index_of(path)) else {
            return Ok(None);
        };
        let file = SharedFile::new(self.disk.open(&path, false).map_err(failed)?, self.threads);
        let len = file.len().map_err(failed)?;
        let (meta, state) = read_image(&mut FileReader::new(&*file)).map_err(|error| {
            use io::ErrorKind::{InvalidData, UnexpectedEof};
            match error.kind() {
                InvalidData | UnexpectedEof => Fault::Corrupted {
                    what: format!("the snapshot {}", path.display()),
                    detail: error.to_string(),
                },
                _ => failed(error),
            }
        })?;
        Ok(Some((SnapshotFile { meta, path, file, len, state: None }, state)))
    }

    /// Writes a snapshot. Takes time linear in the state.
    ///
    /// # Errors
    ///
    /// Returns an I/O error, or an error of kind `Other` as soon as `is_wanted` returns `false`.
    pub(crate) fn build(
        &self,
        meta: Meta,
        state: &StateMachine,
        is_wanted: impl Fn() -> bool,
    ) -> io::Result<SnapshotFile> {
        let path = self.directory.join(BUILDING);
        let file = self.create(&path)?;
        let mut writer = FileWriter { file: &*file, offset: 0, synced: 0, is_wanted };
        write_image(&mut writer, &meta, state)?;
        let len = writer.offset;
        self.keep(SnapshotFile { meta, path, file, len, state: None })
    }

    /// Creates an empty file for a snapshot from a peer.
    pub(crate) fn create(&self, path: &Path) -> io::Result<SharedFile> {
        let file = self.disk.open(path, true)?;
        file.set_len(0)?;
        Ok(SharedFile::new(file, self.threads))
    }

    /// Returns the temporary path at which a snapshot from `peer` is stored while it is being
    /// received.
    pub(crate) fn receiving(&self, peer: u64) -> PathBuf {
        self.directory.join(format!("{RECEIVING}{peer}"))
    }

    /// Syncs and renames a written file to make it the latest snapshot, and deletes older
    /// snapshots.
    pub(crate) fn keep(&self, snapshot: SnapshotFile) -> io::Result<SnapshotFile> {
        snapshot.file.sync_data()?;
        let path = self.directory.join(name(snapshot.meta.index()));
        self.disk.rename(&snapshot.path, &path)?;
        self.disk.sync_dir(&self.directory)?;
        for older in self.disk.list(&self.directory)? {
            if index_of(&older).is_some_and(|index| index < snapshot.meta.index()) {
                self.disk.remove(&older)?;
            }
        }
        Ok(SnapshotFile { path, ..snapshot })
    }
}

/// The temporary file names for a locally built snapshot and for a received snapshot. The sender's
/// ID is appended to the name of a received snapshot.
const BUILDING: &str = "building";
const RECEIVING: &str = "receiving-";

/// Returns a snapshot's file name, zero-padded so that names sort by index.
fn name(index: u64) -> String {
    format!("snapshot-{index:020}")
}

/// Parses the log index from a snapshot's file name. Returns `None` for any other file.
fn index_of(path: &Path) -> Option<u64> {
    let file = path.file_name()?.to_str()?;
    let index = file.strip_prefix("snapshot-")?.parse().ok()?;
    (file == name(index)).then_some(index)
}

fn is_unfinished(path: &Path) -> bool {
    let file = path.file_name().and_then(|file| file.to_str()).unwrap_or_default();
    let peer = file.strip_prefix(RECEIVING).and_then(|peer| peer.parse::<u64>().ok());
    file == BUILDING || peer.is_some_and(|peer| file == format!("{RECEIVING}{peer}"))
}

/// Serializes a snapshot to `out`.
pub(crate) fn write_image(
    out: &mut impl Write,
    meta: &Meta,
    state: &StateMachine,
) -> io::Result<()> {
    out.write_all(MAGIC)?;
    out.write_all(&[VERSION])?;
    let mut blocks = BlockWriter { out, block: Vec::with_capacity(BLOCK_BYTES), check: 0 };
    encoding::encode_to(meta, &mut blocks.block);
    blocks.end_block()?;
    state.write_snapshot(&mut blocks)?;
    blocks.finish()
}

/// Returns the size of a snapshot. Takes time linear in the state.
pub(crate) fn image_len(meta: &Meta, state: &StateMachine) -> io::Result<u64> {
    let mut length = Length(0);
    write_image(&mut length, meta, state)?;
    Ok(length.0)
}

/// Counts the bytes written to it.
struct Length(u64);

impl Write for Length {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Deserializes a snapshot and verifies all of its checksums.
///
/// # Errors
///
/// Returns `InvalidData` or `UnexpectedEof` if the snapshot is corrupted, or an error from `input`.
pub(crate) fn read_image(input: &mut impl Read) -> io::Result<(Meta, StateMachine)> {
    let (meta, mut blocks) = open_image(input)?;
    let state = StateMachine::read_snapshot(&mut blocks)?;
    blocks.expect_end()?;
    Ok((meta, state))
}

/// Verifies the checksums of a snapshot without decoding its state. Fails like [`read_image`].
pub(crate) fn verify_image(input: &mut impl Read) -> io::Result<()> {
    io::copy(&mut open_image(input)?.1, &mut io::sink()).map(drop)
}

fn open_image<R: Read>(input: &mut R) -> io::Result<(Meta, BlockReader<'_, R>)> {
    let mut opening = [0; MAGIC.len() + 1];
    input.read_exact(&mut opening)?;
    let [magic @ .., version] = &opening;
    if magic != MAGIC {
        return Err(invalid("not a Lockkeeper snapshot"));
    }
    if *version != VERSION {
        return Err(invalid(&format!(
            "the snapshot has format version {version}, but this release supports version {VERSION}"
        )));
    }
    let mut blocks = BlockReader { input, block: Vec::new(), read: 0, check: 0, is_over: false };
    blocks.next_block()?;
    let meta = encoding::decode::<Meta>(&blocks.block)
        .filter(Meta::is_consistent)
        .ok_or_else(|| invalid("invalid snapshot metadata"))?;
    blocks.read = blocks.block.len();
    Ok((meta, blocks))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

struct BlockWriter<'a, W> {
    out: &'a mut W,
    block: Vec<u8>,
    check: u32,
}

impl<W: Write> BlockWriter<'_, W> {
    fn end_block(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.check = crc32c::crc32c_append(self.check, &self.block);
        let length = u32::try_from(self.block.len()).expect("a block is smaller than 4 GiB");
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&self.check.to_le_bytes())?;
        self.out.write_all(&self.block)?;
        self.block.clear();
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        self.end_block()?;
        self.out.write_all(&0u32.to_le_bytes())?;
        self.out.write_all(&self.check.to_le_bytes())
    }
}

impl<W: Write> Write for BlockWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(BLOCK_BYTES - self.block.len());
        self.block.extend_from_slice(&bytes[..taken]);
        if self.block.len() == BLOCK_BYTES {
            self.end_block()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct BlockReader<'a, R> {
    input: &'a mut R,
    block: Vec<u8>,
    /// The number of bytes already consumed from `block`.
    read: usize,
    check: u32,
    is_over: bool,
}

impl<R: Read> BlockReader<'_, R> {
    fn next_block(&mut self) -> io::Result<()> {
        let mut head = [0; 8];
        self.input.read_exact(&mut head)?;
        let [a, b, c, d, check @ ..] = head;
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length > BLOCK_BYTES_MAX {
            return Err(invalid("snapshot block length is out of range"));
        }
        self.block.resize(length, 0);
        self.read = 0;
        self.input.read_exact(&mut self.block)?;
        self.check = crc32c::crc32c_append(self.check, &self.block);
        if self.check != u32::from_le_bytes(check) {
            return Err(invalid("snapshot block checksum mismatch"));
        }
        self.is_over = length == 0;
        Ok(())
    }

    fn expect_end(&mut self) -> io::Result<()> {
        if self.read == self.block.len() && !self.is_over {
            self.next_block()?;
        }
        if self.is_over { Ok(()) } else { Err(invalid("trailing data in the snapshot")) }
    }
}

impl<R: Read> Read for BlockReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.read == self.block.len() && !self.is_over {
            self.next_block()?;
        }
        let count = buffer.len().min(self.block.len() - self.read);
        buffer[..count].copy_from_slice(&self.block[self.read..self.read + count]);
        self.read += count;
        Ok(count)
    }
}

/// Writes a file sequentially with periodic fsyncs. One large fsync at the end would delay the
/// log's fsyncs.
struct FileWriter<'a, F> {
    file: &'a dyn DiskFile,
    offset: u64,
    synced: u64,
    is_wanted: F,
}

/// Bytes written between two fsyncs.
pub(crate) const SYNC_BYTES: u64 = 1 << 20;

impl<F: Fn() -> bool> Write for FileWriter<'_, F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !(self.is_wanted)() {
            return Err(io::Error::other("the snapshot was cancelled"));
        }
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        if self.offset - self.synced >= SYNC_BYTES {
            self.file.sync_and_yield()?;
            self.synced = self.offset;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a file from its start.
pub(crate) struct FileReader<'a> {
    file: &'a dyn DiskFile,
    offset: u64,
}

impl<'a> FileReader<'a> {
    pub(crate) fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{ClusterId, Command, Stamp};

    use super::*;

    fn image() -> Vec<u8> {
        let mut state = StateMachine::default();
        let found = Command::FoundCluster { cluster: ClusterId(7) };
        state.apply(Stamp(1), &found, &mut Vec::new());
        let mut image = Vec::new();
        write_image(&mut image, &Meta::default(), &state).unwrap();
        image
    }

    #[test]
    fn snapshot_round_trips() {
        let (meta, state) = read_image(&mut &image()[..]).unwrap();
        assert_eq!((meta, state.cluster()), (Meta::default(), Some(ClusterId(7))));
    }

    #[test]
    fn snapshot_corruption_is_detected_at_any_offset() {
        let image = image();
        for end in 0..image.len() {
            assert!(read_image(&mut &image[..end]).is_err(), "cut at {end}");
        }
        for position in 0..image.len() {
            let mut damaged = image.clone();
            damaged[position] ^= 1;
            assert!(read_image(&mut &damaged[..]).is_err(), "flipped at {position}");
        }
    }
}
