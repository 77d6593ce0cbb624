//! The message channel between the supervisor and the guardian.
//!
//! The channel is a `SOCK_SEQPACKET` socket pair. The guardian inherits its end as stdin and
//! receives the real stdin with the first message, so no file descriptor has to be passed by
//! number. When either process exits for any reason, the other reads EOF.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The size of the receive buffer. It is larger than any message. The longest field in a message is
/// a URL.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A message from the supervisor to the guardian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Control {
    /// The first message. It passes the real stdin to the guardian as ancillary data.
    Begin,
    /// The second message, which passes a timerfd to the guardian. The guardian sets this timer to
    /// the deadline by which all of the command's processes must have exited. A shared timer stays
    /// up to date while the supervisor is suspended. Sending each deadline as a message would fill
    /// the socket buffer instead.
    Alarm,
    /// The supervisor or the guardian received a signal.
    Signal {
        number: i32,
        /// Whether the terminal sent the signal.
        is_terminals: bool,
        reach: Reach,
    },
    /// The events that end a hold without a command. This is the response to [`Report::Holds`].
    Ties(Ties),
    /// The lock is no longer needed, because these events have occurred.
    LetGo(Ties),
}

/// The processes that the sender of a signal has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reach {
    /// Only the supervisor, the guardian or both.
    Lockkeeper,
    /// The job's process group, as with Ctrl-C or `timeout`.
    Group,
    /// Every process of the job, as with `systemctl stop` or the loss of an enclosing lock.
    All,
}

/// The events that release a lock without a command, besides signals.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ties {
    /// The parent process exits.
    pub(crate) parent: bool,
    /// The stdout pipe is closed.
    pub(crate) reader: bool,
}

/// A message from the guardian to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The guardian has determined which servers to use and is requesting the lock.
    Asks,
    /// The lock is held. The supervisor uses these values to end the session if the guardian is
    /// killed.
    Holds { url: String, session: u64, secret: [u8; 16] },
    /// The guardian received the signal with this number.
    Signal(i32),
    /// The supervisor must close the attached file descriptor once it has reported all signals.
    Flush,
    /// The guardian is exiting because SIGINT interrupted the wait or the command.
    Interrupted,
    /// The supervisor must exit immediately with this code. The guardian keeps trying to release
    /// the lock in the background.
    Leave(u8),
}

/// Creates the two ends of a channel. Both are non-blocking and close-on-exec.
pub(crate) fn pair() -> io::Result<(OwnedFd, OwnedFd)> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    Ok(socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?)
}

/// Sends a message and an optional file descriptor without blocking. The socket buffer can fill up
/// only while the receiver is suspended.
pub(crate) fn send<T: Serialize>(
    end: impl AsFd,
    message: &T,
    descriptor: Option<&OwnedFd>,
) -> io::Result<()> {
    let message = serde_json::to_vec(message)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let descriptor = descriptor.map(|descriptor| [descriptor.as_fd()]);
    if let Some(descriptor) = &descriptor {
        ancillary.push(SendAncillaryMessage::ScmRights(descriptor));
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    sendmsg(end, &[IoSlice::new(&message)], &mut ancillary, flags)?;
    Ok(())
}

/// Receives the next message and its file descriptor, if any. Returns `None` if the peer has
/// exited.
///
/// # Errors
///
/// Returns [`io::ErrorKind::WouldBlock`] if no message is available.
pub(crate) fn receive<T: DeserializeOwned>(
    end: impl AsFd,
) -> io::Result<Option<(T, Option<OwnedFd>)>> {
    let mut buffer = vec![0; MESSAGE_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let received = loop {
        match recvmsg(&end, &mut [IoSliceMut::new(&mut buffer)], &mut ancillary, flags) {
            // If the peer exited with unread messages, ECONNRESET is reported once, before the
            // messages that the peer sent. Retry to read those messages.
            Err(rustix::io::Errno::CONNRESET | rustix::io::Errno::INTR) => {}
            received => break received?,
        }
    };
    if received.bytes == 0 {
        return Ok(None);
    }
    let descriptor = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    Ok(Some((serde_json::from_slice(&buffer[..received.bytes])?, descriptor)))
}

/// The receiving half of the guardian's end of the channel.
pub(crate) struct Receiver {
    /// A `SOCK_SEQPACKET` socket, wrapped in a `UnixStream` only for readiness notifications.
    socket: Arc<UnixStream>,
    is_closed: bool,
}

/// The sending half of the guardian's end of the channel.
#[derive(Clone)]
pub(crate) struct Reporter(Arc<UnixStream>);

impl Reporter {
    /// Sends a report to the supervisor. Errors are ignored, because [`Receiver::next`] detects the
    /// supervisor's exit.
    pub(crate) fn send(&self, report: &Report) {
        let _ = send(&*self.0, report, None);
    }
}

impl Receiver {
    /// Registers the guardian's end of the channel with the current runtime.
    pub(crate) fn new(end: OwnedFd) -> io::Result<Self> {
        Ok(Self { socket: Arc::new(UnixStream::from_std(end.into())?), is_closed: false })
    }

    pub(crate) fn reporter(&self) -> Reporter {
        Reporter(Arc::clone(&self.socket))
    }

    /// Returns the pending messages, including one for each signal that the supervisor has received
    /// so far. A suspended supervisor does not respond, so the wait ends after `limit`.
    pub(crate) async fn flush(&self, limit: Duration) -> Vec<Control> {
        let request = pair().and_then(|(ours, theirs)| {
            send(&*self.socket, &Report::Flush, Some(&theirs))?;
            Self::new(ours)
        });
        if let Ok(mut closed) = request {
            let _ = tokio::time::timeout(limit, closed.next()).await;
        }
        let pending = std::iter::from_fn(|| receive(&*self.socket).ok().flatten());
        pending.map(|(control, _)| control).collect()
    }

    /// Waits for the next message. After the supervisor has exited, one call returns `None` and
    /// later calls never complete. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Control> {
        if self.is_closed {
            return std::future::pending().await;
        }
        loop {
            if self.socket.readable().await.is_err() {
                break;
            }
            match self.socket.try_io(Interest::READABLE, || receive(&*self.socket)) {
                Ok(Some((control, _))) => return Some(control),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(None) | Err(_) => break,
            }
        }
        self.is_closed = true;
        None
    }
}
