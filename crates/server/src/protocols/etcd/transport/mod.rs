//! Routes gRPC and JSON gateway requests to the etcd service handlers.

pub(crate) mod call;
pub(crate) mod codec;
pub(crate) mod gateway;
pub(crate) mod grpc;
mod json;
pub(crate) mod methods;
