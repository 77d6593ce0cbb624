//! Queries the servers' HTTP API over the native protocol.

use std::time::Duration;

use lockkeeper::{Client, HttpResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::output::exit::{Failure, Reason};
use crate::output::{self, Rows, json};

/// Builds the target of a request to `/api/v1/ROUTE`. Fields without a value are omitted.
pub(crate) fn target(route: &str, fields: &[(&str, Option<String>)]) -> String {
    let fields = fields.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    format!("/api/v1/{route}?{query}")
}

pub(crate) async fn get<T: DeserializeOwned>(client: &Client, target: &str) -> Result<T, Failure> {
    parse(&client.admin().http_get(target).await?)
}

/// Returns what an action would do. `request` must be a dry run.
pub(crate) async fn preview(
    client: &Client,
    route: &str,
    request: &impl Serialize,
) -> Result<json::Preview, Failure> {
    let body = serde_json::to_vec(request).map_err(std::io::Error::from)?;
    parse(&client.admin().http_post_repeatable(&format!("/api/v1/{route}"), &body).await?)
}

pub(crate) fn print_preview(preview: &json::Preview) -> Result<(), Failure> {
    let mut rows = Rows::new(&[]);
    for (label, lines) in preview.sections() {
        let labels = std::iter::once(label.to_lowercase()).chain(std::iter::repeat(String::new()));
        labels.zip(lines).for_each(|cells| rows.add(<[_; 2]>::from(cells).into()));
    }
    rows.print("")?;
    output::line(&preview.effect)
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
    let reason = Reason::of_code(&error.code);
    Err(Failure::new(reason.unwrap_or(Reason::Unavailable), error.message).advise(error.advice))
}
