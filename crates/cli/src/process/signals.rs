//! Asynchronous signal handling for clients, the guardian and servers.

use std::future::poll_fn;
use std::io;
use std::task::Poll;

use futures_util::FutureExt;
use nix::sys::signal::SigSet;
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{self, SignalKind};

use crate::platform;

/// The signals that `lockkeeper` forwards to a command.
pub(crate) const FORWARDED: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];

/// Returns whether `signal` is a request to stop.
pub(crate) const fn is_termination(signal: Signal) -> bool {
    matches!(signal, Signal::INT | Signal::TERM | Signal::HUP | Signal::QUIT)
}

/// A listener for a set of signals. A signal that was ignored at startup stays ignored, both in
/// this process and in the command. This happens under `nohup` and in a shell's background jobs,
/// for example.
pub(crate) struct Signals {
    streams: Vec<(Signal, unix::Signal)>,
}

impl Signals {
    /// Listens for the signals that terminate or suspend a read-only command such as `watch`.
    pub(crate) fn for_viewer() -> io::Result<Self> {
        Self::of(&[Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::TSTP])
    }

    /// Unblocks all signals, and listens for SIGTSTP and the forwarded signals.
    pub(crate) fn for_guardian() -> io::Result<Self> {
        let signals = Self::of(&[&FORWARDED[..], &[Signal::TSTP]].concat())?;
        // The supervisor blocked these signals, and the command must not inherit that mask.
        SigSet::all().thread_unblock()?;
        Ok(signals)
    }

    /// Listens for the signals that shut down a server.
    pub(crate) fn for_server() -> io::Result<Self> {
        Self::of(&[Signal::INT, Signal::TERM])
    }

    /// Listens for every signal that requests a stop.
    pub(crate) fn for_gateway() -> io::Result<Self> {
        Self::of(&[Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT])
    }

    fn of(wanted: &[Signal]) -> io::Result<Self> {
        let streams = wanted
            .iter()
            .filter(|signal| !is_ignored(signal.as_raw()))
            .map(|signal| Ok((*signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?)))
            .collect::<io::Result<_>>()?;
        Ok(Self { streams })
    }

    /// Waits for the next signal. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|cx| {
            for (signal, stream) in &mut self.streams {
                if stream.poll_recv(cx).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Returns the forwarded signals that have already arrived.
    pub(crate) async fn take(&mut self) -> Vec<Signal> {
        // The runtime passes signals to their listeners only between two polls of this task.
        tokio::task::yield_now().await;
        let arrived = std::iter::from_fn(|| self.next().now_or_never());
        arrived.filter(|signal| FORWARDED.contains(signal)).collect()
    }

    /// Waits for a termination signal and ignores SIGTSTP. Use this after detaching from the
    /// terminal, when an earlier Ctrl-Z must no longer suspend the process.
    pub(crate) async fn next_detached(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if is_termination(signal) {
                return signal;
            }
        }
    }

    /// Waits for a termination signal. Ctrl-Z suspends the process as usual in the meantime.
    pub(crate) async fn next_termination(&mut self) -> Signal {
        loop {
            match self.next().await {
                Signal::TSTP => stop_self(),
                signal if is_termination(signal) => return signal,
                _ => {}
            }
        }
    }
}

/// Suspends this process, as Ctrl-Z would. Returns when the process is resumed.
fn stop_self() {
    let _ = kill_process(getpid(), Signal::STOP);
}

/// Returns whether this process ignores `signal`. For example, SIGHUP is ignored under `nohup`.
pub(crate) fn is_ignored(signal: i32) -> bool {
    platform::ignores(signal)
}
