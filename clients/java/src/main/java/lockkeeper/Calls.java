package lockkeeper;

import java.util.Collection;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.Consumer;
import java.util.stream.Stream;

/**
 * A session's unfinished requests. A request keeps its number and is sent again until it has a
 * response. This class performs no I/O, and the session's lock guards it.
 */
final class Calls {
    /** The maximum distance from the low watermark. Servers accept twice as much. */
    private static final int WINDOW_MAX = 4_096;
    /** The maximum number of queries in flight. Servers accept 64. */
    private static final int QUERIES_MAX = 32;
    /** The expected size of all responses in flight, which a heartbeat may have to wait for. */
    private static final int QUERY_BYTES_MAX = 128 << 10;
    /** The maximum backlog for new acquires and queries. Cleanup requests are always accepted. */
    private static final int BACKLOG_MAX = 1 << 17;

    private final Holds holds;
    private final Consumer<Runnable> deliveries;
    private final Set<Call> backlog = new LinkedHashSet<>();
    private final Set<Call> queryBacklog = new LinkedHashSet<>();
    /** The requests without a response, in ascending order. The first is the low watermark. */
    private final Map<Long, Call> window = new LinkedHashMap<>();
    /** The queued acquires. The servers store them, so they do not hold back the low watermark. */
    private final Map<Long, Call> waits = new LinkedHashMap<>();
    private final Map<Long, Call> queries = new LinkedHashMap<>();
    private final Set<Call> postponed = new LinkedHashSet<>();
    /** The calls with a receiver, including any that an error removed from the queues above. */
    private final Set<Call> awaited = new LinkedHashSet<>();
    private long nextNumber = 1;
    /** The expected size of a query's response: a decaying maximum of the recent results. */
    private int responseBytes = Json.RESULT_BYTES_MAX;
    /** The IDs of heartbeats, queries and handshakes have the highest bit set. */
    private long lastUnnumbered = Long.MIN_VALUE;

    Calls(Holds holds, Consumer<Runnable> deliveries) {
        this.holds = holds;
        this.deliveries = deliveries;
    }

    long unnumberedId() {
        return ++lastUnnumbered;
    }

    void add(Call call) {
        if (call.receiver != null) {
            awaited.add(call);
        }
        Set<Call> queue = call.kind == Call.Kind.QUERY ? queryBacklog : backlog;
        if (queue.size() >= BACKLOG_MAX && (call.seeksGrant() || queue == queryBacklog)) {
            deliver(call, Failure.unavailable("this client has too many pending requests"));
        } else {
            queue.add(call);
        }
    }

    /** Cancels an acquire that has no result yet, whether it is unsent, in flight or queued. */
    void abandon(Call call) {
        call.receiver = null;
        awaited.remove(call);
        if (call.isAbandoned || backlog.remove(call) || queryBacklog.remove(call)) {
            return;
        }
        if (call.seeksGrant() && (waits.remove(call.id) != null || window.containsKey(call.id))) {
            cancel(call);
        }
    }

    /** Encodes the requests that were never sent, as far as the window allows. */
    void writeNew(ProtoWriter out) {
        while (!backlog.isEmpty() && nextNumber - floor() < WINDOW_MAX) {
            Call call = removeFirst(backlog);
            call.id = nextNumber++;
            window.put(call.id, call);
            write(call, out);
        }
        while (!queryBacklog.isEmpty() && queries.size() < QUERIES_MAX
                && queries.size() * responseBytes < QUERY_BYTES_MAX) {
            Call call = removeFirst(queryBacklog);
            call.id = unnumberedId();
            queries.put(call.id, call);
            write(call, out);
        }
    }

    /** Encodes all unanswered requests for a new connection. */
    void writeUnanswered(ProtoWriter out) {
        postponed.clear();
        window.values().forEach(call -> write(call, out));
        queries.values().forEach(call -> write(call, out));
    }

    void writePostponed(ProtoWriter out) {
        postponed.forEach(call -> write(call, out));
        postponed.clear();
    }

    boolean hasPostponed() {
        return !postponed.isEmpty();
    }

    /** Whether every numbered request has a response. */
    boolean isIdle() {
        return backlog.isEmpty() && window.isEmpty();
    }

    /** Whether a sent request has no response yet. A queued acquire has received its response. */
    boolean hasPending() {
        return !window.isEmpty() || !queries.isEmpty();
    }

    boolean hasCallers() {
        return backlog.stream().anyMatch(call -> call.receiver != null);
    }

    /** Records that the server cannot process a request now. Returns whether it is pending. */
    boolean postpone(long id, Failure why) {
        Call call = id > 0 ? window.get(id) : queries.get(id);
        if (call != null && call.kind == Call.Kind.QUERY && call.receiver == null) {
            queries.remove(id);
            return false;
        }
        if (call != null) {
            call.postponement = why;
            postponed.add(call);
        }
        return call != null;
    }

    void answerQuery(long id, Response response) {
        Call call = queries.remove(id);
        int size = response instanceof Response.Once once && once.result() != null
            ? once.result().length : 0;
        responseBytes = Math.max(size, responseBytes - responseBytes / 8);
        if (call != null) {
            postponed.remove(call);
            deliver(call, response);
        }
    }

    /** Handles the response to a numbered request. */
    void answer(long number, Response response) {
        Call call = window.remove(number);
        if (call == null) {
            if (response instanceof Response.Refused refused && waits.containsKey(number)) {
                waits.get(number).rejection = refused;
            }
            return;
        }
        postponed.remove(call);
        if (call.kind == Call.Kind.RELEASE) {
            holds.released(call.hold);
        } else if (call.kind == Call.Kind.ONCE && response instanceof Response.Released) {
            holds.end(call.hold, LossReason.RELEASED);
            holds.released(call.hold);
        }
        if (call.isAbandoned) {
            // The Cancel that follows removes the waiter or releases the grant.
            return;
        }
        if (call.seeksGrant() && response instanceof Response.Granted granted) {
            grant(call, granted);
        } else if (call.beginsJob && call.copies > 1
                && (response instanceof Response.Once || response instanceof Response.Begun)) {
            // A replay may bypass the session, in which an earlier copy may be waiting.
            deliver(call, response);
            cancel(call);
        } else if (call.seeksGrant() && response instanceof Response.Queued queued) {
            waits.put(number, call);
            move(call, queued);
        } else if (response instanceof Response.Refused refused && !refused.isFinal()
                && call.copies > 1) {
            refuseCopy(call, refused);
        } else {
            deliver(call, response);
        }
    }

    void granted(long number, long token) {
        Call call = waits.remove(number);
        if (call != null) {
            grant(call, new Response.Granted(token, null));
        } else if (window.containsKey(number)) {
            // The Queued response was lost with an earlier connection.
            answer(number, new Response.Granted(token, null));
        }
    }

    void revoked(long number) {
        Call call = window.get(number);
        if (call != null) {
            call.isRevoked = true;
        }
        holds.revoke(number);
    }

    void lost(long number, LossReason reason) {
        holds.lose(number, reason);
        Call call = waits.remove(number);
        if (call != null) {
            deliver(call, call.rejection != null ? call.rejection : Failure.lost(reason));
        }
    }

    /** Recovers the events that were lost with the previous connection. */
    void reconcile(Response.SessionState state) {
        holds.retain(state.holds().keySet());
        for (Call call : List.copyOf(waits.values())) {
            Response.HeldItem held = state.holds().get(call.id);
            Integer position = state.positions().get(call.id);
            if (held != null) {
                granted(call.id, held.token());
            } else if (position == null) {
                lost(call.id, LossReason.FORCED);
            } else if (position != call.queued.position()) {
                move(call, new Response.Queued(position, call.queued.holder()));
            }
        }
        state.holds().values().stream().filter(Response.HeldItem::isRevoked)
            .forEach(item -> revoked(item.acquire()));
        if (state.isRevoked()) {
            holds.revoke(0);
        }
    }

    /**
     * Fails the acquires that no server could process in time, and returns the next such time.
     * {@code disconnection} is null while the session is connected.
     */
    long expire(long now, Failure disconnection) {
        long next = Long.MAX_VALUE;
        for (Call call : Stream.concat(window.values().stream(), backlog.stream()).toList()) {
            Failure why = call.postponement != null ? call.postponement : disconnection;
            if (why == null || call.receiver == null) {
                continue;
            }
            if (now >= call.expiresAt) {
                deliver(call, why);
                abandon(call);
            } else {
                next = Math.min(next, call.expiresAt);
            }
        }
        return next;
    }

    /** Fails and cancels the acquires that have no result yet. */
    void cancelAcquires(Failure why) {
        for (Call call : List.copyOf(awaited)) {
            if (call.kind == Call.Kind.ACQUIRE) {
                deliver(call, why);
                abandon(call);
            }
        }
    }

    /** Undoes the attempts of an expired session that may have started but have done no work. */
    void undoUnusedAttempts(Session session) {
        if (isIdle()) {
            return;
        }
        long floor = floor();
        Map<Long, byte[]> cancellations = new LinkedHashMap<>();
        Set<Long> acquires = new LinkedHashSet<>();
        for (Collection<Call> queue : List.of(window.values(), backlog)) {
            for (Call call : queue) {
                long acquire = call.beginsJob ? call.id : call.unusedAcquire;
                if (acquire != 0 && acquires.add(acquire)) {
                    cancellations.put(nextNumber++, Requests.cancel(acquire, true));
                }
            }
        }
        if (!cancellations.isEmpty()) {
            Background.executeInternal(new LateUndo(session, floor, cancellations));
        }
    }

    /** Fails all requests because the session has ended. Can be repeated after an error. */
    void end(Failure why) {
        for (Call call : List.copyOf(awaited)) {
            deliver(call, why);
        }
        for (Collection<Call> queue : List.of(waits.values(), window.values(), backlog,
                queries.values(), queryBacklog, postponed)) {
            queue.clear();
        }
    }

    void deliver(Call call, Response response) {
        Consumer<Response> receiver = call.receiver;
        if (receiver != null) {
            deliveries.accept(Background.bind(receiver, response));
        }
        call.receiver = null;
        awaited.remove(call);
    }

    /** Handles a rejection of one copy. An earlier copy may have been executed. */
    private void refuseCopy(Call call, Response.Refused refused) {
        if (call.seeksGrant()) {
            deliver(call, refused);
            cancel(call);
        } else {
            deliver(call, Failure.unknown("a retry was rejected: " + refused.message()));
        }
    }

    private void cancel(Call call) {
        call.isAbandoned = true;
        Call cancel = new Call(Call.Kind.CANCEL, Requests.cancel(call.id, call.beginsJob), null);
        cancel.unusedAcquire = call.beginsJob ? call.id : 0;
        backlog.add(cancel);
    }

    private void grant(Call call, Response.Granted granted) {
        if (call.receiver == null) {
            // The caller gave up just before the request was submitted.
            cancel(call);
        } else {
            Hold hold = holds.add(call, granted.token());
            hold.begun = granted.begun();
            deliver(call, hold);
        }
    }

    private static void move(Call call, Response.Queued queued) {
        call.queued = queued;
        if (call.onQueued != null) {
            call.onQueued.accept(queued);
        }
    }

    private void write(Call call, ProtoWriter out) {
        call.copies++;
        out.frame(call.id, call.kind == Call.Kind.QUERY ? 0 : floor(), call.body);
    }

    private long floor() {
        return window.isEmpty() ? nextNumber : window.keySet().iterator().next();
    }

    private static Call removeFirst(Set<Call> calls) {
        Iterator<Call> iterator = calls.iterator();
        Call first = iterator.next();
        iterator.remove();
        return first;
    }
}
