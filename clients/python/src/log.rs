//! Queues the library's log events for a Python thread, which passes them to `logging`.

use std::fmt::{self, Write};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use tokio::sync::mpsc;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::call::{Call, Output};
use crate::error::Details;
use crate::lock;
use crate::process::Local;

/// The capacity of the queue. Further events are dropped until Python catches up.
const RECORDS_MAX: usize = 1_024;

/// A `logging` level and a message.
type Record = (u8, String);

/// The queue of this process. The inner option is `None` after [`Log::close`].
static QUEUE: Mutex<Option<Local<Option<mpsc::Sender<Record>>>>> = Mutex::new(None);

/// The receiving end of the queue.
#[pyclass(frozen, module = "lockkeeper._native")]
pub(crate) struct Log(Local<Arc<tokio::sync::Mutex<mpsc::Receiver<Record>>>>);

#[pymethods]
impl Log {
    /// Creates the queue of this process. Returns `None` if the process already has one.
    #[staticmethod]
    fn open() -> Option<Self> {
        let mut queue = lock(&QUEUE);
        if queue.as_ref().and_then(Local::get).is_some() {
            return None;
        }
        let (sender, receiver) = mpsc::channel(RECORDS_MAX);
        *queue = Some(Local::new(Some(sender)));
        Some(Self(Local::new(Arc::new(receiver.into()))))
    }

    /// Stops queueing events.
    #[staticmethod]
    fn close() {
        *lock(&QUEUE) = Some(Local::new(None));
    }

    /// Returns the next record, or `None` if the queue is closed and empty.
    fn next_record(&self) -> PyResult<Call> {
        let receiver = Arc::clone(self.0.get().ok_or_else(Details::forked)?);
        Ok(Call::new(async move {
            let record = receiver.lock().await.recv().await;
            Ok(record.map_or(Output::None, |(level, message)| Output::Record(level, message)))
        }))
    }
}

/// Installs the subscriber. It is global only within this shared library.
pub(crate) fn install_subscriber() {
    // An error means that the module was imported before.
    let _ = tracing::subscriber::set_global_default(Forwarder);
}

struct Forwarder;

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
            && *metadata.level() <= Level::INFO
            && metadata.target().starts_with("lockkeeper")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };
        let mut message = Message(String::new());
        event.record(&mut message);
        if let Some(Some(queue)) = lock(&QUEUE).as_ref().and_then(Local::get) {
            let _ = queue.try_send((level, message.0));
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

/// Formats an event as its message, followed by `name=value` pairs.
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0.insert_str(0, &format!("{value:?}"));
        } else {
            let _ = write!(self.0, " {}={value:?}", field.name());
        }
    }
}
