//! The `who` command, which shows the holders and waiters of a lock.

use std::time::Duration;

use lockkeeper::views::{Hold, HolderInfo, LockInfo, Protocol};
use lockkeeper::{Mode, SessionId};

use crate::args::{Global, Output, Who};
use crate::connect::target::Target;
use crate::output::exit::{Failure, Reason};
use crate::output::json;
use crate::output::restore_grace;
use crate::output::text::{
    Printable, count, describe_holder, describe_waiter, local_time, mode, session, span,
};
use crate::output::{self, Rows};

/// Rejects a name that is probably a mistake.
pub(super) fn check_name(name: &str) -> Result<(), Failure> {
    // A name with a leading slash is the znode path of a ZooKeeper lock.
    if !name.starts_with('/') && name.split('/').any(str::is_empty) {
        let what = format!(
            "invalid lock name {name:?}: it has an empty segment (is a shell variable unset?)"
        );
        return Err(Failure::new(Reason::BadRequest, what));
    }
    Ok(())
}

pub(crate) async fn run(global: &Global, flags: Who) -> Result<u8, Failure> {
    check_name(&flags.name)?;
    let client = Target::of(global)?.connect_for_query(global).await?;
    let locks = client.admin().locks_named(&flags.name, flags.max).await?;
    let lock = locks.first().filter(|lock| lock.name == flags.name);
    let is_held = lock.as_ref().is_some_and(|lock| lock.holder_count > 0);
    let grace_notice = if is_held { None } else { restore_grace::query(&client).await };
    match (global.output, &lock) {
        (Output::Json, _) => output::document(&json::Lock::named(&flags.name, &locks))?,
        (Output::Table, Some(lock)) => print_text(lock)?,
        (Output::Table, None) if grace_notice.is_some() => {
            output::line(format!("{} has no holder", Printable(&flags.name)))?;
        }
        (Output::Table, None) => {
            output::line(format!("{} is free and has no waiters", Printable(&flags.name)))?;
        }
    }
    if let (Output::Table, Some(grace_notice)) = (global.output, grace_notice) {
        output::line(grace_notice)?;
    }
    if global.output == Output::Table {
        print_same_name(&flags.name, &locks[usize::from(lock.is_some())..])?;
    }
    Ok(0)
}

/// Warns about the locks of other protocols that users would expect to be the lock `name`.
fn print_same_name(name: &str, others: &[LockInfo]) -> Result<(), Failure> {
    for (lock, hold) in others.iter().filter_map(|lock| Some((lock, lock.holders.first()?))) {
        let (kind, holder) = (json::Kind::from(lock.protocol), json::Holder::from(hold).client());
        output::line(format!(
            "note: the separate {kind} lock {} is held by {holder}",
            Printable(&lock.name)
        ))?;
    }
    if others.is_empty() {
        return Ok(());
    }
    output::line(format!(
        "  Locks of different protocols do not exclude each other. To share {} with those clients, \
         use a zookeeper://, etcd:// or consul:// URL of this cluster.",
        Printable(name)
    ))
}

fn print_text(lock: &LockInfo) -> Result<(), Failure> {
    let name = Printable(&lock.name);
    if let Some(clients) = clients(lock.protocol) {
        output::line(format!("{name} is a lock used by {clients}"))?;
    }
    match (lock.holder_count, lock.holders.first()) {
        (_, None) => output::line(format!("{name} has no holder"))?,
        (1, Some(hold)) => {
            let mut named = Hold::clone(hold);
            if named.owner.user.is_empty() && named.owner.host.is_empty() {
                named.owner.user = hold.proven.clone().unwrap_or_default();
            }
            output::line(format!("{name} is held by {}", describe_holder(&named)))?;
            details(hold)?;
        }
        (holds, Some(_)) => {
            output::line(format!("{name} has {}", count(holds.into(), "holder")))?;
            holders(&lock.holders)?;
            print_omitted(holds, lock.holders.len())?;
        }
    }
    if lock.holders.iter().any(|hold| matches!(hold.mode, Mode::Permits { of: 0, .. })) {
        output::line(
            "  Only the clients know the number of permits, so the last holders listed may still \
             be waiting.",
        )?;
    }
    match lock.waiter_count {
        0 => output::line("no waiters")?,
        1 => output::line("1 waiter")?,
        waiters => output::line(format!("{waiters} waiters"))?,
    }
    let znodes = usize::from(lock.protocol == Protocol::ZooKeeper);
    let headings = [">PLACE", "WHO", "MODE", ">WAITING", "SESSION", "ZNODE"];
    let mut rows = Rows::new(&headings[..5 + znodes]);
    for waiter in &lock.waiters {
        let mut cells = vec![
            waiter.place.to_string(),
            with_identity(waiter.proven.as_deref(), describe_waiter(waiter)),
            mode(waiter.mode),
            span_since(waiter.since_stamp_ms, waiter.waited),
            session_cell(waiter.session, waiter.znode.as_deref()),
        ];
        cells.extend(waiter.znode.as_ref().map(|znode| Printable(znode).to_string()));
        rows.add(cells);
    }
    if !lock.waiters.is_empty() {
        rows.print("  ")?;
    }
    print_omitted(lock.waiter_count, lock.waiters.len())
}

/// Returns a label for the clients of `protocol`, such as "etcd clients". Returns `None` for the
/// native protocol.
pub(crate) const fn clients(protocol: Protocol) -> Option<&'static str> {
    match protocol {
        Protocol::ZooKeeper => Some("ZooKeeper clients"),
        Protocol::Etcd => Some("etcd clients"),
        Protocol::Consul => Some("Consul clients"),
        _ => None,
    }
}

fn details(hold: &HolderInfo) -> Result<(), Failure> {
    let mut rows = Rows::new(&[]);
    let mut add = |what: &str, value: String| rows.add(vec![what.to_owned(), value]);
    // For a ZooKeeper lock, the servers record when the client joined the queue, not when it
    // acquired the lock.
    let since = if hold.znode.is_some() { "queued since" } else { "since" };
    // The grant time is unknown for locks that other programs hold on an etcd backend.
    if hold.since_stamp_ms > 0 {
        add(since, format!("{} ({})", local_time(hold.since_stamp_ms), span(hold.held)));
    }
    add("token", token(hold));
    add("mode", mode(hold.mode));
    if !hold.ttl.is_zero() {
        add("lease", lease(hold));
    }
    if let Some(id) = &hold.proven {
        add("identity", Printable(id).to_string());
    }
    if !hold.owner.program.is_empty() {
        add("program", Printable(&hold.owner.program).to_string());
    }
    if hold.session.0 != 0 {
        add("session", session(hold.session, hold.znode.as_deref()));
    }
    if let Some(znode) = &hold.znode {
        add("znode", Printable(znode).to_string());
    }
    rows.print("  ")
}

fn holders(holds: &[HolderInfo]) -> Result<(), Failure> {
    let znodes = usize::from(holds.iter().any(|hold| hold.znode.is_some()));
    let headings = [">TOKEN", "WHO", "MODE", ">HELD", "LEASE LEFT", "SESSION", "ZNODE"];
    let mut rows = Rows::new(&headings[..6 + znodes]);
    for hold in holds {
        let mut cells = vec![
            token(hold),
            with_identity(hold.proven.as_deref(), describe_holder(hold)),
            mode(hold.mode),
            span_since(hold.since_stamp_ms, hold.held),
            if hold.ttl.is_zero() { "?".to_owned() } else { lease(hold) },
            session_cell(hold.session, hold.znode.as_deref()),
        ];
        cells.extend(hold.znode.as_ref().map(|znode| Printable(znode).to_string()));
        rows.add(cells);
    }
    rows.print("  ")
}

/// Prefixes a client's self-reported description with its authenticated identity, if any.
fn with_identity(id: Option<&str>, owner: String) -> String {
    match id {
        Some(id) => format!("{}: {owner}", Printable(id)),
        None => owner,
    }
}

/// Formats a fencing token, or returns `?` if the token is unknown. On an etcd backend, only the
/// holder knows its token.
fn token(hold: &Hold) -> String {
    if hold.token == 0 { "?".to_owned() } else { hold.token.to_string() }
}

pub(crate) fn span_since(since_stamp_ms: u64, passed: Duration) -> String {
    if since_stamp_ms == 0 { "?".to_owned() } else { span(passed) }
}

fn session_cell(id: SessionId, znode: Option<&str>) -> String {
    if id.0 == 0 { "?".to_owned() } else { session(id, znode) }
}

fn lease(hold: &Hold) -> String {
    json::Holder::from(hold).lease()
}

fn print_omitted(all: u32, shown: usize) -> Result<(), Failure> {
    let shown = u32::try_from(shown).unwrap_or(u32::MAX);
    match all.saturating_sub(shown) {
        0 => Ok(()),
        more => output::line(format!("  … and {more} more; raise --max to see them")),
    }
}
