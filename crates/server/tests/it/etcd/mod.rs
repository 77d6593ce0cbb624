//! Tests of the etcd API over real connections.

pub(crate) mod calls;
pub(crate) mod client;
mod differential;
mod election;
pub(crate) mod gateway;
mod json;
mod lagging_follower;
mod limits;
mod locks;
mod passwords;
mod request_fields;
