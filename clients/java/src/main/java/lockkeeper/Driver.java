package lockkeeper;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.TimeUnit;

/**
 * Keeps a session connected: opens or resumes it on each new connection, sends heartbeats, replaces
 * unresponsive servers and dispatches responses. The session's lock guards this class.
 */
final class Driver {
    private static final long NEVER = Long.MAX_VALUE;
    private static final long SECOND = TimeUnit.SECONDS.toNanos(1);
    private static final long HEARTBEAT_INTERVAL_MAX = 10 * SECOND;
    /** A server takes up to 1.25 s to report that it has lost its quorum. */
    static final long OPENING_MIN = 2 * SECOND;
    private static final long OPENING_MAX = 8 * SECOND;
    /** The timeout for one round of connection attempts, which allows for slow DNS. */
    static final long DIAL_MAX = 15 * SECOND;
    /** A disconnection counts as an outage once it has lasted longer than an election. */
    private static final long OUTAGE_MIN = SECOND;
    /** A heartbeat is overdue after this time, unless confirmations are slow or the TTL short. */
    private static final long OVERDUE = 3 * SECOND / 4;
    /**
     * The number of heartbeats that must be confirmed before a connection to the same address is
     * replaced early again. The server may only be slow, and each resume makes it discard the
     * responses in progress. The first heartbeat does not suffice: it precedes all requests.
     */
    private static final int GRACE_HEARTBEATS = 2;

    private record Heartbeat(long id, long sent) { }

    private final Session session;
    private final Settings settings;
    private final Calls calls;
    private final Deque<Heartbeat> unconfirmed = new ArrayDeque<>();
    private long ttl;
    private boolean isGateway;
    /** How long a gateway's backend takes to confirm a heartbeat on a fast network. */
    private long renewalDelay;
    private Connection first;
    private Link link;
    /** Whether the session is open on the current connection, so that requests can be sent. */
    private boolean isBound;
    private long dialAt;
    /** Set without the lock if a round of connection attempts could not report its outcome. */
    private volatile boolean hasDialFailed;
    private long handshakeId;
    private long handshakeSent;
    /** The parts of the session state that have arrived so far, or null. */
    private Response.SessionState partialState;
    /** When the first OpenSession was sent. The lease cannot have started earlier. */
    private long openedAt = NEVER;
    private long lastHeartbeat;
    private long heartbeatRtt;
    /** Since when requests have been pending without a response to any of them. */
    private long unansweredSince = NEVER;
    private long lastInput;
    private Standby standby;
    /** The address at which a heartbeat was overdue, until any heartbeat is confirmed. */
    private Server suspect;
    /** How many of the {@link #GRACE_HEARTBEATS} remain. */
    private int grace;
    private long lastRevocation;
    private boolean wasRevoked;
    private long resendAt = NEVER;
    private int postponements;
    /** The number of connection failures since the last confirmed heartbeat. */
    private int failures;
    /** How many of those failures were timeouts of an established connection. */
    private int timeouts;
    /** A server's report about the cluster stays the reported error until this many failures. */
    private int keepErrorUntil;
    private Failure error = Failure.unreachable("no server has responded yet");
    private long disconnectedAt = NEVER;
    private boolean isOutageLogged;

    Driver(Session session, Connection first) {
        this.session = session;
        this.first = first;
        settings = session.settings;
        calls = session.calls;
        ttl = settings.ttl();
    }

    /** Returns why requests cannot be sent, or null if they can. */
    Failure disconnection() {
        return isBound ? null : error;
    }

    boolean isOutage(long now) {
        return !isBound && now - disconnectedAt >= OUTAGE_MIN;
    }

    /** See {@link Session#whyUnanswered}. */
    Response whyUnanswered(Call call, long now) {
        if (call.queued != null && !isOutage(now)) {
            return call.queued;
        }
        if (call.postponement != null && call.queued == null) {
            return call.postponement;
        }
        return isBound ? Failure.unreachable("the server has not responded") : error;
    }

    boolean isGateway() {
        return isGateway;
    }

    /** Returns the time that a server may take to respond. */
    long responseTimeout() {
        return Math.min(ttl / 3, HEARTBEAT_INTERVAL_MAX);
    }

    /** Heartbeats overlap if they are slow, so that more than half of the lease always remains. */
    private long heartbeatInterval() {
        return Math.min((ttl - 2 * renewalDelay) / 3, HEARTBEAT_INTERVAL_MAX);
    }

    void flush() {
        if (isBound) {
            calls.writeNew(link.out());
            unansweredSince = calls.hasPending() ? Math.min(unansweredSince, session.now()) : NEVER;
        }
        if (link != null) {
            link.flush();
        }
    }

    /** Performs the work that is due, and returns the time of the next. Repeatable after errors. */
    long runTimers(long now) {
        noteRevocation(now);
        Failure broken = link == null ? null : link.failure();
        if (broken != null) {
            disconnect(broken, false);
        } else if (now >= responseDeadline()) {
            timeouts++;
            boolean isOpening = session.phase() == Session.Phase.OPENING;
            disconnect(isOpening ? notOpened()
                : Failure.unreachable(link.server() + " stopped responding"), isOpening);
        }
        if (hasDialFailed) {
            hasDialFailed = false;
            dialAt = link == null ? now : dialAt;
        }
        if (now >= dialAt) {
            dial();
        }
        long next = NEVER;
        if (isBound && session.phase() == Session.Phase.OPEN) {
            if (now - lastHeartbeat >= heartbeatInterval()
                    || session.deadline().wantsHeartbeat(lastHeartbeat)) {
                sendHeartbeat(now);
            }
            if (now >= resendAt) {
                calls.writePostponed(link.out());
                resendAt = NEVER;
            }
            next = maintainStandby(now);
            next = Math.min(next, Math.min(resendAt, lastHeartbeat + heartbeatInterval()));
        }
        return Math.min(next, Math.min(dialAt, responseDeadline()));
    }

    /** Starts ending the session on the servers. */
    void close(long now) {
        if (openedAt == NEVER) {
            session.finish(Failure.CLOSED);
        } else if (link != null) {
            cancelStandby();
            isBound = false;
            unconfirmed.clear();
            sendHandshake(now);
        }
    }

    void dropLink() {
        cancelStandby();
        if (link != null) {
            link.close();
        }
        if (first != null) {
            Background.executeInternal(first.closeTask);
        }
        first = null;
        link = null;
        isBound = false;
        partialState = null;
        unansweredSince = NEVER;
        resendAt = NEVER;
        unconfirmed.clear();
    }

    /** Closes the connection and schedules an attempt on the next server. */
    void disconnect(Failure why, boolean isServerReport) {
        long now = session.now();
        int count = settings.servers().count();
        if (isServerReport || failures >= keepErrorUntil) {
            error = why;
            keepErrorUntil = isServerReport ? failures + count : 0;
        }
        if (link != null) {
            settings.servers().failed(link.server());
        }
        dropLink();
        // The client must reconnect even if the rest of this method fails.
        dialAt = now;
        disconnectedAt = Math.min(disconnectedAt, now);
        if (isOutage(now) && !isOutageLogged) {
            isOutageLogged = true;
            session.log(System.Logger.Level.WARNING, error.message());
        } else {
            session.log(System.Logger.Level.DEBUG, why.message());
        }
        int round = failures++ / count;
        dialAt = now + (round == 0 ? 0 : Waits.backoff(round));
        session.wakeBy(now);
    }

    /** Replaces the current connection with one on which {@code state} has arrived. */
    void promote(Connection connection, Response.SessionState state) {
        Server silent = link.server();
        dropLink();
        link = new Link(session, this, connection);
        handshakeId = Standby.RESUME_ID;
        handshakeSent = session.now();
        link.start();
        receiveHandshake(state);
        session.log(System.Logger.Level.INFO, "switched from " + silent + " to "
            + connection.server() + " because a heartbeat was overdue");
    }

    void receive(long id, Response body) {
        cancelStandby();
        lastInput = session.now();
        if (!(body instanceof Response.HeartbeatConfirmed)) {
            unansweredSince = NEVER;
        }
        if (body instanceof Response.Unrecognized) {
            return;
        }
        if (body instanceof Response.Goodbye goodbye) {
            disconnect(Failure.unreachable(link.server() + ": " + goodbye.message()), false);
        } else if (id == 0) {
            receiveEvent(body);
        } else if (id > 0) {
            receiveNumbered(id, body);
        } else if (body instanceof Response.HeartbeatConfirmed confirmation) {
            if (confirmation.servers() != null) {
                settings.servers().learn(link.origin(), confirmation.servers());
            }
            confirmed(id);
        } else if (id == handshakeId) {
            receiveHandshake(body);
        } else if (isTemporary(body)) {
            postpone(id, body);
        } else {
            calls.answerQuery(id, body);
        }
        noteRevocation(session.now());
    }

    /**
     * Starts a {@link Standby} if a heartbeat is overdue, and returns the time of the next check.
     * An overdue request only triggers an early heartbeat. If that is confirmed, the request is
     * waiting for something that another server would also wait for, such as slow disks.
     */
    private long maintainStandby(long now) {
        if (standby != null || !settings.servers().canSwitch()) {
            return NEVER;
        }
        long overdue = Math.max(Math.min(OVERDUE, responseTimeout() / 2), heartbeatRtt * 3 / 2);
        if (unconfirmed.isEmpty() && unansweredSince != NEVER) {
            // The interval between early heartbeats doubles while the requests stay unanswered.
            long early = Math.max(lastHeartbeat, unansweredSince)
                + Math.max(lastHeartbeat - unansweredSince, overdue / 3);
            if (now < early) {
                return early;
            }
            sendHeartbeat(now);
        }
        if (unconfirmed.isEmpty() || grace > 0) {
            return NEVER;
        }
        long due = Math.max(unconfirmed.peek().sent, Math.max(lastInput, lastRevocation)) + overdue;
        if (now < due) {
            return due;
        }
        suspect = link.server();
        standby = new Standby(session, this, suspect);
        Background.executeInternal(standby);
        return NEVER;
    }

    private void cancelStandby() {
        if (standby != null) {
            standby.cancel();
            standby = null;
        }
    }

    private void dial() {
        if (first != null) {
            attach(first);
            return;
        }
        Dial.Purpose purpose =
            session.phase() == Session.Phase.OPENING ? Dial.Purpose.OPEN : Dial.Purpose.RESUME;
        Background.executeInternal(() -> {
            try {
                Dial dial = new Dial(settings, purpose);
                Connection connection = dial.run(DIAL_MAX);
                Failure why = dial.failure();
                session.update(() -> dialed(connection, why));
            } catch (InterruptedException | RuntimeException | Error cause) {
                hasDialFailed = true;
                Background.report(cause);
            }
        });
        dialAt = NEVER;
    }

    private void dialed(Connection connection, Failure why) {
        if (session.phase() == Session.Phase.OVER) {
            if (connection != null) {
                Background.executeInternal(connection::close);
            }
        } else if (connection != null) {
            attach(connection);
        } else {
            // The attempt covered all servers, so it counts as a full round.
            failures += settings.servers().count() - 1;
            disconnect(why, false);
        }
    }

    private void attach(Connection connection) {
        link = new Link(session, this, connection);
        first = null;
        dialAt = NEVER;
        if (session.phase() == Session.Phase.OPENING) {
            openedAt = Math.min(openedAt, session.now());
            if (failures >= keepErrorUntil) {
                error = notOpened();
            }
        }
        sendHandshake(session.now());
        link.start();
    }

    private void sendHandshake(long now) {
        handshakeId = calls.unnumberedId();
        handshakeSent = now;
        link.out().frame(handshakeId, 0, switch (session.phase()) {
            case OPENING -> Requests.openSession(session.id, session.secret,
                TimeUnit.NANOSECONDS.toMillis(settings.ttl()), settings.owner());
            case OPEN -> Requests.resumeSession(session.id, session.secret);
            default -> Requests.endSession(session.id, session.secret);
        });
        session.wakeBy(responseDeadline());
    }

    private void sendHeartbeat(long now) {
        if (session.isLeftToExpire()) {
            lastHeartbeat = now;
            return;
        }
        long id = calls.unnumberedId();
        link.out().frame(id, 0, Requests.HEARTBEAT);
        unconfirmed.add(new Heartbeat(id, now));
        lastHeartbeat = now;
    }

    /** Heartbeats are not confirmed during a revocation, so one is needed as soon as it ends. */
    private void noteRevocation(long now) {
        boolean isRevoked = session.holds.isAnyRevoked();
        if (isRevoked || wasRevoked) {
            lastRevocation = now;
        }
        if (wasRevoked && !isRevoked && isBound) {
            sendHeartbeat(now);
        }
        wasRevoked = isRevoked;
    }

    /** Returns the time at which the connection counts as unresponsive. */
    private long responseDeadline() {
        if (link == null || isBound && unconfirmed.isEmpty()) {
            return NEVER;
        }
        if (!unconfirmed.isEmpty()) {
            // A gateway replaces its own connections, and reports it if renewals keep failing.
            return isGateway ? NEVER
                : Math.max(lastRevocation, unconfirmed.peek().sent) + responseTimeout();
        }
        // The limit grows with each timeout, to allow for slow disks.
        long limit =
            Math.min(OPENING_MIN * (1L + timeouts), Math.max(OPENING_MAX, responseTimeout()));
        if (session.phase() != Session.Phase.OPENING) {
            limit = Math.min(limit, responseTimeout());
        } else if (settings.servers().count() == 1) {
            limit = Math.max(limit, responseTimeout());
        }
        return handshakeSent + limit;
    }

    private void receiveEvent(Response body) {
        if (body instanceof Response.GrantedEvent event) {
            calls.granted(event.acquire(), event.token());
        } else if (body instanceof Response.RevokedEvent event) {
            calls.revoked(event.acquire());
        } else if (body instanceof Response.LostEvent event) {
            calls.lost(event.acquire(), LossReason.parse(event.reason()));
        } else if (body instanceof Response.SessionEndedEvent event) {
            ended(LossReason.parse(event.reason()));
        }
    }

    private void receiveNumbered(long number, Response body) {
        if (Failure.isRefusal(body, Response.Refused.UNKNOWN_SESSION)) {
            ended(LossReason.SESSION_ENDED);
        } else if (!isTemporary(body)) {
            postponements = 0;
            calls.answer(number, body);
        } else {
            postpone(number, body);
        }
    }

    /** Sends a request again later, or to another server. */
    private void postpone(long id, Response body) {
        if (calls.postpone(id, Failure.of(body))) {
            if (body instanceof Response.Unavailable why && why.lacksQuorum()
                    && settings.servers().canSwitch()) {
                disconnect(Failure.of(body), true);
            } else if (resendAt == NEVER) {
                resendAt = session.now() + Waits.backoff(++postponements);
                session.wakeBy(session.now());
            }
        }
    }

    private void receiveHandshake(Response body) {
        if (isTemporary(body)) {
            disconnect(Failure.of(body), true);
        } else if (session.phase() == Session.Phase.CLOSING) {
            session.finish(Failure.CLOSED);
        } else if (body instanceof Response.SessionState part) {
            if (partialState != null) {
                part.holds().putAll(partialState.holds());
                part.positions().putAll(partialState.positions());
            }
            partialState = part.hasMore() ? part : null;
            if (!part.hasMore()) {
                attached(part);
            }
        } else if (!(body instanceof Response.Refused)) {
            disconnect(Failure.protocol(link.server() + " sent an unexpected response"), false);
        } else if (session.phase() == Session.Phase.OPEN) {
            ended(LossReason.SESSION_ENDED);
        } else {
            session.finish(Failure.of(body));
        }
    }

    private void attached(Response.SessionState state) {
        isGateway = state.renewalDelayMs() != null;
        renewalDelay = isGateway ? TimeUnit.MILLISECONDS.toNanos(state.renewalDelayMs()) : 0;
        grace = suspect != null && link.server().hasAddressOf(suspect) ? GRACE_HEARTBEATS : 0;
        sendHeartbeat(session.now());
        if (session.phase() == Session.Phase.OPEN) {
            calls.reconcile(state);
            bind();
            return;
        }
        if (state.ttlMs() > 0) {
            ttl = Math.min(ttl, TimeUnit.MILLISECONDS.toNanos(state.ttlMs()));
        }
        // A lease that is nearly over could expire just after its first grant. In that case, the
        // heartbeat's confirmation opens the session.
        openIfFresh(openedAt);
    }

    private void openIfFresh(long renewed) {
        Deadline deadline = new Deadline(ttl, renewed, settings.clock().jumpedNanos());
        if (deadline.stateAt(session.now()) == LeaseState.HELD) {
            session.open(deadline);
            bind();
        }
    }

    private void bind() {
        isBound = true;
        disconnectedAt = NEVER;
        session.status.update(session, true);
        calls.writeUnanswered(link.out());
        session.wakeBy(session.now());
        if (isOutageLogged) {
            isOutageLogged = false;
            session.log(System.Logger.Level.INFO, link.server() + " is available again");
        }
    }

    private void confirmed(long id) {
        if (suspect != null) {
            suspect = null;
            settings.servers().succeeded(link.server());
        }
        // A confirmation also covers all earlier heartbeats.
        while (!unconfirmed.isEmpty() && unconfirmed.peek().id <= id) {
            long sent = unconfirmed.remove().sent;
            heartbeatRtt = session.now() - sent;
            grace = Math.max(0, grace - 1);
            failures = 0;
            timeouts = 0;
            keepErrorUntil = 0;
            if (session.phase() == Session.Phase.OPEN) {
                session.confirm(sent);
            } else if (session.phase() == Session.Phase.OPENING) {
                openIfFresh(sent);
            }
        }
    }

    private void ended(LossReason reason) {
        boolean isClosing = session.phase() == Session.Phase.CLOSING;
        session.finish(isClosing ? Failure.CLOSED : Failure.lost(reason));
    }

    private Failure notOpened() {
        return Failure.unavailable(link.server() + " is reachable but has not opened a session; "
            + "a majority of the servers must be available");
    }

    private static boolean isTemporary(Response body) {
        return body instanceof Response.Unavailable
            || Failure.isRefusal(body, Response.Refused.OVERLOADED);
    }
}
