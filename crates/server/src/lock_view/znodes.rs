//! Recognizes ZooKeeper lock recipes from their znodes.
//!
//! A lock is a znode whose sequential ephemeral children form a queue ([`Tree::line`]). The child
//! names identify the recipe:
//!
//! | Name before the sequence number | Recipe | Holders |
//! |---|---|---|
//! | Ends in `__READ__`, `__rlock__` | Curator and kazoo read locks | All before the first writer |
//! | Ends in `-lease-` | Curator semaphore | All |
//! | Anything else | Locks, write locks, elections | The first |
//!
//! Only the clients know how many permits a semaphore has. Clients join its queue one at a time, so
//! every client except the last one is known to hold a permit.
//!
//! A Curator writer that also acquires the read lock has a second child with the same number. A
//! request of Lockkeeper's ZooKeeper backend has three children, which count as one contender.

use std::sync::Arc;

use lockkeeper_core::{Mode, Revision, SessionId, Stamp, Tree, sequence_number};

use super::entries::{Holders, described};
use crate::net::limits::{
    CHILD_NAME_BYTES_MAX, LISTED_MAX, LOCK_CHILDREN_SCANNED_MAX, LOCK_PATH_BYTES_MAX,
};

/// Returns the parent of a znode path, or `None` for the root.
pub(crate) fn parent(path: &str) -> Option<&str> {
    match path.rfind('/') {
        Some(0) if path.len() > 1 => Some("/"),
        Some(at) if at > 0 => Some(&path[..at]),
        _ => None,
    }
}

/// Number of digits in a znode sequence number.
const DIGITS: usize = 10;

/// A lock implemented by a ZooKeeper recipe.
#[derive(Debug)]
pub(crate) struct RecipeLock<'a> {
    pub(crate) path: &'a str,
    /// The lock's holders, oldest first. The list is truncated to the requested length.
    pub(crate) holders: Vec<Contender<'a>>,
    pub(crate) holder_count: usize,
    /// The lock's waiters, oldest first. The list is truncated to the requested length.
    pub(crate) waiters: Vec<Contender<'a>>,
    pub(crate) waiter_count: usize,
}

/// A child znode in a lock queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Contender<'a> {
    /// The child's name, truncated if it is very long.
    pub(crate) name: &'a str,
    pub(crate) session: SessionId,
    pub(crate) mode: Mode,
    /// The fencing token: the revision that created the znode.
    pub(crate) token: Revision,
    pub(crate) since: Stamp,
    /// The znode's data.
    pub(crate) value: &'a [u8],
}

/// A session's position in a lock's queue.
#[derive(Debug)]
pub(crate) struct QueueEntry<'a> {
    /// The lock's path.
    pub(crate) path: &'a str,
    pub(crate) contender: Contender<'a>,
    /// The 1-based position among the waiters, or `None` if the session holds the lock.
    pub(crate) position: Option<u32>,
}

/// Returns the sorted paths of the locks that start with `prefix` and sort after `after`.
pub(crate) fn paths<'a>(
    tree: &'a Tree,
    prefix: &'a str,
    after: Option<&'a str>,
) -> impl Iterator<Item = &'a Arc<str>> {
    let from = after.filter(|after| *after > prefix).unwrap_or(prefix);
    let paths = tree.lines(from).map(|(path, _)| path);
    paths
        .take_while(move |path| path.starts_with(prefix))
        .filter(move |path| after.is_none_or(|after| &***path > after))
        .filter(|path| path.len() <= LOCK_PATH_BYTES_MAX)
}

/// Returns the lock at `path`, with at most `list_max` holders and at most `list_max` waiters.
/// Returns `None` if the lock's queue is empty.
pub(crate) fn lock<'a>(tree: &'a Tree, path: &'a str, list_max: usize) -> Option<RecipeLock<'a>> {
    if path.len() > LOCK_PATH_BYTES_MAX {
        return None;
    }
    let holder_count = count_holders(tree, path)?;
    let unscanned = tree.line_len(path).saturating_sub(LOCK_CHILDREN_SCANNED_MAX);
    let all = || requests(tree.line(path).take(LOCK_CHILDREN_SCANNED_MAX));
    let contender = |path| contender(tree, path);
    Some(RecipeLock {
        path,
        holders: all().take(holder_count.min(list_max.max(1))).filter_map(contender).collect(),
        holder_count,
        waiters: all().skip(holder_count).take(list_max).filter_map(contender).collect(),
        waiter_count: all().count() + unscanned - holder_count,
    })
}

/// Iterates over all contenders of the lock at `path`, with their paths.
pub(crate) fn contenders<'a>(
    tree: &'a Tree,
    path: &'a str,
) -> impl Iterator<Item = (&'a Arc<str>, Contender<'a>)> {
    requests(tree.line(path)).filter_map(|path| Some((path, contender(tree, path)?)))
}

/// Selects one child for each request in a queue.
fn requests<'a>(
    children: impl Iterator<Item = &'a Arc<str>>,
) -> impl Iterator<Item = &'a Arc<str>> {
    let mut children = children.peekable();
    std::iter::from_fn(move || {
        loop {
            let path = children.next()?;
            if is_request(path, children.peek().map(|next| &***next)) {
                return Some(path);
            }
        }
    })
}

/// Returns whether a child represents a request. `next` is the child that follows it.
///
/// Lockkeeper's ZooKeeper backend creates `_c_UUID-lock-N`, `_c_HEX__READ__N` or `_c_HEX__WRIT__N`,
/// and `_c_HEX__lock__N`. The second of these represents the request.
pub(crate) fn is_request(path: &str, next: Option<&str>) -> bool {
    fn id<'a>(path: &'a str, kinds: &[&str]) -> Option<&'a str> {
        let stem = split(path).0.rsplit('/').next()?.strip_prefix("_c_")?;
        kinds.iter().find_map(|kind| stem.strip_suffix(kind))
    }
    let is_last = id(path, &["__lock__"]).is_some_and(|id| id.len() == 32);
    let is_first = id(path, &["-lock-"]).is_some_and(|uuid| {
        let hex = next.and_then(|next| id(next, &["__READ__", "__WRIT__"]));
        hex.is_some_and(|hex| uuid.bytes().filter(|byte| *byte != b'-').eq(hex.bytes()))
    });
    !is_first && !is_last
}

/// Returns the session's znodes that are in a lock queue.
fn queued_children(tree: &Tree, session: SessionId) -> impl Iterator<Item = &Arc<str>> {
    let paths = tree.ephemerals(session).take(LOCK_CHILDREN_SCANNED_MAX);
    paths.filter(|path| sequence_number(path).is_some())
}

/// Returns the number of lock queue entries that a session has, as a holder or as a waiter.
pub(crate) fn entry_count(tree: &Tree, session: SessionId) -> usize {
    queued_children(tree, session).count()
}

/// Returns a session's lock queue entries, as a holder or as a waiter. Scans at most
/// [`LOCK_CHILDREN_SCANNED_MAX`] children.
pub(crate) fn session_entries<'a>(tree: &'a Tree, session: SessionId) -> Vec<QueueEntry<'a>> {
    let mut steps = LOCK_CHILDREN_SCANNED_MAX;
    let entry = |child: &'a Arc<str>| {
        if steps == 0 {
            return None;
        }
        let path = parent(child).filter(|path| path.len() <= LOCK_PATH_BYTES_MAX)?;
        let holder_count = count_holders(tree, path)?;
        let up_to = |other: &&Arc<str>| (split(other).1, *other) <= (split(child).1, child);
        let queue = requests(tree.line(path).take(steps)).take_while(up_to);
        let (before, last) = queue.enumerate().last()?;
        steps = steps.saturating_sub(holder_count + before + 1);
        if last != child {
            return None;
        }
        let position = (before + 1).saturating_sub(holder_count);
        let position = (position > 0).then(|| u32::try_from(position).unwrap_or(u32::MAX));
        Some(QueueEntry { path, contender: contender(tree, child)?, position })
    };
    let entries = queued_children(tree, session).take(LISTED_MAX).filter_map(entry);
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|entry| (entry.path, entry.contender.token));
    entries
}

/// Counts the holders, which are the first requests of the queue. Returns `None` if it is empty.
fn count_holders(tree: &Tree, path: &str) -> Option<usize> {
    let (mut holders, mut first) = (Holders::default(), None);
    for child in requests(tree.line(path).take(LOCK_CHILDREN_SCANNED_MAX)) {
        let (number, mode) = (split(child).1, contender(tree, child)?.mode);
        if *first.get_or_insert(number) != number && !holders.admits(mode) {
            break;
        }
        holders.add(mode);
    }
    first.map(|_| holders.count)
}

pub(crate) fn contender<'a>(tree: &'a Tree, path: &'a Arc<str>) -> Option<Contender<'a>> {
    let node = tree.node(path)?;
    let (stat, value) = (node.stat, node.data.unwrap_or_default());
    let name = path.rsplit('/').next()?;
    Some(Contender {
        name: cut(name),
        session: stat.ephemeral_owner?,
        mode: described(value).map_or_else(|| mode(path), |(mode, _)| mode),
        token: stat.czxid,
        since: stat.ctime,
        value,
    })
}

fn cut(name: &str) -> &str {
    let mut end = name.len().min(CHILD_NAME_BYTES_MAX);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    &name[..end]
}

/// Splits a znode name into its prefix and its sequence number.
fn split(path: &str) -> (&str, &str) {
    path.split_at_checked(path.len().saturating_sub(DIGITS)).unwrap_or((path, ""))
}

/// Returns the lock mode that is encoded in a child's name.
fn mode(path: &str) -> Mode {
    let (stem, _) = split(path);
    if stem.ends_with("__READ__") || stem.ends_with("__rlock__") {
        Mode::Shared
    } else if stem.ends_with("-lease-") {
        Mode::Permits { take: 1, of: 0 }
    } else {
        Mode::Exclusive
    }
}

#[cfg(test)]
mod tests {
    use lockkeeper_core::{
        AclRef, Command, IdRef, NodeKind, OwnerRef, Reply, Secret, StateMachine, TreeOp, perms,
    };

    use super::*;

    /// Examples of the unique IDs that lock recipes put in znode names.
    const UUID: &str = "0b13e0a1-4f3d-4e0a-9d52-3aab1cd2e34f";
    const HEX: &str = "0b13e0a14f3d4e0a9d523aab1cd2e34f";

    fn apply(state: &mut StateMachine, at: u64, command: &Command<'_>) {
        let reply = state.apply(Stamp(at), command, &mut Vec::new());
        assert!(matches!(reply, Reply::Done | Reply::Tree(_)), "{reply:?}");
    }

    fn create(state: &mut StateMachine, session: u64, path: &str, kind: NodeKind) {
        let session = SessionId(session);
        if state.lease(session).is_none() {
            let (secret, owner) = (Secret([1; 16]), OwnerRef::default());
            apply(state, 1, &Command::OpenSession { session, secret, ttl_ms: 5_000, owner });
        }
        let id = IdRef { scheme: "world", id: "anyone" };
        let acl = vec![AclRef { perms: perms::ALL, id }];
        let ops = vec![TreeOp::Create { path, data: None, acl, kind, sequential: false }];
        let (ids, at) = (Vec::new(), state.revision().0);
        let command = Command::Tree { session, connection: 0, ids, enforce_quota: false, ops };
        apply(state, at, &command);
    }

    /// Creates `/l` with the given children, owned by sessions 1, 2 and so on.
    fn directory(names: &[String]) -> StateMachine {
        let mut state = StateMachine::default();
        create(&mut state, 99, "/l", NodeKind::Persistent);
        for (name, session) in names.iter().zip(1..) {
            create(&mut state, session, &format!("/l/{name}"), NodeKind::Ephemeral);
        }
        state
    }

    /// Returns the session IDs of the lock's holders and the session IDs of its waiters.
    fn shown(names: &[String]) -> (Vec<u64>, Vec<u64>) {
        let state = directory(names);
        let view = lock(state.tree(), "/l", 100).unwrap();
        assert_eq!(
            (view.holders.len(), view.waiters.len()),
            (view.holder_count, view.waiter_count)
        );
        let sessions = |contenders: &[Contender<'_>]| {
            contenders.iter().map(|contender| contender.session.0).collect()
        };
        (sessions(&view.holders), sessions(&view.waiters))
    }

    fn named(stems: &[(&str, u32)]) -> Vec<String> {
        stems.iter().map(|(stem, number)| format!("{stem}{number:010}")).collect()
    }

    #[test]
    fn lowest_numbered_child_holds_the_lock() {
        let all: [String; 8] = [
            format!("_c_{UUID}-lock-"),
            format!("_c_{HEX}-lock-"),
            format!("{HEX}__lock__"),
            format!("_c_{UUID}-latch-"),
            "x-72057594037927937-".into(),
            "n_".into(),
            "n-".into(),
            String::new(),
        ];
        for stem in all {
            let names = named(&[(&stem, 12), (&stem, 3), (&stem, 2_147_483_647)]);
            assert_eq!(shown(&names), (vec![2], vec![1, 3]), "{names:?}");
        }
    }

    #[test]
    fn readers_before_the_first_writer_share_the_lock() {
        let curator = (format!("_c_{UUID}-__READ__"), format!("_c_{UUID}-__WRIT__"));
        let kazoo = (format!("{HEX}__rlock__"), format!("{HEX}__lock__"));
        for (read, write) in [curator, kazoo] {
            let queue = |kinds: &str| {
                let stem = |kind| if kind == 'r' { &*read } else { &*write };
                let stems: Vec<_> = kinds.chars().map(stem).zip(1..).collect();
                shown(&named(&stems))
            };
            assert_eq!(queue("rr"), (vec![1, 2], vec![]));
            assert_eq!(queue("rrwr"), (vec![1, 2], vec![3, 4]));
            assert_eq!(queue("wrr"), (vec![1], vec![2, 3]));
            assert_eq!(queue("ww"), (vec![1], vec![2]));
        }
    }

    #[test]
    fn three_children_of_a_backend_request_are_one_contender() {
        let stems = |kind| {
            [format!("_c_{UUID}-lock-"), format!("_c_{HEX}{kind}"), format!("_c_{HEX}__lock__")]
        };
        let queue = |kinds: [&'static str; 2]| {
            let stems = kinds.map(stems).concat();
            shown(&named(&stems.iter().map(String::as_str).zip(1..).collect::<Vec<_>>()))
        };
        assert_eq!(queue(["__WRIT__", "__READ__"]), (vec![2], vec![5]));
        assert_eq!(queue(["__READ__", "__READ__"]), (vec![2, 5], vec![]));
    }

    /// When a Curator writer also acquires the read lock, its second child is not sequential and is
    /// named after the first.
    #[test]
    fn writer_that_also_holds_the_read_lock_is_listed_as_a_holder_for_both_znodes() {
        let (read, write) = ("_c_a-__READ__", "_c_b-__WRIT__");
        let stems = [(write, 4), (read, 4), (read, 5), (write, 6)];
        assert_eq!(shown(&named(&stems)), (vec![2, 1], vec![3, 4]));
        assert_eq!(shown(&named(&stems[1..])), (vec![1, 2], vec![3]), "the writer is gone");
    }

    #[test]
    fn all_children_of_a_semaphore_are_holders() {
        let lease = format!("_c_{UUID}-lease-");
        let names = named(&[(&lease, 1), (&lease, 2), (&lease, 3)]);
        assert_eq!(shown(&names), (vec![1, 2, 3], vec![]));
        let state = directory(&names);
        let view = lock(state.tree(), "/l", 1).unwrap();
        assert_eq!(view.holders[0].mode, Mode::Permits { take: 1, of: 0 });
        assert_eq!((view.holders.len(), view.holder_count), (1, 3));
    }

    #[test]
    fn lock_contender_includes_its_session_fencing_token_and_creation_time() {
        let names = [format!("{}-0000000001", "ä".repeat(600)), "b-0000000002".to_owned()];
        let state = directory(&names);
        let view = lock(state.tree(), "/l", 10).unwrap();
        let stat = state.tree().node(&format!("/l/{}", names[1])).unwrap().stat;
        let second = Contender {
            name: "b-0000000002",
            session: SessionId(2),
            mode: Mode::Exclusive,
            token: stat.czxid,
            since: stat.ctime,
            value: b"",
        };
        assert_eq!(view.waiters, [second]);
        assert_eq!(view.holders[0].name.len(), CHILD_NAME_BYTES_MAX, "the name is truncated");
        assert!(view.holders[0].token < second.token);
    }

    #[test]
    fn locks_are_listed_by_path_and_prefix() {
        let mut state = directory(&named(&[("a-", 1)]));
        create(&mut state, 99, "/l2", NodeKind::Persistent);
        create(&mut state, 99, "/l2/config0000000001", NodeKind::Persistent);
        create(&mut state, 99, "/l2/member", NodeKind::Ephemeral);
        create(&mut state, 99, &format!("/l2/{UUID}"), NodeKind::Ephemeral);
        create(&mut state, 1, "/x0000000001", NodeKind::Ephemeral);
        let long = format!("/{}", "p".repeat(LOCK_PATH_BYTES_MAX));
        create(&mut state, 99, &long, NodeKind::Persistent);
        create(&mut state, 1, &format!("{long}/x-0000000001"), NodeKind::Ephemeral);
        create(&mut state, 99, "/m", NodeKind::Persistent);
        create(&mut state, 2, "/m/x-0000000001", NodeKind::Ephemeral);
        let listed = |prefix, after| -> Vec<String> {
            paths(state.tree(), prefix, after).map(|path| path.to_string()).collect()
        };
        assert_eq!(listed("", None), ["/", "/l", "/m"]);
        assert_eq!(listed("/", Some("/")), ["/l", "/m"]);
        assert_eq!(listed("/", Some("/k")), ["/l", "/m"]);
        assert_eq!(listed("/l", None), ["/l"]);
        assert_eq!(listed("/l", Some("/l")), [""; 0]);
        assert_eq!(listed("/m", Some("/l")), ["/m"]);
        for none in ["/l2", "/none", "", "l", &long] {
            assert!(lock(state.tree(), none, 1).is_none(), "{none}");
        }
        let of_first: Vec<_> = session_entries(state.tree(), SessionId(1))
            .iter()
            .map(|entry| (entry.path, entry.position))
            .collect();
        assert_eq!(of_first, [("/", None), ("/l", None)]);
    }

    #[test]
    fn session_entries_list_held_and_queued_locks() {
        let mut state = directory(&named(&[("a-", 5), ("a-", 4), ("a-", 3)]));
        create(&mut state, 1, "/r", NodeKind::Persistent);
        create(&mut state, 1, "/r/__READ__0000000001", NodeKind::Ephemeral);
        create(&mut state, 2, "/r/__READ__0000000002", NodeKind::Ephemeral);
        let positions = |session| -> Vec<_> {
            let entries = session_entries(state.tree(), SessionId(session));
            entries.iter().map(|entry| (entry.path, entry.position)).collect()
        };
        assert_eq!(positions(1), [("/l", Some(2)), ("/r", None)]);
        assert_eq!(positions(2), [("/l", Some(1)), ("/r", None)]);
        assert_eq!(positions(3), [("/l", None)]);
        assert_eq!(entry_count(state.tree(), SessionId(1)), 2);
    }
}
