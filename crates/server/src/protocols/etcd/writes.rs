//! Submits transactions that write keys.
//!
//! Every replica applies a transaction on the thread that also renews leases. The state machine
//! limits the cost of one transaction, and this module limits how many costly ones a server has in
//! flight, so that a log entry cannot contain a long series of them.

use std::sync::Arc;
use std::time::Duration;

use lockkeeper_core::{Command, KeyCost, KeyOp, KeyTxn, KeyTxnReply, Reply};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tonic::{Code, Status};

use super::auth::permissions::Need;
use super::transport::call::Call;
use super::{errors, retention};
use crate::scans::{Size, SizedQueues};

/// The cost up to which a request is measured and read on the node's thread. This takes a few
/// hundred microseconds. It is also the least that a transaction reserves for each range,
/// because the range may grow before the transaction is applied.
const SHORT: KeyCost = KeyCost { work: 4_000, bytes: 4 << 20 };

/// The cost up to which a request is measured and read without waiting for a turn.
const TINY: KeyCost = KeyCost { work: 256, ..SHORT };

/// Maximum number of requests above [`TINY`] that are measured per iteration of the event loop.
const SHORT_READS_MAX: usize = 16;

/// The cost up to which a read on another thread does not wait for longer reads.
const MEDIUM: KeyCost = KeyCost { work: 64_000, ..KeyCost::MAX };

/// Maximum number of long history scans for watchers per iteration of the event loop.
const WATCH_SCANS_MAX: usize = 4;

/// How long a transaction waits for earlier ones. The value matches etcd's request timeout.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(7);

/// A server's capacity for costly requests.
pub(super) struct WorkLimits {
    /// One permit for each unit of work that proposed transactions may cost in total.
    proposed: Arc<Semaphore>,
    short_reads: Semaphore,
    long_reads: SizedQueues,
    pub(super) watch_scans: Semaphore,
}

impl Default for WorkLimits {
    fn default() -> Self {
        Self {
            proposed: Arc::new(Semaphore::new(permits(KeyCost::MAX.work) as usize)),
            short_reads: Semaphore::new(SHORT_READS_MAX),
            long_reads: SizedQueues::default(),
            watch_scans: Semaphore::new(WATCH_SCANS_MAX),
        }
    }
}

/// A connection's turns to wait for [`WorkLimits`]. Only one of its requests waits for each limit,
/// so connections are served in rotation.
#[derive(Default)]
pub(crate) struct Turns {
    proposed: tokio::sync::Mutex<()>,
    short_read: tokio::sync::Mutex<()>,
    medium_read: tokio::sync::Mutex<()>,
    long_read: tokio::sync::Mutex<()>,
}

fn permits(work: u64) -> u32 {
    u32::try_from(work).unwrap_or(u32::MAX)
}

impl Call {
    /// Commits a transaction and returns its reply.
    pub(crate) async fn change(&self, txn: KeyTxn<'_>) -> Result<KeyTxnReply, Status> {
        retention::check_quota(self, &txn).await?;
        let reply = match is_trivial(&txn) {
            true => self.execute(&Command::Keys(txn)).await?,
            false => Box::pin(self.execute_costly(txn)).await?,
        };
        match reply {
            Reply::Keys(reply) => Ok(reply),
            // Below the feature level for budgets, the state machine cannot reject the transaction.
            Reply::Done => Err(Status::unknown(
                "etcdserver: the transaction was applied, but its response is too large",
            )),
            other => Err(Status::unknown(format!("etcdserver: {other:?}"))),
        }
    }

    async fn execute_costly(&self, txn: KeyTxn<'_>) -> Result<Reply, Status> {
        let mut bytes = Vec::new();
        Command::Keys(txn.clone()).encode(&mut bytes);
        let bytes = Arc::<[u8]>::from(bytes);
        let admitted = timeout(ADMISSION_TIMEOUT, self.reserve_work(&txn, &bytes)).await;
        let permit = admitted
            .map_err(|_| errors::status(Code::ResourceExhausted, "too many requests"))??;
        // Cancelling the call does not cancel the command, so it must not free the permit either.
        let call = self.clone();
        let executed = tokio::spawn(async move {
            let _permit = permit;
            call.execute(&Command::Keys(decode(&bytes))).await
        });
        executed.await.map_err(|_| errors::stopped())?
    }

    /// Waits until the server has capacity for a transaction, whose encoded command is `bytes`.
    /// Rejects the transaction if it is over the budget.
    async fn reserve_work(
        &self,
        txn: &KeyTxn<'_>,
        bytes: &Arc<[u8]>,
    ) -> Result<OwnedSemaphorePermit, Status> {
        let mut work = (SHORT.work * scans(txn).max(1)).min(KeyCost::MAX.work);
        if !self.is_short(|max| self.local_keys().cost_of_all_branches(txn, max).is_ok()).await {
            let (keys, bytes) = (self.keys(false, Need::Txn(txn)).await?, Arc::clone(bytes));
            let measured = self.read_medium_or_long(
                (keys, bytes),
                |(keys, bytes), max| keys.cost_of_all_branches(&decode(bytes), max).is_ok(),
                |(keys, bytes), _| {
                    let txn = decode(bytes);
                    let of_selected = |_| keys.cost(&txn, KeyCost::MAX).map(|_| KeyCost::MAX);
                    keys.cost_of_all_branches(&txn, KeyCost::MAX).or_else(of_selected)
                },
            );
            let cost = measured.await?.map_err(errors::of_keys)?;
            work = work.max(cost.work).max(cost.bytes * KeyCost::MAX.work / KeyCost::MAX.bytes);
        }
        let _turn = self.turns.proposed.lock().await;
        let permit = Arc::clone(&self.etcd.work_limits.proposed).acquire_many_owned(permits(work));
        permit.await.map_err(|_| errors::stopped())
    }

    /// Returns whether a request is short enough for the node's thread. `fits` tests whether its
    /// cost is within a limit. A burst of requests is spread over iterations of the event loop, so
    /// that it cannot delay Raft messages and renewals.
    pub(crate) async fn is_short(&self, fits: impl Fn(KeyCost) -> bool) -> bool {
        if fits(TINY) {
            return true;
        }
        let _permit = {
            let _turn = self.turns.short_read.lock().await;
            self.etcd.work_limits.short_reads.acquire().await
        };
        let is_short = fits(SHORT);
        tokio::task::yield_now().await;
        is_short
    }

    /// Runs `read` on the thread that suits its cost. `fits` tests whether that is within a limit.
    pub(crate) async fn read_sized<I: Send + Sync + 'static, T: Send + 'static>(
        &self,
        input: I,
        fits: fn(&I, KeyCost) -> bool,
        read: fn(&I, Size) -> T,
    ) -> Result<T, Status> {
        if self.is_short(|max| fits(&input, max)).await {
            return Ok(read(&input, Size::Short));
        }
        self.read_medium_or_long(input, fits, read).await
    }

    /// Like [`Self::read_sized`], for a read that is known not to be short.
    pub(crate) async fn read_medium_or_long<I: Send + Sync + 'static, T: Send + 'static>(
        &self,
        input: I,
        fits: fn(&I, KeyCost) -> bool,
        read: fn(&I, Size) -> T,
    ) -> Result<T, Status> {
        let attempt = move || match fits(&input, MEDIUM) {
            true => Ok(read(&input, Size::Medium)),
            false => Err(input),
        };
        match self.read_in_turn(Size::Medium, attempt).await? {
            Ok(result) => Ok(result),
            Err(input) => self.read_long(move || read(&input, Size::Long)).await,
        }
    }

    /// Runs a long read of the key space on a blocking thread.
    pub(crate) async fn read_long<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.read_in_turn(Size::Long, read).await
    }

    /// Runs `read` on a blocking thread, after the earlier reads of the same size.
    pub(crate) async fn read_in_turn<T: Send + 'static>(
        &self,
        size: Size,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let permit = {
            let Turns { medium_read, long_read, .. } = &*self.turns;
            let _turn = if size == Size::Long { long_read } else { medium_read }.lock().await;
            self.etcd.work_limits.long_reads.turn(size).await
        };
        let read = move || {
            let _permit = permit;
            read()
        };
        self.etcd.node.run_blocking(read).await.map_err(|why| errors::unavailable(&why))
    }
}

/// Decodes a command that was encoded from a transaction.
fn decode(bytes: &[u8]) -> KeyTxn<'_> {
    match Command::decode(bytes).map(|decoded| decoded.command) {
        Some(Command::Keys(txn)) => txn,
        _ => unreachable!("the bytes were encoded from a transaction"),
    }
}

/// Counts the conditions and operations of all branches that cover a range of keys.
fn scans(txn: &KeyTxn<'_>) -> u64 {
    let of_op = |op: &KeyOp<'_>| match op {
        KeyOp::Put(_) => 0,
        KeyOp::Select(select) => u64::from(!select.range.is_one()),
        KeyOp::Delete { range, .. } => u64::from(!range.is_one()),
        KeyOp::Txn(inner) => scans(inner),
    };
    let conditions = txn.conditions.iter().map(|it| u64::from(!it.range.is_one()));
    conditions.chain(txn.then.iter().chain(&txn.otherwise).map(of_op)).sum()
}

/// Whether the cost of a transaction is small for any contents of the key space. Lock releases and
/// the writes of Kubernetes are of this kind, so they never wait for other transactions.
fn is_trivial(txn: &KeyTxn<'_>) -> bool {
    const OPS_MAX: usize = 8;

    txn.conditions.len() + txn.then.len() + txn.otherwise.len() <= OPS_MAX
        && txn.conditions.iter().all(|condition| condition.range.is_one())
        && txn.then.iter().chain(&txn.otherwise).all(|op| match op {
            KeyOp::Put(_) => true,
            KeyOp::Select(select) => select.range.is_one(),
            KeyOp::Delete { range, .. } => range.is_one(),
            KeyOp::Txn(_) => false,
        })
}

#[cfg(test)]
mod tests {
    use lockkeeper_node::Environment;

    use lockkeeper_core::{KeyPut, KeySelect, SessionId};

    use super::*;
    use crate::net::call_memory::{ConnectionMemory, Urgency};
    use crate::protocols::etcd::services::lease;
    use crate::protocols::etcd::services::queue_entry::Queue;
    use crate::protocols::etcd::transport::call::Peer;
    use crate::test_node::with_node;
    use crate::{Etcd, EtcdSettings};

    #[tokio::test]
    async fn only_long_reads_wait_for_long_reads() {
        with_node(async |node, config, Environment { clock, random, .. }| {
            let etcd =
                Etcd::new(node.clone(), &config.node, EtcdSettings::default(), clock, random);
            let memory = ConnectionMemory::new(&etcd.memory).open(0, Urgency::Normal).unwrap();
            let call = Peer::new(Arc::new(etcd), Vec::new()).call(memory);
            let queues = &call.etcd.work_limits.long_reads;
            let busy = [queues.turn(Size::Long).await, queues.turn(Size::Long).await];
            let read = |work: u64| call.read_sized(work, |work, max| *work <= max.work, |_, it| it);
            let mut long = Box::pin(read(MEDIUM.work + 1));
            for (work, size) in [(SHORT.work, Size::Short), (MEDIUM.work, Size::Medium)].repeat(3) {
                tokio::select! {
                    _ = &mut long => panic!("the long read did not wait"),
                    found = read(work) => assert_eq!(found.unwrap(), size),
                }
            }
            drop(busy);
            assert_eq!(long.await.unwrap(), Size::Long);
        })
        .await;
    }

    #[tokio::test]
    async fn lock_and_lease_requests_do_not_wait_for_long_reads() {
        with_node(async |node, config, Environment { clock, random, .. }| {
            let etcd =
                Etcd::new(node.clone(), &config.node, EtcdSettings::default(), clock, random);
            let memory = ConnectionMemory::new(&etcd.memory).open(0, Urgency::Normal).unwrap();
            let call = Peer::new(Arc::new(etcd), Vec::new()).call(memory);
            let queue = Queue::of(b"lock");
            let txn = |then| KeyTxn { then, ..KeyTxn::default() };
            let (value, lease) = (Some(&b""[..]), Some(SessionId(0)));
            let keys: Vec<_> = (0..5_000).map(|number| format!("lock/{number}")).collect();
            for batch in keys.chunks(100) {
                let puts = batch.iter().map(String::as_bytes);
                let puts = puts.map(|key| KeyPut { key, value, lease, wants_previous: false });
                call.change(txn(puts.map(KeyOp::Put).collect())).await.unwrap();
            }
            let queues = &call.etcd.work_limits.long_reads;
            let _busy = [queues.turn(Size::Long).await, queues.turn(Size::Long).await];
            let requests = async {
                assert!(queue.first(&call).await.unwrap().0.is_some());
                let all = KeySelect::all(queue.range());
                let oldest = KeySelect { limit: 1, ..all };
                call.change(txn(vec![KeyOp::Select(oldest)])).await.unwrap();
                lease::leases(call.clone(), Default::default()).await.unwrap();
                let request = lockkeeper_wire::etcd::LeaseTimeToLiveRequest { id: 7, keys: true };
                assert_eq!(lease::time_to_live(call.clone(), request).await.unwrap().ttl, -1);
            };
            timeout(Duration::from_secs(60), requests).await.expect("no request waits");
        })
        .await;
    }
}
