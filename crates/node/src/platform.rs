//! The operating system calls that differ between Linux and other systems.

pub(crate) use self::selected::*;

#[cfg(all(target_os = "linux", not(lockkeeper_portable)))]
mod selected {
    use rustix::net::sockopt;
    use rustix::time::ClockId;
    use tokio::net::TcpStream;

    /// A monotonic clock that includes time spent in system suspend.
    pub(crate) const LEASE_CLOCK: ClockId = ClockId::Boottime;

    /// The nice value with the lowest scheduling priority.
    const NICE_MAX: i32 = 19;

    /// Gives the calling thread the lowest priority. On failure, it keeps its priority.
    pub(crate) fn lower_thread_priority() {
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE_MAX);
    }

    /// Disables the exponential backoff of retransmissions. Some sandboxes lack this option.
    pub(crate) fn retransmit_without_backoff(stream: &TcpStream) {
        let _ = sockopt::set_tcp_thin_linear_timeouts(stream, true);
    }
}

/// Only development and embedded servers run here, so they do without the tuning.
#[cfg(any(not(target_os = "linux"), lockkeeper_portable))]
mod selected {
    use rustix::time::ClockId;
    use tokio::net::TcpStream;

    /// On Apple systems, this clock includes time spent in system suspend.
    pub(crate) const LEASE_CLOCK: ClockId = ClockId::Monotonic;

    pub(crate) const fn lower_thread_priority() {}

    pub(crate) const fn retransmit_without_backoff(_: &TcpStream) {}
}
