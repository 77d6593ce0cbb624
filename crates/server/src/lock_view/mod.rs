//! Presents the locks of ZooKeeper, etcd and Consul clients as Lockkeeper locks.

pub(crate) mod consul;
pub(crate) mod key_events;
pub(crate) mod keys;
pub(crate) mod znodes;
