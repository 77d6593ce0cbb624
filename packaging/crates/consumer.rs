//! Acquires a lock on the server at the given URL, and prints the fencing token.

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).ok_or("usage: consumer URL")?;
    let client = lockkeeper::Client::connect(url.as_str()).await?;
    let guard = client.lock("test").acquire().await?;
    println!("{}", guard.token());
    Ok(())
}
