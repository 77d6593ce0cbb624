//! Per-process state: the background thread, and the handling of `fork` and interpreter exit.
//!
//! A forked child shares the parent's sockets and epoll instance, but has none of its threads. The
//! child must therefore neither use nor drop the library's objects. [`Local`] enforces this.

use std::cell::RefCell;
use std::future::{Future, pending};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::Duration;
use std::{io, mem, ptr, thread};

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::time::Timeout;

use crate::lock;

/// How long an exiting process waits for the servers to confirm that its sessions have ended.
const EXIT_DELAY_MAX: Duration = Duration::from_millis(500);
/// How long a caller that is stopping waits for the servers to confirm a release.
const STOP_DELAY_MAX: Duration = Duration::from_secs(1);
/// How long `fork` waits for the background thread to finish its current task.
const FORK_DELAY_MAX: Duration = Duration::from_secs(5);
/// How long `fork` waits for DNS lookups. A slower lookup is waiting for the network, and then
/// holds none of the C library's locks.
const LOOKUP_DELAY_MAX: Duration = Duration::from_millis(500);

/// The number of forks between the process that imported the module and this process.
static GENERATION: AtomicU64 = AtomicU64::new(0);
static BACKGROUND: Mutex<Option<Background>> = Mutex::new(None);
/// The number of the runtime's blocking threads, which run DNS lookups and then exit.
static LOOKUPS: Mutex<usize> = Mutex::new(0);
static LOOKUP_ENDED: Condvar = Condvar::new();

thread_local! {
    static FORK: RefCell<Option<Fork>> = const { RefCell::new(None) };
}

/// A value that belongs to the process that created it. In a forked child, it is inaccessible and
/// its destructor does not run.
pub(crate) struct Local<T> {
    generation: u64,
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { generation: GENERATION.load(Ordering::Relaxed), value: Some(value) }
    }

    /// Returns the value, or `None` in a forked child.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.generation == GENERATION.load(Ordering::Relaxed))
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if self.get().is_none() {
            mem::forget(self.value.take());
        }
    }
}

/// A handle to the thread that runs the heartbeats, timers and sockets of all clients.
#[derive(Clone)]
pub(crate) struct Background {
    pub(crate) runtime: Handle,
    /// Becomes true when the interpreter has exited. The exit is delayed while receivers exist.
    exit: watch::Sender<bool>,
}

impl Background {
    /// Returns the background thread of this process, starting it if necessary.
    pub(crate) fn get() -> io::Result<Self> {
        let mut current = lock(&BACKGROUND);
        if let Some(background) = &*current {
            return Ok(background.clone());
        }
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_keep_alive(Duration::ZERO)
            .on_thread_start(|| *lock(&LOOKUPS) += 1)
            .on_thread_stop(|| {
                *lock(&LOOKUPS) -= 1;
                LOOKUP_ENDED.notify_all();
            })
            .build()?;
        let background =
            Self { runtime: runtime.handle().clone(), exit: watch::Sender::new(false) };
        let run = move || runtime.block_on(pending::<()>());
        without_signals(|| thread::Builder::new().name("lockkeeper".to_owned()).spawn(run))?;
        Ok(current.insert(background).clone())
    }

    /// Returns a future that completes when the interpreter has exited.
    pub(crate) fn exited(&self) -> impl Future<Output = ()> + use<> {
        let mut exit = self.exit.subscribe();
        async move { drop(exit.wait_for(|has_exited| *has_exited).await) }
    }

    /// Spawns a task for which an exiting process waits.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let delays_exit = self.exit.subscribe();
        self.runtime.spawn(async move {
            let _delays_exit = delays_exit;
            task.await
        })
    }

    /// Limits the duration of a future that any thread may poll.
    pub(crate) fn timeout<F: Future>(&self, limit: Duration, future: F) -> Timeout<F> {
        let _context = self.runtime.enter();
        tokio::time::timeout(limit, future)
    }

    /// Waits for cleanup that continues in the background, for a caller that is stopping.
    pub(crate) async fn briefly(&self, cleanup: impl Future) {
        let _ = self.timeout(STOP_DELAY_MAX, cleanup).await;
    }

    /// Blocks the thread between two tasks, until the returned sender is dropped.
    fn pause(&self) -> mpsc::Sender<()> {
        let (paused, is_paused) = mpsc::channel::<()>();
        let (resume, is_resumed) = mpsc::channel();
        self.runtime.spawn(async move {
            drop(paused);
            let _ = is_resumed.recv();
        });
        let _ = is_paused.recv_timeout(FORK_DELAY_MAX);
        resume
    }
}

/// Calls `spawn` with asynchronous signals blocked, so that the new thread inherits that mask.
///
/// Python runs signal handlers in the main thread. A signal that another thread receives does not
/// interrupt the main thread's wait, so its handler would be delayed indefinitely.
#[expect(unsafe_code, reason = "the standard library has no API for signal masks")]
fn without_signals<T>(spawn: impl FnOnce() -> T) -> T {
    // SAFETY: an all-zero `sigset_t` is valid, and all pointers refer to local variables.
    let previous = unsafe {
        let (mut blocked, mut previous) = (mem::zeroed(), mem::zeroed());
        libc::sigfillset(&raw mut blocked);
        for fault in [libc::SIGBUS, libc::SIGFPE, libc::SIGILL, libc::SIGSEGV] {
            libc::sigdelset(&raw mut blocked, fault);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, &raw const blocked, &raw mut previous);
        previous
    };
    let spawned = spawn();
    // SAFETY: `previous` is a valid mask, and the last argument may be null.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, &raw const previous, ptr::null_mut()) };
    spawned
}

/// The state of a `fork` in progress.
struct Fork {
    background: MutexGuard<'static, Option<Background>>,
    resume: Option<mpsc::Sender<()>>,
    /// Keeps new lookups from starting.
    lookups: MutexGuard<'static, usize>,
}

/// Registers the handlers for `fork` and for interpreter exit.
#[expect(unsafe_code, reason = "there is no safe API for these process-wide handlers")]
pub(crate) fn install_hooks() -> io::Result<()> {
    static IS_INSTALLED: Mutex<bool> = Mutex::new(false);
    if mem::replace(&mut *lock(&IS_INSTALLED), true) {
        return Ok(());
    }
    // SAFETY: the handlers have the required signatures and do not use the Python API, the caller
    // holds the GIL, and Python never unloads an extension module.
    let status = unsafe {
        // Unlike `atexit`, this also runs before Python exits by re-raising SIGINT. It has only 32
        // slots.
        if pyo3::ffi::Py_AtExit(Some(end_sessions)) != 0 {
            libc::atexit(end_sessions);
        }
        libc::pthread_atfork(Some(before_fork), Some(in_parent), Some(in_child))
    };
    if status == 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(status)) }
}

/// Pauses the background thread, so that the child inherits no process-wide mutex or lazy
/// initialization that the thread was in the middle of. Also waits for DNS lookups, because a child
/// that inherits one of `getaddrinfo`'s locks can never resolve a name.
extern "C" fn before_fork() {
    let background = lock(&BACKGROUND);
    let resume = background.as_ref().map(Background::pause);
    let idle = LOOKUP_ENDED.wait_timeout_while(lock(&LOOKUPS), LOOKUP_DELAY_MAX, |all| *all > 0);
    let (lookups, _) = idle.unwrap_or_else(PoisonError::into_inner);
    FORK.set(Some(Fork { background, resume, lookups }));
}

extern "C" fn in_parent() {
    drop(FORK.take());
}

extern "C" fn in_child() {
    GENERATION.fetch_add(1, Ordering::Relaxed);
    if let Some(Fork { mut background, resume, mut lookups }) = FORK.take() {
        *lookups = 0;
        mem::forget((background.take(), resume));
    }
}

/// Closes all clients. This runs after the interpreter is finalized, so no `atexit` function can
/// still be running under a lock.
extern "C" fn end_sessions() {
    let Some(Background { runtime, exit }) = lock(&BACKGROUND).take() else { return };
    let (ended, has_ended) = mpsc::channel::<()>();
    exit.send_replace(true);
    runtime.spawn(async move {
        exit.closed().await;
        drop(ended);
    });
    let _ = has_ended.recv_timeout(EXIT_DELAY_MAX);
}
