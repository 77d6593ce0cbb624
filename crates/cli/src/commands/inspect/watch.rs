//! The `watch` command, which streams lock events.

use std::time::Duration;

use lockkeeper::views::{LockChange, Protocol};
use lockkeeper::{Client, Error, Watch as Events};
use tokio::time::sleep;

use crate::args::{Global, Output, Watch};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::Failure;
use crate::output::json;
use crate::output::stderr_line;
use crate::output::text::{Printable, local_time, now_ms, span};
use crate::process::signals::Signals;

/// The delay between attempts to re-establish the watch.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Prints lock events until a signal arrives. Fails over to another server if the current one
/// stops.
pub(crate) async fn run(global: &Global, flags: Watch) -> Result<u8, Failure> {
    let mut signals = Signals::for_viewer()?;
    let watching = async {
        let client = Target::of(global)?.connect(global).await?;
        let mut events = client.admin().watch(&flags.prefix).await?;
        loop {
            let event = match events.next_change().await {
                Ok(event) => event,
                Err(error) if error.is_retryable() => {
                    events = resume_watch(&client, &flags.prefix, &error).await?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            match global.output {
                Output::Json => output::object(&json::Event::from(&event))?,
                Output::Table => output::line(format_event(&event))?,
            }
        }
    };
    tokio::select! {
        failed = watching => failed,
        _ = signals.next_termination() => Ok(0),
    }
}

/// Re-establishes the watch and reports the period in which events were missed. The report is
/// written to stderr, because stdout is reserved for lock events.
async fn resume_watch(client: &Client, prefix: &str, why: &Error) -> Result<Events, Failure> {
    let since = local_time(now_ms());
    // A failed write to stderr cannot be reported.
    stderr_line(&format!("lockkeeper: {why}: looking for another server"));
    loop {
        match client.admin().watch(prefix).await {
            Ok(events) => {
                let until = local_time(now_ms());
                stderr_line(&format!(
                    "lockkeeper: watching again; events from {since} to {until} are not shown"
                ));
                return Ok(events);
            }
            Err(error) if error.is_retryable() => sleep(RETRY_DELAY).await,
            Err(error) => return Err(error.into()),
        }
    }
}

fn format_event(change: &LockChange) -> String {
    let event = &change.event;
    let (time, lock) = (local_time(event.stamp_ms), Printable(&event.lock));
    let mut line = format!("{time}  {:<9}  {lock}  ", event.event);
    if let Some(id) = &change.proven {
        line.push_str(&format!("{}: ", Printable(id)));
    }
    let is_etcd = change.protocol == Protocol::Etcd;
    line.push_str(&if is_etcd {
        format!("etcd lease {}", event.session)
    } else {
        event.owner.to_string()
    });
    let token = event.token.map_or_else(String::new, |token| format!(", token {token}"));
    let details = match event.event.as_str() {
        "queued" => format!("place {}", event.place),
        // etcd keys have no timestamps, so the wait and hold times are unknown.
        _ if is_etcd => format!("{}{token}", event.reason).trim_start_matches(", ").to_owned(),
        "granted" => format!("after {}{token}", span(event.waited)),
        "released" => format!("held for {}{token}", span(event.held)),
        "lost" => format!("{}; held for {}{token}", event.reason, span(event.held)),
        "cancelled" => format!("waited for {}", span(event.waited)),
        _ => token.trim_start_matches(", ").to_owned(),
    };
    if !details.is_empty() {
        line.push_str(&format!("  ({details})"));
    }
    line
}
