//! Creates a new cluster from a backup, or from the contents of an etcd cluster.

mod from_dirs;
mod import;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockkeeper_core::{ClusterId, OldCluster, Silence, Stamp, StateMachine};

use crate::raft::member::MemberRecord;
use crate::raft::peer::handshake;
use crate::raft::{Membership, StoredMembership, log_id};
use crate::storage::cluster_id;
use crate::storage::identity::Identity;
use crate::storage::meta::Meta;
use crate::storage::snapshot::{SnapshotStore, read_image};
use crate::{Environment, Member, NodeConfig, NodeId, Start, StartError};

pub use import::import_keys;

/// A fully validated backup.
pub struct Backup {
    pub(crate) meta: Meta,
    pub(crate) state: StateMachine,
    servers_read: Vec<NodeId>,
    /// The old clusters that the restored cluster will retire.
    retired: Vec<ClusterId>,
}

/// The status of the old cluster's clients, which may still rely on their locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldClients {
    /// All old clients have stopped, so locks can be granted immediately.
    Stopped,
    /// Old clients may still be running, and their session TTLs are at most this long. If `None`,
    /// the `ttl_max` of the new servers is assumed.
    LeaseAtMost(Option<Duration>),
}

/// The result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// Whether the backup's revision is ahead of this machine's clock. If so, fencing tokens do not
    /// follow the clock, and restoring the backup twice issues duplicate tokens.
    pub is_clock_behind: bool,
}

impl Backup {
    /// Reads a backup.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Config`] if `bytes` is corrupted or not a backup.
    pub fn read(bytes: &[u8]) -> Result<Self, StartError> {
        let (meta, state) = read_image(&mut &bytes[..]).map_err(|error| {
            StartError::Config(format!("the file is not a valid backup: {error}"))
        })?;
        Ok(Self { meta, state, servers_read: Vec::new(), retired: Vec::new() })
    }

    /// Returns the servers whose data directories were read. The server that supplied the state
    /// comes first. The list is empty if the backup was read from a file.
    #[must_use]
    pub fn servers_read(&self) -> &[NodeId] {
        &self.servers_read
    }

    /// Returns the ID of the old cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.state.cluster()
    }

    /// Makes the restored cluster stop the servers of `clusters` permanently. Each must be the old
    /// cluster or one from which that was restored, or else [`Backup::restore`] fails.
    #[must_use]
    pub fn retiring(self, clusters: Vec<ClusterId>) -> Self {
        Self { retired: clusters, ..self }
    }

    /// Returns the members of the old cluster, sorted by ID.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let members = self.meta.stored_membership().unwrap_or_default();
        let member = |(&id, node): (&u64, &MemberRecord)| Member {
            id,
            peer_address: node.peer_address.clone(),
        };
        members.membership().nodes().map(member).collect()
    }

    /// Probes the members of the old cluster and returns those that are still running, either in
    /// that cluster or in one restored from it.
    pub async fn running_members(&self, environment: &Environment) -> Vec<Member> {
        let calls = self.members().into_iter().map(|member| async move {
            // Any cluster counts, because another restore of this backup would grant the same
            // locks.
            let runs = handshake::may_run_at(environment, member.id, &member.peer_address).await;
            runs.then_some(member)
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Returns the longest session TTL in the backup, or zero if it has no sessions.
    #[must_use]
    pub fn longest_lease(&self) -> Duration {
        Duration::from_millis(self.state.lease_ms_max().into())
    }

    /// Initializes an empty data directory as a new single-node cluster, to which more members can
    /// then be added.
    ///
    /// All sessions in the backup are ended, so no lock is held. Unless the old clients are known
    /// to have stopped, no lock is granted until the longest TTL has elapsed, because a client may
    /// still rely on a lock that the backup does not contain.
    ///
    /// # Errors
    ///
    /// [`StartError`].
    pub fn restore(
        self,
        config: &NodeConfig,
        environment: &Environment,
        clients: OldClients,
    ) -> Result<Restored, StartError> {
        if config.id == 0 {
            return Err(StartError::Config("the server ID must be 1 or more".to_owned()));
        }
        let grace = self.restore_grace(clients)?;
        let cluster = new_cluster_id(environment);
        let now = Stamp(environment.clock.wall_ms());
        let mut state = self.state.restored(cluster, grace, now);
        // Clear the old cluster's membership as seen by ZooKeeper clients.
        state.set_members(&[], &mut Vec::new());
        if let Some(old) = self.old_cluster(clients) {
            state.add_old_cluster(old);
        }
        for &old in &self.retired {
            if !state.retire(old) {
                let own = self.cluster().map_or_else(|| "none".to_owned(), |it| it.to_string());
                return Err(StartError::Config(format!(
                    "cannot retire cluster {old}: the backup is from cluster {own}. Check that \
                     this is the right backup"
                )));
            }
        }
        create_directory(config, environment, cluster, &self.meta, &state)?;
        Ok(Restored { cluster, is_clock_behind: self.state.is_ahead_of(now) })
    }

    /// Returns the details that the new cluster needs to probe the old cluster.
    fn old_cluster(&self, clients: OldClients) -> Option<OldCluster> {
        let lease_ms = match clients {
            OldClients::LeaseAtMost(Some(lease)) => u64::try_from(lease.as_millis()).ok(),
            OldClients::LeaseAtMost(None) | OldClients::Stopped => None,
        };
        let members = self.meta.stored_membership()?;
        let members = members.membership();
        let voter = |id| Some((id, members.get_node(&id)?.peer_address.clone()));
        let voters = members.voter_ids().filter_map(voter).collect();
        Some(OldCluster { cluster: self.state.cluster()?, voters, lease_ms })
    }

    /// Returns the new cluster's initial restore grace period.
    fn restore_grace(&self, clients: OldClients) -> Result<Option<Silence>, StartError> {
        let OldClients::LeaseAtMost(lease) = clients else { return Ok(None) };
        let known = self.longest_lease();
        if let Some(lease) = lease.filter(|lease| *lease < known) {
            let [lease, known] = [lease, known].map(humantime::format_duration);
            return Err(StartError::Config(format!(
                "the backup contains a session with a TTL of {known}, which is longer than {lease} \
                 (for a Consul session, count twice its TTL plus its lock-delay)"
            )));
        }
        let left_ms = lease.map(|lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX));
        let lease_ms_max = self.state.lease_ms_max();
        Ok(Some(Silence { left_ms, lease_ms_max, ..Silence::default() }))
    }
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup").field("meta", &self.meta).finish_non_exhaustive()
    }
}

fn new_cluster_id(environment: &Environment) -> ClusterId {
    cluster_id::final_id(None, environment.random.next_u64(), environment.random.next_u64())
}

/// Initializes an empty data directory with `state`, as the only member of `cluster`. The log
/// continues from the position in `old`.
fn create_directory(
    config: &NodeConfig,
    environment: &Environment,
    cluster: ClusterId,
    old: &Meta,
    state: &StateMachine,
) -> Result<(), StartError> {
    let directory = config.data_dir.display().to_string();
    let failed =
        |error: std::io::Error| StartError::Io(format!("cannot restore into {directory}: {error}"));
    let disk = Arc::clone(&environment.disk);
    let taken = disk.take_dir(&config.data_dir).map_err(failed)?;
    let _guard = taken.ok_or_else(|| StartError::InUse(directory.clone()))?;
    let snapshots = config.data_dir.join("snapshots");
    for part in [snapshots.clone(), config.data_dir.join("log")] {
        if !disk.list(&part).map_err(failed)?.is_empty() {
            let reason = "it contains another cluster's data; restore into an empty directory";
            return Err(foreign(directory, reason));
        }
    }

    let random = &environment.random;
    let identity = Identity::open(&config.data_dir, config.id, Arc::clone(&disk), &**random)?;
    if identity.cluster().is_some() {
        let reason = "it already belongs to a cluster; restore into an empty directory";
        return Err(foreign(directory, reason));
    }
    identity.set_cluster(cluster).map_err(failed)?;

    let meta = alone(config, old)?;
    let store = SnapshotStore::new(snapshots.clone(), environment);
    disk.create_dir(&snapshots).map_err(failed)?;
    store.build(meta, state, || true).map_err(failed)?;
    Ok(())
}

fn foreign(directory: String, reason: &str) -> StartError {
    StartError::ForeignDirectory { directory, reason: reason.to_owned() }
}

/// Returns snapshot metadata with the same log position as `old` and this node as the only member.
fn alone(config: &NodeConfig, old: &Meta) -> Result<Meta, StartError> {
    // Term 0 is before any election, so all later entries are newer.
    let last = log_id(0, old.index().max(1));
    let member = MemberRecord::at(own_address(config));
    let members = Membership::new(vec![[config.id].into()], BTreeMap::from([(config.id, member)]))
        .map_err(|error| StartError::Config(error.to_string()))?;
    Ok(Meta::new(Some(last), &StoredMembership::new(Some(last), members)))
}

/// Returns the node's peer address, which is empty for a standalone node.
fn own_address(config: &NodeConfig) -> String {
    let among = match &config.start {
        Start::Together(members) => members.iter().find(|member| member.id == config.id),
        Start::Single | Start::Join => None,
    };
    let configured = config.listen_peer.clone().unwrap_or_default();
    among.map_or(configured, |member| member.peer_address.clone())
}
