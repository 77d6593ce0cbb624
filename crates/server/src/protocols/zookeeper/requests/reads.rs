//! ZooKeeper read requests. Reads run while the state is locked, so a watch that is set by a read
//! cannot miss a change.

use bytes::{BufMut, BytesMut};
use lockkeeper_core::{
    self as core, ENSEMBLE_PATH, IdRef, NodeView, Right, SessionId, StateMachine, Tree, perms,
};
use lockkeeper_wire::jute::{
    self, Acl, Acls, AddWatchMode, ClientInfo, ClientInfos, ErrorCode, EventType, Multi, OpCode,
    OpResult, Read, ReadOp, Record, Reply, ReplyHeader, Request, SetWatches, Strings,
    decode_request, encode_reply,
};

use super::children_cache::ChildrenCache;
use crate::auth::identity::Identity;
use crate::net::limits::{
    REPLY_BYTES_MAX, SHORT_REPLY_BYTES_MAX, UPDATED_LIST_BYTES_MAX, WATCHED_PATHS_MAX,
};
use crate::protocols::zookeeper::Shared;
use crate::protocols::zookeeper::auth::identities::masked;
use crate::protocols::zookeeper::watch_table::{Table, WatcherId, mode, notification};

/// The zxid sent in notifications of changes that a client missed before it restored its watches.
const NO_ZXID: i64 = -1;

/// ZooKeeper's error for a missing path.
pub(crate) const NULL_PATH: ErrorCode = ErrorCode::MARSHALLING_ERROR;

/// The context of one read.
pub(crate) struct Reader<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) watcher: WatcherId,
    pub(crate) session: Option<SessionId>,
    pub(crate) ids: &'a [Identity],
    pub(crate) machine: &'a StateMachine,
}

/// The error of a failed read.
pub(crate) type Failed = ErrorCode;

impl Reader<'_> {
    /// Appends the reply to the request in `frame`, preceded by any notifications that it triggers.
    /// Returns `false` if the connection must be closed instead.
    pub(crate) fn respond(&self, frame: &[u8], out: &mut BytesMut) -> bool {
        let Ok((header, request)) = decode_request(frame) else { return false };
        if self.exceeds_watch_limit(&request, frame.len()) {
            return false;
        }
        let zxid = self.machine.revision().0.cast_signed();
        let ok = ReplyHeader { xid: header.xid, zxid, err: ErrorCode::OK };
        let cache = &self.shared.watch_table.children_cache;
        let replied_to = match &request {
            Request::GetChildren(read) => self.get_children(*read, &ok, false, cache, out),
            Request::GetChildren2(read) => self.get_children(*read, &ok, true, cache, out),
            Request::MultiRead(parts) => {
                let Some((err, results)) = self.multi_read(parts) else { return false };
                send(&ReplyHeader { err, ..ok }, &Reply::Multi(Multi::of(results)), out)
            }
            Request::SetWatches(watches) => self.set_watches(watches, &ok, None, out),
            Request::SetWatches2 { watches, persistent, persistent_recursive } => {
                let lasting = Some((persistent, persistent_recursive));
                self.set_watches(watches, &ok, lasting, out)
            }
            Request::GetAcl(path) => self.get_acl(*path, &ok, out),
            Request::GetEphemerals(prefix) => self.get_ephemerals(*prefix, &ok, out),
            Request::WhoAmI => self.who_am_i(&ok, out),
            other => self.short(other).and_then(|reply| send(&ok, &reply, out)),
        };
        match replied_to {
            Ok(()) => true,
            Err(err) => send(&ReplyHeader { err, ..ok }, &Reply::Empty, out).is_ok(),
        }
    }

    /// Sets the watch of a [long](is_long) read. Returns `false` if the connection must be closed.
    pub(crate) fn watch_long(&self, frame: &[u8]) -> bool {
        let Ok((_, request)) = decode_request(frame) else { return false };
        if self.exceeds_watch_limit(&request, frame.len()) {
            return false;
        }
        let (read, table) = match request {
            Request::GetData(read) => (read, Table::Data),
            Request::GetChildren(read) | Request::GetChildren2(read) => (read, Table::Child),
            _ => return true,
        };
        if let Some(path) = read.path.filter(|path| read.watch && self.readable(path).is_ok()) {
            self.watch(path, table, mode::STANDARD);
        }
        true
    }

    /// Like [`Self::respond`] for a long read. It sets no watches and has its own cache, so it may
    /// run on a copy of the state without blocking the node's thread.
    pub(crate) fn respond_long(&self, frame: &[u8], out: &mut BytesMut) -> bool {
        let Ok((header, request)) = decode_request(frame) else { return false };
        let zxid = self.machine.revision().0.cast_signed();
        let ok = ReplyHeader { xid: header.xid, zxid, err: ErrorCode::OK };
        let cache = &self.shared.watch_table.long_children_cache;
        let unwatched = |read| Read { watch: false, ..read };
        let sent = match request {
            Request::GetData(read) => {
                self.get_data(unwatched(read)).and_then(|reply| send(&ok, &reply, out))
            }
            Request::GetChildren(read) => {
                self.get_children(unwatched(read), &ok, false, cache, out)
            }
            Request::GetChildren2(read) => {
                self.get_children(unwatched(read), &ok, true, cache, out)
            }
            // `multiRead` and `getEphemerals` set no watches.
            _ => return self.respond(frame, out),
        };
        sent.or_else(|err| send(&ReplyHeader { err, ..ok }, &Reply::Empty, out)).is_ok()
    }

    /// Builds the reply for requests that need no allocation. Such a reply either borrows its data
    /// from the state or contains only numbers.
    fn short<'b>(&'b self, request: &Request<'b>) -> Result<Reply<'b>, Failed> {
        match request {
            Request::Sync(path) => Ok(Reply::Path(*path)),
            // The reconfiguration has completed, so return the new members.
            Request::Reconfig(_) => {
                let node = self.node(ENSEMBLE_PATH)?;
                Ok(Reply::DataStat(node.data, stat(&node.stat)))
            }
            Request::Exists(read) => self.exists(*read).map(Reply::Stat),
            Request::GetData(read) => self.get_data(*read),
            // Any path may be watched. An empty one never changes.
            Request::AddWatch(path, kind) => {
                self.add_watch(path.unwrap_or_default(), *kind);
                Ok(Reply::WatchAdded(ErrorCode::OK))
            }
            Request::CheckWatches(path, kind) => {
                let watch_table = &self.shared.watch_table;
                if !watch_table.is_watched(self.watcher, path.unwrap_or_default(), *kind) {
                    return Err(ErrorCode::NO_WATCHER);
                }
                Ok(Reply::Empty)
            }
            Request::RemoveWatches(path, kind) => {
                if !self.shared.watch_table.unwatch(self.watcher, path.unwrap_or_default(), *kind) {
                    return Err(ErrorCode::NO_WATCHER);
                }
                Ok(Reply::Empty)
            }
            _ => Err(ErrorCode::MARSHALLING_ERROR),
        }
    }

    // ------------------------------------------------------------ nodes

    fn node(&self, path: &str) -> Result<NodeView<'_>, Failed> {
        self.machine.tree().node(or_root(path)).ok_or(ErrorCode::NO_NODE)
    }

    fn readable(&self, path: &str) -> Result<NodeView<'_>, Failed> {
        if !self.shared.allows(self.machine.access(), self.ids, Right::Read, or_root(path)) {
            return Err(ErrorCode::NO_AUTH);
        }
        let node = self.node(path)?;
        self.check(&node, perms::READ)?;
        Ok(node)
    }

    fn check(&self, node: &NodeView<'_>, perms: i32) -> Result<(), Failed> {
        if self.may(node, perms) { Ok(()) } else { Err(ErrorCode::NO_AUTH) }
    }

    fn may(&self, node: &NodeView<'_>, perms: i32) -> bool {
        self.shared.settings.skip_acl
            || node.acl.is_open()
            || {
                let ids: Vec<IdRef<'_>> = self.ids.iter().map(Identity::as_ref).collect();
                node.acl.allows(&ids, perms)
            }
            || self.shared.is_operator(self.machine.access(), self.ids, node.path)
    }

    fn exists(&self, read: Read<'_>) -> Result<jute::Stat, Failed> {
        let path = read.path.ok_or(NULL_PATH)?;
        if path.contains('\0') {
            return Err(ErrorCode::BAD_ARGUMENTS);
        }
        if !self.shared.may_find(self.machine.access(), self.ids, or_root(path)) {
            return Err(ErrorCode::NO_AUTH);
        }
        let node = self.node(path);
        if let Ok(node) = &node {
            self.check(node, perms::READ)?;
        }
        if read.watch {
            self.watch(path, Table::Data, mode::STANDARD);
        }
        Ok(stat(&node?.stat))
    }

    /// Returns a znode whose data the client may read.
    fn with_readable_data(&self, path: &str) -> Result<NodeView<'_>, Failed> {
        let node = self.readable(path)?;
        // The run-once record of a `zookeeper://` client contains a job's output.
        let is_record = path.rsplit('/').nth(1) == Some("lockkeeper-once");
        if is_record && !self.shared.allows(self.machine.access(), self.ids, Right::Write, path) {
            return Err(ErrorCode::NO_AUTH);
        }
        Ok(node)
    }

    fn get_data(&self, read: Read<'_>) -> Result<Reply<'_>, Failed> {
        let path = read.path.ok_or(NULL_PATH)?;
        let node = self.with_readable_data(path)?;
        if read.watch {
            self.watch(path, Table::Data, mode::STANDARD);
        }
        Ok(Reply::DataStat(node.data, stat(&node.stat)))
    }

    fn get_children(
        &self,
        read: Read<'_>,
        header: &ReplyHeader,
        with_stat: bool,
        cache: &ChildrenCache,
        out: &mut BytesMut,
    ) -> Result<(), Failed> {
        let path = read.path.ok_or(NULL_PATH)?;
        let node = self.readable(path)?;
        if read.watch {
            self.watch(path, Table::Child, mode::STANDARD);
        }
        let stat = stat(&node.stat);
        let start = out.len();
        out.put_i32(0);
        header.write(out);
        cache.write(or_root(path), stat.pzxid, self.machine, out);
        if with_stat {
            stat.write(out);
        }
        let length = out.len() - start - size_of::<i32>();
        let Ok(length) = i32::try_from(length) else {
            out.truncate(start);
            return Err(ErrorCode::MARSHALLING_ERROR);
        };
        out[start..start + size_of::<i32>()].copy_from_slice(&length.to_be_bytes());
        Ok(())
    }

    /// Returns a copy of the tree in which to count the descendants of `path`.
    pub(crate) fn tree_for_count(&self, path: &str) -> Result<Tree, Failed> {
        self.readable(path)?;
        Ok(self.machine.tree().clone())
    }

    fn get_acl(
        &self,
        path: Option<&str>,
        header: &ReplyHeader,
        out: &mut BytesMut,
    ) -> Result<(), Failed> {
        let path = path.ok_or(NULL_PATH)?;
        if !self.shared.allows(self.machine.access(), self.ids, Right::Read, or_root(path)) {
            return Err(ErrorCode::NO_AUTH);
        }
        let node = self.node(path)?;
        self.check(&node, perms::READ | perms::ADMIN)?;
        let is_masked = !self.may(&node, perms::ADMIN);
        let masks: Vec<Option<String>> =
            node.acl.iter().map(|entry| masked(entry.id).filter(|_| is_masked)).collect();
        let entries = node.acl.iter().zip(&masks).map(|(entry, mask)| Acl {
            perms: entry.perms,
            id: jute::Id {
                scheme: Some(entry.id.scheme),
                id: Some(mask.as_deref().unwrap_or(entry.id.id)),
            },
        });
        send(header, &Reply::AclStat(Acls::of(entries), stat(&node.stat)), out)
    }

    fn get_ephemerals(
        &self,
        prefix: Option<&str>,
        header: &ReplyHeader,
        out: &mut BytesMut,
    ) -> Result<(), Failed> {
        let prefix = prefix.filter(|prefix| !prefix.trim().is_empty()).unwrap_or("/");
        let tree = self.machine.tree();
        let own = self.session.into_iter().flat_map(|session| tree.ephemerals(session));
        let own = own.filter(|path| path.starts_with(prefix));
        send(header, &Reply::Strings(Strings::of(own.map(|path| Some(&**path)))), out)
    }

    fn who_am_i(&self, header: &ReplyHeader, out: &mut BytesMut) -> Result<(), Failed> {
        let own = self.ids.iter();
        let own = own.map(|id| ClientInfo { scheme: Some(&id.scheme), user: Some(id.user()) });
        send(header, &Reply::ClientInfos(ClientInfos::of(own)), out)
    }

    /// Executes a `multiRead` request. All of its reads see the same state, and each can fail
    /// independently. Processing stops at the first read that has no path. Returns `None` if the
    /// reply would be too large.
    fn multi_read<'b>(
        &'b self,
        parts: &'b Multi<'b, ReadOp<'b>>,
    ) -> Option<(ErrorCode, Vec<OpResult<'b>>)> {
        let mut bytes = 0;
        let mut results = Vec::new();
        for part in parts.iter() {
            let (ReadOp::GetData(read) | ReadOp::GetChildren(read)) = &part;
            if read.path.is_none() {
                return Some((NULL_PATH, results));
            }
            let result = match part {
                ReadOp::GetData(read) => self.read_data(read.path),
                ReadOp::GetChildren(read) => {
                    self.children(read.path).map(|(names, _)| OpResult::Children(names))
                }
            };
            let result = result.unwrap_or_else(OpResult::Failed);
            bytes += match &result {
                OpResult::Data { data, .. } => data.map_or(0, <[u8]>::len),
                OpResult::Children(names) => names.iter().flatten().map(|n| n.len() + 4).sum(),
                _ => 0,
            } + jute::STAT_BYTES;
            if bytes > REPLY_BYTES_MAX {
                tracing::warn!(
                    REPLY_BYTES_MAX,
                    "multiRead reply too large: closing the connection"
                );
                return None;
            }
            results.push(result);
        }
        Some((ErrorCode::OK, results))
    }

    fn read_data(&self, path: Option<&str>) -> Result<OpResult<'_>, Failed> {
        let path = path.ok_or(NULL_PATH)?;
        let node = self.with_readable_data(path)?;
        Ok(OpResult::Data { data: node.data, stat: stat(&node.stat) })
    }

    fn children<'b>(&'b self, path: Option<&'b str>) -> Result<(Strings<'b>, jute::Stat), Failed> {
        let path = path.ok_or(NULL_PATH)?;
        let node = self.readable(path)?;
        let names = self.machine.tree().children(or_root(path));
        Ok((Strings::of(names.map(Some)), stat(&node.stat)))
    }

    // ------------------------------------------------------------ watches

    /// Whether the watches that a request sets would exceed the watch limits. `bytes` is the size
    /// of the request. Logs a warning if they would.
    fn exceeds_watch_limit(&self, request: &Request<'_>, bytes: usize) -> bool {
        let once = |watches: &SetWatches<'_>| {
            watches.data.len() + watches.exist.len() + watches.child.len()
        };
        let more = match request {
            Request::Exists(read)
            | Request::GetData(read)
            | Request::GetChildren(read)
            | Request::GetChildren2(read) => usize::from(read.watch),
            Request::AddWatch(..) => 1,
            Request::SetWatches(watches) => once(watches),
            Request::SetWatches2 { watches, persistent, persistent_recursive } => {
                once(watches) + persistent.len() + persistent_recursive.len()
            }
            _ => 0,
        };
        let exceeds = more > 0 && !self.shared.watch_table.has_capacity(self.watcher, more, bytes);
        if exceeds {
            tracing::warn!(
                WATCHED_PATHS_MAX,
                "client watches too many paths: closing the connection"
            );
        }
        exceeds
    }

    fn watch(&self, path: &str, table: Table, mode: u8) {
        self.shared.watch_table.watch(self.watcher, path, table, mode);
    }

    fn add_watch(&self, path: &str, kind: AddWatchMode) {
        match kind {
            AddWatchMode::Persistent => {
                self.watch(path, Table::Data, mode::PERSISTENT);
                self.watch(path, Table::Child, mode::PERSISTENT);
            }
            AddWatchMode::PersistentRecursive => self.watch(path, Table::Data, mode::RECURSIVE),
        }
    }

    /// Restores the watches that the client had on its previous connection. If a watch missed a
    /// change, the notification is sent instead.
    fn set_watches(
        &self,
        watches: &SetWatches<'_>,
        header: &ReplyHeader,
        lasting: Option<(&Strings<'_>, &Strings<'_>)>,
        out: &mut BytesMut,
    ) -> Result<(), Failed> {
        let seen = watches.relative_zxid;
        let stat_at = |path| self.node(path).ok().map(|node| stat(&node.stat));
        let mut notify =
            |kind, path: &str| out.extend_from_slice(&notification(NO_ZXID, kind, path));
        // Send no notification, now or later, for paths that the client may not read.
        let access = self.machine.access();
        let is_hidden = |path| !self.shared.may_see(access, self.ids, or_root(path));
        for path in watches.data.iter() {
            let path = path.ok_or(NULL_PATH)?;
            match stat_at(path) {
                _ if is_hidden(path) => self.watch(path, Table::Data, mode::STANDARD),
                None => notify(EventType::NodeDeleted, path),
                Some(stat) if stat.mzxid > seen => notify(EventType::NodeDataChanged, path),
                Some(_) => self.watch(path, Table::Data, mode::STANDARD),
            }
        }
        for path in watches.exist.iter() {
            let path = path.ok_or(NULL_PATH)?;
            match stat_at(path) {
                _ if is_hidden(path) => self.watch(path, Table::Data, mode::STANDARD),
                None => self.watch(path, Table::Data, mode::STANDARD),
                Some(_) => notify(EventType::NodeCreated, path),
            }
        }
        for path in watches.child.iter() {
            let path = path.ok_or(NULL_PATH)?;
            match stat_at(path) {
                _ if is_hidden(path) => self.watch(path, Table::Child, mode::STANDARD),
                None => notify(EventType::NodeDeleted, path),
                Some(stat) if stat.pzxid > seen => notify(EventType::NodeChildrenChanged, path),
                Some(_) => self.watch(path, Table::Child, mode::STANDARD),
            }
        }
        if let Some((persistent, recursive)) = lasting {
            for path in persistent.iter().flatten() {
                self.add_watch(path, AddWatchMode::Persistent);
            }
            for path in recursive.iter().flatten() {
                self.add_watch(path, AddWatchMode::PersistentRecursive);
            }
        }
        send(header, &Reply::Empty, out)
    }
}

/// The estimated size of an encoded child name, including its length prefix.
const NAME_BYTES: usize = 16;

/// The size of a `multiRead` request with several thousand operations.
const SHORT_MULTI_READ_BYTES_MAX: usize = 64 << 10;

/// The most ephemeral znodes that are listed on the node's thread.
const SHORT_EPHEMERALS_MAX: usize = 10_000;

/// Whether the reply to the read in `frame` is too large to be built on the node's thread.
pub(crate) fn is_long(
    op: OpCode,
    frame: &[u8],
    session: Option<SessionId>,
    machine: &StateMachine,
) -> bool {
    let (tree, is_large) = (machine.tree(), || reply_bytes(frame, machine) > SHORT_REPLY_BYTES_MAX);
    // The size of the tree usually saves decoding the request twice.
    match op {
        OpCode::GET_DATA => tree.data_bytes() > SHORT_REPLY_BYTES_MAX as u64 && is_large(),
        OpCode::GET_CHILDREN | OpCode::GET_CHILDREN2 => {
            (tree.len() * NAME_BYTES > SHORT_REPLY_BYTES_MAX && is_large())
                || (tree.data_bytes() > UPDATED_LIST_BYTES_MAX as u64
                    && has_long_names(frame, tree))
        }
        OpCode::MULTI_READ => frame.len() > SHORT_MULTI_READ_BYTES_MAX || is_large(),
        OpCode::GET_EPHEMERALS => {
            session.is_some_and(|session| tree.ephemeral_count_of(session) > SHORT_EPHEMERALS_MAX)
        }
        _ => false,
    }
}

/// Whether the first names suggest a child list that is too long to be updated in the cache.
fn has_long_names(frame: &[u8], tree: &Tree) -> bool {
    const SAMPLE: usize = 8;

    let Ok((_, Request::GetChildren(read) | Request::GetChildren2(read))) = decode_request(frame)
    else {
        return false;
    };
    let Some(node) = read.path.and_then(|path| tree.node(or_root(path))) else { return false };
    let count = usize::try_from(node.stat.num_children).unwrap_or(0);
    let sample = || tree.children(node.path).take(SAMPLE).map(str::len).sum::<usize>();
    count > SAMPLE && sample() / SAMPLE * count > UPDATED_LIST_BYTES_MAX
}

/// Estimates the length of the reply to the read in `frame`.
pub(crate) fn reply_bytes(frame: &[u8], machine: &StateMachine) -> usize {
    let tree = machine.tree();
    let node = |path: Option<&str>| tree.node(or_root(path?));
    let data = |read: &Read<'_>| node(read.path).and_then(|node| node.data).map_or(0, <[u8]>::len);
    let names = |read: &Read<'_>| {
        let count = node(read.path).map_or(0, |node| node.stat.num_children);
        usize::try_from(count).unwrap_or(0) * NAME_BYTES
    };
    match decode_request(frame) {
        Ok((_, Request::GetData(read))) => data(&read),
        Ok((_, Request::GetChildren(read) | Request::GetChildren2(read))) => names(&read),
        Ok((_, Request::MultiRead(parts))) => parts
            .iter()
            .map(|part| match part {
                ReadOp::GetData(read) => data(&read),
                ReadOp::GetChildren(read) => names(&read),
            })
            .sum(),
        // Missed notifications are about as large as the paths in the request.
        _ => frame.len(),
    }
}

/// Maps the empty path to the root, as ZooKeeper does.
pub(crate) fn or_root(path: &str) -> &str {
    if path.is_empty() { "/" } else { path }
}

/// Encodes a reply. Encoding fails only for replies above 2 GiB.
fn send(header: &ReplyHeader, reply: &Reply<'_>, out: &mut BytesMut) -> Result<(), Failed> {
    encode_reply(header, reply, out).map_err(|_| ErrorCode::MARSHALLING_ERROR)
}

/// Converts a znode stat to its wire form.
pub(crate) fn stat(stat: &core::Stat) -> jute::Stat {
    jute::Stat {
        czxid: stat.czxid.0.cast_signed(),
        mzxid: stat.mzxid.0.cast_signed(),
        ctime: stat.ctime.0.cast_signed(),
        mtime: stat.mtime.0.cast_signed(),
        version: stat.version,
        cversion: stat.cversion,
        aversion: stat.aversion,
        ephemeral_owner: stat.ephemeral_owner.map_or(0, |session| session.0.cast_signed()),
        data_length: stat.data_length,
        num_children: stat.num_children,
        pzxid: stat.pzxid.0.cast_signed(),
    }
}
