//! Calls without credentials get a small memory allowance.

use lockkeeper_test_support::wait::soon;
use lockkeeper_wire::native::Right;

use super::SecuredServer;
use crate::etcd::transport::{Connection, frame};
use crate::harness::runtime;

const CALLS: usize = 300;

/// Opens health watches at once. Returns the streams that the server accepted.
async fn open_streams(connection: &Connection) -> Vec<h2::RecvStream> {
    let (mut responses, mut open) = (Vec::new(), Vec::new());
    for _ in 0..CALLS {
        responses.push(connection.send("/grpc.health.v1.Health/Watch", frame(&())).await);
    }
    for response in responses {
        let (head, body) = soon("a response", response).await.unwrap().into_parts();
        match tonic::Status::from_header_map(&head.headers) {
            Some(status) => assert!(status.message().contains("credentials"), "{status}"),
            None => open.push(body),
        }
    }
    open
}

#[test]
fn calls_without_a_token_are_limited_but_other_calls_of_their_connection_are_not() {
    let mut secured = SecuredServer::start();
    secured.allow_only(Some((Right::Read, "a")));
    runtime().block_on(async {
        let mut proxy = Connection::new(&secured.server).await;
        let anonymous = open_streams(&proxy).await;
        assert!((100..128).contains(&anonymous.len()), "{} streams", anonymous.len());
        proxy.headers.push(("token", secured.token.clone()));
        assert_eq!(open_streams(&proxy).await.len(), CALLS);
    });
}
