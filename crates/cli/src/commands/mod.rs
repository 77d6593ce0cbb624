//! The implementation of each subcommand.

pub(crate) mod access;
pub(crate) mod bench;
pub(crate) mod cert;
pub(crate) mod cluster;
pub(crate) mod demo;
pub(crate) mod detached;
pub(crate) mod etcd;
pub(crate) mod fence;
pub(crate) mod gateway;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod inspect;
pub(crate) mod lock;
pub(crate) mod man;
pub(crate) mod once;
pub(crate) mod server;
pub(crate) mod ui;
pub(crate) mod unlock;
