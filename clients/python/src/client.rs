//! A client that has a separate connection and session in each process that uses it.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockkeeper::{Begun, ClientBuilder, Error, Owner, Stats};
use pyo3::prelude::*;

use crate::call::{Call, Output, Position};
use crate::connection::{Connection, flush_call};
use crate::embedded::Starter;
use crate::error::Details;
use crate::hold::Hold;
use crate::limit::Limit;
use crate::lock;
use crate::process::{Background, Local};
use crate::request::{LockOptions, OnceOptions, duration};

const TTL_DEFAULT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct State {
    connection: Option<Local<Arc<Connection>>>,
    is_closed: bool,
}

impl State {
    fn current(&self) -> Option<Arc<Connection>> {
        self.connection.as_ref()?.get().cloned()
    }
}

/// The fields of `lockkeeper.Stats`.
#[derive(Default, IntoPyObject)]
pub(crate) struct Counters {
    held: usize,
    waiting: usize,
    granted: u64,
    sessions_lost: u64,
    connections: u64,
    unavailable: bool,
}

#[pyclass(frozen, module = "lockkeeper._native")]
pub(crate) struct Client {
    builder: ClientBuilder,
    ttl: Duration,
    program: String,
    labels: Vec<(String, String)>,
    #[pyo3(get)]
    printable_url: String,
    state: Arc<Mutex<State>>,
}

impl Client {
    /// Returns a builder for a connection of this process.
    fn builder(&self) -> Result<(ClientBuilder, Background), Error> {
        let background = Background::get().map_err(|error| {
            Error::Config(format!("cannot start the background thread: {error}"))
        })?;
        let (program, labels) = (self.program.clone(), self.labels.clone());
        let owner = Owner { program, labels, ..Owner::of_this_process() };
        Ok((self.builder.clone().owner(owner).runtime(background.runtime.clone()), background))
    }

    /// Returns the connection of this process, creating it if necessary.
    fn connection(&self) -> Result<Arc<Connection>, Details> {
        let mut state = lock(&self.state);
        if state.is_closed {
            return Err(Error::Closed.into());
        }
        if let Some(connection) = state.current() {
            return Ok(connection);
        }
        let (builder, background) = self.builder()?;
        let connection = Connection::new(builder.connect_lazy()?, background);
        state.connection = Some(Local::new(Arc::clone(&connection)));
        Ok(connection)
    }
}

#[pymethods]
impl Client {
    /// Validates the configuration, without contacting a server. `binary` has the path of the
    /// program that starts the embedded server, or the reason why there is none.
    #[new]
    fn new(
        url: String,
        ttl: Option<f64>,
        connect_timeout: Option<f64>,
        program: String,
        labels: Vec<(String, String)>,
        binary: (Option<PathBuf>, String),
    ) -> PyResult<Self> {
        let printable_url = lockkeeper::printable_url(&url).to_string();
        let ttl = ttl.map_or(TTL_DEFAULT, duration);
        let starter = Arc::new(Starter(binary.0.ok_or(binary.1)));
        let mut builder = lockkeeper::Client::builder().url(url).ttl(ttl).starter(starter);
        if let Some(limit) = connect_timeout {
            builder = builder.connect_timeout(duration(limit));
        }
        let client = Self { builder, ttl, program, labels, printable_url, state: Arc::default() };
        client.connection()?;
        Ok(client)
    }

    /// Connects to a server. This must precede all requests, because it replaces the connection.
    fn connect(&self) -> Call {
        let (builder, state) = (self.builder(), Arc::clone(&self.state));
        Call::new(async move {
            let (builder, background) = builder?;
            let connection = Connection::new(builder.connect().await?, background);
            lock(&state).connection = Some(Local::new(connection));
            Ok(Output::None)
        })
    }

    fn acquire(&self, options: LockOptions, report_position: bool) -> Call {
        let (connection, position) = (self.connection(), report_position.then(Position::default));
        let reported = position.clone();
        let call = Call::new(async move {
            let connection = connection?;
            let max_hold = options.max_hold;
            let guard = options.acquire(&connection.client, position.as_ref()).await?;
            Ok(Output::Hold(Hold::of_guard(connection, guard, Limit::after(max_hold))))
        });
        call.reporting(reported)
    }

    fn acquire_all(&self, options: LockOptions, report_position: bool) -> Call {
        let (connection, position) = (self.connection(), report_position.then(Position::default));
        let reported = position.clone();
        let call = Call::new(async move {
            let connection = connection?;
            let max_hold = options.max_hold;
            let guards = options.acquire_all(&connection.client, position.as_ref()).await?;
            let limit = Limit::after(max_hold);
            let hold = |guard| Hold::of_guard(Arc::clone(&connection), guard, limit);
            Ok(Output::Holds(guards.into_iter().map(hold).collect()))
        });
        call.reporting(reported)
    }

    fn begin(&self, options: OnceOptions, report_position: bool) -> Call {
        let (connection, position) = (self.connection(), report_position.then(Position::default));
        let reported = position.clone();
        let call = Call::new(async move {
            let connection = connection?;
            let max_hold = options.max_hold;
            let request = options.build(&connection.client, position.as_ref())?;
            let begun = request.begin_record().await?;
            let limit = Limit::after(max_hold);
            Ok(match begun {
                Begun::Done(record) => {
                    connection.flush().await;
                    Output::Done(Box::new(record))
                }
                Begun::Now(attempt) => Output::Hold(Hold::of_attempt(connection, attempt, limit)),
                Begun::Interrupted { attempt, since, .. } => {
                    Output::Hold(Hold::of_interrupted(connection, attempt, since, limit))
                }
            })
        });
        call.reporting(reported)
    }

    /// Closes the session of this process. Returns false if it was still in use after `drain`
    /// seconds, or one TTL by default. Cancelling the call does not stop the closing.
    fn close(&self, drain: Option<f64>) -> Call {
        let connection = {
            let mut state = lock(&self.state);
            state.is_closed = true;
            state.current()
        };
        let Some(connection) = connection else {
            return Call::new(async { Ok(Output::Flag(true)) });
        };
        let (background, ttl) = (connection.background.clone(), self.ttl);
        let close = Call::new(async move {
            Ok(Output::Flag(match drain {
                Some(limit) => connection.drain(duration(limit)).await,
                None => connection.close(ttl).await,
            }))
        });
        // The first poll cancels the queued requests, before Python releases the caller's locks.
        let closed = close.started().spawn_on(&background);
        Call::new(async { closed.await.unwrap_or(Ok(Output::Flag(false))) })
    }

    #[getter]
    fn closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    fn flush(&self) -> Call {
        flush_call(lock(&self.state).current())
    }

    fn owns(&self, hold: &Hold) -> bool {
        let connections = lock(&self.state).current().zip(hold.connection());
        connections.is_some_and(|(own, other)| Arc::ptr_eq(&own, &other))
    }

    #[getter]
    fn session_id(&self) -> Option<String> {
        let connection = lock(&self.state).current()?;
        Some(connection.client.session()?.id.to_string())
    }

    fn stats(&self) -> Counters {
        let stats = lock(&self.state).current().map(|connection| connection.client.stats());
        let Stats { held, waiting, granted, sessions_lost, connections, is_unserved, .. } =
            stats.unwrap_or_default();
        Counters { held, waiting, granted, sessions_lost, connections, unavailable: is_unserved }
    }
}
