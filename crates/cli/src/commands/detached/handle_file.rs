//! Stores and reads the secret handle of a detached lock.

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
        read_from(&self.file, &self.path)
    }

    pub(super) fn write(&self, Handle { handle }: &Handle) -> Result<(), Failure> {
        let line = format!("{handle}\n");
        let write = || {
            self.file.set_permissions(Permissions::from_mode(0o600))?;
            self.file.write_all_at(line.as_bytes(), 0)?;
            self.file.set_len(line.len() as u64)?;
            self.file.sync_all()
        };
        write().map_err(|error| failure(&self.path, &error))
    }
}

/// Returns the handle for `renew` or `release`, or `None` if its file is empty.
pub(super) fn read(source: &HandleSource) -> Result<Option<Handle>, Failure> {
    let Some(path) = source.handle_file.as_ref().filter(|it| !it.is_empty()).map(Path::new) else {
        let text = std::env::var_os(VARIABLE).unwrap_or_default();
        let missing = format!("no handle: use --handle-file, or set {VARIABLE}");
        let handle = parse(text.as_encoded_bytes(), VARIABLE)?;
        return handle.map(Some).ok_or_else(|| Failure::new(Reason::Usage, missing));
    };
    read_from(&File::open(path).map_err(|error| failure(path, &error))?, path)
}

fn read_from(file: &File, path: &Path) -> Result<Option<Handle>, Failure> {
    let mut bytes = Vec::new();
    file.take(BYTES_MAX).read_to_end(&mut bytes).map_err(|error| failure(path, &error))?;
    parse(&bytes, &path.to_string_lossy())
}

/// Returns `None` for blank text. The error does not quote the text, which may be a secret.
fn parse(bytes: &[u8], source: &str) -> Result<Option<Handle>, Failure> {
    let text = String::from_utf8_lossy(bytes);
    let handle = text.trim_start_matches('\u{feff}').trim();
    match handle.strip_prefix(HANDLE_PREFIX) {
        _ if handle.is_empty() => Ok(None),
        Some(rest) if rest.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Ok(Some(Handle { handle: handle.to_owned() }))
        }
        _ => Err(Failure::new(Reason::Usage, format!("{source} does not contain a handle"))),
    }
}

fn failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(Reason::Io, format!("cannot use the handle file {}: {error}", path.display()))
}
