//! The file that the shell has opened for a command's stdout with `>`.
//!
//! The command receives this file instead of a pipe, so it sees a full disk exactly as it would
//! without `once`. The output to record is read back from the file, unless another process may have
//! written there too.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat, tell};

use super::stdout_sharing::{bytes_written_by_ancestors, has_concurrent_writer};

/// A second handle to the file, for reading.
pub(super) struct OutputFile {
    file: File,
    /// Where the command's output starts.
    start: u64,
    /// The value of [`bytes_written_by_ancestors`] before the command started.
    written_by_ancestors: u64,
}

impl OutputFile {
    /// Returns `None` unless stdout is a readable file whose new contents will be the command's
    /// output. With `>>`, or in parallel jobs under one `>`, other programs may append to it too.
    pub(super) fn of_stdout() -> Option<Self> {
        let stdout = io::stdout();
        let stat = fstat(&stdout).ok()?;
        let is_file = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
        if !is_file || fcntl_getfl(&stdout).ok()?.contains(OFlags::APPEND) {
            return None;
        }

        let written_by_ancestors = bytes_written_by_ancestors();
        let start = tell(&stdout).ok().filter(|start| *start == stat.st_size.cast_unsigned())?;
        if has_concurrent_writer() {
            return None;
        }
        Some(Self { file: File::open("/proc/self/fd/1").ok()?, start, written_by_ancestors })
    }

    /// Reads the last `bytes_max` bytes of the command's output.
    pub(super) fn end(&self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let mut file = &self.file;
        let len = file.metadata()?.len();

        // A write to /dev/stdout opens the file again, and may have truncated it.
        let start = if len < self.start { 0 } else { self.start };
        if start > 0 && tell(io::stdout())? != len {
            return Err(io::Error::other("the start of the output is unknown"));
        }
        if len > start && self.may_be_shared() {
            return Err(io::Error::other("another process may have written to the file"));
        }
        let first = start.max(len.saturating_sub(bytes_max as u64));

        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(first))?;
        file.take(len - first).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn may_be_shared(&self) -> bool {
        // In this order, a writer that exits meanwhile is found by one of the checks.
        has_concurrent_writer() || bytes_written_by_ancestors() != self.written_by_ancestors
    }
}
