//! Describes problems, with their evidence and a suggested command.

use lockkeeper_api::text::{Printable, count, rfc3339, span_ms, usage, with_name};
use lockkeeper_api::{Cause, DETACHED_LABEL, Holder, Kind, Link, Problem, RestorePeriod};
use lockkeeper_node::{NodeHandle, Unavailable};
use lockkeeper_types::views::{HolderInfo, LockInfo, WaiterInfo};
use lockkeeper_wire::native as wire;

use super::facts::{Examined, WAITERS_SHOWN};
use super::graph::{DEADLOCK_MS, Finding, has_no_lease, is_semaphore};
use crate::lock_view::same_name::backend_name;
use crate::status::key_space::KeySpace;
use crate::status::stores;

/// The maximum number of locks in a chain, and of the locks that it blocks, that are shown.
const LINKS_MAX: usize = 10;

pub(super) fn problem(cause: Cause, title: impl Into<String>) -> Problem {
    Problem { cause, needs_action: cause.needs_action(), title: title.into(), ..Problem::default() }
}

/// Builds a command whose last argument is a name, which may start with a hyphen.
pub(super) fn command(words: &[&str], name: &str, options: &[&str]) -> Vec<String> {
    with_name(words, name, options).into_iter().map(str::to_owned).collect()
}

pub(super) fn link(lock: &wire::Lock, hold: &wire::Hold, usual_ms: Option<u64>) -> Link {
    let waiter = |waiter: &wire::Waiter| (&WaiterInfo::from(waiter.clone())).into();
    Link {
        kind: LockInfo::from(wire::Lock { kind: lock.kind, ..Default::default() }).protocol.into(),
        holder: (&HolderInfo::from(hold.clone())).into(),
        usual_ms,
        holder_count: lock.hold_count,
        waiters: lock.waiters.iter().take(WAITERS_SHOWN).map(waiter).collect(),
        waiter_count: lock.waiter_count,
    }
}

/// Describes a hold's duration, such as `held for 41m2s, usually 3m40s`.
pub(super) fn held(link: &Link) -> String {
    let usual = link.usual_ms.map(|ms| format!(", usually {}", span_ms(ms)));
    match link.holder.since {
        Some(_) => {
            format!("held for {}{}", span_ms(link.holder.held_ms), usual.unwrap_or_default())
        }
        None => "held for an unknown time".to_owned(),
    }
}

/// Describes a wait chain.
pub(super) fn of_finding(finding: &Finding<'_>) -> Problem {
    let to_link =
        |(it, hold): &(&Examined, &wire::Hold)| link(&it.lock, hold, it.usual_ms.flatten());
    let (all, last) = (&finding.chain, finding.chain.len() - 1);
    let cycle = finding.cycle_from.unwrap_or(last)..=last;
    // Revoking the youngest hold of a deadlock discards the least work.
    let root = cycle.clone().min_by_key(|at| all[*at].1.held_ms).unwrap_or(last);
    let shown: Vec<_> =
        (0..=last).filter(|at| *at < LINKS_MAX - 2 || [root, last].contains(at)).collect();
    let chain: Vec<_> = shown.iter().map(|at| to_link(&all[*at])).collect();
    let sentence = |(&at, link): (&usize, &Link)| {
        let next = all.get(at + 1).or_else(|| all.get(finding.cycle_from?));
        let waits = match next {
            Some((next, _)) => format!(" It waits for {}.", Printable(&next.lock.name)),
            None if finding.is_cut => " It waits for a lock that you may not read.".to_owned(),
            None => String::new(),
        };
        let (name, holder) = (Printable(&link.holder.lock), link.holder.client());
        let time =
            link.holder.since.as_ref().map(|_| format!(" for {}", span_ms(link.holder.held_ms)));
        format!("{holder} has held {name}{}.{waits}", time.unwrap_or_default())
    };
    let why = shown.iter().zip(&chain).map(sentence).collect();
    let suspect = shown.iter().position(|at| *at == root).unwrap_or(0);
    let mut problem = Problem {
        lock: Some(chain[suspect].holder.lock.clone()),
        why,
        blocked_count: finding.blocked_count(),
        blocked: finding.blocked.iter().take(LINKS_MAX).map(to_link).collect(),
        ..problem(finding.cause, "")
    };
    let (examined, hold) = all[root];
    if has_no_lease(&examined.lock, hold) {
        conclude_without_lease(&mut problem, &examined.lock.name);
    } else {
        conclude(&mut problem, finding, &chain[suspect], cycle.count());
    }
    Problem { suspect: (!problem.command.is_empty()).then_some(suspect), chain, ..problem }
}

fn conclude_without_lease(problem: &mut Problem, lock: &str) {
    "a key without a lease blocks the queue".clone_into(&mut problem.title);
    problem.why.pop();
    problem.why.push(format!("The first key under {}/ never expires.", Printable(lock)));
    "If no client uses that key, delete it with `etcdctl del`.".clone_into(&mut problem.advice);
}

/// Adds the title, the conclusion and the advice for the root of a chain.
fn conclude(problem: &mut Problem, finding: &Finding<'_>, root: &Link, cycle_length: usize) {
    let Holder { lock, ttl_ms, lease_left_ms, .. } = &root.holder;
    let (left, ttl) = (span_ms(lease_left_ms.unwrap_or(*ttl_ms)), span_ms(*ttl_ms));
    let (action, command) = revoke(root);
    let ends_at_semaphore = finding.chain.last().is_some_and(|(it, _)| is_semaphore(&it.lock));
    let semaphore = "The chain ends at this semaphore, because any holder can free a permit.";
    // A table.
    let (title, conclusion, advice) = match finding.cause {
        Cause::Deadlock => (
            match cycle_length {
                1 => "deadlock: a nested command or library waits for its own lock".to_owned(),
                length => format!("deadlock of {length} locks"),
            },
            "The holders wait for each other. This ends only if one of them gives up, or has \
             another task that releases its lock."
                .to_owned(),
            format!(
                "{} has been held for the shortest time. Stop its holder, or {action}.",
                Printable(lock)
            ),
        ),
        Cause::LongHold if root.holder.owner.labels.contains_key(DETACHED_LABEL) => (
            held(root),
            format!("It is a detached lock, which expires in {left} unless it is renewed."),
            format!("If its work has ended, release it with its handle, or {action}."),
        ),
        Cause::LongHold => (
            held(root),
            match (*ttl_ms, lease_left_ms) {
                (0, _) => "Its session has no TTL, so the client may have died.",
                _ if ends_at_semaphore => semaphore,
                (_, None) => "It waits for no other lock.",
                _ => "It waits for no other lock and renews its session, so it is slow or stuck.",
            }
            .to_owned(),
            format!("Check {}. If it is stuck, {action}.", process(&root.holder)),
        ),
        Cause::Unresponsive => (
            "the holder is not responding".to_owned(),
            format!("It has stopped renewing its session, which has {left} of {ttl} left."),
            format!(
                "No action is needed. Unless the holder recovers, it loses the lock in {left}."
            ),
        ),
        Cause::Revoked => (
            "revoked, but not released yet".to_owned(),
            "An operator has revoked the hold, or ended its session.".to_owned(),
            format!("No action is needed. The lock is released in {left} at the latest."),
        ),
        _ if finding.cycle_from.is_some() => (
            "the holders have just started to wait for each other".to_owned(),
            format!("This is reported as a deadlock if it lasts {}.", span_ms(DEADLOCK_MS)),
            "Check again in a few seconds.".to_owned(),
        ),
        _ if finding.is_cut => (
            "the holder waits for another lock".to_owned(),
            "Access rules hide the rest of the wait chain.".to_owned(),
            "Ask someone who may read all locks to run `lockkeeper explain`.".to_owned(),
        ),
        _ if ends_at_semaphore => (
            format!("blocks other locks, {}", held(root)),
            semaphore.to_owned(),
            "List its holders with `lockkeeper who`, and check what they wait for.".to_owned(),
        ),
        _ => (
            format!("blocks other locks, {}", held(root)),
            "It waits for no other lock, and its hold is not unusually long.".to_owned(),
            format!("Wait for {} to finish.", process(&root.holder)),
        ),
    };
    (problem.title, problem.advice) = (title, advice);
    problem.why.push(conclusion);
    problem.command = if problem.needs_action { command } else { Vec::new() };
}

/// Names the process of a holder, as precisely as it is known.
fn process(holder: &Holder) -> String {
    match (holder.owner.pid, &*holder.owner.host) {
        (_, "") => "the client".to_owned(),
        (0, host) => format!("the client on {}", Printable(host)),
        (pid, host) => format!("pid {pid} on {}", Printable(host)),
    }
}

/// Returns how to take a lock from its holder, in words and as a command.
fn revoke(Link { kind, holder, .. }: &Link) -> (&'static str, Vec<String>) {
    match kind {
        Kind::Native => {
            let token = holder.token.to_string();
            ("revoke the lock", command(&["unlock"], &holder.lock, &["--if-token", &token]))
        }
        _ => {
            let session = holder.session.as_deref().unwrap_or_default();
            ("end its session", command(&["session", "end"], session, &[]))
        }
    }
}

/// Describes held locks that have one name in different protocols.
pub(super) fn of_collision(locks: &[&wire::Lock]) -> Problem {
    let chain: Vec<_> =
        locks.iter().filter_map(|it| Some(link(it, it.holds.first()?, None))).collect();
    let sentence = |Link { kind, holder, .. }: &Link| {
        format!("{} holds the {kind} lock {}.", holder.client(), Printable(&holder.lock))
    };
    let mut why: Vec<_> = chain.iter().map(sentence).collect();
    why.push("Locks of different protocols do not exclude each other.".to_owned());
    let example = locks.iter().zip(&chain).find_map(|(lock, Link { kind, .. })| {
        let name = Printable(backend_name(lock.kind(), &lock.name)?);
        let scheme = kind.to_string().to_lowercase();
        Some(format!(
            " For example, give lockkeeper the URL {scheme}://HOST:PORT of this cluster's {kind} \
             port, and lock {name}."
        ))
    });
    let advice = "To share one lock, use one protocol and exactly the same name.";
    Problem {
        lock: Some(locks[0].name.clone()),
        why,
        advice: format!("{advice}{}", example.unwrap_or_default()),
        chain,
        ..problem(Cause::NameCollision, "held through several protocols at the same time")
    }
}

/// Describes a queue that is slow although no hold is unusually long.
pub(super) fn of_long_wait(Examined { lock, usual_ms }: &Examined) -> Problem {
    let waited = span_ms(lock.waiters.first().map_or(0, |first| first.waited_ms));
    let waiters = count(lock.waiter_count.into(), "waiter");
    let advice = "Check whether the work arrives faster than it is done. If such waits are normal, \
                  add the lock's prefix to the setting long_holds_expected.";
    Problem {
        lock: Some(lock.name.clone()),
        why: vec![format!("The queue has {waiters}, and no hold is unusually long.")],
        advice: advice.to_owned(),
        command: command(&["who"], &lock.name, &[]),
        blocked_count: lock.waiter_count,
        chain: Vec::from_iter(lock.holds.first().map(|it| link(lock, it, usual_ms.flatten()))),
        ..problem(Cause::LongWait, format!("a request has waited for {waited}"))
    }
}

pub(super) fn time(ms: u64) -> String {
    rfc3339(ms - ms % 1_000)
}

/// Describes a restore that no operator has confirmed with `once trust`.
pub(super) fn of_restore(restore: RestorePeriod) -> Problem {
    let advice = "Check the jobs' own logs or effects, and record each run from that period. Then \
                  run `lockkeeper once trust`.";
    Problem {
        why: vec![restore.describe(time)],
        advice: advice.to_owned(),
        command: ["once", "ls"].map(str::to_owned).into(),
        ..problem(Cause::RestoreGap, "Runs between the backup and the restore are unknown")
    }
}

/// Describes the stores that are at least 80% full.
pub(super) fn of_stores(
    node: &NodeHandle,
    key_bytes_max: Option<u64>,
) -> impl Iterator<Item = Problem> + use<> {
    let etcd = key_bytes_max.map(|max| node.query(|state, _| KeySpace::of(state.keys(), max)));
    let etcd = etcd.map(|it| ("etcd", it.into(), "Run `etcdctl compact`, or set etcd_retention."));
    let (once, consul) = node.query(|state, _| (stores::once(state), stores::consul(state)));
    let all = [
        ("run-once", once, lockkeeper_api::jobs::STORE_ADVICE),
        ("Consul", consul, "Delete keys that are not needed."),
    ];
    let all = all.into_iter().chain(etcd);
    all.filter(|(_, store, _)| store.is_filling || store.is_full).map(|(name, store, advice)| {
        let (state, effect) = match store.is_full {
            true => ("full", "New keys are rejected."),
            false => ("nearly full", "At the limit, new keys are rejected."),
        };
        Problem {
            why: vec![format!("It uses {}. {effect}", usage(store.bytes, store.bytes_max))],
            advice: advice.to_owned(),
            command: ["cluster", "status"].map(str::to_owned).into(),
            ..problem(Cause::StoreFilling, format!("The {name} store is {state}"))
        }
    })
}

/// A write that has taken this long is a problem.
const WRITES_STALLED_SECONDS: u64 = 3;

/// Describes what keeps the cluster from granting locks, if anything does.
pub(super) fn of_cluster(node: &NodeHandle, is_current: bool) -> Option<(Cause, Problem)> {
    let status = node.status();
    let voters = status.members.iter().filter(|member| member.is_voter).count();
    let stalled_seconds = node.write_stall().as_secs();
    let (cause, title, why, advice) = match status.refusal {
        _ if !is_current => (
            Cause::NoQuorum,
            "This server cannot reach a quorum",
            match status.waits_for {
                Some(what) => Unavailable::Waiting { what }.to_string(),
                None => format!(
                    "server {} reaches {} of {}, and no leader responds. What it reports may be \
                     out of date",
                    status.id,
                    status.voters_reached,
                    count(voters as u64, "voter")
                ),
            },
            "Locks are granted only by a majority. Check the network and the other servers. They \
             may still have a quorum, so query each before you restart it.",
        ),
        Some(why @ Unavailable::DiskFull { .. }) => (
            Cause::DiskFull,
            "A disk is nearly full",
            why.to_string(),
            "Free space on that server.",
        ),
        Some(why) => (
            Cause::RestoreGrace,
            "No locks are granted after a restore",
            why.to_string(),
            "Stop all old servers. Then wait, or run `lockkeeper cluster end-silence \
             --clients-are-stopped` once no old client is running.",
        ),
        None if stalled_seconds >= WRITES_STALLED_SECONDS => (
            Cause::WritesStalled,
            "Writes are stalled",
            status.waits_for.unwrap_or_else(|| {
                format!("server {} has waited {stalled_seconds}s for a write to finish", status.id)
            }),
            "Check the disks and the network. Do not restart the leader: it still renews sessions.",
        ),
        None => return None,
    };
    let (first, rest) = why.split_at(why.ceil_char_boundary(1));
    let why = vec![format!("{}{}.", first.to_uppercase(), Printable(rest))];
    let command = ["cluster", "status"].map(str::to_owned).into();
    Some((cause, Problem { why, advice: advice.to_owned(), command, ..problem(cause, title) }))
}
