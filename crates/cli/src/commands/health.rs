//! The `health` command, a readiness check for containers that have no HTTP client.

use crate::args::{Global, Output};
use crate::connect::target::Target;
use crate::output;
use crate::output::exit::{Failure, Reason};

/// Succeeds if the server grants locks.
pub(crate) async fn run(global: &Global) -> Result<u8, Failure> {
    let client = Target::of(global)?.connect_for_query(global).await?;
    let response = client.admin().http_get("/readyz").await?;
    if response.status != 200 {
        let reason = String::from_utf8_lossy(&response.body);
        let reason = reason.trim_start_matches("this server is not ready: ");
        let message = format!("the server is not ready: {}", reason.trim_end());
        return Err(Failure::new(Reason::Unavailable, message));
    }
    match global.output {
        Output::Json => output::document(&serde_json::json!({ "ready": true }))?,
        Output::Table if global.quiet => {}
        Output::Table => output::line("the server is ready")?,
    }
    Ok(0)
}
