//! Stores and reads the secret handle of a detached lock.
//!
//! The servers forget an ended handle, so only its file shows whether a lock was lost. A file with
//! just a handle means that the lock was granted and has not been released.

use std::fs::{File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use lockkeeper_api::detached::{HANDLE_PREFIX, Handle};

use crate::args::HandleSource;
use crate::output::exit::{Failure, Reason};

const VARIABLE: &str = "LOCKKEEPER_HANDLE";

/// A longer file is not a handle file.
const BYTES_MAX: u64 = 256;

/// The line that follows the handle until the lock is granted.
const WAITING: &str = "waiting";

/// The contents of a handle file.
pub(super) struct Stored {
    pub(super) handle: Handle,
    /// Whether `acquire` has reported a grant, so that work may depend on the lock.
    pub(super) is_granted: bool,
}

/// A handle file that no other `acquire` is using.
pub(super) struct HandleFile {
    file: File,
    path: PathBuf,
}

impl HandleFile {
    /// Opens or creates the file, and keeps its contents.
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).mode(0o600).open(path);
        let file = file.map_err(|error| failure(path, &error))?;
        let usage = |what| Failure::new(Reason::Usage, format!("{} {what}", path.display()));
        if !file.metadata()?.is_file() {
            return Err(usage("is not a regular file"));
        }
        // Some network file systems have no locks.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(usage("is in use by another `lockkeeper acquire`"));
        }
        Ok(Self { file, path: path.to_owned() })
    }

    /// Returns the stored handle. Fails if the file has other contents, which must not be replaced.
    pub(super) fn handle(&self) -> Result<Option<Handle>, Failure> {
        Ok(read_from(&self.file, &self.path)?.map(|stored| stored.handle))
    }

    pub(super) fn write_waiting(&self, Handle { handle }: &Handle) -> Result<(), Failure> {
        let text = format!("{handle}\n{WAITING}\n");
        let write = || {
            self.file.set_permissions(Permissions::from_mode(0o600))?;
            self.file.write_all_at(text.as_bytes(), 0)
        };
        write().map_err(|error| failure(&self.path, &error))?;
        self.truncate(text.len())
    }

    /// Removes the line after `handle`, which must be the handle of the last write.
    pub(super) fn mark_granted(&self, Handle { handle }: &Handle) -> Result<(), Failure> {
        self.truncate(handle.len() + 1)
    }

    pub(super) fn clear(&self) -> Result<(), Failure> {
        self.truncate(0)
    }

    fn truncate(&self, bytes: usize) -> Result<(), Failure> {
        let truncated = self.file.set_len(bytes as u64).and_then(|()| self.file.sync_all());
        truncated.map_err(|error| failure(&self.path, &error))
    }
}

/// Empties the file of a released handle, unless a later `acquire` has stored another one.
pub(super) fn forget(source: &HandleSource, released: &Handle) -> Result<(), Failure> {
    let Some(path) = path_of(source).filter(|path| path.is_file()) else { return Ok(()) };
    let file = HandleFile::open(path)?;
    match file.handle()? {
        Some(stored) if stored.handle == released.handle => file.clear(),
        _ => Ok(()),
    }
}

fn path_of(source: &HandleSource) -> Option<&Path> {
    source.handle_file.as_ref().filter(|it| !it.is_empty()).map(Path::new)
}

/// Returns the handle for `renew` or `release`, or `None` if its file is empty.
pub(super) fn read(source: &HandleSource) -> Result<Option<Stored>, Failure> {
    let Some(path) = path_of(source) else {
        let text = std::env::var_os(VARIABLE).unwrap_or_default();
        let missing = format!("no handle: use --handle-file, or set {VARIABLE}");
        let handle = parse(text.as_encoded_bytes(), VARIABLE)?;
        return handle.map(Some).ok_or_else(|| Failure::new(Reason::Usage, missing));
    };
    read_from(&File::open(path).map_err(|error| failure(path, &error))?, path)
}

fn read_from(file: &File, path: &Path) -> Result<Option<Stored>, Failure> {
    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(|error| failure(path, &error))?;
    parse(&bytes, &path.to_string_lossy())
}

/// Returns `None` for blank text. The error does not quote the text, which may be a secret.
fn parse(bytes: &[u8], source: &str) -> Result<Option<Stored>, Failure> {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    let text = text.trim();
    let (handle, is_granted) =
        text.strip_suffix(WAITING).map_or((text, true), |it| (it.trim(), false));
    match handle.strip_prefix(HANDLE_PREFIX) {
        _ if text.is_empty() => Ok(None),
        Some(rest) if rest.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Ok(Some(Stored { handle: Handle { handle: handle.to_owned() }, is_granted }))
        }
        _ => Err(Failure::new(Reason::Usage, format!("{source} does not contain a handle"))),
    }
}

fn failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Reason::Io, format!("cannot use the handle file {}: {error}", path.display()))
}
