//! Tests of the queues for Consul reads.

use futures_util::FutureExt;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, duplex};

use super::*;
use crate::scans::Size;
use crate::test_node::with_node;

async fn status(consul: &Arc<Consul>, line: &str, body: &str) -> u16 {
    let (mut stream, served) = duplex(1 << 20);
    tokio::spawn(Arc::clone(consul).serve_stream(served, None, Vec::new()));
    let request = format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response[9..12].parse().unwrap()
}

#[tokio::test]
async fn only_long_reads_wait_for_long_reads() {
    with_node(async |node, config, environment| {
        let settings = ConsulSettings::default();
        let consul =
            &Arc::new(Consul::new(node.clone(), &config.node, settings, environment.random));
        let op = |verb, key: &str| json!({ "KV": { "Verb": verb, "Key": key } });
        for group in 0..42 {
            let ops: Value = (0..100).map(|key| op("set", &format!("{group}/{key}"))).collect();
            assert_eq!(status(consul, "PUT /v1/txn", &ops.to_string()).await, 200);
        }
        let busy =
            [consul.converting.turn(Size::Long).await, consul.converting.turn(Size::Long).await];
        // The transaction has a short error response, so only its scan can make it wait.
        let tree = json!([op("get-tree", ""), op("get", "gone")]).to_string();
        let mut long = Box::pin(status(consul, "PUT /v1/txn", &tree));
        for line in ["GET /v1/kv/7/?recurse", "GET /v1/kv/4?recurse", "PUT /v1/kv/a"] {
            assert!(long.as_mut().now_or_never().is_none(), "get-tree ran on the node's thread");
            assert_eq!(status(consul, line, "").await, 200);
        }
        drop(busy);
        assert_eq!(long.await, 409);
    })
    .await;
}
