//! Connects the znode tree to sessions, access rules and Raft membership changes.

use super::{Caller, Writer};
use crate::access::Ids;
use crate::model::{ApplyContext, Outcome};
use crate::{
    ENSEMBLE_PATH, Event, FeatureLevel, IdRef, Listed, NodeKind, Refusal, Reply, StateMachine,
    TreeError, TreeOp, list_members,
};

impl StateMachine {
    /// Updates the member list in `/zookeeper/config` when a Raft membership entry is applied. The
    /// revision advances only if the list changes.
    pub fn set_members(&mut self, members: &[Listed<'_>], events: &mut Vec<Event>) {
        let lines = list_members(members);
        let shown = self.tree.node(ENSEMBLE_PATH).and_then(|node| node.data).unwrap_or_default();
        let is_same = match shown.strip_prefix(lines.as_bytes()) {
            Some(rest) if !lines.is_empty() => rest.starts_with(b"version="),
            Some(rest) => rest.is_empty(),
            None => false,
        };
        if is_same {
            return;
        }
        self.revision.0 += 1;
        let context = &mut ApplyContext::new(self.timestamp, self.timestamp, events);
        self.tree_writer(context).set_members(&lines);
    }

    pub(crate) fn change_tree(
        &mut self,
        caller: Caller<'_>,
        connection: u64,
        ops: &[TreeOp<'_>],
        ids: Option<&[IdRef<'_>]>,
        context: &mut ApplyContext<'_>,
    ) -> Outcome {
        let client = self.sessions.get(&caller.session).ok_or(Refusal::UnknownSession)?;
        if client.connection != connection {
            return Err(Refusal::Tree { index: 0, error: TreeError::SessionMoved });
        }
        let is_ephemeral =
            |op: &TreeOp<'_>| matches!(op, TreeOp::Create { kind: NodeKind::Ephemeral, .. });
        if client.is_revoked && ops.iter().any(is_ephemeral) {
            return Err(Refusal::Revoked);
        }
        // ZooKeeper clients authenticate after opening their session.
        let new_ids = ids.filter(|ids| ops.iter().any(is_ephemeral) && !client.has_ids(ids));
        let new_ids = new_ids.map(Ids::new);
        self.check_session_quotas(client.ids.as_ref(), new_ids.as_ref())?;
        let (access, session) = (self.access.clone(), caller.session);
        let payer = self.payer(ids.unwrap_or_default().iter().copied(), &self.tree.charges);
        let caller = match ids {
            Some(ids) => caller.checked(&access, ids, self.feature_level, payer.as_ref()),
            None => caller,
        };
        let replies = self.tree_writer(context).run(caller, ops);
        if let Some(ids) = new_ids
            && (replies.is_ok() || self.feature_level < FeatureLevel::QUOTAS)
        {
            self.set_session_ids(session, ids);
        }
        replies.map(Reply::Tree).map_err(|(index, error)| {
            let index = u32::try_from(index).expect("the operation index fits in u32");
            Refusal::Tree { index, error }
        })
    }

    /// Returns a writer that modifies the znode tree for the current command.
    pub(crate) fn tree_writer<'a>(&'a mut self, context: &'a mut ApplyContext<'_>) -> Writer<'a> {
        let ApplyContext { at, ref mut events, .. } = *context;
        // Locks are granted only after the tree is modified, so `revision` is still the command's
        // own revision.
        Writer { tree: &mut self.tree, zxid: self.revision, at, events }
    }
}
