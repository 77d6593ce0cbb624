//! The native module of the Python client: a non-blocking interface to the Rust library.
//!
//! **Invariant.** This module never waits for I/O, never releases the GIL and never calls Python
//! functions. An operation is a [`call::Call`] that Python polls. Between polls, Python waits for
//! the descriptor of a [`wakeup::Wakeup`], in `select.poll` or in an event loop. As a result:
//!
//! - The background thread never needs the GIL, and is unaffected by interpreter shutdown.
//! - Signals interrupt a wait as they interrupt any other Python I/O.
//! - No other Python thread holds one of the library's mutexes during `os.fork`.
//!
//! Creating a Python object can run the garbage collector, and with it a finalizer that calls this
//! module. No Python object is therefore created while a mutex is held.

mod call;
mod client;
mod connection;
mod embedded;
mod error;
mod field_names;
mod hold;
mod input;
mod limit;
mod log;
mod process;
mod request;
mod wakeup;

use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;

#[pymodule(gil_used = true)]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    process::install_hooks()?;
    log::install_subscriber();
    field_names::intern(module.py())?;
    module.add("VERSION", env!("CARGO_PKG_VERSION"))?;
    module.add("Failure", module.py().get_type::<error::Failure>())?;
    module.add_class::<call::Call>()?;
    module.add_class::<client::Client>()?;
    module.add_class::<hold::Hold>()?;
    module.add_class::<log::Log>()?;
    module.add_class::<wakeup::Wakeup>()?;
    Ok(())
}

/// Locks a mutex. Poisoning is ignored, because Python has already seen the panic as an exception.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
