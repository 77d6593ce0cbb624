//! An operation in progress, which Python drives by polling.

use std::future::Future;
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use lockkeeper::QueueView;
use lockkeeper::views::Once;
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use tokio::task::JoinHandle;

use crate::error::{Details, Holder};
use crate::hold::Hold;
use crate::lock;
use crate::process::{Background, Local};
use crate::wakeup::Wakeup;

/// The result of a successful call.
pub(crate) enum Output {
    None,
    Flag(bool),
    Event(&'static str),
    Hold(Hold),
    Holds(Vec<Hold>),
    Done(Box<Once>),
    Record(u8, String),
}

impl Output {
    fn holds(&self) -> &[Hold] {
        match self {
            Self::Hold(hold) => std::slice::from_ref(hold),
            Self::Holds(holds) => holds,
            _ => &[],
        }
    }
}

pub(crate) type Outcome = Result<Output, Details>;

/// The latest queue position that Python has not seen yet.
pub(crate) type Position = Arc<Mutex<Option<QueueView>>>;

enum Stage {
    Running(Pin<Box<dyn Future<Output = Outcome> + Send>>),
    Finished(Outcome),
    /// The holds were returned to Python. An exception can still keep them from the caller.
    Delivered(Vec<Hold>),
    Ended,
}

/// An operation that starts when it is first polled. Dropping it cancels the operation.
#[pyclass(frozen, module = "lockkeeper._native")]
pub(crate) struct Call {
    stage: Local<Mutex<Stage>>,
    position: Option<Position>,
}

impl Call {
    pub(crate) fn new(future: impl Future<Output = Outcome> + Send + 'static) -> Self {
        Self { stage: Local::new(Mutex::new(Stage::Running(Box::pin(future)))), position: None }
    }

    pub(crate) fn reporting(self, position: Option<Position>) -> Self {
        Self { position, ..self }
    }

    /// Sends the call's request immediately, in case an exception keeps Python from polling it.
    pub(crate) fn started(self) -> Self {
        self.advance(Waker::noop());
        self
    }

    /// Moves the operation to the background thread. Dropping the result does not cancel it.
    pub(crate) fn spawn_on(&self, background: &Background) -> JoinHandle<Outcome> {
        let stage = self.take();
        background.spawn(async move {
            match stage {
                Stage::Running(future) => future.await,
                Stage::Finished(outcome) => outcome,
                Stage::Delivered(_) | Stage::Ended => Ok(Output::None),
            }
        })
    }

    /// Polls the operation, and returns whether it has finished.
    fn advance(&self, waker: &Waker) -> bool {
        let Some(stage) = self.stage.get() else { return true };
        let mut stage = lock(stage);
        if let Stage::Running(future) = &mut *stage {
            match future.as_mut().poll(&mut Context::from_waker(waker)) {
                Poll::Ready(outcome) => *stage = Stage::Finished(outcome),
                Poll::Pending => return false,
            }
        }
        true
    }

    fn take(&self) -> Stage {
        self.stage.get().map_or(Stage::Ended, |stage| mem::replace(&mut *lock(stage), Stage::Ended))
    }

    fn take_outcome(&self) -> Option<Outcome> {
        let Some(stage) = self.stage.get() else { return Some(Err(Details::forked())) };
        let Stage::Finished(outcome) = self.take() else { return None };
        if let Ok(output) = &outcome {
            *lock(stage) = Stage::Delivered(output.holds().to_vec());
        }
        Some(outcome)
    }
}

#[pymethods]
impl Call {
    /// Advances the call, and returns whether it has finished. If it has not, `wakeup` later
    /// reports `key`.
    fn poll(&self, wakeup: &Wakeup, key: u64) -> bool {
        wakeup.waker(key).is_none_or(|waker| self.advance(&waker))
    }

    /// Returns the result of a finished call, or raises `Failure`.
    fn result(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let outcome = self.take_outcome();
        match outcome.ok_or_else(|| PyRuntimeError::new_err("the call has not finished"))?? {
            Output::None => Ok(py.None()),
            Output::Flag(flag) => flag.into_py_any(py),
            Output::Event(event) => event.into_py_any(py),
            Output::Hold(hold) => hold.into_py_any(py),
            Output::Holds(holds) => holds.into_py_any(py),
            Output::Done(once) => {
                let result = once.output.as_ref().map(|output| PyBytes::new(py, &output.result));
                (result, once.attempts.last(), &once.host, once.done_stamp_ms).into_py_any(py)
            }
            Output::Record(level, message) => (level, message).into_py_any(py),
        }
    }

    /// Returns the queue position and the lock's holder, if they have changed.
    fn take_position(&self) -> Option<(String, u32, Option<Holder>)> {
        self.stage.get()?;
        let QueueView { lock, place, holder, .. } = lock(self.position.as_ref()?).take()?;
        Some((lock, place, holder.as_ref().map(Holder::from)))
    }

    /// Cancels the call. If it has already acquired a lock, the lock is released.
    fn abort(&self) {
        match self.take() {
            Stage::Finished(Ok(output)) => output.holds().iter().for_each(Hold::roll_back),
            Stage::Delivered(holds) => holds.iter().for_each(Hold::roll_back),
            Stage::Running(_) | Stage::Finished(Err(_)) | Stage::Ended => {}
        }
    }

    /// Runs the call on the background thread, and discards its result. Returns a call that waits
    /// briefly for it, and never fails.
    fn detach(&self) -> PyResult<Self> {
        let background = Background::get()?;
        let task = self.spawn_on(&background);
        Ok(Self::new(async move {
            background.briefly(task).await;
            Ok(Output::None)
        }))
    }
}
