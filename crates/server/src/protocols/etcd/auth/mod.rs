//! Authentication and authorization of etcd clients.

mod admission;
pub(crate) mod password_hash;
pub(crate) mod permissions;
pub(crate) mod tokens;
