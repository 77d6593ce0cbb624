//! The `ls` command, which lists the locks that are in use.

use lockkeeper::views::{LockInfo, Protocol};

use crate::args::{Global, Ls, Output};
use crate::commands::inspect::who::span_since;
use crate::connect::target::Target;
use crate::output::exit::Failure;
use crate::output::json;
use crate::output::text::{Printable, count, describe_holder, mode};
use crate::output::{self, Rows};

/// The largest page that a server returns. Each page costs a search of the whole lock table.
const PAGE_MAX: usize = 10_000;

pub(crate) async fn run(global: &Global, flags: Ls) -> Result<u8, Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let (mut locks, mut more) = (Vec::new(), true);
    let mut after: Option<String> = None;
    while more && locks.len() < flags.max {
        let count = (flags.max - locks.len()).clamp(PAGE_MAX / 10, PAGE_MAX) as u32;
        let page = match flags.waiting {
            true => client.admin().awaited_locks(&flags.prefix, after.as_deref(), count).await?,
            false => client.admin().locks(&flags.prefix, after.as_deref(), count).await?,
        };
        after = page.items.last().map(|lock| lock.name.clone());
        more = page.more && after.is_some();
        locks.extend(page.items);
    }
    more |= locks.len() > flags.max;
    locks.truncate(flags.max);
    let is_partial = client.admin().cluster().await?.is_partial;
    match global.output {
        Output::Json => {
            let total = (!more).then_some(locks.len());
            let locks = locks.iter().map(Into::into).collect();
            output::document(&json::Locks { locks, total, more, is_partial })?;
        }
        Output::Table if locks.is_empty() => {
            if !global.quiet {
                output::line(empty_message(&flags))?;
            }
        }
        Output::Table => {
            table(&locks)?;
            if more {
                output::line(format!(
                    "… output limited to {} locks; raise --max to see more",
                    flags.max
                ))?;
            }
        }
    }
    if is_partial && global.output == Output::Table && !global.quiet {
        output::line("Access rules may hide other locks from this client.")?;
    }
    Ok(0)
}

fn empty_message(flags: &Ls) -> String {
    let what = if flags.waiting { "no lock has waiters" } else { "no lock is in use" };
    if flags.prefix.is_empty() {
        what.to_owned()
    } else {
        format!("{what} with the prefix {}", Printable(&flags.prefix))
    }
}

fn table(locks: &[LockInfo]) -> Result<(), Failure> {
    const HEADINGS: [&str; 7] = ["LOCK", "MODE", "HOLDER", ">TOKEN", ">HELD", ">WAITING", "KIND"];
    // Show the KIND column only if a lock belongs to a protocol other than the native one.
    let kinds = usize::from(locks.iter().any(|lock| lock.protocol != Protocol::Native));
    let mut rows = Rows::new(&HEADINGS[..6 + kinds]);
    let mut add = |mut cells: Vec<String>, kind: Protocol| {
        let kind = match kind {
            Protocol::ZooKeeper => "zookeeper",
            Protocol::Etcd => "etcd",
            Protocol::Consul => "consul",
            _ => "native",
        };
        cells.extend([kind.to_owned()].into_iter().take(kinds));
        rows.add(cells);
    };
    for lock in locks {
        let name = Printable(&lock.name).to_string();
        let waiting = match lock.waiter_count {
            0 => String::new(),
            waiters => waiters.to_string(),
        };
        let Some(hold) = lock.holders.first() else {
            let no_holder = "–".to_owned();
            let none = String::new();
            add(vec![name, none.clone(), no_holder, none.clone(), none, waiting], lock.protocol);
            continue;
        };
        let others = match lock.holder_count {
            0 | 1 => String::new(),
            holds => format!(" and {}", count(u64::from(holds) - 1, "other")),
        };
        let revoked = if hold.is_revoked { ", revoked" } else { "" };
        let holder = format!("{}{others}{revoked}", describe_holder(hold));
        let (token, held) = (hold.token.to_string(), span_since(hold.since_stamp_ms, hold.held));
        add(vec![name, mode(hold.mode), holder, token, held, waiting], lock.protocol);
    }
    rows.print("")
}
