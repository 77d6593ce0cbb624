//! One history file, and the summary with which a search skips it.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::record::{Gap, GapCause, Line, Position};

/// One file of a series.
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) path: PathBuf,
    /// The size at which the file is full.
    pub(super) bytes_max: u64,
    /// `None` until the file is first read. Reading all files would delay the start.
    summary: Mutex<Option<Arc<Summary>>>,
}

/// What a file contains.
#[derive(Clone)]
pub(super) struct Summary {
    /// The times of the first and the last line. `first_at` is `u64::MAX` if there is none.
    pub(super) first_at: u64,
    pub(super) last_at: u64,
    /// The era of the first record.
    pub(super) first_era: u16,
    /// The position of the last record.
    pub(super) last: Position,
    pub(super) gaps: Vec<Gap>,
    pub(super) has_incident: bool,
    /// A Bloom filter of the lock names, with about 20 bits per record.
    names: Vec<u64>,
}

impl Summary {
    fn new(bytes_max: u64) -> Self {
        let words = usize::try_from(bytes_max / 1_024).unwrap_or(0).clamp(1, 1 << 20);
        Self {
            first_at: u64::MAX,
            last_at: 0,
            first_era: u16::MAX,
            last: Position::default(),
            gaps: Vec::new(),
            has_incident: false,
            names: vec![0; words],
        }
    }

    /// Returns the word and the bits that represent a name in the filter.
    fn bits(&self, name: &str) -> (usize, u64) {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let hash = hasher.finish();
        let bits = [0, 6, 12, 18].iter().fold(0, |bits, shift| bits | 1 << (hash >> shift & 63));
        ((hash >> 32) as usize % self.names.len(), bits)
    }

    pub(super) fn may_contain(&self, name: &str) -> bool {
        let (word, bits) = self.bits(name);
        self.names[word] & bits == bits
    }

    fn add(&mut self, line: &Line) {
        let at = match line {
            Line::End(record) => {
                let (word, bits) = self.bits(&record.lock);
                self.names[word] |= bits;
                self.has_incident |= record.is_incident();
                self.first_era = self.first_era.min(record.position.era);
                self.last = record.position;
                record.position.at
            }
            Line::Gap(gap) => {
                gap.add_to(&mut self.gaps);
                gap.to
            }
        };
        (self.first_at, self.last_at) = (self.first_at.min(at), self.last_at.max(at));
    }
}

impl Segment {
    pub(super) fn new(number: u64, path: PathBuf, bytes_max: u64) -> Self {
        Self { number, path, bytes_max, summary: Mutex::default() }
    }

    /// Reads the complete lines of the file. A file that does not exist is empty.
    pub(super) fn read(&self) -> io::Result<String> {
        let mut bytes = match fs::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes?,
        };
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1));
        let lossy = |error: std::string::FromUtf8Error| {
            String::from_utf8_lossy(error.as_bytes()).into_owned()
        };
        Ok(String::from_utf8(bytes).unwrap_or_else(lossy))
    }

    /// Returns the summary, and reads the file if necessary. A damaged line becomes a gap up to the
    /// next readable line.
    pub(super) fn summary(&self) -> io::Result<Arc<Summary>> {
        let known = &mut *self.summary.lock();
        if let Some(summary) = known {
            return Ok(Arc::clone(summary));
        }
        let (mut summary, mut damaged_from) = (Summary::new(self.bytes_max), None);
        let damaged = |from, to| Gap { from, to, cause: GapCause::Corrupted };
        for line in self.read()?.lines() {
            let Ok(line) = serde_json::from_str(line) else {
                damaged_from.get_or_insert(summary.last_at);
                continue;
            };
            summary.add(&line);
            summary.gaps.extend(damaged_from.take().map(|from| damaged(from, summary.last_at)));
        }
        if let Some(from) = damaged_from {
            // No line follows, but none was written after the file's last modification.
            let modified =
                fs::metadata(&self.path)?.modified()?.duration_since(std::time::UNIX_EPOCH);
            let to = u64::try_from(modified.unwrap_or_default().as_millis()).unwrap_or(0);
            summary.add(&Line::Gap(damaged(from, to.max(from))));
        }
        Ok(Arc::clone(known.insert(Arc::new(summary))))
    }

    /// Adds lines that were just written to the summary, which must have been read before.
    pub(super) fn add(&self, lines: &[&Line]) {
        if let Some(summary) = &mut *self.summary.lock() {
            let summary = Arc::make_mut(summary);
            lines.iter().for_each(|line| summary.add(line));
        }
    }
}
