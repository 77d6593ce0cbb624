//! The requests that start and end an attempt, and their validation.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::{FOREVER_MS, INPUT_BYTES_MAX, KEEP_MS_MAX, RESULT_BYTES_MAX};
use crate::tracking::CallOptions;
use crate::{Calendar, Error, Limit, Rules, RunKind, Schedule, Stamp, Token, octets};

/// The parameters for starting a run-once job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Begin<'a> {
    /// A digest of the job's input, of at most [`INPUT_BYTES_MAX`] bytes. Empty if the job has
    /// no input.
    pub input: &'a [u8],
    /// The request time and the interval of the job.
    pub schedule: Schedule,
    /// How long to retain the record after the job completes, in milliseconds, or 0 for the
    /// default.
    pub keep_ms: u64,
    /// The action to take if the previous run was interrupted.
    pub again: Again,
}

/// The action to take if the previous run of a run-once job was interrupted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Again {
    /// Do not start the job, and reply with [`Begun::Interrupted`].
    #[default]
    Ask,
    /// Run the job again. The outcome of the earlier attempts remains unknown.
    Repeat,
    /// Run the job again. The client declares that the earlier attempts had no effect.
    Settled,
}

/// The reply to a [`Call`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Begun {
    /// The job has already completed, and its record holds the result.
    Done,
    /// The client must run the job now.
    Now {
        /// The fencing tokens of earlier attempts with an unknown outcome, oldest first.
        interrupted: Vec<Token>,
    },
    /// The job was started earlier, and its outcome is unknown.
    Interrupted {
        /// The fencing tokens of the attempts, oldest first. The list is empty if no attempt is
        /// recorded, but the job may have run between a backup and the restore of that backup.
        attempts: Vec<Token>,
        /// The start time of the latest attempt, or the backup's last timestamp if `attempts` is
        /// empty.
        since: Stamp,
    },
}

/// The outcome that a client reports for its run-once attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End<'a> {
    /// The job completed with the given output.
    Done(#[serde(borrow)] Output<'a>),
    /// The attempt had no effect.
    Undone,
    /// The attempt failed and may have had partial effects. The run becomes interrupted.
    Failed {
        /// The exit code of the job's command, or -1 if there is none.
        code: i32,
        /// The output of the failed attempt.
        #[serde(borrow)]
        output: Output<'a>,
    },
    /// Like [`Self::Done`], for an attempt that did no work. Requires
    /// [`Rules::Repairs`].
    Marked(#[serde(borrow)] Output<'a>),
}

/// The output of a run, limited to [`RESULT_BYTES_MAX`] bytes in total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output<'a> {
    /// A program's result, or a command's standard output.
    #[serde(serialize_with = "octets::all")]
    pub result: &'a [u8],
    /// A command's standard error.
    #[serde(serialize_with = "octets::all")]
    pub errors: &'a [u8],
}

/// The client that holds the key's lock.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    /// The fencing token of its hold.
    pub token: Token,
    /// Its host, or empty if unknown.
    pub host: &'a str,
    /// Its process ID, or 0 if unknown.
    pub pid: u32,
    /// The time to record for its request.
    pub at: Stamp,
}

/// A valid request to start a job.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    pub(crate) begin: Begin<'a>,
    /// `None` for one-time jobs and intervals.
    pub(crate) kind: Option<&'a RunKind>,
    pub(crate) calendar: Option<&'a Arc<Calendar>>,
    pub(crate) options: CallOptions,
}

impl<'a> Call<'a> {
    /// Validates a request. `kind` is `None` for one-time jobs and intervals.
    ///
    /// # Errors
    ///
    /// [`Error::Limit`], [`Error::BadSchedule`] or [`Error::Unsupported`].
    pub fn new(begin: Begin<'a>, kind: Option<&'a RunKind>, rules: Rules) -> Result<Self, Error> {
        begin.check(rules)?;
        let (calendar, options) = kind.and_then(RunKind::schedule).unzip();
        if (kind.is_some() && rules < Rules::Schedules)
            || calendar.is_some_and(|calendar| !calendar.is_valid())
        {
            return Err(Error::BadSchedule);
        }
        let needed = match kind {
            None | Some(RunKind::Scheduled(..) | RunKind::Extra) => Rules::Intervals,
            Some(RunKind::SelfRepairing { .. }) => Rules::Lasting,
            Some(_) => Rules::Tracking,
        };
        if rules < needed {
            return Err(Error::Unsupported);
        }
        Ok(Self { begin, kind, calendar, options: options.unwrap_or_default() })
    }
}

impl Begin<'_> {
    /// Checks the parameters against their limits.
    ///
    /// # Errors
    ///
    /// [`Error::Limit`].
    pub fn check(&self, rules: Rules) -> Result<(), Error> {
        if self.input.len() > INPUT_BYTES_MAX {
            return Err(Error::Limit(Limit::InputBytes));
        }
        self.schedule.check()?;
        let is_forever = self.keep_ms >= FOREVER_MS && rules >= Rules::Lasting;
        if self.keep_ms > KEEP_MS_MAX && !is_forever {
            return Err(Error::Limit(Limit::Keep));
        }
        Ok(())
    }
}

impl End<'_> {
    /// Checks that the outcome can be stored.
    ///
    /// # Errors
    ///
    /// [`Error::Limit`] or [`Error::Unsupported`].
    pub fn check(&self, rules: Rules) -> Result<(), Error> {
        match self {
            Self::Done(output) | Self::Marked(output) | Self::Failed { output, .. }
                if output.result.len() + output.errors.len() > RESULT_BYTES_MAX =>
            {
                Err(Error::Limit(Limit::ResultBytes))
            }
            Self::Marked(_) if rules < Rules::Repairs => Err(Error::Unsupported),
            _ => Ok(()),
        }
    }
}
