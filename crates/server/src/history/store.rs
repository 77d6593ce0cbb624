//! Writes, rotates and deletes the history files.
//!
//! Each series consists of numbered files, such as `long-0000000007.jsonl`. The file `checkpoint`
//! says up to where they are durable.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::{Gap, GapCause, Line, Position, Revocations, Revoked, Series};
use super::segment::Segment;

/// The number of files that the whole history is divided into.
const SEGMENTS: u64 = 64;

/// The maximum size of one file, which a search reads whole.
const SEGMENT_BYTES_MAX: u64 = 8 << 20;

/// The open files of both series.
pub(super) struct Store {
    directory: PathBuf,
    series: [Files; 2],
    /// The records that could not be written, until this gap has been written.
    failed: Option<Gap>,
}

/// The content of the file `checkpoint`.
#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    /// The last log entry whose records are durable, and its time.
    index: u64,
    at: u64,
    /// The number and the size of each series' last file.
    ends: [(u64, u64); 2],
    revocations: Vec<((u64, u64), Arc<Revoked>)>,
}

/// The files of one series.
struct Files {
    prefix: PathBuf,
    bytes_max: u64,
    segment_bytes: u64,
    /// The files with their sizes, oldest first. There is at least one.
    segments: VecDeque<(Arc<Segment>, u64)>,
    /// The last file.
    file: File,
    /// The number of the first file that may have changed since the last sync.
    unsynced_from: u64,
}

impl Store {
    /// Opens the history of a node whose state is the one after log entry `index`, at time `at`.
    /// Also returns the revocations of the last checkpoint.
    pub(super) fn open(
        directory: &Path,
        bytes_max: u64,
        index: u64,
        at: u64,
    ) -> io::Result<(Self, Revocations)> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let segment_bytes = (bytes_max / SEGMENTS).min(SEGMENT_BYTES_MAX);
        let series = [
            Files::open(directory, "long", bytes_max / 4 * 3, segment_bytes)?,
            Files::open(directory, "short", bytes_max / 4, segment_bytes)?,
        ];
        let mut store = Self { directory: directory.to_owned(), series, failed: None };
        let checkpoint = fs::read(directory.join("checkpoint")).unwrap_or_default();
        let checkpoint: Checkpoint = serde_json::from_slice(&checkpoint).unwrap_or_default();
        let (last, mut gaps) = (store.last_positions(), Vec::new());
        for (series, files) in [Series::Long, Series::Short].into_iter().zip(&store.series) {
            if files.end() < checkpoint.ends[series as usize] {
                let from = last[series as usize].at;
                gaps.push((series, Gap { from, to: checkpoint.at, cause: GapCause::Corrupted }));
            }
        }
        // The node will not apply the entries up to `index` again.
        if index > checkpoint.index {
            let from = checkpoint.at.max(last[Series::Long as usize].at);
            gaps.push((Series::Long, Gap { from, to: at, cause: GapCause::NotRecorded }));
        }
        let revocations = checkpoint.revocations.into_iter().collect();
        if !gaps.is_empty() {
            let gaps = gaps.into_iter().filter(|(_, gap)| gap.from < gap.to);
            store.append(&Vec::from_iter(gaps.map(|(series, gap)| (series, Line::Gap(gap)))));
            store.checkpoint(index.max(checkpoint.index), at.max(checkpoint.at), &revocations)?;
        }
        Ok((store, revocations))
    }

    /// Returns the position of the last record of each series.
    pub(super) fn last_positions(&self) -> [Position; 2] {
        self.series.each_ref().map(|files| {
            let summaries = files.segments.iter().rev().filter_map(|(it, _)| it.summary().ok());
            summaries.map(|it| it.last).find(|last| last.at > 0).unwrap_or_default()
        })
    }

    /// Returns the files of a series, oldest first.
    pub(super) fn segments(&self, series: Series) -> Vec<Arc<Segment>> {
        self.series[series as usize].segments.iter().map(|(it, _)| Arc::clone(it)).collect()
    }

    /// Returns the gap that is not in the files, because writes are failing.
    pub(super) fn failed(&self) -> Option<Gap> {
        self.failed
    }

    /// Writes lines, and returns how many of them may not have been written.
    pub(super) fn append(&mut self, lines: &[(Series, Line)]) -> u64 {
        let was_failing = self.failed.is_some();
        let long = &mut self.series[Series::Long as usize];
        self.failed.take_if(|gap| long.append(&[&Line::Gap(*gap)]).is_ok());
        let mut dropped = 0;
        for series in [Series::Long, Series::Short] {
            let own = lines.iter().filter(|(own, _)| *own == series);
            let own: Vec<_> = own.map(|(_, line)| line).collect();
            let Err(error) = self.series[series as usize].append(&own) else { continue };
            if !was_failing {
                tracing::warn!(%error, "cannot write the lock history");
            }
            dropped += own.len() as u64;
            let times = own.iter().flat_map(|line| match line {
                Line::End(record) => [record.position.at; 2],
                Line::Gap(gap) => [gap.from, gap.to],
            });
            times.for_each(|at| Gap::extend(&mut self.failed, GapCause::WriteError, at));
        }
        dropped
    }

    /// Syncs the files, and notes that they cover the log up to `index`.
    pub(super) fn checkpoint(
        &mut self,
        index: u64,
        at: u64,
        revocations: &Revocations,
    ) -> io::Result<()> {
        if self.failed.is_some() {
            return Err(io::Error::other("earlier records could not be written"));
        }
        self.series.iter_mut().try_for_each(Files::sync)?;
        let new = self.directory.join("checkpoint.new");
        let mut file = File::create(&new)?;
        let ends = self.series.each_ref().map(Files::end);
        let revocations = revocations.clone().into_iter().collect();
        file.write_all(&serde_json::to_vec(&Checkpoint { index, at, ends, revocations })?)?;
        file.sync_data()?;
        fs::rename(new, self.directory.join("checkpoint"))?;
        File::open(&self.directory)?.sync_all()
    }
}

impl Files {
    fn open(directory: &Path, name: &str, bytes_max: u64, segment_bytes: u64) -> io::Result<Self> {
        let (prefix, mut found) = (directory.join(name), Vec::new());
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let file = entry.file_name().to_string_lossy().into_owned();
            let number = file.strip_prefix(name).and_then(|it| it.strip_suffix(".jsonl"));
            if let Some(Ok(number)) = number.and_then(|it| it.strip_prefix('-')).map(str::parse) {
                found.push((number, entry.metadata()?.len()));
            }
        }
        found.sort_unstable();
        let (number, _) = found.pop().unwrap_or_default();
        let (last, file, bytes) = open_last(&prefix, number, segment_bytes)?;
        let earlier =
            found.into_iter().map(|(n, bytes)| (segment(&prefix, n, segment_bytes), bytes));
        let segments = earlier.chain([(last, bytes)]).collect();
        let mut files = Self { prefix, bytes_max, segment_bytes, segments, file, unsynced_from: 0 };
        files.delete_oldest()?;
        Ok(files)
    }

    /// Returns the number and the size of the last file.
    fn end(&self) -> (u64, u64) {
        self.segments.back().map_or((0, 0), |(last, bytes)| (last.number, *bytes))
    }

    fn append(&mut self, mut lines: &[&Line]) -> io::Result<()> {
        let mut text = Vec::new();
        while !lines.is_empty() {
            let last = self.segments.len() - 1;
            let (segment, bytes) = &mut self.segments[last];
            if *bytes >= self.segment_bytes {
                let (segment, file, bytes) =
                    open_last(&self.prefix, segment.number + 1, self.segment_bytes)?;
                self.file = file;
                self.segments.push_back((segment, bytes));
                self.delete_oldest()?;
                continue;
            }
            text.clear();
            let mut count = 0;
            while count < lines.len() && *bytes + (text.len() as u64) < self.segment_bytes {
                serde_json::to_writer(&mut text, lines[count])?;
                text.push(b'\n');
                count += 1;
            }
            if let Err(error) = self.file.write_all_at(&text, *bytes) {
                // If this fails too, the next write overwrites the partial line.
                let _ = self.file.set_len(*bytes);
                return Err(error);
            }
            *bytes += text.len() as u64;
            segment.add(&lines[..count]);
            lines = &lines[count..];
        }
        Ok(())
    }

    /// Deletes files until the series is within its limit, even once the last file is full.
    fn delete_oldest(&mut self) -> io::Result<()> {
        let full = self.segments.iter().rev().skip(1);
        let mut bytes = self.segment_bytes + full.map(|(_, bytes)| bytes).sum::<u64>();
        while bytes > self.bytes_max && self.segments.len() > 1 {
            match fs::remove_file(&self.segments[0].0.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => bytes -= self.segments.pop_front().map_or(0, |(_, bytes)| bytes),
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        for (segment, _) in self.segments.iter().filter(|(it, _)| it.number >= self.unsynced_from) {
            File::open(&segment.path)?.sync_data()?;
        }
        self.unsynced_from = self.segments.back().map_or(0, |(last, _)| last.number);
        Ok(())
    }
}

fn segment(prefix: &Path, number: u64, bytes_max: u64) -> Arc<Segment> {
    let mut path = prefix.as_os_str().to_owned();
    path.push(format!("-{number:010}.jsonl"));
    Arc::new(Segment::new(number, path.into(), bytes_max))
}

/// Opens or creates the last file of a series, and removes a line that a crash left incomplete.
/// Returns the file with its size.
fn open_last(prefix: &Path, number: u64, bytes_max: u64) -> io::Result<(Arc<Segment>, File, u64)> {
    let segment = segment(prefix, number, bytes_max);
    let file = OpenOptions::new().write(true).create(true).truncate(false).open(&segment.path)?;
    let text = fs::read(&segment.path)?;
    let bytes = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at as u64 + 1);
    file.set_len(bytes)?;
    segment.summary()?;
    Ok((segment, file, bytes))
}
