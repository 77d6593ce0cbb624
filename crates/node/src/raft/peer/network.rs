//! The client side of connections between peers, called by openraft: appends, heartbeats, votes,
//! snapshots.
//!
//! openraft treats a response as evidence of the peer's state. This module therefore returns only
//! responses that the peer actually sent, and never creates one locally.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::appends::{Appends, pipelined};
use super::dial::{self, Backoff};
use super::frame::{self, Connection, invalid};
use super::handshake::Purpose;
use super::message::{Call, CallResponse};
use super::snapshots;
use super::spares::Kind;
use crate::raft::codec::AppendedOnce;
use crate::raft::consensus::Consensus;
use crate::raft::elections::VOTE_WAIT;
use crate::raft::member::MemberRecord;
use crate::raft::{SnapshotOf, Types, VoteOf, codec};
use crate::storage::snapshot::SnapshotFile;
use crate::{Defect, Monotonic, NodeId};

/// See [`Consensus::response_timeout`].
const RESPONSE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// The minimum time limit for a call that may need a new connection, which takes four round trips.
const CONNECT_AND_CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Consensus {
    /// Returns how long a connection may go without a response before it is closed, since the
    /// remote host may have failed silently. Scales with the election timeout to allow for slow
    /// links.
    pub(super) fn response_timeout(&self) -> Duration {
        self.context.config.timers.election_max.clamp(RESPONSE_TIMEOUT_MIN, RESPONSE_TIMEOUT_MAX)
    }

    /// Returns how long a pending response may take once `peer` has reconnected. The old connection
    /// may have failed during the outage.
    pub(super) fn response_timeout_after_reconnect(&self, peer: NodeId) -> Duration {
        let election_min = self.context.config.timers.election_min;
        (2 * self.round_trip_max(&[peer]))
            .clamp(election_min / 2, election_min)
            .max(Duration::from_millis(250))
    }
}

/// Creates openraft's connections to peers.
pub(crate) struct Network {
    pub(crate) consensus: Arc<Consensus>,
}

impl Network {
    fn peer(&self, id: NodeId, node: &MemberRecord, is_heartbeat: bool) -> Peer {
        Peer {
            consensus: Arc::clone(&self.consensus),
            id,
            address: node.peer_address.clone(),
            is_heartbeat,
            append: None,
            call_link: CallLink::Down,
            backoff: Backoff::new(id),
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &MemberRecord) -> Peer {
        self.peer(target, node, false)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &MemberRecord) -> Peer {
        self.peer(target, node, true)
    }
}

/// An openraft network client for one peer.
pub(crate) struct Peer {
    pub(super) consensus: Arc<Consensus>,
    pub(super) id: NodeId,
    /// openraft creates a new client when the address changes.
    address: String,
    /// Whether this client sends heartbeats, which are not pipelined.
    is_heartbeat: bool,
    /// The append connection. It is reused across openraft's replication sessions, which can
    /// restart dozens of times per second.
    pub(super) append: Option<Connection>,
    call_link: CallLink,
    /// The reconnect backoff for the call connection.
    backoff: Backoff,
}

/// The state of the call connection.
enum CallLink {
    Down,
    /// A connection attempt that outlives the call that started it, because connecting to a distant
    /// peer takes longer than the heartbeat timeout.
    Dialing(JoinHandle<io::Result<Connection>>),
    Up(CallConnection),
}

struct CallConnection {
    connection: Connection,
    /// The sequence numbers of the last call sent and of the last response received.
    number: u64,
    responded: u64,
    /// When the peer last responded.
    last_response: Monotonic,
    /// The number of times that the peer had reconnected when it last responded.
    reconnects: u64,
    /// Whether a call was cancelled mid-write, which makes the connection unusable.
    is_half_written: bool,
}

impl CallConnection {
    fn new(connection: Connection, consensus: &Consensus, peer: NodeId) -> Self {
        Self {
            connection,
            number: 0,
            responded: 0,
            last_response: consensus.context.now(),
            reconnects: consensus.presence.reconnects(peer),
            is_half_written: false,
        }
    }

    /// Returns whether the connection is unusable or may have failed silently. For example, a
    /// silent failure is suspected if a call is still pending after the peer has reconnected.
    fn is_lost(&self, consensus: &Consensus, peer: NodeId) -> bool {
        let (now, reconnects) = (consensus.context.now(), consensus.presence.reconnects(peer));
        let is_pending = self.responded < self.number;
        self.is_half_written
            || now.since(self.last_response) >= consensus.response_timeout()
            || (is_pending && reconnects > self.reconnects)
    }
}

impl Drop for Peer {
    /// Saves the connections for reuse, because openraft creates a new [`Peer`] for each vote.
    fn drop(&mut self) {
        let spares = &self.consensus.spares;
        if let CallLink::Up(up) = std::mem::replace(&mut self.call_link, CallLink::Down)
            && up.responded == up.number
            && !up.is_half_written
        {
            spares.put(&self.consensus, self.id, Kind::Call, up.connection);
        }
        if let Some(connection) = self.append.take() {
            spares.put(&self.consensus, self.id, Kind::Append, connection);
        }
    }
}

impl Peer {
    /// Sends a call and waits for its response. This method is cancel-safe, because the next call
    /// discards the response to a cancelled one.
    async fn call(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<CallResponse> {
        let consensus = Arc::clone(&self.consensus);
        let (peer, is_heartbeat) = (self.id, self.is_heartbeat);
        let connected = self.call_connection().await?;
        connected.number += 1;
        let number = connected.number;
        let mut out = Vec::new();
        frame::put(&mut out, |out| {
            out.extend_from_slice(&number.to_le_bytes());
            write(out);
        });
        let sent_at = consensus.context.now();
        connected.is_half_written = true;
        frame::send(&mut connected.connection.writer, &out).await?;
        connected.is_half_written = false;
        let response = loop {
            let frame = connected.connection.reader.next().await?;
            let (&responded, rest) = frame
                .split_first_chunk()
                .ok_or_else(|| invalid("peer response has no call number"))?;
            if u64::from_le_bytes(responded) == number {
                break codec::decode(rest)
                    .ok_or_else(|| invalid("malformed response from peer"))?;
            }
        };
        (connected.last_response, connected.responded) = (consensus.context.now(), number);
        if is_heartbeat {
            consensus.round_trips.lock().insert(peer, connected.last_response.since(sent_at));
        }
        consensus.record_contact(peer);
        connected.reconnects = consensus.presence.reconnects(peer);
        Ok(response)
    }

    /// Returns the call connection, connecting first if necessary.
    async fn call_connection(&mut self) -> io::Result<&mut CallConnection> {
        if let CallLink::Up(call_connection) = &self.call_link
            && call_connection.is_lost(&self.consensus, self.id)
        {
            self.call_link = CallLink::Down;
        }
        if let CallLink::Down = self.call_link
            && let Some(spare) = self.consensus.spares.take(&self.consensus, self.id, Kind::Call)
        {
            self.call_link = CallLink::Up(CallConnection::new(spare, &self.consensus, self.id));
        }
        if let CallLink::Down = self.call_link {
            let Consensus { presence, context, .. } = &*self.consensus;
            if !self.backoff.is_over(&self.consensus)
                || !presence.claim_dial(self.id, context.now())
            {
                return Err(io::Error::other("peer is unreachable: waiting before reconnecting"));
            }
            let (consensus, id) = (Arc::clone(&self.consensus), self.id);
            let address = self.address.clone();
            self.call_link = CallLink::Dialing(tokio::spawn(async move {
                let connected = dial::connect(&consensus, id, &address, Purpose::Call).await;
                consensus.presence.end_dial(id, connected.is_ok());
                connected
            }));
        }
        if let CallLink::Dialing(dialing) = &mut self.call_link {
            let call_connection =
                dialing.await.unwrap_or_else(|failed| Err(io::Error::other(failed)));
            self.call_link = match call_connection {
                Err(error) => {
                    self.call_link = CallLink::Down;
                    self.backoff.begin(&self.consensus);
                    return Err(error);
                }
                Ok(connection) => {
                    self.backoff.reach(&self.consensus);
                    CallLink::Up(CallConnection::new(connection, &self.consensus, self.id))
                }
            };
        }
        match &mut self.call_link {
            CallLink::Up(call_connection) => Ok(call_connection),
            CallLink::Down | CallLink::Dialing(_) => {
                unreachable!("the connection was just established")
            }
        }
    }

    /// Sends a call with the time limit of `option`.
    async fn call_with_timeout(
        &mut self,
        option: &RPCOption,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Result<CallResponse, RPCError<Types>> {
        match timeout(option.hard_ttl(), self.call(write)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                if !matches!(self.call_link, CallLink::Dialing(_)) {
                    self.call_link = CallLink::Down;
                }
                Err(unreachable(&error))
            }
            Err(_) => Err(unreachable(&io::Error::from(io::ErrorKind::TimedOut))),
        }
    }

    /// Sends a call that openraft does not repeat, and that is safe to repeat. Only its first use
    /// shows that an idle connection has not survived a restart of the peer's machine.
    async fn call_or_reconnect(
        &mut self,
        call: &Call,
        option: &RPCOption,
    ) -> Result<CallResponse, RPCError<Types>> {
        match self.call_with_timeout(option, |out| put_call(call, out)).await {
            Err(_) if matches!(self.call_link, CallLink::Down) => {
                self.call_with_timeout(option, |out| put_call(call, out)).await
            }
            response => response,
        }
    }

    async fn request_vote(
        &mut self,
        call: &Call,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.call_or_reconnect(call, option).await? {
            CallResponse::Voted(voted) => {
                let response = voted.into();
                if let Call::Vote(request) | Call::PreVote(request) = call {
                    self.consensus.record_vote_response(request.term(), &response);
                }
                Ok(response)
            }
            CallResponse::Silent => {
                Err(unreachable(&io::Error::other("the peer is not voting at the moment")))
            }
            _ => Err(unexpected()),
        }
    }

    /// Returns the append connection, connecting first if necessary, and whether it was a spare.
    async fn append_connection(&mut self) -> io::Result<(Connection, bool)> {
        if let Some(connection) = self.append.take() {
            return Ok((connection, false));
        }
        if let Some(spare) = self.consensus.spares.take(&self.consensus, self.id, Kind::Append) {
            return Ok((spare, true));
        }
        Ok((dial::connect(&self.consensus, self.id, &self.address, Purpose::Append).await?, false))
    }
}

/// The type byte that follows a call's sequence number: `APPEND` for a heartbeat, `CALL` for a
/// [`Call`].
pub(super) const APPEND: u8 = 0;
pub(super) const CALL: u8 = 1;

pub(super) fn put_call(call: &Call, out: &mut Vec<u8>) {
    out.push(CALL);
    codec::encode_to(call, out);
}

pub(super) fn unreachable(error: &io::Error) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(error)))
}

fn unexpected() -> RPCError<Types> {
    unreachable(&invalid("unexpected response type from peer"))
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotFile;

    /// Sends a heartbeat. A late response still counts, so this waits until the connection is
    /// presumed lost. Further heartbeats would only queue behind this one.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        if !self.consensus.may_send_heartbeats() {
            return Err(unreachable(&io::Error::other("heartbeats are paused: no majority")));
        }
        let (consensus, peer) = (Arc::clone(&self.consensus), self.id);
        let option = RPCOption::new(consensus.response_timeout());
        let reconnects = consensus.presence.reconnects(peer);
        let lost = async {
            consensus.presence.await_reconnect(peer, reconnects).await;
            sleep(consensus.response_timeout_after_reconnect(peer)).await;
        };
        let write = |out: &mut Vec<u8>| {
            out.push(APPEND);
            codec::encode_append(&request, out);
        };
        let message = self.consensus.register_append(&request);
        let response = tokio::select! {
            biased;
            response = self.call_with_timeout(&option, write) => response?,
            () = lost => return Err(unreachable(&io::ErrorKind::TimedOut.into())),
        };
        let CallResponse::Appended(appended) = response else { return Err(unexpected()) };
        if matches!(appended, AppendedOnce::Partial(_)) {
            consensus.busy_disks.lock().insert(peer, consensus.context.now());
        }
        if !matches!(appended, AppendedOnce::HigherVote(_)) {
            self.consensus.acknowledgements.record(self.id, message);
        }
        appended.into_result(request.prev_log_id).ok_or_else(unexpected)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<Appends<'s>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        if self.is_heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let connected = self.append_connection().await;
            let (connection, is_spare) = connected.map_err(|error| unreachable(&error))?;
            Ok(pipelined(self, connection, is_spare, input))
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        self.request_vote(&Call::Vote(request.into()), &RPCOption::new(VOTE_WAIT)).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let option = RPCOption::new(option.hard_ttl().max(CONNECT_AND_CALL_TIMEOUT));
        self.request_vote(&Call::PreVote(request.into()), &option).await
    }

    async fn transfer_leader(
        &mut self,
        mut request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        if self.consensus.fitness().has(Defect::LosesPackets) {
            // The successor would wait for entries that cannot reach it. They are not committed, or
            // it would not win the election without them.
            let (from, to) = (*request.from_leader(), *request.to_node_id());
            request = TransferLeaderRequest::new(from, to, None);
        }
        let call = Call::TransferLeader(request.into());
        let option = RPCOption::new(option.hard_ttl().max(CONNECT_AND_CALL_TIMEOUT));
        match self.call_or_reconnect(&call, &option).await? {
            CallResponse::Transfer(None) => Ok(Ok(())),
            CallResponse::Transfer(Some(why)) => Err(unreachable(&io::Error::other(why))),
            _ => Err(unexpected()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let Self { consensus, id, address, .. } = self;
        let sending = snapshots::send(consensus, *id, address, vote, &snapshot.snapshot);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = sending => match sent {
                Ok(vote) => Ok(SnapshotResponse::new(vote)),
                Err(error) => {
                    tracing::warn!(peer = *id, %error, "failed to send a snapshot");
                    Err(StreamingError::Unreachable(Unreachable::new(&AnyError::error(error))))
                }
            }
        }
    }
}
