package lockkeeper;

import java.util.function.Consumer;

/** One request of a session. The session's lock guards the mutable fields. */
final class Call {
    enum Kind { ACQUIRE, REENTER, RELEASE, CANCEL, ONCE, QUERY }

    final Kind kind;
    final byte[] body;
    /**
     * Receives the result without the session's lock. It must not block, and is called again after
     * an {@code OutOfMemoryError}. Null once delivered.
     */
    Consumer<Response> receiver;
    /** The name of the lock, for ACQUIRE and REENTER. */
    String lock;
    /** Receives the queue position with the session's lock. It must not block. May be null. */
    Consumer<Response.Queued> onQueued;
    /** Whether this ACQUIRE also starts a run-once job. */
    boolean beginsJob;
    /** The acquire whose attempt has done no work while this request is unanswered, or 0. */
    long unusedAcquire;
    /** The handle that a REENTER extends, a RELEASE ends or a ONCE may end. */
    Hold hold;
    /** The thread that blocks in an ACQUIRE or a REENTER, or null. */
    Thread caller;
    /** When the call fails if no server can process it. */
    long expiresAt = Long.MAX_VALUE;

    /** The request ID, or 0 until the first copy is sent. */
    long id;
    int copies;
    /** The latest reason why a server could not process the request, or null. */
    Failure postponement;
    /** The latest queue position, or null. */
    Response.Queued queued;
    /** The rejection of a queued request, which precedes the event that removes it. */
    Response.Refused rejection;
    boolean isAbandoned;
    /** Whether the hold was revoked before its grant arrived. */
    boolean isRevoked;

    Call(Kind kind, byte[] body, Consumer<Response> receiver) {
        this.kind = kind;
        this.body = body;
        this.receiver = receiver;
    }

    boolean seeksGrant() {
        return kind == Kind.ACQUIRE || kind == Kind.REENTER;
    }
}
