//! A simulated disk on which only synced data is guaranteed to survive a power failure.
//!
//! Writes are visible to reads immediately. After a power failure, each unsynced sector is lost,
//! kept or torn at random. A prefix of the unsynced directory changes survives, as on a journaling
//! file system. A failed sync marks the data as clean without writing it, as the kernel's page
//! cache does.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lockkeeper_node::{Disk, DiskFile, DiskStep};
use parking_lot::{Mutex, MutexGuard};

use super::time::GlobalClock;
use crate::Nanos;
use crate::rng::Rng;

/// The granularity at which a power failure keeps, loses or tears data.
const SECTOR_BYTES: usize = 512;

/// The disk's capacity when no `full-disk` fault is active.
const CAPACITY_BYTES: u64 = 1 << 30;

/// A counter that identifies a process on the machine. Disk handles that belong to earlier
/// processes are invalid.
type Generation = u64;

/// The disk of one machine. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Machine {
    state: Arc<Mutex<State>>,
}

/// A copy of all files on a disk.
#[derive(Clone, Default)]
pub(crate) struct Image(BTreeMap<PathBuf, Vec<u8>>);

impl Image {
    /// Returns a copy without the files in `directory`.
    pub(crate) fn without(&self, directory: &Path) -> Self {
        let mut files = self.0.clone();
        files.retain(|path, _| !path.starts_with(directory));
        Self(files)
    }
}

struct State {
    rng: Rng,
    generation: Generation,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    unsynced_names: Vec<Rename>,
    files: Vec<Content>,
    /// The maximum total size of all files, in bytes.
    capacity: u64,
    is_low: bool,
    /// An injected failure. The next operation of this type on the log fails with this OS error
    /// code.
    failing: Option<(DiskStep, i32)>,
    /// The temporary extra latency of each operation.
    stall: Duration,
    /// The time before which no new operation completes, and the clock that measures it.
    frozen_until: Option<(Nanos, GlobalClock)>,
    /// The permanent extra latency of each operation.
    base_latency: Duration,
    /// The number of log writes that have started. Each is followed by an fsync.
    log_writes: u64,
}

#[derive(Clone)]
enum Rename {
    Create(PathBuf, usize),
    Move(PathBuf, PathBuf),
    Remove(PathBuf),
}

#[derive(Clone, Default)]
struct Content {
    cached: Vec<u8>,
    durable: Vec<u8>,
    unsynced: BTreeSet<usize>,
}

impl Machine {
    pub(crate) fn new(rng: Rng) -> Self {
        let state = State {
            rng,
            generation: 0,
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_names: Vec::new(),
            files: Vec::new(),
            capacity: CAPACITY_BYTES,
            is_low: false,
            failing: None,
            stall: Duration::ZERO,
            frozen_until: None,
            base_latency: Duration::ZERO,
            log_writes: 0,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Mounts the disk for a new process, and invalidates the handles of earlier processes.
    pub(crate) fn mount(&self) -> Arc<dyn Disk> {
        let mut state = self.state.lock();
        state.generation += 1;
        Arc::new(Mounted { state: Arc::clone(&self.state), generation: state.generation })
    }

    /// Invalidates the disk handles of the current process. Writes that the process has not synced
    /// stay in the page cache.
    pub(crate) fn unmount(&self) {
        self.state.lock().generation += 1;
    }

    /// Simulates a power failure, which randomly keeps, loses or tears unsynced data.
    pub(crate) fn lose_power(&self) {
        let mut state = self.state.lock();
        state.generation += 1;
        state.lose_power();
    }

    /// Deletes all files, which simulates a lost or unmounted disk.
    pub(crate) fn wipe(&self) {
        self.restore(&Image::default());
    }

    /// Returns a copy of the current files.
    pub(crate) fn image(&self) -> Image {
        let state = self.state.lock();
        let file =
            |(path, &file): (&PathBuf, &usize)| (path.clone(), state.files[file].cached.clone());
        Image(state.names.iter().map(file).collect())
    }

    /// Replaces all files with those in `image`.
    pub(crate) fn restore(&self, image: &Image) {
        let mut state = self.state.lock();
        state.generation += 1;
        state.unsynced_names.clear();
        let content = |bytes: &Vec<u8>| Content {
            cached: bytes.clone(),
            durable: bytes.clone(),
            unsynced: BTreeSet::new(),
        };
        state.files = image.0.values().map(content).collect();
        state.names = image.0.keys().cloned().zip(0..).collect();
        state.durable_names = state.names.clone();
    }

    /// Makes the next write or sync of the log fail with the OS error code `error`.
    pub(crate) fn fail_next(&self, step: DiskStep, error: i32) {
        self.state.lock().failing = Some((step, error));
    }

    /// Permanently adds latency to every operation.
    pub(crate) fn set_base_latency(&self, base_latency: Duration) {
        self.state.lock().base_latency = base_latency;
    }

    /// Adds latency to every operation, until this method is called again or the disk is healed.
    pub(crate) fn stall(&self, duration: Duration) {
        self.state.lock().stall = duration;
    }

    /// Delays all new operations until the time `until`. Healing does not end the delay.
    pub(crate) fn freeze(&self, until: Nanos, clock: &GlobalClock) {
        self.state.lock().frozen_until = Some((until, clock.clone()));
    }

    /// Limits the free space to `free_bytes`. Passing `None` removes the limit.
    pub(crate) fn limit_free_space(&self, free_bytes: Option<u64>) {
        let mut state = self.state.lock();
        state.capacity = free_bytes.map_or(CAPACITY_BYTES, |free| state.used() + free);
    }

    /// Reports no free space until the disk is healed. Writes still succeed, as they do while a
    /// server uses its reserve.
    pub(crate) fn report_low_space(&self) {
        self.state.lock().is_low = true;
    }

    /// Returns the latency that faults add to an operation that starts now.
    pub(crate) fn delay(&self) -> Duration {
        self.state.lock().delay()
    }

    /// Returns whether a fault limits the free space.
    pub(crate) fn has_space_limit(&self) -> bool {
        self.state.lock().capacity != CAPACITY_BYTES
    }

    /// Returns the number of log writes that have started.
    pub(crate) fn log_writes(&self) -> u64 {
        self.state.lock().log_writes
    }

    /// Clears injected disk faults.
    pub(crate) fn heal(&self) {
        let mut state = self.state.lock();
        state.capacity = CAPACITY_BYTES;
        state.is_low = false;
        state.failing = None;
        state.stall = Duration::ZERO;
    }
}

impl State {
    fn delay(&self) -> Duration {
        let frozen = self.frozen_until.as_ref();
        let frozen = frozen.map_or(0, |(until, clock)| until.saturating_sub(clock.now()));
        self.stall.max(self.base_latency).max(Duration::from_nanos(frozen))
    }

    fn used(&self) -> u64 {
        self.names.values().map(|&file| self.files[file].cached.len() as u64).sum()
    }

    fn lose_power(&mut self) {
        for change in std::mem::take(&mut self.unsynced_names) {
            if self.rng.one_in(2) {
                break;
            }
            rename(&mut self.durable_names, &change);
        }
        self.names.clone_from(&self.durable_names);
        let keeps_all = self.rng.one_in(4);
        let keeps_none = self.rng.one_in(4);
        for content in &mut self.files {
            for sector in std::mem::take(&mut content.unsynced) {
                match self.rng.below(3) {
                    _ if keeps_all => content.keep(sector, SECTOR_BYTES),
                    _ if keeps_none => {}
                    0 => content.keep(sector, SECTOR_BYTES),
                    1 => content.keep(sector, self.rng.below(SECTOR_BYTES as u64) as usize),
                    _ => {}
                }
            }
            content.cached.clone_from(&content.durable);
        }
    }

    fn change_names(&mut self, change: Rename) {
        rename(&mut self.names, &change);
        self.unsynced_names.push(change);
    }

    /// Returns and clears the injected error if it applies to `step`.
    fn fails(&mut self, step: DiskStep) -> Option<io::Error> {
        let (failing, error) = self.failing?;
        (failing == step).then(|| {
            self.failing = None;
            io::Error::from_raw_os_error(error)
        })
    }
}

fn rename(names: &mut BTreeMap<PathBuf, usize>, change: &Rename) {
    match change {
        Rename::Create(path, file) => {
            names.insert(path.clone(), *file);
        }
        Rename::Move(from, to) => {
            if let Some(file) = names.remove(from) {
                names.insert(to.clone(), file);
            }
        }
        Rename::Remove(path) => {
            names.remove(path);
        }
    }
}

impl Content {
    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if self.cached.len() < end {
            self.cached.resize(end, 0);
        }
        self.cached[offset..end].copy_from_slice(bytes);
        self.unsynced.extend(offset / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
    }

    /// Copies the start of a sector from the page cache to durable storage. `bytes` is the number
    /// of bytes to copy.
    fn keep(&mut self, sector: usize, bytes: usize) {
        let start = sector * SECTOR_BYTES;
        let end = (start + bytes).min(self.cached.len());
        if self.durable.len() < end {
            self.durable.resize(end, 0);
        }
        if start < end {
            self.durable[start..end].copy_from_slice(&self.cached[start..end]);
        }
    }

    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.unsynced) {
            self.keep(sector, SECTOR_BYTES);
        }
    }
}

/// One process's handle to the disk.
struct Mounted {
    state: Arc<Mutex<State>>,
    generation: Generation,
}

impl Mounted {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        alive(&self.state, self.generation)
    }
}

fn alive(state: &Mutex<State>, generation: Generation) -> io::Result<MutexGuard<'_, State>> {
    let state = state.lock();
    if state.generation == generation {
        Ok(state)
    } else {
        Err(io::Error::other("process was killed"))
    }
}

impl Disk for Mounted {
    fn open(&self, path: &Path, create: bool) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state()?;
        let file = match state.names.get(path) {
            Some(&file) => file,
            None if create => {
                let file = state.files.len();
                state.files.push(Content::default());
                state.change_names(Rename::Create(path.to_owned(), file));
                file
            }
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Box::new(OpenFile {
            state: Arc::clone(&self.state),
            generation: self.generation,
            file,
            is_log: is_log(path),
        }))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state()?;
        let names = state.names.keys();
        Ok(names.filter(|path| path.parent() == Some(directory)).cloned().collect())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        self.state().map(|_| ())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state()?;
        if !state.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_names(Rename::Move(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change_names(Rename::Remove(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        let mut state = self.state()?;
        state.unsynced_names.clear();
        let State { names, durable_names, .. } = &mut *state;
        durable_names.clone_from(names);
        Ok(())
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        let state = self.state()?;
        Ok(if state.is_low { 0 } else { state.capacity.saturating_sub(state.used()) })
    }

    fn latency(&self, step: DiskStep) -> Duration {
        let mut state = self.state.lock();
        state.log_writes += u64::from(step == DiskStep::LogWrite);
        let usual = match step {
            DiskStep::LogWrite => 0,
            DiskStep::LogSync | DiskStep::Other => state.rng.below(4),
        };
        Duration::from_millis(usual) + state.delay()
    }
}

/// Returns whether `path` is a log segment. Injected I/O errors affect only these files.
fn is_log(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "log" || extension == "spare")
}

struct OpenFile {
    state: Arc<Mutex<State>>,
    generation: Generation,
    file: usize,
    is_log: bool,
}

impl OpenFile {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        alive(&self.state, self.generation)
    }
}

impl DiskFile for OpenFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.files[self.file].cached.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.state()?;
        let cached = &state.files[self.file].cached;
        let rest = &cached[cached.len().min(offset as usize)..];
        let count = rest.len().min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.state()?;
        let (file, offset) = (self.file, offset as usize);
        let end = (offset + bytes.len()) as u64;
        let grows_by = end.saturating_sub(state.files[file].cached.len() as u64);
        let failure = if self.is_log { state.fails(DiskStep::LogWrite) } else { None };
        let failure = failure.or_else(|| {
            let is_full = grows_by > 0 && state.used() + grows_by > state.capacity;
            is_full.then(|| io::Error::from(io::ErrorKind::StorageFull))
        });
        if let Some(error) = failure {
            // A failed write may still have written part of the data.
            if grows_by == 0 {
                state.files[file].write(offset, &bytes[..bytes.len() / 2]);
            }
            return Err(error);
        }
        state.files[file].write(offset, bytes);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state()?;
        let failure = if self.is_log { state.fails(DiskStep::LogSync) } else { None };
        if let Some(error) = failure {
            state.files[self.file].unsynced.clear();
            return Err(error);
        }
        state.files[self.file].sync();
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.state()?;
        let content = &mut state.files[self.file];
        content.cached.resize(len as usize, 0);
        content.durable.resize(len as usize, 0);
        Ok(())
    }
}
