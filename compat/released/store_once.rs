//! Stores the `once` encoding's test vectors with a released client library. See `add-once.sh`.

use std::time::Duration;

use lockkeeper::{Begun, Client};
use serde::Serialize;
use serde_json::Value;

type Outcome = Result<(), Box<dyn std::error::Error>>;

#[derive(Serialize)]
struct Order {
    tags: [&'static str; 2],
    rate: f32,
    id: u32,
    note: Option<String>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let client = Client::connect(&std::env::var("LOCKKEEPER_URL")?).await?;
    for (index, line) in std::io::stdin().lines().enumerate() {
        let vector: Value = serde_json::from_str(&line?)?;
        let value: Value = serde_json::from_str(vector["json"].as_str().ok_or("invalid vector")?)?;
        store(&client, &format!("vector/{index}"), &value, &value).await?;
    }
    let order = Order { tags: ["a", "b"], rate: 0.1, id: 7, note: None };
    store(&client, "struct", &order, &serde_json::to_value(&order)?).await?;
    client.close().await;
    Ok(())
}

async fn store(client: &Client, key: &str, input: &impl Serialize, result: &Value) -> Outcome {
    let request = client.once(key).input(input).keep(Duration::from_secs(400 * 86_400));
    match request.begin::<Value>().await? {
        Begun::Now(attempt) => Ok(attempt.done(result).await?),
        _ => Err(format!("{key} has already run").into()),
    }
}
