//! Starts agent processes, sends commands to them, and routes their events.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc as sync_mpsc};
use std::time::Duration;

use lockkeeper_sim::Nanos;
use parking_lot::Mutex;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::backend;
use crate::harness::Harness;
use crate::proxy::{Endpoint, WORKERS};
use crate::workers::signal;

/// How long to wait for an expected event. These tests do not measure latency.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The agents run as if under a `lockkeeper lock` command with this session.
pub(super) const ENCLOSING_SESSION: &str = "00000000000000ab";

/// A client library, or one of its APIs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Language {
    Rust,
    Python,
    PythonAsyncio,
    Java,
    Go,
    TypeScript,
}

/// Returns the clients under test.
pub(super) fn languages() -> &'static [Language] {
    if backend::selected().is_some() { &[Language::Rust, Language::Java] } else { &LANGUAGES }
}

pub(super) const LANGUAGES: [Language; 6] = [
    Language::Rust,
    Language::Python,
    Language::PythonAsyncio,
    Language::Java,
    Language::Go,
    Language::TypeScript,
];

impl Language {
    /// Returns whether the client uses the HTTP API. It then has one session for each lock, no
    /// re-entry and no suspended state.
    pub(super) const fn uses_http(self) -> bool {
        matches!(self, Self::Go | Self::TypeScript)
    }

    fn command(self) -> Command {
        let variable = |name| {
            std::env::var(name)
                .unwrap_or_else(|_| panic!("{name} is not set; run `make conformance`"))
        };
        let agents = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../clients/conformance");
        let mut command = match self {
            Self::Rust => Command::new(std::env::current_exe().expect("no executable path")),
            Self::Python | Self::PythonAsyncio => Command::new(variable("CONFORMANCE_PYTHON")),
            Self::Java => Command::new("java"),
            Self::Go => Command::new(variable("CONFORMANCE_GO")),
            Self::TypeScript => Command::new(variable("CONFORMANCE_TYPESCRIPT")),
        };
        match self {
            Self::Rust => command.arg("--agent"),
            Self::Python => command.arg("-B").arg(agents.join("blocking_agent.py")),
            Self::PythonAsyncio => command.arg("-B").arg(agents.join("asyncio_agent.py")),
            Self::Java => command
                .args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-cp"])
                .args([&variable("CONFORMANCE_CLASSPATH"), "conformance.Agent"]),
            Self::Go | Self::TypeScript => &mut command,
        };
        command
    }
}

/// One line of an agent's output. Each kind of event sets only some fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Event {
    id: u64,
    pub(super) at: Nanos,
    pub(super) event: String,
    pub(super) token: u64,
    pub(super) session: u64,
    pub(super) attempts: Vec<u64>,
    pub(super) deadline: Option<Nanos>,
    pub(super) value: Value,
    pub(super) code: String,
    pub(super) message: String,
}

/// The receivers of the open calls, or `None` after the agent has exited.
type Calls = Arc<Mutex<Option<HashMap<u64, mpsc::UnboundedSender<Event>>>>>;

/// A running agent process.
pub(crate) struct Agent {
    pub(super) language: Language,
    pub(super) endpoint: Endpoint,
    url: String,
    child: Mutex<Child>,
    /// A thread writes the commands, so that a paused agent does not block the test.
    commands: Mutex<Option<sync_mpsc::Sender<Value>>>,
    calls: Calls,
    next_id: AtomicU64,
}

impl Agent {
    /// Starts an agent and makes it a target of the harness's faults. It replaces any earlier agent
    /// of the same language.
    pub(super) async fn start(harness: &Harness, language: Language) -> Arc<Self> {
        Self::start_with_hosts(harness, language, None).await
    }

    /// With `hosts`, the agent runs in a mount namespace in which that text is `/etc/hosts`.
    pub(super) async fn start_with_hosts(
        harness: &Harness,
        language: Language,
        hosts: Option<&str>,
    ) -> Arc<Self> {
        let endpoint = WORKERS + language as Endpoint;
        let url = harness.url_of(endpoint).await;
        let log = harness.directory.join(format!("agent-{language:?}.log"));
        let log = File::options().create(true).append(true).open(log).expect("cannot open the log");
        let mut command = language.command();
        if let Some(hosts) = hosts {
            let file = harness.directory.join(format!("hosts-{language:?}"));
            std::fs::write(&file, hosts).expect("cannot write the hosts file");
            let agent = std::mem::replace(&mut command, Command::new("unshare"));
            let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
            command.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(file);
            command.arg(agent.get_program()).args(agent.get_args());
        }
        command.env("LOCKKEEPER_SESSION", ENCLOSING_SESSION);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let mut input = child.stdin.take().expect("stdin is piped");
        let output = child.stdout.take().expect("stdout is piped");
        let (commands, unsent) = sync_mpsc::channel::<Value>();
        std::thread::spawn(move || {
            unsent.iter().try_for_each(|command| input.write_all(format!("{command}\n").as_bytes()))
        });
        let calls = Calls::new(Mutex::new(Some(HashMap::new())));
        let receivers = Arc::clone(&calls);
        std::thread::spawn(move || route_events(BufReader::new(output), &receivers));
        let (child, commands) = (Mutex::new(child), Mutex::new(Some(commands)));
        let next_id = AtomicU64::new(1);
        let agent = Arc::new(Self { language, endpoint, url, child, commands, calls, next_id });
        harness.agents.lock().insert(endpoint, Arc::downgrade(&agent));
        agent
    }

    /// Creates a client that reaches the cluster through the agent's proxies.
    pub(super) fn connect(self: &Arc<Self>, ttl: Duration) -> Call {
        self.connect_to(&self.url, ttl)
    }

    pub(super) fn connect_to(self: &Arc<Self>, url: &str, ttl: Duration) -> Call {
        self.call(json!({ "op": "connect", "url": url, "ttl_ms": ttl.as_millis() }))
    }

    fn call(self: &Arc<Self>, mut command: Value) -> Call {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        command["id"] = id.into();
        if command["op"] == "once" && backend::selected().is_some() {
            command["keep_ms"] = 3_600_000.into();
        }
        let (sender, events) = mpsc::unbounded_channel();
        if let Some(calls) = &mut *self.calls.lock() {
            calls.insert(id, sender);
        }
        if let Some(commands) = &*self.commands.lock() {
            // If the agent has exited, the call ends without an event.
            drop(commands.send(command.clone()));
        }
        Call { agent: Arc::clone(self), id, command, events, skipped: Vec::new() }
    }

    pub(crate) fn signal(&self, kind: Signal) {
        signal(&self.child.lock(), kind);
    }

    /// Returns whether the agent has exited.
    ///
    /// # Panics
    ///
    /// Panics if the agent exited by itself, and was not killed.
    pub(super) fn was_killed(&self) -> bool {
        use std::os::unix::process::ExitStatusExt;
        if self.calls.lock().is_some() {
            return false;
        }
        let status = self.child.lock().wait().expect("failed to wait");
        assert_eq!(status.signal(), Some(9), "the {:?} agent exited with {status}", self.language);
        true
    }

    /// Closes the agent's input, and checks that it exits cleanly.
    pub(super) async fn finish(&self) {
        self.commands.lock().take();
        let limit = Instant::now() + TIMEOUT;
        let status = loop {
            if let Some(status) = self.child.lock().try_wait().expect("failed to poll the agent") {
                break status;
            }
            assert!(Instant::now() < limit, "the {:?} agent did not exit", self.language);
            sleep(Duration::from_millis(10)).await;
        };
        assert!(status.success(), "the {:?} agent exited with {status}", self.language);
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let child = self.child.get_mut();
        drop((child.kill(), child.wait()));
    }
}

fn route_events(output: impl BufRead, calls: &Calls) {
    for line in output.lines().map_while(Result::ok) {
        // A killed agent can leave a truncated line. Any other invalid line times out its call.
        let Ok(event) = serde_json::from_str::<Event>(&line) else {
            println!("invalid agent output: {line}");
            continue;
        };
        if let Some(receiver) = calls.lock().as_ref().and_then(|calls| calls.get(&event.id)) {
            drop(receiver.send(event));
        }
    }
    calls.lock().take();
}

/// A command and its events. It also names the client or the hold that the command created.
pub(super) struct Call {
    agent: Arc<Agent>,
    id: u64,
    command: Value,
    events: mpsc::UnboundedReceiver<Event>,
    /// The notifications that [`Call::expect`] has skipped.
    pub(super) skipped: Vec<String>,
}

impl Call {
    /// Sends a command whose target is this call.
    pub(super) fn then(&self, op: &str, mut command: Value) -> Self {
        (command["op"], command["target"]) = (op.into(), self.id.into());
        self.agent.call(command)
    }

    /// Returns the next event, or `None` if the agent has exited.
    pub(super) async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Returns the next event that is one of `kinds`, skipping notifications.
    ///
    /// # Panics
    ///
    /// Panics on a timeout or on any other event.
    pub(super) async fn expect_one_of(&mut self, kinds: &[&str]) -> Event {
        const NOTIFICATIONS: [&str; 5] = ["queued", "suspended", "resumed", "revoked", "lost"];
        loop {
            match timeout(TIMEOUT, self.events.recv()).await {
                Ok(Some(event)) if kinds.contains(&event.event.as_str()) => return event,
                Ok(Some(event)) if NOTIFICATIONS.contains(&event.event.as_str()) => {
                    self.skipped.push(event.event);
                }
                other => panic!("{self:?}: expected {kinds:?}, but got {other:?}"),
            }
        }
    }

    pub(super) async fn expect(&mut self, kind: &str) -> Event {
        self.expect_one_of(&[kind]).await
    }

    pub(super) async fn expect_error(&mut self, code: &str) {
        let error = self.expect("error").await;
        assert_eq!(error.code, code, "{self:?}: {}", error.message);
    }

    pub(super) fn cancel(&self) {
        self.then("cancel", json!({}));
    }

    /// Starts a release. The returned call receives its outcome.
    pub(super) fn release(&self) -> Self {
        self.then("release", json!({}))
    }

    /// Returns the time until which the client claims to hold this lock, or `None` if it does not
    /// hold the lock or has exited.
    pub(super) async fn deadline(&self) -> Option<Nanos> {
        let mut check = self.then("check", json!({}));
        let event = timeout(TIMEOUT, check.next()).await;
        let event = event.unwrap_or_else(|_| panic!("{check:?} did not return"))?;
        assert_eq!(event.event, "checked", "{check:?}: {event:?}");
        event.deadline
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(calls) = &mut *self.agent.calls.lock() {
            calls.remove(&self.id);
        }
    }
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} {}", self.agent.language, self.command)
    }
}
