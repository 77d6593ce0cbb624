//! Runs blocking or long-running work off the node's thread.
//!
//! With [`Threads::None`], the work runs on the node's thread after the simulated disk latency.

use std::any::Any;
use std::future::Future;
use std::io;
use std::thread;

use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::{DiskStep, Environment, Threads};

impl Environment {
    /// Runs `work` on a blocking thread and awaits its result.
    ///
    /// # Errors
    ///
    /// Returns the error from `work`, or an error of kind `Other` if `work` panicked.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self.threads == Threads::None {
            self.pause(DiskStep::Other).await;
            return work();
        }
        // Boxed, because tokio's task code is compiled again for each type of work.
        let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
        match tokio::task::spawn_blocking(work).await {
            Ok(result) => *result.downcast().expect("the work returns an io::Result<T>"),
            Err(failure) => Err(io::Error::other(format!("background thread failed: {failure}"))),
        }
    }

    /// Like [`Environment::run`], but uses a lowest-priority thread so that long background work
    /// does not compete with the node's thread for CPU time.
    ///
    /// # Errors
    ///
    /// See [`Environment::run`].
    pub(crate) async fn run_low_priority<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self.threads == Threads::None {
            return self.run(work).await;
        }
        let (sender, receiver) = oneshot::channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            crate::platform::lower_thread_priority();
            let _ = sender.send(work());
        })?;
        let failed = |_| io::Error::other("background thread panicked");
        receiver.await.map_err(failed)?
    }

    /// Runs a task that may block on a dedicated thread, until the task completes.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be spawned.
    pub(crate) fn run_on_thread(
        &self,
        name: &str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<()> {
        if self.threads == Threads::None {
            tokio::spawn(task);
            return Ok(());
        }
        // The task uses no sockets or timers, so the runtime needs no drivers.
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let thread = thread::Builder::new().name(name.to_owned());
        thread.spawn(move || runtime.block_on(task)).map(|_| ())
    }

    /// Sleeps for the simulated latency of a disk operation. Has no effect unless the environment
    /// uses [`Threads::None`].
    pub(crate) async fn pause(&self, step: DiskStep) {
        if self.threads == Threads::None {
            sleep(self.disk.latency(step)).await;
        }
    }
}

impl Threads {
    /// Drops a value that is slow to free, without blocking the caller.
    pub(crate) fn discard(self, value: impl Send + 'static) {
        if self == Self::Own {
            // On failure, the value is dropped on this thread.
            let _ = thread::Builder::new().name("discard".to_owned()).spawn(move || drop(value));
        }
    }
}
