//! Queries the servers' HTTP API over the native protocol.

use std::time::Duration;

use lockkeeper::{Client, HttpResponse};
use serde::de::DeserializeOwned;

use crate::output::exit::{Failure, Reason};
use crate::output::json;

/// Builds the target of a request to `/api/v1/ROUTE`. Fields without a value are omitted.
pub(crate) fn target(route: &str, fields: &[(&str, Option<String>)]) -> String {
    let fields = fields.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    format!("/api/v1/{route}?{query}")
}

pub(crate) async fn get<T: DeserializeOwned>(client: &Client, target: &str) -> Result<T, Failure> {
    parse(&client.admin().http_get(target).await?)
}

/// Like [`get`], for details that a command can omit if the server is old, slow or another backend.
pub(crate) async fn get_optional<T: DeserializeOwned>(client: &Client, target: &str) -> Option<T> {
    tokio::time::timeout(Duration::from_secs(3), get(client, target)).await.ok()?.ok()
}

/// Parses the result of a request, or converts its error.
pub(super) fn parse<T: DeserializeOwned>(response: &HttpResponse) -> Result<T, Failure> {
    let invalid = |error| Failure::new(Reason::Protocol, format!("invalid response: {error}"));
    if response.status == 200 {
        return serde_json::from_slice(&response.body).map_err(invalid);
    }
    let json::Error { error } = serde_json::from_slice(&response.body).map_err(invalid)?;
    let known = [Reason::BadRequest, Reason::NotFound, Reason::Unsupported, Reason::Denied];
    let reason = known.into_iter().find(|reason| reason.code() == error.code);
    Err(Failure::new(reason.unwrap_or(Reason::Unavailable), error.message).advise(error.advice))
}
