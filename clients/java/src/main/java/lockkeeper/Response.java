package lockkeeper;

import java.util.List;
import java.util.Map;

/** The result of a request: a server's message, a {@link Hold} or a local {@link Failure}. */
interface Response {
    /** A message and the ID of the request that it belongs to. Events have the ID 0. */
    record Frame(long id, Response body) { }

    record Done() implements Response { }

    /** {@code begun} is null unless the same request has started a job. */
    record Granted(long token, Begun begun) implements Response { }

    /** {@code holder} is null if the server did not report a holder. */
    record Queued(int position, Holder holder) implements Response { }

    record Released(long token, int remaining) implements Response { }

    record Refused(int code, String message, String limit, Holder holder) implements Response {
        static final int UNKNOWN_SESSION = 1;
        static final int BUSY = 8;
        static final int NOT_HELD = 11;
        static final int SILENT = 14;
        static final int CLOCKS_DIFFER = 16;
        static final int NOT_BEGUN = 17;
        static final int NOT_ALLOWED = 18;
        static final int NOT_FOUND = 21;
        static final int OVERLOADED = 22;
        static final int OTHER_SCHEDULE = 26;
        static final int SUPERSEDED = 27;
        static final int PAUSED = 30;

        /** Whether the rejection applies to all copies of the request. */
        boolean isFinal() {
            return code >= 1 && code <= 19 && code != SILENT || code >= 25 && code <= 27
                || code == PAUSED;
        }

        Refused withMessage(String text) {
            return new Refused(code, text, limit, holder);
        }
    }

    record Unavailable(String message, int reached, int of) implements Response {
        boolean lacksQuorum() {
            return of > 0 && reached <= of / 2;
        }
    }

    record HeldItem(long acquire, long token, boolean isRevoked) { }

    /** {@code renewalDelayMs} is null unless the server is a gateway. */
    record SessionState(long ttlMs, Map<Long, HeldItem> holds, Map<Long, Integer> positions,
            boolean isRevoked, boolean hasMore, Long renewalDelayMs) implements Response { }

    /** The client addresses of a cluster's members. Each is {@code host:port}. */
    record ServerList(String cluster, List<String> addresses) { }

    /** {@code servers} is null unless the list is new to this connection. */
    record HeartbeatConfirmed(ServerList servers) implements Response { }

    record Begun(int state, List<Long> attempts, long sinceMs) implements Response {
        static final int DONE = 1;
        static final int NOW = 2;
        static final int INTERRUPTED = 3;
    }

    /** {@code backend} is empty unless the server is a gateway. */
    record Cluster(String id, int members, int voters, boolean isReady, String backend)
            implements Response { }

    /** {@code result} is null if it has expired. {@code expression} is empty without a schedule. */
    record Once(long askedMs, byte[] result, String expression, String zone, long scheduledMs,
            int state, byte[] input, Origin origin, List<Pause> pauses, OnceRecord view)
            implements Response {
        static final int RUNNING = 1;
        static final int DONE = 2;
        static final int REGISTERED = 4;

        boolean isDone() {
            return state == DONE;
        }
    }

    /** {@code restoredMs} is 0 unless records may be missing after a restore. */
    record Onces(long restoredMs) implements Response { }

    /** A lock's only hold. Both fields are 0 if it is free. */
    record Lock(long token, long sinceMs) implements Response { }

    record Http(byte[] body) implements Response { }

    /** The acquire request of an attempt that lost its lock. All fields are 0 if there is none. */
    record Origin(long token, long session, long acquire) { }

    record GrantedEvent(long acquire, long token) implements Response { }

    record RevokedEvent(long acquire) implements Response { }

    record LostEvent(long acquire, String reason) implements Response { }

    record SessionEndedEvent(String reason) implements Response { }

    record Goodbye(String message) implements Response { }

    /** A body that this client does not use, and must ignore. */
    record Unrecognized() implements Response { }
}
