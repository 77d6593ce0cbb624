package lockkeeper;

/** The reason why a lock is no longer held. */
public enum LossReason {
    /** No heartbeat was confirmed in time, because the network, servers or process stalled. */
    EXPIRED("no renewal was confirmed within the TTL"),
    /** The cluster ended the session before the client noticed. */
    SESSION_ENDED("the cluster ended the session"),
    /** An operator revoked the lock, and the holder did not release it within the TTL. */
    REVOKED("an operator revoked the lock"),
    /** An operator force-released the lock without waiting for the holder. */
    FORCED("an operator force-released the lock"),
    /** The machine that runs the embedded server was rebooted. */
    REBOOTED("the machine was rebooted"),
    /** The lock was released, the client was closed, or the hold limit has passed. */
    RELEASED("the lock was released");

    private final String description;

    LossReason(String description) {
        this.description = description;
    }

    static LossReason parse(String reason) {
        return switch (reason) {
            case "revoked" -> REVOKED;
            case "forced" -> FORCED;
            case "rebooted" -> REBOOTED;
            case "closed" -> RELEASED;
            default -> SESSION_ENDED;
        };
    }

    String description() {
        return description;
    }

    /** Whether missed heartbeats ended the session, rather than an operator or the client. */
    boolean isSessionTimeout() {
        return this == EXPIRED || this == SESSION_ENDED;
    }
}
