//! Front-end limits and timeouts, with their rationale.

use std::time::Duration;

/// Maximum bytes of unread responses per client. A client that exceeds this is disconnected,
/// because it can reconnect and would otherwise receive only stale data.
pub(crate) const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Default memory limit for all clients combined, in bytes. It covers incomplete and pending
/// requests, unread responses, and watched paths. A connection may use no more than the remaining
/// budget, so the connection that uses the most memory is closed first.
pub(crate) const CLIENT_BYTES_MAX: usize = 512 << 20;

/// Number of bytes that each connection may always use, regardless of total memory usage. This is
/// enough for hundreds of responses and events, so a client that keeps reading does not lose its
/// session. When memory is low, a response larger than this causes a native client to be
/// disconnected and a ZooKeeper client to wait.
pub(crate) const CONNECTION_BYTES_FREE: usize = 16 << 10;

/// Threshold for a connection's unread output, in bytes. Above it, the connection's watches are
/// cancelled and responses omit the lock holder. The threshold is well below [`OUTPUT_BYTES_MAX`],
/// so a slow client loses its watch but keeps its session.
pub(crate) const SLOW_READER_BYTES: usize = 1 << 20;

/// Threshold for a connection's unread output, in bytes. Above it, the server delays the next long
/// response or backup chunk.
pub(crate) const RESPONSE_BACKLOG_BYTES_MAX: usize = 512 << 10;

/// When a session is resumed, the list of its locks is sent in parts of this many bytes. Encoding
/// one part takes a few hundred microseconds.
pub(crate) const SESSION_PART_BYTES: usize = 64 << 10;

/// Maximum number of uncommitted requests per connection. This is twice the size of a session's
/// request window.
pub(crate) const REQUESTS_WAITING_MAX: usize = 2 * lockkeeper_core::OPEN_REQUESTS_MAX as usize;

/// Maximum concurrent queries and operator requests per connection. Each runs as a task.
pub(crate) const QUERIES_MAX: usize = 64;

/// The number of small queries per connection that do not count toward the client memory limit.
pub(crate) const QUERIES_FREE: usize = 4;

/// Memory counted for the task of any further query, in bytes, in addition to its request.
pub(crate) const QUERY_BYTES: usize = 8 << 10;

/// Maximum watches per connection. Every event is matched against each watch.
pub(crate) const WATCHES_MAX: usize = 64;

/// Default limit on the holders that a response lists for each lock. The same limit applies to
/// waiters.
pub(crate) const LISTED_DEFAULT: usize = 100;

/// A response that lists at most this many holders or waiters is built on the node's thread.
/// Building it takes tens of microseconds.
pub(crate) const SHORT_RESPONSE_ITEMS_MAX: usize = 16;

/// Upper limit on the holders that a response lists for each lock. The same limit applies to
/// waiters.
pub(crate) const LISTED_MAX: usize = 1_000;

/// Default page size for lock and session lists.
pub(crate) const PAGE_DEFAULT: usize = 1_000;

/// Maximum page size for lock and session lists.
pub(crate) const PAGE_MAX: usize = 10_000;

/// A query for a page of up to this many entries does not wait for larger pages.
pub(crate) const SHORT_PAGE_MAX: usize = 100;

/// Maximum number of long query results that a server holds before they are encoded. Only encoded
/// responses count towards the memory limit for clients.
pub(crate) const PAGES_IN_FLIGHT_MAX: usize = 4;

/// The TCP listen backlog. Thousands of clients reconnect simultaneously when another server stops,
/// and a client that finds the backlog full retries only after 1 s. Linux caps the backlog at
/// `net.core.somaxconn`, which defaults to the same value.
pub(crate) const LISTEN_BACKLOG: u32 = 4_096;

/// Maximum bytes per socket read.
pub(crate) const READ_BYTES: usize = 64 << 10;

/// Maximum number of requests that a connection handles before it yields to other tasks. Such a
/// batch takes tens of microseconds, so a client that floods the server delays other clients by
/// only that long.
pub(crate) const REQUESTS_PER_YIELD_MAX: usize = 32;

/// Default timeout for a client's protocol handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for receiving a complete frame, or for completing an HTTP request. It is long enough to
/// transfer 64 KiB over a very slow network. It prevents a client from keeping a connection open by
/// sending bytes very slowly.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Default timeout for a connection with no session and no request.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Minimum heartbeat interval. Below this, heartbeats would dominate the node's work.
pub(crate) const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Maximum election timeout. A request can wait for up to five election timeouts.
pub(crate) const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Default connection limit. It is lowered if the file descriptor limit is too small.
pub(crate) const CONNECTIONS_MAX: usize = 20_000;

/// Maximum health check connections admitted above the connection limit, so that a full server is
/// not reported as down.
pub(crate) const HEALTH_CONNECTIONS_MAX: usize = 64;

/// Timeout for health check connections that were admitted above the connection limit. It applies
/// both to requests and to idle time.
pub(crate) const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of an HTTP request header, in bytes.
pub(crate) const HTTP_HEADER_BYTES_MAX: usize = 16 << 10;

/// Timeout for one write to a client. A slower client would keep memory from other clients. If it
/// is downloading a backup, it would also block all other backups.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time allowed for a client to read its final responses when its connection is closed.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a graceful shutdown waits for the leadership transfer.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stopping server waits for the keys of its waiting etcd calls to be deleted.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time to wait for a ZooKeeper session confirmation. After a process pause, the
/// confirmation may have arrived but not yet been read.
pub(crate) const CONFIRMATION_WAIT_MIN: Duration = Duration::from_millis(200);

/// Maximum number of lock classes with their own metric label. Further classes share one label.
pub(crate) const CLASSES_MAX: usize = 32;

/// Maximum pending requests per ZooKeeper connection before the server stops reading its socket.
/// ZooKeeper applies the same limit to all connections of a server combined.
pub(crate) const PIPELINE_MAX: usize = 1_000;

/// Maximum size of a ZooKeeper connection's pending requests and queued replies, in bytes. Without
/// this limit, a client that does not read could fill memory with the replies to 1,000 `multi`
/// requests.
pub(crate) const PIPELINE_BYTES_MAX: usize = 4 << 20;

/// Maximum bytes of unread authentication replies before the server stops reading the socket. These
/// replies bypass the pipeline and its limits.
pub(crate) const AUTH_REPLIES_BYTES_MAX: usize = 64 << 10;

/// Threshold for a ZooKeeper connection's unread output, in bytes. Above it, the server delays the
/// next reply.
pub(crate) const REPLIES_WAITING_BYTES: usize = 1 << 20;

/// A ZooKeeper reply with a larger estimated size is built on another thread.
pub(crate) const SHORT_REPLY_BYTES_MAX: usize = 2 << 20;

/// Maximum size of a `multiRead` reply, in bytes. The limit is needed because a request may list
/// the same large znode many times.
pub(crate) const REPLY_BYTES_MAX: usize = 16 << 20;

/// Maximum size of a ZooKeeper client's unread notifications, in bytes, unless memory is low. This
/// is enough for the notifications caused by ending a session that owns
/// [`EPHEMERALS_PER_SESSION_MAX`] znodes, all of which are deleted in one log entry.
///
/// [`EPHEMERALS_PER_SESSION_MAX`]: lockkeeper_core::EPHEMERALS_PER_SESSION_MAX
pub(crate) const NOTIFIED_BYTES_MAX: usize = 16 << 20;

/// Maximum replies that a ZooKeeper connection produces before yielding.
pub(crate) const REPLIES_PER_YIELD_MAX: usize = 128;

/// A request that may scan much of the tree counts as this many replies towards
/// [`REPLIES_PER_YIELD_MAX`], or as one reply per KiB of its size if that is more.
pub(crate) const SCAN_REQUEST_COST: usize = 32;

/// Upper limit for the `zookeeper_max_buffer` setting. Every server keeps all znodes in memory, and
/// copying a znode of this size takes tens of milliseconds.
pub(crate) const ZOOKEEPER_FRAME_BYTES_MAX: usize = lockkeeper_core::ZNODE_DATA_BYTES_MAX;

/// Maximum size of a frame that is proposed as one log entry. A larger frame is a *long write*,
/// which is proposed in parts. Only a few long writes are accepted at a time.
pub(crate) const SHORT_FRAME_BYTES_MAX: usize = 1 << 20;

/// Size of each part of a long write, in bytes. One part delays other commands by a few
/// milliseconds.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// Maximum number of operations in a `multi` request, which is applied atomically. A frame no
/// larger than [`SHORT_FRAME_BYTES_MAX`] cannot contain more operations than this.
pub(crate) const OPS_PER_MULTI_MAX: usize = SHORT_FRAME_BYTES_MAX / 16;

/// Maximum size of the credentials for one identity, in bytes. A write with [`IDS_MAX`] such
/// identities still fits in a log entry.
pub(crate) const CREDENTIALS_BYTES_MAX: usize = 2 << 10;

/// Maximum number of quotas that one `multi` request may create. Creating a quota requires a scan
/// of the whole subtree to which it applies.
pub(crate) const QUOTAS_PER_MULTI_MAX: usize = 16;

/// Maximum number of bytes by which a request may grow when its `auth` ACL entries are replaced
/// with the connection's identities.
pub(crate) const AUTH_ACL_BYTES_MAX: usize = 256 << 10;

/// Maximum watched paths per ZooKeeper connection.
pub(crate) const WATCHED_PATHS_MAX: usize = 1_000_000;

/// Memory overhead counted per watch, in bytes, in addition to its path.
pub(crate) const WATCH_BYTES: usize = 256;

/// Maximum identities per ZooKeeper connection. All of them are stored with each write.
pub(crate) const IDS_MAX: usize = 64;

/// How long a write waits while the node's queue is full, before its connection is closed.
pub(crate) const QUEUE_FULL_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to propose a write while the node's queue is full.
pub(crate) const QUEUE_FULL_PAUSE: Duration = Duration::from_millis(20);

/// Maximum size of the cache of encoded child lists, in bytes.
pub(crate) const CHILDREN_CACHE_BYTES_MAX: usize = 64 << 20;

/// Maximum size of a cached child list that is updated in place, in bytes. This is enough for about
/// 80,000 waiters. Larger lists are not sorted, because sorting them would delay other clients.
/// They are evicted when they change, and rebuilt on the next read.
pub(crate) const UPDATED_LIST_BYTES_MAX: usize = 4 << 20;

/// A cached child list is evicted after this many updates without a read. An update costs about
/// 0.1% as much as rebuilding the list, so these updates together cost only a fraction of one
/// rebuild.
pub(crate) const UNREAD_CHANGES_MAX: usize = 128;

/// A child list is cached only if it has at least this many children.
pub(crate) const CACHED_CHILDREN_MIN: usize = 64;

/// Maximum number of child znodes that one query about ZooKeeper locks scans. Children that were
/// not scanned are reported as waiters.
pub(crate) const LOCK_CHILDREN_SCANNED_MAX: usize = 100_000;

/// Maximum length of a ZooKeeper lock path, in bytes. Locks with longer paths are omitted so that
/// responses fit in a frame.
pub(crate) const LOCK_PATH_BYTES_MAX: usize = 4 << 10;

/// Maximum length of a lock znode's name in a response, in bytes. Longer names are never used as
/// metric labels.
pub(crate) const CHILD_NAME_BYTES_MAX: usize = 1 << 10;

/// Maximum size of the access rule changes in one command, which must fit in a log entry.
pub(crate) const ACCESS_CHANGES_BYTES_MAX: usize = 1 << 20;

/// Timeout for a TLS handshake.
pub(crate) const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a ZooKeeper client's first frame. The value matches ZooKeeper's.
pub(crate) const ZOOKEEPER_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
