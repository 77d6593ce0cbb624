//! How servers and clients prove who they are.
//!
//! [`Token`] is what a client gets: it recognises the cluster's servers by it, and they recognise
//! the client. With the feature `authority`, an [`Authority`] makes the servers' certificates.
//! Everything else judges certificates, and says in words what is wrong with one.
//!
//! **Invariant.** No error, log line or `Debug` output of this package contains a secret.

#[cfg(feature = "authority")]
mod authority;
mod certificate;
mod client;
mod explain;
mod files;
mod token;
mod verifier;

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
