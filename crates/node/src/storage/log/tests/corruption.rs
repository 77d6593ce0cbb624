//! Tests that truncate a small log at every byte and flip every bit.
//!
//! Losing any batch except the last must be an error, and reads must never return data that was not
//! written. The last batch may be lost, because its corruption looks like a crash.

use super::super::format::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use super::*;

/// A single-segment log, with its contents and end offset after each batch.
struct Fixture {
    disk: TestDisk,
    batches: Vec<(Contents, usize)>,
}

/// Writes batches of several sizes, one for each kind of change. If `is_committed` is set, a commit
/// marker is written too.
fn fixture(is_committed: bool) -> Fixture {
    let disk = TestDisk::default();
    let (log, mut recovered) = open(&disk);
    let mut batches = vec![(Contents::default(), SEGMENT_HEADER_BYTES as usize)];
    for batch in 0..7 {
        let before = disk.operations();
        let vote = Bytes::from(format!("vote {batch}"));
        match batch {
            0 => append(&log, entries(0..3, 20, "a")).unwrap(),
            1 | 5 => {
                wait(|done| log.save_vote(vote.clone(), done)).unwrap();
                recovered.vote = Some(vote);
            }
            2 => append(&log, entries(3..4, 81, "a")).unwrap(),
            3 => wait(|done| log.truncate_after(Some(2), done)).unwrap(),
            4 => {
                wait(|done| log.purge(0, vote.clone(), done)).unwrap();
                recovered.purged = Some((0, vote));
            }
            _ => {
                if is_committed {
                    log.record_committed(4, Bytes::from_static(b"four"));
                }
                append(&log, entries(3..5, 20, "b")).unwrap();
            }
        }
        let end = disk.writes_since(before).last().expect("a batch").end;
        batches.push((Contents::of(&log, &recovered), end));
    }
    // Copy before closing, since closing would add a batch that proves the last one durable.
    let crashed = disk.copy();
    log.close_now();
    Fixture { disk: crashed, batches }
}

impl Fixture {
    fn len(&self) -> usize {
        self.batches[self.batches.len() - 1].1
    }

    /// Corrupts a copy of the segment with `change`, and returns the recovered contents.
    fn outcome(&self, change: impl FnOnce(&mut Vec<u8>)) -> Result<Contents, Fault> {
        let disk = self.disk.copy();
        disk.damage(&segment(1), change);
        let found = contents(&disk)?;
        // A log that has opened once opens again with the same content.
        assert_eq!(contents(&disk).expect("the log opened before"), found);
        Ok(found)
    }

    /// Returns the log's contents after the given number of batches.
    fn contents(&self, batch: usize) -> &Contents {
        &self.batches[batch].0
    }
}

#[test]
fn bit_flip_is_detected_or_discards_only_the_last_batch() {
    let fixture = fixture(false);
    let last = fixture.batches.len() - 1;
    for byte in 0..fixture.len() + RECORD_HEADER_BYTES {
        for bit in 0..8 {
            let outcome = fixture.outcome(|bytes| bytes[byte] ^= 1 << bit);
            match outcome {
                Err(Fault::Corrupted { .. }) => assert!(byte < fixture.batches[last - 1].1),
                Ok(found) if byte >= fixture.len() => assert_eq!(found, *fixture.contents(last)),
                Ok(found) => {
                    assert!(byte >= fixture.batches[last - 1].1, "byte {byte}, bit {bit}");
                    assert_eq!(found, *fixture.contents(last - 1));
                }
                Err(other) => panic!("byte {byte}, bit {bit}: {other}"),
            }
        }
    }
}

#[test]
fn bit_flip_in_the_last_batch_is_detected_after_a_clean_shutdown() {
    let fixture = fixture(false);
    let disk = fixture.disk.copy();
    let whole = contents(&disk).unwrap();
    for byte in fixture.batches[fixture.batches.len() - 2].1..fixture.len() {
        for bit in 0..8 {
            let damaged = disk.copy();
            damaged.damage(&segment(1), |bytes| bytes[byte] ^= 1 << bit);
            assert!(matches!(contents(&damaged), Err(Fault::Corrupted { .. })), "byte {byte}");
        }
    }
    assert_eq!(contents(&disk).unwrap(), whole);
}

#[test]
fn log_truncated_at_any_byte_recovers_its_complete_batches() {
    let fixture = fixture(false);
    for cut in SEGMENT_HEADER_BYTES as usize..=fixture.len() {
        let whole = fixture.batches.iter().rposition(|(_, end)| *end <= cut).expect("the header");
        let outcome = fixture.outcome(|bytes| bytes[cut..].fill(0)).expect("a torn tail");
        let is_next = |(next, end): &(Contents, usize)| {
            // Zeros at its end are padding, and may be truncated without loss.
            outcome == *next && end - cut < 8
        };
        let expected = fixture.contents(whole);
        assert!(outcome == *expected || fixture.batches.get(whole + 1).is_some_and(is_next));
    }
}

#[test]
fn segment_shorter_than_its_preallocated_size_is_rejected() {
    let fixture = fixture(false);
    for len in 0..SEGMENT_BYTES_MIN as usize {
        let fault =
            fixture.outcome(|bytes| bytes.truncate(len)).expect_err("the file is truncated");
        assert!(matches!(fault, Fault::Corrupted { .. }), "{fault}");
    }
}

#[test]
fn log_truncated_below_the_commit_marker_is_rejected() {
    let fixture = fixture(true);
    // The last batch holds the two committed entries, followed by the commit marker.
    let last = fixture.batches.len() - 1;
    assert_eq!(fixture.outcome(|_| {}).unwrap(), *fixture.contents(last));

    let disk = fixture.disk.copy();
    let (log, _) = open(&disk);
    wait(|done| log.save_vote(Bytes::from_static(b"v"), done)).unwrap();
    log.truncate_after(Some(3), |_| {});
    log.close_now();
    let fault = contents(&disk).expect_err("entry 4 was committed");
    assert!(fault.to_string().contains("entries up to 4 were committed"), "{fault}");
}

#[test]
fn corruption_error_reports_file_offset_and_batch() {
    let fixture = fixture(false);
    let (_, start) = fixture.batches[2];
    let fault = fixture.outcome(|bytes| bytes[start + 50] ^= 1).expect_err("damage");
    let text = fault.to_string();
    let (file, offset) = (segment(1).display().to_string(), format!("at offset {start}"));
    for part in [&*file, &*offset, "batch 3 (index 3", "a record of batch 4"] {
        assert!(text.contains(part), "{part} in: {text}");
    }
}

#[test]
fn record_with_a_forged_length_is_discarded() {
    let fixture = fixture(false);
    let (_, start) = fixture.batches[6];
    for length in [0, 1, 4_000, 1 << 20, 1 << 24, u32::MAX] {
        let forged = fixture.outcome(|bytes| {
            bytes[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
            let checksum = crc32c::crc32c(&bytes[start + 4..start + RECORD_HEADER_BYTES]);
            bytes[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
        });
        assert_eq!(
            forged.expect("the last batch may be dropped"),
            *fixture.contents(6),
            "{length}"
        );
    }
}

#[test]
fn bit_flip_in_an_older_segment_is_detected() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk);
    for index in 0..30 {
        append(&log, vec![entry(index, 350, "a")]).unwrap();
        wait(|done| log.save_vote(Bytes::from(index.to_string()), done)).unwrap();
    }
    log.close_now();
    let whole = contents(&disk).unwrap();
    assert!(disk.names().contains(&segment(3)));
    for number in 1..3 {
        for byte in 0..SEGMENT_BYTES_MIN as usize {
            let damaged = disk.copy();
            damaged.damage(&segment(number), |bytes| bytes[byte] ^= 1 << (byte % 8));
            match contents(&damaged) {
                Err(Fault::Corrupted { .. }) => {}
                // The unused tail of a segment is ignored.
                Ok(found) => assert!(found == whole && byte > 3_000, "byte {byte} of {number}"),
                Err(other) => panic!("{other}"),
            }
        }
    }
}

#[test]
fn missing_segment_is_rejected() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk);
    for index in 0..60 {
        append(&log, vec![entry(index, 350, "a")]).unwrap();
    }
    wait(|done| log.purge(15, Bytes::new(), done)).unwrap();
    append(&log, entries(60..62, 10, "a")).unwrap();
    log.close_now();
    let segments = disk.names().into_iter().filter(|path| path.extension() == Some("log".as_ref()));
    let segments: Vec<_> = segments.collect();
    assert!(segments.len() >= 4 && !segments.contains(&segment(1)), "{segments:?}");
    let needed = &segments[..segments.len() - 2];
    for path in needed {
        let damaged = disk.copy();
        Disk::remove(&damaged, path).unwrap();
        let fault = contents(&damaged).expect_err("entries are missing");
        assert!(fault.to_string().contains("missing"), "{fault}");
    }
}

#[test]
fn zeroed_log_with_purged_segments_is_not_treated_as_new() {
    let disk = TestDisk::default();
    let (log, _) = open(&disk);
    append(&log, entries(0..30, 350, "a")).unwrap();
    wait(|done| log.purge(29, Bytes::new(), done)).unwrap();
    log.close_now();
    let only = disk.names().into_iter().find(|path| path.extension() == Some("log".as_ref()));
    let only = only.expect("the newest segment");
    assert_ne!(only, segment(1));
    disk.damage(&only, |bytes| bytes[SEGMENT_HEADER_BYTES as usize..].fill(0));
    let fault = contents(&disk).expect_err("its first batch was durable");
    assert!(fault.to_string().contains("the first batch is invalid"), "{fault}");
}

#[test]
fn unsupported_format_version_is_reported() {
    let fixture = fixture(false);
    let fault = fixture.outcome(|bytes| bytes[0] = 9).expect_err("unsupported version");
    assert!(
        fault.to_string().contains("version 9, but this release supports version 1"),
        "{fault}"
    );
}
