package lockkeeper;

/** The lock or its session was lost, so another client may now hold the lock. */
public class LockLostException extends LockkeeperException {
    private static final long serialVersionUID = 1;

    private final LossReason reason;

    LockLostException(LossReason reason) {
        this(null, reason);
    }

    LockLostException(Hold hold, LossReason reason) {
        this(isOverLimit(hold), reason, "lock or session lost");
    }

    LockLostException(boolean isOverLimit, LossReason reason, String what) {
        super(isOverLimit ? "LK-MAX-HOLD" : reason == LossReason.REVOKED ? "LK-REVOKED" : "LK-LOST",
            what + ": " + (isOverLimit ? "the hold limit has passed" : reason.description()));
        this.reason = reason;
    }

    static boolean isOverLimit(Hold hold) {
        return hold != null && hold.grant.isOverLimit;
    }

    /** Returns why the lock was lost. */
    public LossReason reason() {
        return reason;
    }

    @Override
    public boolean isRetryable() {
        return true;
    }
}
