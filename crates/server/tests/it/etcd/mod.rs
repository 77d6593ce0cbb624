//! Tests of the etcd API over real connections.

mod budget;
pub(crate) mod calls;
pub(crate) mod client;
mod differential;
mod election;
pub(crate) mod gateway;
mod json;
mod key_space;
mod lagging_follower;
mod limits;
mod locks;
mod passwords;
mod request_fields;
pub(crate) mod transport;
