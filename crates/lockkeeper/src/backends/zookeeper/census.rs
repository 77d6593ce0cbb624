//! Samples the run-once records, to find the expired ones and to estimate the size of all.
//!
//! ZooKeeper keeps every znode in its heap, and does not tell a client how much is left. The
//! estimate is the number of records times the mean size of the latest sample, which the clients
//! share in a znode.
//!
//! Each sample needs the names of all records, so a larger store is sampled less often and in
//! larger parts. A process that makes a single call takes a sample with a corresponding
//! probability.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join;
use futures_util::{StreamExt, TryStreamExt, stream};
use lockkeeper_wire::jute::{ErrorCode, Reply, Request};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::ZooKeeper;
use super::records::{BATCH, MEAN_SIZE, Names};
use super::session::Session;
use super::ttl_guard::GUARD_MS;
use super::znodes::{PERSISTENT, change, create, delete, read};
use crate::backends::once::Record;
use crate::backends::{BackendError, Stored, Usage};

/// The URL option that limits the estimated size, in MiB.
pub(super) const OPTION: &str = "records_max_mib";
/// A quarter of the heap that `zkServer.sh` allows by default.
pub(super) const DEFAULT_MIB: u32 = 256;
/// How often a name counts. ZooKeeper keeps several copies of it, and lists all names in one
/// response.
pub(super) const NAME_WEIGHT: u64 = 4;
/// The heap that a znode needs besides its name and its data.
const ZNODE_BYTES: u64 = 300;
/// The mean size that applies until a sample has been stored.
const USUAL_BYTES: u64 = 800;

/// A store with fewer records is listed on the client's own connection.
const SMALL_RECORDS: usize = 256;
/// The number of names that each call pays for. It determines the calls between two samples.
const NAMES_PER_RUN: usize = 64;
/// The limit on those calls for a client that makes few of them.
const ODDS_MAX: usize = 64;
/// The records that are examined for each call, so that about a quarter of a store is expired.
const RECORDS_PER_RUN: usize = 4;
const SAMPLE_MIN: usize = 32;
/// The number of requests that read a sample concurrently.
const READS_MAX: usize = 4;

/// What a client knows about the store.
#[derive(Default)]
pub(super) struct Census {
    records: usize,
    /// The mean size that the clients share, if there is one.
    mean_bytes: Option<u64>,
    /// The calls since this client's latest sample.
    runs: usize,
    /// When this client last considered a sample after few calls.
    last_draw: Option<Instant>,
}

/// The data of the shared znode. Earlier releases read it as an empty record.
#[derive(Serialize, Deserialize)]
struct MeanSize {
    mean_bytes: u64,
}

impl Census {
    /// Counts calls. Returns the number of records to examine, if a sample is due.
    fn sample_size(&mut self, runs: usize, random: u64) -> Option<usize> {
        self.runs += runs;
        let spacing = self.records / NAMES_PER_RUN;
        let odds = spacing.clamp(1, ODDS_MAX);
        let pause = Duration::from_secs(5) + Duration::from_millis(self.records as u64);

        let is_paid = self.runs >= spacing.max(SAMPLE_MIN / RECORDS_PER_RUN);
        let may_draw = self.last_draw.is_none_or(|at| at.elapsed() >= pause);
        if !is_paid && !(may_draw && random.is_multiple_of(odds as u64)) {
            return None;
        }

        self.last_draw = Some(Instant::now());
        let runs = std::mem::take(&mut self.runs).max(odds);
        Some((runs * RECORDS_PER_RUN).max(SAMPLE_MIN))
    }
}

impl ZooKeeper {
    /// Estimates the heap that the records need.
    pub(super) async fn estimate(&self, session: &Session) -> Result<Usage, BackendError> {
        let directory = self.records_directory();
        let path = format!("{directory}/{MEAN_SIZE}");
        let get = Request::GetData(read(&path));
        let (stat, shared) = try_join(self.stat(session, &directory), session.call(&get)).await?;
        let mean_bytes = match shared.reply() {
            Ok(Reply::DataStat(data, _)) => {
                let size = serde_json::from_slice(data.unwrap_or_default());
                Some(size.map_or(USUAL_BYTES, |size: MeanSize| size.mean_bytes))
            }
            _ => None,
        };

        let records = stat.map_or(0, |stat| stat.num_children.unsigned_abs());
        self.has_records_directory.store(stat.is_some(), Ordering::Relaxed);
        let census = &mut *self.census.lock();
        census.records = records as usize;
        census.mean_bytes = mean_bytes;

        let bytes = u64::from(records).saturating_mul(mean_bytes.unwrap_or(USUAL_BYTES));
        Ok(Usage { bytes, bytes_max: self.ensemble.records_bytes_max })
    }

    /// Takes a sample if one is due, and returns the keys whose records seem expired.
    pub(super) async fn sample(
        &self,
        id: u64,
        runs: usize,
        seed: u64,
    ) -> Result<Vec<String>, BackendError> {
        // Fencing tokens advance in regular steps, which this Fibonacci hash hides.
        let random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let Some(size) = self.census.lock().sample_size(runs, random) else {
            return Ok(Vec::new());
        };

        // A long response must not delay renewals.
        let is_small = self.census.lock().records < SMALL_RECORDS;
        let session = if is_small { self.session(id)? } else { self.query_session().await? };
        let Names { all: names, paused } = self.record_names(&session).await?;
        let step = names.len().div_ceil(size).max(1);
        let first = (random / ODDS_MAX as u64) as usize % step;
        let names: Vec<String> = names.into_iter().skip(first).step_by(step).collect();

        let reads: Vec<_> =
            names.chunks(BATCH).map(|it| self.examine(&session, it, &paused)).collect();
        let batches: Vec<_> = stream::iter(reads).buffered(READS_MAX).try_collect().await?;
        let examined: Vec<Examined> = batches.into_iter().flatten().collect();

        if !examined.is_empty() {
            let bytes: u64 = examined.iter().map(|it| it.bytes).sum();
            self.share_mean(&session, bytes / examined.len() as u64).await?;
        }
        Ok(examined.into_iter().filter_map(|it| it.expired).collect())
    }

    /// Reads records, and skips those of other accounts.
    async fn examine(
        &self,
        session: &Session,
        names: &[String],
        paused: &BTreeSet<String>,
    ) -> Result<Vec<Examined>, BackendError> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let now_ms = lockkeeper_types::once::millis(now);
        let records = self.read_batch(session, names, paused).await?;

        let examine = |(name, stored): (&String, Result<Stored, _>)| {
            let stored = stored.ok().filter(|it| it.version > 0 || it.pauses.value.is_some())?;
            let name_bytes = NAME_WEIGHT * self.record(name).len() as u64;
            let data_bytes = stored.value.as_ref().map_or(0, Vec::len) as u64;
            let expired = seems_expired(&stored, now_ms).then(|| name.clone());
            Some(Examined { bytes: ZNODE_BYTES + name_bytes + data_bytes, expired })
        };
        Ok(names.iter().zip(records).filter_map(examine).collect())
    }

    /// Stores the mean size of a sample, unless it would hardly change the estimate.
    async fn share_mean(
        &self,
        session: &Arc<Session>,
        mean_bytes: u64,
    ) -> Result<(), BackendError> {
        let Census { mean_bytes: old, records, .. } = *self.census.lock();
        let difference = old.unwrap_or(USUAL_BYTES).abs_diff(mean_bytes);
        if difference * records as u64 <= self.ensemble.records_bytes_max / 100 {
            return Ok(());
        }

        let path = format!("{}/{MEAN_SIZE}", self.records_directory());
        let data = serde_json::to_vec(&MeanSize { mean_bytes }).unwrap_or_default();
        let mut parts = Vec::from_iter(old.map(|_| delete(&path)));
        parts.push(create(&path, &data, self.acl(), PERSISTENT));
        match change(session, parts).await? {
            // Another client has just stored its own sample.
            Ok(_) | Err(ErrorCode::NO_NODE | ErrorCode::NODE_EXISTS) => Ok(()),
            Err(error) => Err(self.rejection(&path, error)),
        }
    }
}

/// A record of a sample.
struct Examined {
    bytes: u64,
    /// The key, if the record seems expired.
    expired: Option<String>,
}

/// Whether a znode is ready for deletion, by this machine's clock.
fn seems_expired(stored: &Stored, now_ms: u64) -> bool {
    let age_ms = stored.znode.age_ms(now_ms);
    let needs_guard = stored.znode.is_guarded && age_ms < GUARD_MS;
    let record = Record::parse(stored.value.as_deref());
    let is_over =
        |record: Record| record.is_empty() || record.kept_ms().is_some_and(|ms| age_ms >= ms);
    !needs_guard && record.is_ok_and(is_over)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_kind_of_client_examines_records_faster_than_it_creates_them() {
        const RUNS: u64 = 64_000;
        for records in [0, 100, 5_000, 300_000] {
            for runs_per_process in [1, 10, RUNS] {
                let (mut examined, mut listed) = (0, 0);
                let mut census = Census::default();
                for run in 0..RUNS {
                    if run % runs_per_process == 0 {
                        census = Census { records, ..Census::default() };
                    }
                    if let Some(size) = census.sample_size(1, run) {
                        examined += size as u64;
                        listed += records as u64;
                    }
                }

                let case = format!("{records} records, {runs_per_process} calls per process");
                assert!(examined >= 3 * RUNS, "{case}: {examined}");
                assert!(runs_per_process < RUNS || listed <= 80 * RUNS, "{case}: {listed}");
            }
        }
    }
}
