//! Authentication and authorization of etcd clients.

mod admission;
mod denial;
pub(crate) mod password_hash;
pub(crate) mod permissions;
mod records;
pub(crate) mod tokens;
