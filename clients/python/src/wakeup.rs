//! Wakes a waiting Python thread or event loop without the GIL, through a file descriptor.

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use std::{io, mem};

use pyo3::prelude::*;

use crate::lock;
use crate::process::Local;

/// A descriptor that becomes readable when a call should be polled again.
#[pyclass(frozen, module = "lockkeeper._native")]
pub(crate) struct Wakeup {
    channel: Local<Arc<Channel>>,
    #[pyo3(get)]
    fd: RawFd,
}

struct Channel {
    reader: OwnedFd,
    /// The write end, if it differs from the read end.
    writer: Option<OwnedFd>,
    /// The keys of the calls that were woken since the last `drain`.
    keys: Mutex<Vec<u64>>,
}

impl Channel {
    fn notify(&self, key: u64) {
        let is_first = {
            let mut keys = lock(&self.keys);
            keys.push(key);
            keys.len() == 1
        };
        if is_first {
            // The write fails only if the descriptor is full, and therefore already readable.
            let writer = self.writer.as_ref().unwrap_or(&self.reader);
            let _ = rustix::io::write(writer, &1_u64.to_ne_bytes());
        }
    }
}

struct CallWaker(Arc<Channel>, u64);

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify(self.1);
    }
}

impl Wakeup {
    pub(crate) fn waker(&self, key: u64) -> Option<Waker> {
        Some(Arc::new(CallWaker(Arc::clone(self.channel.get()?), key)).into())
    }
}

#[pymethods]
impl Wakeup {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = open()?;
        let fd = reader.as_raw_fd();
        let channel = Channel { reader, writer, keys: Mutex::default() };
        Ok(Self { channel: Local::new(Arc::new(channel)), fd })
    }

    #[getter]
    fn inherited(&self) -> bool {
        self.channel.get().is_none()
    }

    /// Makes the descriptor readable, with the key 0.
    fn notify(&self) {
        if let Some(channel) = self.channel.get() {
            channel.notify(0);
        }
    }

    /// Resets the descriptor, and returns the keys of the woken calls.
    fn drain(&self) -> Vec<u64> {
        let Some(channel) = self.channel.get() else { return Vec::new() };
        // Read first. A key that arrives after the keys are taken then leaves a new notification.
        let _ = rustix::io::read(&channel.reader, &mut [0; 64]);
        mem::take(&mut *lock(&channel.keys))
    }
}

#[cfg(all(target_os = "linux", not(lockkeeper_portable)))]
fn open() -> io::Result<(OwnedFd, Option<OwnedFd>)> {
    use rustix::event::{EventfdFlags, eventfd};
    Ok((eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?, None))
}

#[cfg(any(not(target_os = "linux"), lockkeeper_portable))]
fn open() -> io::Result<(OwnedFd, Option<OwnedFd>)> {
    let (reader, writer) = std::os::unix::net::UnixStream::pair()?;
    reader.set_nonblocking(true)?;
    writer.set_nonblocking(true)?;
    Ok((reader.into(), Some(writer.into())))
}
