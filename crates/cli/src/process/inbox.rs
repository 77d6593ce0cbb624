//! Collects the signals that `lockkeeper` receives, and determines which processes each reached.
//!
//! **Rule.** A signal is forwarded only to the command, and only if the sender did not reach the
//! command itself.
//!
//! One request can arrive as several copies. `timeout` signals its child and then its process
//! group, and systemd signals each process of a unit in turn. The supervisor therefore merges the
//! copies that it, the guardian and the [witness](super::witness) receive within [`MERGE_WINDOW`].
//! It then sends the guardian one message with the signal's [`Reach`].

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal as NixSignal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::process::Signal;

use crate::process::channel::{Control, Reach};
use crate::process::signals::{FORWARDED, is_ignored};
use crate::process::witness::Witness;

/// The time that a sender has to signal further processes. It is also the forwarding delay.
const MERGE_WINDOW: Duration = Duration::from_millis(100);

/// How late a busy guardian may report its copy of a signal without it counting as a new signal.
const GUARDIAN_DELAY_MAX: Duration = Duration::from_secs(2);

/// How often a signal that only the witness received, as from `killall cat`, is discarded.
const WITNESS_INTERVAL: Duration = Duration::from_secs(1);

/// The copies of one signal.
struct Copies {
    number: i32,
    due: Instant,
    is_terminals: bool,
    at_supervisor: bool,
    at_witness: bool,
    at_guardian: bool,
}

impl Copies {
    fn message(&self) -> Control {
        let reach = match (self.at_supervisor && self.at_witness, self.at_guardian) {
            (false, _) => Reach::Lockkeeper,
            (true, false) => Reach::Group,
            // The guardian is outside the job's process group.
            (true, true) => Reach::All,
        };
        Control::Signal { number: self.number, is_terminals: self.is_terminals, reach }
    }
}

/// The supervisor's signals. Its file descriptor is readable when a signal has arrived.
pub(super) struct Inbox {
    signals: SignalFd,
    witness: Option<Witness>,
    /// The signals that have not been reported yet, oldest first, with one entry per number.
    open: Vec<Copies>,
    /// When the supervisor last received each signal.
    received_at: HashMap<i32, Instant>,
}

impl Inbox {
    /// Blocks SIGCONT and the forwarded signals. All others keep their default action, so Ctrl-Z
    /// suspends the supervisor.
    pub(super) fn new() -> io::Result<Self> {
        let numbers = FORWARDED.into_iter().chain([Signal::CONT]).map(Signal::as_raw);
        let handled = numbers.filter(|number| !is_ignored(*number)).map(NixSignal::try_from);
        let handled: SigSet = handled.collect::<Result<_, _>>()?;
        handled.thread_block()?;
        let signals =
            SignalFd::with_flags(&handled, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        Ok(Self { signals, witness: None, open: Vec::new(), received_at: HashMap::new() })
    }

    /// Sets the witness. Without one, there is no command, and signals are reported immediately.
    pub(super) fn set_witness(&mut self, witness: Option<Witness>) {
        self.witness = witness;
    }

    /// Records a signal that the guardian received.
    pub(super) fn add_guardian_copy(&mut self, number: i32) -> io::Result<()> {
        // The supervisor's own copy may still be unread.
        self.read()?;
        let is_recent = |at: &Instant| at.elapsed() < GUARDIAN_DELAY_MAX;
        let is_open = self.open.iter().any(|copies| copies.number == number);
        if is_open || !self.received_at.get(&number).is_some_and(is_recent) {
            self.copies_of(number).at_guardian = true;
        }
        Ok(())
    }

    /// Returns whether every signal has been reported.
    pub(super) const fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the time until [`Self::take`] must be called.
    pub(super) fn timeout(&self) -> Option<Duration> {
        let due = self.open.first().map(|it| it.due.saturating_duration_since(Instant::now()));
        due.or_else(|| self.witness.is_some().then_some(WITNESS_INTERVAL))
    }

    /// Returns a message for each signal that is due. If `is_final` is set, all signals are due.
    pub(super) fn take(&mut self, is_final: bool) -> io::Result<Vec<Control>> {
        self.read()?;
        let now = Instant::now();
        let count = self.open.partition_point(|copies| is_final || copies.due <= now);
        let mut due: Vec<_> = self.open.drain(..count).collect();
        if let Some(witness) = self.witness.as_mut().filter(|_| count > 0 || self.open.is_empty()) {
            let witnessed = witness.take();
            // The witness may have seen a signal that arrived after the first read.
            self.read()?;
            for copies in due.iter_mut().chain(&mut self.open) {
                copies.at_witness |= witnessed.contains(copies.number);
            }
        }
        Ok(due.iter().map(Copies::message).collect())
    }

    fn read(&mut self) -> io::Result<()> {
        while let Some(signal) = self.signals.read_signal()? {
            let number = signal.ssi_signo.cast_signed();
            self.received_at.insert(number, Instant::now());
            let copies = self.copies_of(number);
            copies.at_supervisor = true;
            // Signals that the kernel sends on behalf of a terminal have a positive `si_code`.
            copies.is_terminals |= signal.ssi_code > 0;
        }
        Ok(())
    }

    fn copies_of(&mut self, number: i32) -> &mut Copies {
        let index = self.open.iter().position(|copies| copies.number == number);
        let index = index.unwrap_or_else(|| {
            let window = if self.witness.is_some() { MERGE_WINDOW } else { Duration::ZERO };
            self.open.push(Copies {
                number,
                due: Instant::now() + window,
                is_terminals: false,
                at_supervisor: false,
                at_witness: false,
                at_guardian: false,
            });
            self.open.len() - 1
        });
        &mut self.open[index]
    }
}

impl AsFd for Inbox {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.signals.as_fd()
    }
}
