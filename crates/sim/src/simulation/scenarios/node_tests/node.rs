//! Calls into a simulated node from outside its process.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lockkeeper_core::{Command, SessionId, Stamp, StateMachine};
use lockkeeper_node::{Defect, NodeHandle, ServerHealth, Sink, Status};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::time::eventually;

/// A [`NodeHandle`] whose methods enter the node's runtime, which provides the node's clock.
#[derive(Clone)]
pub(crate) struct Node {
    handle: NodeHandle,
    runtime: Handle,
}

/// A task in a node's process.
pub(super) struct Task<T>(JoinHandle<T>);

impl<T> Task<T> {
    pub(super) fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits for the result. `what` describes the expected event.
    #[track_caller]
    pub(super) fn join(self, what: &str) -> T {
        eventually(what, || self.is_finished());
        self.0.now_or_never().expect("the task has finished").expect(what)
    }
}

impl Node {
    /// Must be called in the node's process.
    pub(super) fn new(handle: NodeHandle) -> Self {
        Self { handle, runtime: Handle::current() }
    }

    /// Starts `work` in the node's process.
    pub(super) fn spawn<F>(&self, work: impl FnOnce(NodeHandle) -> F) -> Task<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        Task(self.runtime.spawn(work(self.handle.clone())))
    }

    /// Runs `work` in the node's process and waits for the result.
    #[track_caller]
    pub(super) fn run<F>(&self, work: impl FnOnce(NodeHandle) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.spawn(work).join("the task completes")
    }

    fn call<T>(&self, method: impl FnOnce(&NodeHandle) -> T) -> T {
        let _entered = self.runtime.enter();
        method(&self.handle)
    }

    pub(super) fn propose(&self, command: &Command<'_>, id: u64, sink: &Arc<dyn Sink>) {
        self.call(|node| node.propose(command, id, sink));
    }

    pub(super) fn heartbeat(&self, session: SessionId, id: u64, sink: &Arc<dyn Sink>) {
        self.call(|node| node.heartbeat(session, id, sink));
    }

    pub(super) fn heard(&self, session: SessionId) {
        self.call(|node| node.heard(session));
    }

    pub(super) fn query<T>(&self, read: impl FnOnce(&StateMachine, Stamp) -> T) -> T {
        self.call(|node| node.query(read))
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.call(|node| *node.cut_off().borrow())
    }

    pub(super) fn status(&self) -> Status {
        self.call(NodeHandle::status)
    }

    pub(super) fn leads(&self) -> bool {
        self.call(NodeHandle::leads)
    }

    pub(super) fn defect(&self) -> Option<Defect> {
        self.call(NodeHandle::defect)
    }

    pub(super) fn health(&self) -> Vec<ServerHealth> {
        self.call(NodeHandle::health)
    }

    pub(super) fn write_stall(&self) -> Duration {
        self.call(NodeHandle::write_stall)
    }
}
