//! The etcd KV service: reads, writes, transactions and compaction.

use lockkeeper_core::{
    Command, KeyCost, KeyError, KeyOp, KeyReply, KeySelect, KeyTxn, Keys, SessionId,
};
use lockkeeper_wire::etcd as wire;
use prost::Message;
use tonic::Status;

use super::static_checks;
use crate::protocols::etcd::auth::permissions::Need;
use crate::protocols::etcd::transport::call::Call;
use crate::protocols::etcd::{convert, errors};
use crate::scans::Size;

pub(crate) async fn range(
    call: Call,
    request: wire::RangeRequest,
) -> Result<wire::RangeResponse, Status> {
    static_checks::range(&request)?;
    let need = Need::Read(convert::range(&request.key, &request.range_end));
    let keys = call.keys(request.serializable, need).await?;
    let fits = |(keys, request): &(Keys, wire::RangeRequest), max| {
        let then = vec![KeyOp::Select(convert::select(request))];
        keys.cost(&KeyTxn { then, ..KeyTxn::default() }, max).is_ok()
    };
    let query = |(keys, request): &(Keys, wire::RangeRequest), _| {
        let select = convert::select(request);
        let revision = select.revision.max(0);
        let selected = keys.select(&KeySelect { revision, ..select })?;
        Ok::<_, KeyError>(convert::selected(&selected))
    };
    let response = call.read_sized((keys, request), fits, query).await?.map_err(errors::of_keys)?;
    let revision = response.header.map_or(0, |header| header.revision);
    Ok(wire::RangeResponse { header: call.header(revision), ..response })
}

pub(crate) async fn put(
    call: Call,
    request: wire::PutRequest,
) -> Result<wire::PutResponse, Status> {
    static_checks::put(&request)?;
    check_size(&call, &request)?;
    let put = one(&call, KeyOp::Put(convert::put(&request))).await;
    let (revision, reply) = put.map_err(|status| {
        // If both the key and the lease are missing, etcd reports the lease for a put, but the key
        // for a transaction.
        let lease = SessionId(request.lease.cast_unsigned());
        let no_such_key = errors::of_keys(KeyError::NoSuchKey);
        let is_missing = request.lease != 0
            && status.message() == no_such_key.message()
            && call.etcd.node.query(|state, _| state.lease_seconds(lease).is_none());
        if is_missing { errors::of_keys(KeyError::NoSuchLease) } else { status }
    })?;
    let prev_kv = match &reply {
        Some(KeyReply::Put { previous, .. }) => previous.as_deref().map(convert::key_value),
        _ => None,
    };
    Ok(wire::PutResponse { header: call.header(revision), prev_kv })
}

pub(crate) async fn delete_range(
    call: Call,
    request: wire::DeleteRangeRequest,
) -> Result<wire::DeleteRangeResponse, Status> {
    static_checks::delete_range(&request)?;
    check_size(&call, &request)?;
    let (revision, reply) = one(&call, convert::delete(&request)).await?;
    let Some(KeyReply::Deleted { count, previous, .. }) = reply else {
        return Err(Status::unknown("etcdserver: unexpected reply to a delete request"));
    };
    Ok(wire::DeleteRangeResponse {
        header: call.header(revision),
        deleted: i64::try_from(count).unwrap_or(i64::MAX),
        prev_kvs: previous.iter().map(|previous| convert::key_value(previous)).collect(),
    })
}

/// Runs a single operation as a transaction.
async fn one(call: &Call, op: KeyOp<'_>) -> Result<(i64, Option<KeyReply>), Status> {
    let mut reply = call.change(KeyTxn { then: vec![op], ..KeyTxn::default() }).await?;
    Ok((reply.revision, reply.replies.pop()))
}

pub(crate) async fn txn(
    call: Call,
    request: wire::TxnRequest,
) -> Result<wire::TxnResponse, Status> {
    static_checks::txn(&request, call.etcd.settings.txn_ops_max)?;
    check_size(&call, &request)?;
    let txn = convert::txn(&request);
    let response = if txn.is_read_only() {
        let is_local = static_checks::is_serializable(&request);
        let keys = call.keys(is_local, Need::Txn(&txn)).await?;
        let fits = |(keys, request): &(Keys, wire::TxnRequest), max| {
            keys.cost(&convert::txn(request), max).is_ok()
        };
        let query = |(keys, request): &(Keys, wire::TxnRequest), size| {
            let txn = convert::txn(request);
            if size == Size::Long && !is_one_range(&txn) {
                keys.cost(&txn, KeyCost::MAX)?;
            }
            Ok(convert::txn_reply(&keys.look(&txn)?))
        };
        call.read_sized((keys, request), fits, query).await?.map_err(errors::of_keys)?
    } else {
        call.check_records(&txn)?;
        convert::txn_reply(&call.change(txn).await?)
    };
    let revision = response.header.map_or(0, |header| header.revision);
    Ok(wire::TxnResponse { header: call.header(revision), ..response })
}

/// Whether a transaction is equivalent to a `Range` request. Such a request has no budget, because
/// it visits each key at most once.
fn is_one_range(txn: &KeyTxn<'_>) -> bool {
    txn.conditions.is_empty() && matches!(txn.then[..], [KeyOp::Select(_)])
}

pub(crate) async fn compact(
    call: Call,
    request: wire::CompactionRequest,
) -> Result<wire::CompactionResponse, Status> {
    let revision = request.revision;
    call.execute(&Command::CompactKeys { revision }).await?;
    if request.physical {
        let mut key_state = call.etcd.node.key_news();
        let is_done = |key_state: &lockkeeper_node::KeyNews| {
            key_state.compacted >= revision && key_state.is_swept
        };
        key_state.wait_for(is_done).await.map_err(|_| errors::timed_out())?;
    }
    Ok(wire::CompactionResponse { header: call.header_now() })
}

pub(crate) fn check_size(call: &Call, request: &impl Message) -> Result<(), Status> {
    let is_right = request.encoded_len() <= call.etcd.settings.request_bytes_max;
    if is_right { Ok(()) } else { Err(errors::invalid("request is too large")) }
}
