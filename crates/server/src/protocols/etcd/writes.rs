//! Submits transactions that write keys.

use lockkeeper_core::{Command, KeyTxn, KeyTxnReply, Reply};
use tonic::Status;

use super::retention;
use super::transport::call::Call;

impl Call {
    pub(crate) async fn change(&self, txn: KeyTxn<'_>) -> Result<KeyTxnReply, Status> {
        retention::check_quota(self, &txn).await?;
        match self.execute(&Command::Keys(txn)).await? {
            Reply::Keys(reply) => Ok(reply),
            other => Err(Status::unknown(format!("etcdserver: {other:?}"))),
        }
    }
}
