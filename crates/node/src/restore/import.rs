//! Creates a new cluster from the contents of an etcd cluster.

use lockkeeper_core::{ClusterId, KeyImport, Stamp, StateMachine};

use super::{create_directory, new_cluster_id};
use crate::storage::meta::Meta;
use crate::{Environment, NodeConfig, StartError};

/// Initializes an empty data directory as a new single-node cluster with the imported keys, leases
/// and users. Returns the new cluster's ID.
///
/// # Errors
///
/// Returns [`StartError::Config`], without creating the directory, if the contents are inconsistent
/// or exceed a limit. Other errors concern the directory.
pub fn import_keys(
    import: KeyImport<'_>,
    config: &NodeConfig,
    environment: &Environment,
) -> Result<ClusterId, StartError> {
    let (cluster, now) = (new_cluster_id(environment), Stamp(environment.clock.wall_ms()));
    let state = StateMachine::imported(import, cluster, now)
        .map_err(|why| StartError::Config(format!("cannot import the etcd data: {why}")))?;
    create_directory(config, environment, cluster, &Meta::default(), &state)?;
    Ok(cluster)
}
