//! TLS certificates and access tokens, which authenticate Lockkeeper servers and clients.
//!
//! A [`Token`] is an access token: it authenticates the client to the cluster, and contains the CA
//! fingerprint with which the client verifies the servers. With the `authority` feature,
//! [`Authority`] issues server certificates. The remaining items load and verify certificates and
//! describe TLS errors.
//!
//! **Invariant.** No error, log line or `Debug` output of this crate contains a secret.

mod algorithms;
#[cfg(feature = "authority")]
mod authority;
mod certificate;
mod client;
mod explain;
mod files;
mod token;
mod verifier;

pub use algorithms::{check_key_algorithm, check_pem_key_algorithm, explain_algorithm};
#[cfg(feature = "authority")]
pub use authority::{Authority, AuthorityError};
pub use certificate::{Certificate, Name};
pub use client::{ALPN, Credentials, Unproved, server_name, sni_of};
pub use explain::{explain, explain_tls, is_plain_answer};
pub use files::{FileError, Files, Pem, Stamp, is_of_cluster};
pub use token::{Pin, Token, TokenError};
pub use verifier::{
    AnyClient, AnyServer, CLUSTER_SUBJECT, SERVER_NAME, ServersOnly, Trust, provider,
};
