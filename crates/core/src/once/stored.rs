//! The encoding of a run-once record in memory: a [`Summary`], optional [`Extras`], and then the
//! [`OnceRecord`] exactly as a snapshot has it.

use serde::{Deserialize, Serialize};

use super::{OnceDetails, OnceRecord, Pauses, Repairs, Tracking};
use crate::collections::Deadline;
use crate::model::encoding::encode_to;

/// What a write or the expiry sweep needs to know about a record without decoding it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Summary {
    /// See [`OnceRecord::next_change_ms`]. A record with spare output has the deadline `SPARE`.
    pub(super) next_change_ms: Option<u64>,
    pub(super) bytes: u64,
}

impl Deadline for Summary {
    fn of(value: &[u8]) -> Option<u64> {
        postcard::from_bytes(value).expect("a summary starts with the time of the next change")
    }
}

/// The parts of a record that only recurring keys and retried keys have.
type Extras = (Option<OnceDetails>, Option<Tracking>, Option<Repairs>, Option<Pauses>);

pub(super) fn encode(summary: &Summary, record: &OnceRecord, out: &mut Vec<u8>) {
    let pauses = Some(&record.pauses).filter(|pauses| !pauses.is_empty());
    let extras = (record.details(), record.tracking.as_ref(), record.repairs.as_ref(), pauses);
    let has_extras = !matches!(extras, (None, None, None, None));
    encode_to(&(summary, has_extras.then_some(extras), record), out);
}

/// An encoded record.
#[derive(Clone, Copy)]
pub(crate) struct Stored<'a>(pub(super) &'a [u8]);

impl<'a> Stored<'a> {
    pub(super) fn summary(self) -> Summary {
        postcard::from_bytes(self.0).expect("the table encoded the summary")
    }

    /// Returns whether the retention rules may change the record at `time_ms`.
    pub(super) fn is_due(self, time_ms: u64) -> bool {
        Summary::of(self.0).is_some_and(|at| at <= time_ms)
    }

    /// Returns the encoded [`OnceRecord`], unless the key also has extras.
    pub(crate) fn plain(self) -> Option<&'a [u8]> {
        let ((_, extras), record): ((Summary, Option<()>), _) =
            postcard::take_from_bytes(self.0).expect("the table encoded the summary");
        extras.is_none().then_some(record)
    }

    pub(crate) fn decode(self) -> OnceRecord {
        if let Some(record) = self.plain() {
            return postcard::from_bytes(record).expect("the table encoded the record");
        }
        let (_, extras, mut record): (Summary, Option<Extras>, OnceRecord) =
            postcard::from_bytes(self.0).expect("the table encoded the record");
        let (details, tracking, repairs, pauses) = extras.unwrap_or_default();
        record.tracking = tracking;
        record.repairs = repairs;
        record.pauses = pauses.unwrap_or_default();
        if let Some(details) = details {
            record.set_details(details);
        }
        record
    }
}
