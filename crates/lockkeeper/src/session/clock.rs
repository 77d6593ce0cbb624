//! The clock that measures leases.
//!
//! A lease must expire even while its holder's machine is suspended. On Linux, the client therefore
//! uses `CLOCK_BOOTTIME`, as the servers do. Alarms use the same clock, so a resumed machine
//! detects an expired lease immediately.
//!
//! The wall clock is used only to detect pauses. When a hypervisor pauses a virtual machine, the
//! pause may be visible only as a jump when the wall clock is later corrected.
//!
//! Timeouts such as `wait_at_most` do not affect safety, so they use tokio's timers instead.
//!
//! Systems other than Linux use `CLOCK_MONOTONIC`. It includes suspended time on Apple systems, but
//! not on all others. Only Linux has been tested. Elsewhere, an alarm is a tokio timer and can fire
//! up to 1 s late after a suspend, but a guard's state is still computed from the clock.

use std::fmt;
use std::io;
use std::ops::Add;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

/// A point in time, in nanoseconds since boot, including time spent suspended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Boottime(u64);

impl Boottime {
    /// The latest representable time, used to mean "never".
    pub(crate) const MAX: Self = Self(u64::MAX);

    /// Creates a time that is `nanos` nanoseconds after boot.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Returns nanoseconds since boot. The value is comparable with `clock_gettime(CLOCK_BOOTTIME)`
    /// in other processes on this machine.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Boottime {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add(nanos))
    }
}

/// A simultaneous reading of the boot-time clock and the wall clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The boot-time clock, which measures leases.
    pub boottime: Boottime,
    /// The wall clock, in nanoseconds since the Unix epoch. It is compared with `boottime` to
    /// detect pauses.
    pub wall_nanos: u64,
}

/// The client's source of time. Simulators provide their own implementation.
pub trait Clock: Send + Sync + fmt::Debug + 'static {
    /// Reads the clock that measures leases. This is called for every request, so it must be cheap.
    fn boottime(&self) -> Boottime;

    /// Reads the wall clock, in nanoseconds since the Unix epoch.
    fn wall_nanos(&self) -> u64;

    /// Reads both the boot-time clock and the wall clock.
    fn now(&self) -> Moment {
        Moment { boottime: self.boottime(), wall_nanos: self.wall_nanos() }
    }

    /// Returns an ID for the current boot of this machine, or an empty string if it is unknown. A
    /// server with the same boot ID reads the same clock.
    fn boot_id(&self) -> String {
        String::new()
    }

    /// Creates a timer on this clock. Must be called inside the runtime that will poll the timer.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create a timer.
    fn alarm(&self) -> io::Result<Box<dyn Alarm>>;
}

/// A timer of a [`Clock`].
pub trait Alarm: Send + 'static {
    /// Returns `Ready` once the clock has reached `at`. Otherwise, schedules a wake-up for that
    /// time, which replaces any previously scheduled wake-up.
    fn poll_at(&mut self, at: Boottime, cx: &mut Context<'_>) -> Poll<()>;
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn boottime(&self) -> Boottime {
        system::boottime()
    }

    fn wall_nanos(&self) -> u64 {
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(wall.as_nanos()).unwrap_or(u64::MAX)
    }

    fn boot_id(&self) -> String {
        let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        id.trim().to_owned()
    }

    fn alarm(&self) -> io::Result<Box<dyn Alarm>> {
        Ok(Box::new(system::SystemAlarm::new()?))
    }
}

#[cfg(all(target_os = "linux", not(lockkeeper_portable)))]
mod system {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::task::{Context, Poll, ready};

    use rustix::time::{
        ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec,
    };
    use tokio::io::unix::AsyncFd;

    use super::{Alarm, Boottime};

    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    pub(super) fn boottime() -> Boottime {
        let now = rustix::time::clock_gettime(ClockId::Boottime);
        Boottime(now.tv_sec.unsigned_abs() * NANOS_PER_SECOND + now.tv_nsec.unsigned_abs())
    }

    /// A `timerfd` on the boot-time clock. If its deadline passes while the machine is suspended,
    /// it fires when the machine resumes.
    pub(super) struct SystemAlarm {
        timer: AsyncFd<OwnedFd>,
        armed: Option<Boottime>,
    }

    impl SystemAlarm {
        pub(super) fn new() -> io::Result<Self> {
            let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
            let timer = rustix::time::timerfd_create(TimerfdClockId::Boottime, flags)?;
            #[expect(
                deprecated,
                reason = "unsound only if the file descriptor can change, and the replacement is \
                          `unsafe`, which this workspace denies"
            )]
            let timer = AsyncFd::new(timer)?;
            Ok(Self { timer, armed: None })
        }

        fn arm(&mut self, at: Boottime) -> io::Result<()> {
            let value = Timespec {
                tv_sec: i64::try_from(at.0 / NANOS_PER_SECOND).unwrap_or(i64::MAX),
                // The value is below 10⁹, so it fits. It must be non-zero, because zero disarms the
                // timer.
                tv_nsec: (at.0 % NANOS_PER_SECOND).max(1).cast_signed(),
            };
            let once =
                Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
            rustix::time::timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
            self.armed = Some(at);
            Ok(())
        }
    }

    impl Alarm for SystemAlarm {
        fn poll_at(&mut self, at: Boottime, cx: &mut Context<'_>) -> Poll<()> {
            if boottime() >= at {
                return Poll::Ready(());
            }
            // Fire immediately if the timer cannot be set. An extra clock check is harmless, but a
            // missed deadline is not.
            if self.armed != Some(at) && self.arm(at).is_err() {
                return Poll::Ready(());
            }
            loop {
                let Ok(mut expired) = ready!(self.timer.poll_read_ready(cx)) else {
                    return Poll::Ready(());
                };
                // The readiness may be left over from an earlier setting. Reading checks and clears
                // it.
                let mut expirations = [0; 8];
                match expired.try_io(|timer| Ok(rustix::io::read(timer, &mut expirations)?)) {
                    Ok(_) => {
                        self.armed = None;
                        return Poll::Ready(());
                    }
                    Err(_not_yet) => {}
                }
            }
        }
    }
}

#[cfg(any(not(target_os = "linux"), lockkeeper_portable))]
mod system {
    use std::future::Future;
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use rustix::time::ClockId;
    use tokio::time::Sleep;

    use super::{Alarm, Boottime};

    const NANOS_PER_SECOND: u64 = 1_000_000_000;

    /// The maximum sleep between clock checks. Tokio's timers stop while an Apple machine is
    /// suspended, so a long timer would fire late.
    const SLEEP_MAX: Duration = Duration::from_secs(1);

    /// Reads `CLOCK_MONOTONIC`. On Apple systems it includes suspended time, unlike `Instant`.
    pub(super) fn boottime() -> Boottime {
        let now = rustix::time::clock_gettime(ClockId::Monotonic);
        Boottime(now.tv_sec.unsigned_abs() * NANOS_PER_SECOND + now.tv_nsec.unsigned_abs())
    }

    pub(super) struct SystemAlarm {
        sleep: Option<(Boottime, Pin<Box<Sleep>>)>,
    }

    impl SystemAlarm {
        pub(super) fn new() -> io::Result<Self> {
            Ok(Self { sleep: None })
        }
    }

    impl Alarm for SystemAlarm {
        fn poll_at(&mut self, at: Boottime, cx: &mut Context<'_>) -> Poll<()> {
            let now = boottime();
            if now >= at {
                return Poll::Ready(());
            }
            if self.sleep.as_ref().is_none_or(|(armed, _)| *armed != at) {
                let sleep = tokio::time::sleep(at.since(now).min(SLEEP_MAX));
                self.sleep = Some((at, Box::pin(sleep)));
            }
            // Firing before `at` only causes a harmless extra clock check.
            let is_awake = match &mut self.sleep {
                Some((_, sleep)) => sleep.as_mut().poll(cx),
                None => Poll::Ready(()),
            };
            if is_awake.is_ready() {
                self.sleep = None;
            }
            is_awake
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn alarm_does_not_fire_before_its_deadline() {
        let mut alarm = SystemClock.alarm().unwrap();
        for _ in 0..3 {
            let at = SystemClock.boottime() + Duration::from_millis(20);
            poll_fn(|cx| alarm.poll_at(at, cx)).await;
            assert!(SystemClock.boottime() >= at);
        }
    }

    #[tokio::test]
    async fn alarm_uses_its_most_recent_deadline() {
        let mut alarm = SystemClock.alarm().unwrap();
        let far = SystemClock.boottime() + Duration::from_secs(3_600);
        let near = SystemClock.boottime() + Duration::from_millis(20);
        poll_fn(|cx| {
            assert!(alarm.poll_at(far, cx).is_pending());
            alarm.poll_at(near, cx)
        })
        .await;
        assert!(SystemClock.boottime() >= near);
    }
}
